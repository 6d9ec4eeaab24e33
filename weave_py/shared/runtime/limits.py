"""The process's resource limits, and the host names that its HTTP listeners accept."""

import contextlib
import resource
import socket
from collections.abc import Iterable
from pathlib import Path

# With a higher limit, programs that close all possible descriptors become slow.
_MAX_DESCRIPTORS = 65536
_RESOLV_CONF = Path("/etc/resolv.conf")


def raise_descriptor_limit() -> int:
    """Raise the limit of open files towards the hard limit, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = _MAX_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, _MAX_DESCRIPTORS)
    if soft == resource.RLIM_INFINITY or soft >= target:
        return _MAX_DESCRIPTORS if soft == resource.RLIM_INFINITY else soft
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    except OSError, ValueError:
        return soft
    return target


def raise_memory_lock() -> None:
    """Raise the limit of locked memory, which before Linux 5.11 includes eBPF maps and is usually 64 KiB.

    Needs CAP_SYS_RESOURCE, or a hard limit that is high enough. Source: `bpf_charge_memlock` in Linux 5.10.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    for target in (resource.RLIM_INFINITY, hard):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_MEMLOCK, (target, target))
            return


def list_host_names(configured: Iterable[str]) -> set[str]:
    """Return the names by which clients may address this host: its own, with its search domains, and `configured`."""
    hostname = socket.gethostname()
    names = {hostname, hostname.partition(".")[0]}
    with contextlib.suppress(OSError):
        for line in _RESOLV_CONF.read_text(errors="replace").splitlines():
            fields = line.split()
            if fields and fields[0] in ("search", "domain"):
                names |= {f"{name}.{domain}" for name in tuple(names) for domain in fields[1:]}
    return {*names, *configured}
