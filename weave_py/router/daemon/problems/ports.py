"""Checks whether another program uses the router's ports."""

import contextlib
import glob
import os
from collections.abc import Iterator
from pathlib import Path

from linux.netlink.links import link_exists
from linux.sockets import list_ip_listeners
from mesh.base.text import sanitise_text
from weave_py.router.bridge.vxlan import external
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType
from weave_py.shared.runtime.router_process import is_router_process

_INIT = "1"
ROUTER_NOT_ANSWERING = ProblemType(
    "router-not-answering",
    "ports",
    Severity.ERROR,
    "a router (pid {subject}) holds {protocol} port {number}, but does not answer at {control}",
    "read its log; check WEAVE_HTTP_ADDR; if it is suspended or hangs, continue or restart it",
)
PORT_IN_USE = ProblemType(
    "port-in-use",
    "ports",
    Severity.ERROR,
    "{protocol} port {number} is in use by {owner}",
    "stop that program, or launch with another {setting}",
)


def find_used_ports(host: CheckedHost) -> Iterator[Finding]:
    """Report ports that the router needs but that are in use. The check is skipped while a router runs."""
    if host.report is not None:
        return
    mesh_flag = "--port (the same on all hosts)"
    needed = [("tcp", host.port, mesh_flag), ("udp", host.port, mesh_flag)]
    # A stopped router leaves its VXLAN device, so that the kernel keeps forwarding.
    if not link_exists(f"{external.PREFIX}{host.port + 1}"):
        needed.append(("udp", host.port + 1, mesh_flag))
    for address, variable in ((host.control, "WEAVE_HTTP_ADDR"), (host.status, "WEAVE_STATUS_ADDR")):
        if (port := address.rpartition(":")[2]).isdecimal():
            needed.append(("tcp", int(port), variable))
    for protocol, number, setting in needed:
        inode = _find_listener(protocol, number)
        if inode is None:
            continue
        pid = _find_owner(inode)
        if is_router_process(pid):
            yield ROUTER_NOT_ANSWERING.describe(pid, protocol=protocol, number=number, control=host.control)
            return
        # systemd keeps the mesh's sockets for the next router.
        if pid == _INIT and number == host.port:
            continue
        yield PORT_IN_USE.describe(
            f"{protocol} {number}", protocol=protocol, number=number, owner=_describe_owner(pid), setting=setting
        )


def _find_listener(protocol: str, number: int) -> int | None:
    """The inode of the socket that uses a port."""
    return next(iter(list_ip_listeners(protocol, number)), None)


def _find_owner(inode: int) -> str:
    """Return the pid of the process that has the socket open, if possible not systemd's; empty if none is visible."""
    owner = ""
    for path in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            if os.readlink(path) == f"socket:[{inode}]" and (owner := path.split("/")[2]) != _INIT:
                break
    return owner


def _describe_owner(pid: str) -> str:
    if not pid:
        return "the kernel (a VXLAN or other tunnel device) or a process in a container"
    with contextlib.suppress(OSError):
        return f"{sanitise_text(os.fsdecode(Path('/proc', pid, 'comm').read_bytes().strip()))} (pid {pid})"
    return f"pid {pid}"
