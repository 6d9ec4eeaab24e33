"""Notifications to systemd (ready, stopping, watchdog) and socket activation.

Source: sd_notify(3), sd_watchdog_enabled(3), sd_listen_fds(3).
"""

import contextlib
import os
import socket

_FIRST_DESCRIPTOR = 3
READY, STOPPING, ALIVE = "READY=1", "STOPPING=1", "WATCHDOG=1"
# The longest wait until systemd reads a notification. Watchdog keep-alives never wait.
_SEND_TIMEOUT_S = 5.0


def notify(state: str) -> None:
    """Send a state to systemd, if it asked for notifications. Errors are ignored."""
    path = os.environ.get("NOTIFY_SOCKET")
    if path:
        address = "\0" + path[1:] if path.startswith("@") else path
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(0.0 if state == ALIVE else _SEND_TIMEOUT_S)
            sock.sendto(state.encode(), address)


def watchdog_interval() -> float | None:
    """Return the seconds between two keep-alives, half of the watchdog's timeout; None if there is no watchdog."""
    limit = os.environ.get("WATCHDOG_USEC", "")
    is_for_us = os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    return int(limit) / 2e6 if is_for_us and limit.isdecimal() and int(limit) else None


def is_socket_activated() -> bool:
    """Return whether systemd has passed sockets to this process."""
    return os.environ.get("LISTEN_PID") == str(os.getpid())


def take_passed_sockets() -> dict[str, socket.socket]:
    """Return the unix sockets that a socket unit opened for this process, by path. Call this only once."""
    passed, count = is_socket_activated(), os.environ.pop("LISTEN_FDS", "")
    os.environ.pop("LISTEN_PID", None)
    if not passed or not count.isdecimal():
        return {}
    listeners = {}
    for descriptor in range(_FIRST_DESCRIPTOR, _FIRST_DESCRIPTOR + int(count)):
        listener = socket.socket(fileno=descriptor)
        listener.set_inheritable(False)
        if listener.family == socket.AF_UNIX:
            listeners[str(listener.getsockname())] = listener
    return listeners
