"""Checks whether another program uses the router's ports."""

import glob
import os
from collections.abc import Iterator
from pathlib import Path

from mesh.base.text import legible
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error

_LISTEN = {"tcp": "0A", "udp": "07"}


def taken(host: Host) -> Iterator[Finding]:
    """Ports in use. If a router runs, its own ports are not reported."""
    if host.report is not None:
        return
    wanted = [("tcp", host.port), ("udp", host.port), ("udp", host.port + 1)]
    if not host.control.startswith("/"):
        wanted.append(("tcp", int(host.control.rpartition(":")[2])))
    for protocol, number in wanted:
        inode = _listener(protocol, number)
        if inode is not None:
            yield error(
                f"{protocol} port {number} is in use by {_holder(inode)}",
                "stop that program, or launch with another --port (the same on all hosts)",
            )


def _listener(protocol: str, number: int) -> int | None:
    """The inode of the socket that uses a port; 0 for the kernel's own."""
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


def _holder(inode: int) -> str:
    """The process that has the socket open."""
    if inode:
        for path in glob.iglob("/proc/[0-9]*/fd/*"):
            try:
                if os.readlink(path) == f"socket:[{inode}]":
                    pid = path.split("/")[2]
                    name = Path("/proc", pid, "comm").read_bytes().strip().decode(errors="surrogateescape")
                    return f"{legible(name)} (pid {pid})"
            except OSError:
                continue
        return "a process of another namespace"
    return "the kernel (a VXLAN or other tunnel device)"
