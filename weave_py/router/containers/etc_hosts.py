"""Reads a container's host name and writes its /etc/hosts.

The host name is that of the container's UTS namespace. The path to the file is opened one component at a time without
following symbolic links, because the container controls them.
"""

import contextlib
import os
import stat
import threading
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path

from linux import netns
from linux.errors import HostError, as_host_error
from weave_py.router.bridge.ports.discovery import list_pids

_BEGIN, _END = "# created by Weave - BEGIN", "# created by Weave - END"
_DEFAULTS = (
    "127.0.0.1       localhost",
    "::1             ip6-localhost ip6-loopback localhost",
    "fe00::0         ip6-localnet",
    "ff00::0         ip6-mcastprefix",
    "ff02::1         ip6-allnodes",
    "ff02::2         ip6-allrouters",
)
_NO_DOMAIN = "(none)"


def read_fqdn(target: str) -> str:
    """Return a container's FQDN; empty if `read_host_name` finds no name with a domain. Raises HostError."""
    name = read_host_name(target)
    return name if "." in name else ""


def read_host_name(target: str) -> str:
    """Return a container's host name, with its domain if it has one. Raises HostError.

    The result is empty if the container shares the host's name, or has a name that is not printable.
    """
    own_inode = os.stat(f"/proc/self/task/{threading.get_native_id()}/ns/uts").st_ino
    for pid in list_pids(target):
        # The process may have exited.
        with contextlib.suppress(OSError, HostError):
            if os.stat(f"/proc/{pid}/ns/uts").st_ino != own_inode:
                name, domain = netns.run_in_namespace(f"/proc/{pid}/ns/uts", _read_uts_names)
                name = name if "." in name or domain == _NO_DOMAIN else f"{name}.{domain}"
                # The container may have set any bytes, even line breaks.
                return name if name.isprintable() else ""
    return ""


def _read_uts_names() -> tuple[str, str]:
    """Return the host name and the domain of the calling thread's UTS namespace."""
    name, domain = (Path("/proc/sys/kernel", sysctl).read_bytes().strip() for sysctl in ("hostname", "domainname"))
    return name.decode(errors="surrogateescape"), domain.decode(errors="surrogateescape")


def rewrite_hosts_file(target: str, name: str, addresses: Sequence[str], extra_lines: Sequence[str]) -> None:
    """Replace a container's /etc/hosts with one that maps its name to these addresses and has `extra_lines`.

    Raises HostError, also if no process of the container is visible.
    """
    lines = [_BEGIN]
    if name:
        names = " ".join(dict.fromkeys((name, name.partition(".")[0])))
        lines += ["# container hostname", *(f"{address:<15} {names}" for address in addresses)]
    if extra_lines:
        lines += ["# static names added with --add-host", *extra_lines]
    text = "\n".join([*lines, "# default localhost entries", *_DEFAULTS, _END, ""])
    pids = list_pids(target)
    if not pids:
        raise HostError(f"no process of {target} is visible, so its /etc/hosts cannot be found")
    with as_host_error(f"unable to write /etc/hosts of {target}"):
        _write_hosts_file(f"/proc/{pids[0]}/root", text.encode(errors="surrogateescape"))


def format_entry(text: str) -> str:
    """Convert `name:address` to a line of /etc/hosts. Raises HostError."""
    name, _, address = text.partition(":")
    with contextlib.suppress(ValueError):
        if name.strip():
            return f"{ip_address(address)!s:<15} {name}"
    raise HostError(f"--add-host {text}: give a name and an address, as in db:10.32.0.9")


def _write_hosts_file(root: str, content: bytes) -> None:
    no_follow = os.O_NOFOLLOW | os.O_CLOEXEC
    with contextlib.ExitStack() as stack:

        def close_later(descriptor: int) -> int:
            stack.callback(os.close, descriptor)
            return descriptor

        root_directory = close_later(os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC))
        etc = close_later(os.open("etc", os.O_PATH | os.O_DIRECTORY | no_follow, dir_fd=root_directory))
        hosts = close_later(os.open("hosts", os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK | no_follow, 0o644, dir_fd=etc))
        if not stat.S_ISREG(os.fstat(hosts).st_mode):
            raise OSError("it is not a regular file")
        if os.path.exists("/etc/hosts") and os.path.samefile(hosts, "/etc/hosts"):
            raise OSError("it is this host's own file; leave out --rewrite-hosts and --add-host")
        os.ftruncate(hosts, 0)
        os.write(hosts, content)
