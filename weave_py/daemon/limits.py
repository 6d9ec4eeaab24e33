"""The process's limit of open files, and the names of this host."""

import contextlib
import resource
import socket
from pathlib import Path

from weave_py.config.settings import Settings

# With a higher limit, programs that close all possible descriptors become slow.
_MOST_DESCRIPTORS = 65536
_RESOLV_CONF = Path("/etc/resolv.conf")


def raise_descriptor_limit() -> int:
    """Raise the number of open files to the hard limit; returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MOST_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, _MOST_DESCRIPTORS)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return _MOST_DESCRIPTORS if soft == resource.RLIM_INFINITY else soft
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError):
        return soft
    return wanted


def raise_memory_lock() -> None:
    """Raise the limit of locked memory, which before Linux 5.11 includes BPF maps and is usually 64 KiB.

    Needs CAP_SYS_RESOURCE, or a hard limit that is high enough. Source: `bpf_charge_memlock` in Linux 5.10.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    for wanted in (resource.RLIM_INFINITY, hard):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_MEMLOCK, (wanted, wanted))
            return


def host_names(settings: Settings) -> set[str]:
    """The names by which clients may address this host: its own, with its search domains, and `--http-names`."""
    own = socket.gethostname()
    names = {own, own.partition(".")[0]}
    with contextlib.suppress(OSError):
        for line in _RESOLV_CONF.read_text(errors="replace").splitlines():
            words = line.split()
            if words and words[0] in ("search", "domain"):
                names |= {f"{name}.{domain}" for name in tuple(names) for domain in words[1:]}
    return {*names, *settings.http_names}
