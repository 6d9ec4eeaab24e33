"""Switches on IPv6 forwarding for pods, and keeps the host's default route.

A host that forwards loses a default route learned from router advertisements, unless `accept_ra` is 2 before. Acts in
the namespace of the calling thread. Source: ip-sysctl (`accept_ra`, `forwarding`).
"""

from pathlib import Path

from linux.sysctl import write

_SETTINGS = Path("/proc/sys/net/ipv6/conf")
_HEARS_UNLESS_FORWARDING, _HEARS_ALWAYS = "1", "2"
_PSEUDO = ("all", "default", "lo")


def forward() -> list[str]:
    """Switch forwarding on. Returns the interfaces whose `accept_ra` was changed; None if forwarding was on already."""
    try:
        if (_SETTINGS / "all/forwarding").read_text().strip() != "0":
            return []
        interfaces = sorted(path.name for path in _SETTINGS.iterdir() if path.name not in _PSEUDO)
    except OSError:
        # The kernel has no IPv6.
        return []
    told = []
    for name in interfaces:
        try:
            hears = (_SETTINGS / name / "accept_ra").read_text().strip() == _HEARS_UNLESS_FORWARDING
            forwards = (_SETTINGS / name / "forwarding").read_text().strip() != "0"
        except OSError:
            continue
        if hears and not forwards:
            write(f"ipv6/conf/{name}/accept_ra", _HEARS_ALWAYS)
            told.append(name)
    write("ipv6/conf/all/forwarding", "1")
    return told
