"""Reads the cookies of network namespaces: texts that no other namespace ever has, even after a reboot.

A cookie is the boot ID, the inode and SO_NETNS_COOKIE. Linux lacks the last before 5.14, where a later namespace with
the same inode has the same cookie. It is empty if the namespace cannot be entered. All functions block.
"""

import contextlib
import os
import socket
from collections.abc import Collection
from pathlib import Path

from linux import netns
from linux.errors import HostError
from weave_py.bridge.ports.discovery import INODE_PREFIX, NETNS_DIRECTORY, list_identifiers

_SO_NETNS_COOKIE = 71
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def read_cookies(idents: Collection[str], proc: str = "/proc") -> dict[str, str]:
    """Return the cookie of each existing container. This reads all processes."""
    cookies: dict[str, str] = {}
    for path, identifiers in list_identifiers(proc).items():
        for ident in identifiers.intersection(idents):
            cookies[ident] = _read_cookie(path) or cookies.get(ident, "")
    return cookies


def read_named_cookies(idents: Collection[str]) -> dict[str, str]:
    """Return the cookie of each identifier that is the name of a namespace."""
    return {ident: _read_cookie(f"{NETNS_DIRECTORY}/{ident}") for ident in idents if is_namespace_name(ident)}


def is_namespace_name(ident: str) -> bool:
    return "/" not in ident and os.path.isfile(f"{NETNS_DIRECTORY}/{ident}")


def locate_cookies(cookies: Collection[str], proc: str = "/proc") -> dict[str, str]:
    """Return the path at which a scan finds the namespace with each cookie. This reads all processes."""
    inodes = {INODE_PREFIX + cookie.split()[1] for cookie in cookies}
    paths: dict[str, str] = {}
    for path, identifiers in list_identifiers(proc).items():
        if identifiers & inodes and (cookie := _read_cookie(path)) in cookies:
            paths.setdefault(cookie, path)
    return paths


def _read_cookie(path: str) -> str:
    try:
        return netns.run_in_namespace(path, _read_own_cookie)
    except (HostError, OSError):
        return ""


def _read_own_cookie() -> str:
    number = ""
    with socket.socket(socket.AF_UNIX) as sock, contextlib.suppress(OSError):
        number = sock.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8).hex()
    return f"{_BOOT_ID.read_text().strip()} {os.stat('/proc/thread-self/ns/net').st_ino} {number}"
