"""Checks whether another program uses the router's ports."""

import glob
import os
from collections.abc import Iterator
from pathlib import Path

from mesh.base.text import sanitise_text
from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error

# The states of a listening socket in /proc/net.
_LISTEN = {"tcp": "0A", "udp": "07"}


def find_used_ports(host: CheckedHost) -> Iterator[Finding]:
    """Ports that the router needs but that are in use. The check is skipped while a router runs."""
    if host.report is not None:
        return
    needed = [("tcp", host.port), ("udp", host.port), ("udp", host.port + 1)]
    if not host.control.startswith("/"):
        needed.append(("tcp", int(host.control.rpartition(":")[2])))
    for protocol, number in needed:
        inode = _find_listener(protocol, number)
        if inode is not None:
            yield error(
                f"{protocol} port {number} is in use by {_describe_owner(inode)}",
                "stop that program, or launch with another --port (the same on all hosts)",
            )


def _find_listener(protocol: str, number: int) -> int | None:
    """The inode of the socket that uses a port, which is 0 for a socket of the kernel."""
    for family in ("", "6"):
        try:
            rows = Path(f"/proc/net/{protocol}{family}").read_text().splitlines()[1:]
        except OSError:
            continue
        for row in rows:
            fields = row.split()
            if fields[3] == _LISTEN[protocol] and int(fields[1].rpartition(":")[2], 16) == number:
                return int(fields[9])
    return None


def _describe_owner(inode: int) -> str:
    """Describe the process that has the socket open."""
    if inode:
        for path in glob.iglob("/proc/[0-9]*/fd/*"):
            try:
                if os.readlink(path) == f"socket:[{inode}]":
                    pid = path.split("/")[2]
                    name = Path("/proc", pid, "comm").read_bytes().strip().decode(errors="surrogateescape")
                    return f"{sanitise_text(name)} (pid {pid})"
            except OSError:
                continue
        return "a process of another namespace"
    return "the kernel (a VXLAN or other tunnel device)"
