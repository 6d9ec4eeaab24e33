"""Reads what identifies a container for good: the cookie of its network namespace, and its first process.

A cookie is the boot ID, the inode and SO_NETNS_COOKIE. Linux lacks the last before 5.14, where a later namespace with
the same inode has the same cookie. A process is its PID and its start time. Both are empty if they cannot be read.
All functions block. Those that search read all processes.
"""

import contextlib
import os
import socket
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from linux import netns
from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.router.bridge.ports import discovery
from weave_py.router.bridge.ports.discovery import INODE_PREFIX, NamespaceEntry

_SO_NETNS_COOKIE = 71
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Identity(NamedTuple):
    """A container's identity."""

    holder: str  # its current identifier
    cookie: str = ""
    process: str = ""
    identifiers: frozenset[str] = frozenset()  # all that it may have had


def read_identity(target: str) -> Identity:
    """Identify a container that is given as for `weave attach`. Raises HostError."""
    return _describe_namespace(discovery.find_namespace(target), "/proc")


def search_by_nsid(nsids: Collection[int], proc: str) -> dict[int, Identity]:
    """Identify the namespaces with these IDs, as far as a name, a mount or a process shows them. Raises OSError."""
    found: dict[int, Identity] = {}
    with Rtnetlink() as host:
        for namespace in _iter_namespaces(proc) if nsids else ():
            # The process may have exited.
            with contextlib.suppress(OSError), open(namespace.path, "rb") as file:
                if (nsid := host.get_nsid(file.fileno())) is not None and nsid in nsids and nsid not in found:
                    found[nsid] = _describe_namespace(namespace, proc)
            if len(found) == len(nsids):
                break
    return found


def search_by_identifier(ident: str, proc: str) -> Identity:
    """Find the container with an identifier. If there is none, the result has neither a cookie nor a process."""
    for namespace in _iter_namespaces(proc):
        if pid := discovery.map_container_ids(namespace.pids, proc).get(ident):
            return Identity(ident, read_cookie(namespace.path), read_process(pid, proc))
        if ident in (namespace.name, f"{INODE_PREFIX}{namespace.inode}"):
            return Identity(ident, read_cookie(namespace.path))
    return Identity(ident)


def search_ended_namespaces(cookies: Collection[str], proc: str) -> set[str]:
    """Return the cookies that no visible namespace has. Raises OSError."""
    ended = set(cookies)
    for namespace in _iter_namespaces(proc) if ended else ():
        if candidates := {cookie for cookie in ended if parse_inode(cookie) == namespace.inode}:
            ended -= {current} if (current := read_cookie(namespace.path)) else candidates
    return ended


def is_mounted(cookie: str) -> bool:
    """Whether an existing namespace has a name or another mount point. Raises OSError."""
    return any(namespace.inode == parse_inode(cookie) for namespace in discovery.list_mounted_namespaces())


def parse_inode(cookie: str) -> int:
    return int(cookie.split()[1])


def read_cookie(path: str) -> str:
    """Return the cookie of the namespace at a path."""
    try:
        return netns.run_in_namespace(path, read_own_cookie)
    except HostError, OSError:
        return ""


def read_own_cookie() -> str:
    """Return the cookie of this thread's namespace. Raises OSError."""
    number = ""
    with socket.socket(socket.AF_UNIX) as sock, contextlib.suppress(OSError):
        number = sock.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8).hex()
    return f"{_BOOT_ID.read_text().strip()} {os.stat('/proc/thread-self/ns/net').st_ino} {number}"


def read_process(pid: int, proc: str) -> str:
    """Return the PID with the start time of its process."""
    started = discovery.read_start_time(pid, proc)
    return "" if started is None else f"{pid} {started}"


def has_ended(process: str, proc: str) -> bool:
    """Whether a process is known to have ended."""
    pid = int(process.split()[0])
    return not os.path.exists(f"{proc}/{pid}") or read_process(pid, proc) not in ("", process)


def _iter_namespaces(proc: str) -> Iterator[NamespaceEntry]:
    yield from discovery.list_namespaces(proc)
    yield from discovery.list_mounted_namespaces()


def _describe_namespace(namespace: NamespaceEntry, proc: str) -> Identity:
    holder, pids = discovery.identify_namespace(namespace, proc), discovery.map_container_ids(namespace.pids, proc)
    identifiers = frozenset({namespace.name, f"{INODE_PREFIX}{namespace.inode}", *pids} - {""})
    process = read_process(pids[holder], proc) if holder in pids else ""
    return Identity(holder, read_cookie(namespace.path), process, identifiers)
