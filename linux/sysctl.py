"""Reads and writes the sysctls below /proc/sys/net, in the calling thread's namespace.

A sysctl that the kernel does not have is skipped. One that cannot be written (/proc/sys is read-only in unprivileged
containers) is logged once, and is not an error.
"""

import logging

_NEIGHBOUR_TIMERS = {"base_reachable_time": "5", "delay_first_probe_time": "2", "ucast_solicit": "1"}
_ROOT = "/proc/sys/net"
_MAX_DIGITS = 20
# The sysctls for which a failed write has been logged.
_logged_failures: set[str] = set()
log = logging.getLogger("weave.host")


def tune_neighbours(interface: str) -> None:
    """Shorten the ARP and ND timers, so that an address that has moved is found quickly, and ignore RAs."""
    for setting, value in _NEIGHBOUR_TIMERS.items():
        for family in ("ipv4", "ipv6"):
            write(f"{family}/neigh/{interface}/{setting}", value)
    disable_accept_ra(interface)


def disable_accept_ra(interface: str) -> None:
    """Accept neither addresses nor routes from IPv6 router advertisements (RAs)."""
    write(f"ipv6/conf/{interface}/accept_ra", "0")


def accepts_advertisements(interface: str) -> bool:
    """Return whether RAs are still accepted, because the sysctl could not be written."""
    return read(f"ipv6/conf/{interface}/accept_ra") not in ("", "0")


def disable_ipv6(interface: str) -> None:
    """Turn off IPv6 on an interface, so that the kernel sends nothing on it by itself (DAD, MLD)."""
    write(f"ipv6/conf/{interface}/disable_ipv6", "1")


def read(setting: str) -> str:
    """Read a numeric sysctl by its path below /proc/sys/net; return an empty string if that fails."""
    try:
        with open(f"{_ROOT}/{setting}", "rb", buffering=0) as file:
            return file.read(_MAX_DIGITS).decode().strip()
    except OSError:
        return ""


def write(setting: str, value: str) -> None:
    """Write a sysctl by its path below /proc/sys/net."""
    try:
        write_or_raise(setting, value)
    except FileNotFoundError:
        pass
    except OSError as error:
        name = setting.rpartition("/")[2]
        if name not in _logged_failures:
            _logged_failures.add(name)
            log.warning("unable to set %s/%s to %s: %s", _ROOT, setting, value, error.strerror)


def write_or_raise(setting: str, value: str) -> None:
    """Write a sysctl that the caller depends on. Raises OSError."""
    # A starting pod waits for several of these writes, and an unbuffered binary file takes a third of the time.
    with open(f"{_ROOT}/{setting}", "wb", buffering=0) as file:
        file.write(value.encode())
