"""Sets an interface's sysctls below /proc/sys/net, in the calling thread's namespace.

Settings that the kernel does not have are skipped. One that cannot be written (/proc/sys is read-only in unprivileged
containers) is logged once and is no error.
"""

import logging

_NEIGHBOUR = {"base_reachable_time": "5", "delay_first_probe_time": "2", "ucast_solicit": "1"}
_ROOT = "/proc/sys/net"
_MAX_DIGITS = 20
# Settings that could not be written and were logged.
_said: set[str] = set()
log = logging.getLogger("weave.host")


def tune_neighbours(interface: str) -> None:
    """Find neighbours that moved to another host quickly, and ignore router advertisements."""
    for setting, value in _NEIGHBOUR.items():
        for family in ("ipv4", "ipv6"):
            write(f"{family}/neigh/{interface}/{setting}", value)
    refuse_advertisements(interface)


def refuse_advertisements(interface: str) -> None:
    """Accept no addresses or routes by IPv6 router advertisement."""
    write(f"ipv6/conf/{interface}/accept_ra", "0")


def hears_advertisements(interface: str) -> bool:
    """Whether router advertisements are still accepted because the setting could not be written."""
    return read(f"ipv6/conf/{interface}/accept_ra") not in ("", "0")


def silence(interface: str) -> None:
    """Keep the kernel from sending anything by itself on an interface."""
    write(f"ipv6/conf/{interface}/disable_ipv6", "1")


def read(setting: str) -> str:
    """The number in a setting, by its path below /proc/sys/net; empty if there is none."""
    try:
        with open(f"{_ROOT}/{setting}", "rb", buffering=0) as file:
            return file.read(_MAX_DIGITS).decode().strip()
    except OSError:
        return ""


def write(setting: str, value: str) -> None:
    """One setting, by its path below /proc/sys/net."""
    try:
        # Pods wait for several of these: a file without a buffer and text layer takes a third of the time.
        with open(f"{_ROOT}/{setting}", "wb", buffering=0) as file:
            file.write(value.encode())
    except FileNotFoundError:
        pass
    except OSError as error:
        name = setting.rpartition("/")[2]
        if name not in _said:
            _said.add(name)
            log.warning("unable to set %s/%s to %s: %s", _ROOT, setting, value, error.strerror)
