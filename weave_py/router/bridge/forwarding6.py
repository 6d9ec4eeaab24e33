"""Enables IPv6 forwarding for pods, without losing the host's default route.

A host that forwards drops a default route that it learned from router advertisements, unless `accept_ra` is set to 2
first. Source: ip-sysctl (`accept_ra`, `forwarding`).
"""

from pathlib import Path

from linux.sysctl import read, write

_SETTINGS = Path("/proc/sys/net/ipv6/conf")
_ACCEPT_RA_UNLESS_FORWARDING, _ACCEPT_RA_ALWAYS = "1", "2"
_SKIPPED_INTERFACES = ("all", "default", "lo")


def enable_ipv6_forwarding() -> list[str]:
    """Enable forwarding. Return the interfaces whose `accept_ra` was changed; none if forwarding was on already."""
    # The value is empty if the kernel has no IPv6.
    if read("ipv6/conf/all/forwarding") != "0":
        return []
    changed = list_autoconfigured_interfaces()
    for name in changed:
        write(f"ipv6/conf/{name}/accept_ra", _ACCEPT_RA_ALWAYS)
    write("ipv6/conf/all/forwarding", "1")
    return changed


def list_autoconfigured_interfaces() -> list[str]:
    """Return the interfaces that accept router advertisements only while the host does not forward."""
    return [
        name
        for name in sorted(path.name for path in _SETTINGS.iterdir() if path.name not in _SKIPPED_INTERFACES)
        if read(f"ipv6/conf/{name}/accept_ra") == _ACCEPT_RA_UNLESS_FORWARDING
        and read(f"ipv6/conf/{name}/forwarding") == "0"
    ]
