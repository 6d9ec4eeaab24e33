"""Notifications to systemd (ready, stopping, watchdog), socket activation, stored descriptors, and the state of units.

Source: sd_notify(3), sd_watchdog_enabled(3), sd_listen_fds(3), systemctl(1).
"""

import array
import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from linux.sockets import list_unix_listeners

# This directory exists if systemd is the service manager (sd_booted(3)).
SYSTEMD_RUN_DIR = Path("/run/systemd/system")
UNIT, SOCKET_UNIT = "weave.service", "weave-docker.socket"
_MOUNTS = Path("/proc/self/mountinfo")
_FIRST_DESCRIPTOR = 3
# This begins the names of stored descriptors. Those of a socket unit have the unit's name.
_STORED = "stored "
READY, STOPPING, ALIVE = "READY=1", "STOPPING=1", "WATCHDOG=1"
# The longest wait until systemd reads a notification. Watchdog keep-alives never wait.
_SEND_TIMEOUT_S = 5.0
_QUERY_TIMEOUT_S = 10.0
_RUNNING_STATES = ("active", "activating", "reloading", "refreshing")


def is_service() -> bool:
    """Return whether systemd runs this process, and expects notifications."""
    return "NOTIFY_SOCKET" in os.environ


def notify(state: str, descriptors: Sequence[int] = ()) -> None:
    """Send a state to systemd, if it asked for notifications. Errors are ignored."""
    path = os.environ.get("NOTIFY_SOCKET")
    if path:
        address = "\0" + path[1:] if path.startswith("@") else path
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(0.0 if state == ALIVE else _SEND_TIMEOUT_S)
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
            sock.sendmsg([state.encode()], rights, 0, address)


def store_descriptors(name: str, descriptors: Sequence[int]) -> None:
    """Have systemd pass descriptors to the service's next process; without any, remove those of this name."""
    # A colon separates the names, and systemd would drop a polled TAP device that is down.
    action = "FDSTORE=1\nFDPOLL=0" if descriptors else "FDSTOREREMOVE=1"
    notify(f"{action}\nFDNAME={_STORED}{name.replace(':', ';')}", descriptors)


def list_stored_descriptors() -> dict[str, list[int]]:
    """Return what the service's earlier processes have given to `store_descriptors`."""
    stored: dict[str, list[int]] = {}
    for descriptor, name in _list_passed():
        if name.startswith(_STORED):
            stored.setdefault(name.removeprefix(_STORED).replace(";", ":"), []).append(descriptor)
    return stored


def _list_passed() -> Iterator[tuple[int, str]]:
    """Yield the descriptors that systemd has passed to this process, each with its name."""
    count, names = os.environ.get("LISTEN_FDS", ""), os.environ.get("LISTEN_FDNAMES", "").split(":")
    if os.environ.get("LISTEN_PID") == str(os.getpid()) and count.isdecimal():
        yield from ((_FIRST_DESCRIPTOR + at, names[at] if at < len(names) else "") for at in range(int(count)))


def _list_unit_sockets() -> list[int]:
    return [descriptor for descriptor, name in _list_passed() if not name.startswith(_STORED)]


def watchdog_interval() -> float | None:
    """Return the seconds between two keep-alives, half of the watchdog's timeout; None if there is no watchdog."""
    limit = os.environ.get("WATCHDOG_USEC", "")
    is_for_us = os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    return int(limit) / 2e6 if is_for_us and limit.isdecimal() and int(limit) else None


def find_private_tmp(path: str) -> str | None:
    """Return the directory above a path that systemd deletes when this service stops (PrivateTmp=), if any."""
    if not is_service():
        return None
    mounts = (line.split(" ") for line in os.fsdecode(_MOUNTS.read_bytes()).split("\n") if line)
    real = Path(os.path.realpath(path))
    roots = {mount_point: root for _, _, _, root, mount_point, *_ in mounts if real.is_relative_to(mount_point)}
    # BindPaths= may have mounted a lasting directory below the private one.
    innermost = max(roots, key=len, default="")
    return innermost if "/systemd-private-" in roots.get(innermost, "") else None


def is_socket_activated() -> bool:
    """Return whether a socket unit has passed sockets to this process."""
    return bool(_list_unit_sockets())


def open_passed_sockets() -> dict[str, socket.socket]:
    """Return duplicates of the unix sockets that a socket unit opened for this process, by path."""
    listeners = {}
    for descriptor in _list_unit_sockets():
        os.set_inheritable(descriptor, False)
        listener = socket.socket(fileno=os.dup(descriptor))
        if listener.family == socket.AF_UNIX:
            listeners[str(listener.getsockname())] = listener
    return listeners


def would_start_service(path: str, socket_unit: str, service: str) -> bool:
    """Return whether a connection to a unix socket would make a socket unit start its service. Blocks.

    It would also while the service is stopping, since the connection waits in systemd's socket. False if systemd does
    not answer.
    """
    if not (SYSTEMD_RUN_DIR.is_dir() and os.path.exists(path)):
        return False
    units = _show_properties("ActiveState,Listen", socket_unit, service)
    if len(units) != 2:
        return False
    listens = (line.removeprefix("Listen=").rpartition(" (")[0] for line in units[0] if line.startswith("Listen="))
    is_listening = "ActiveState=active" in units[0] and os.path.realpath(path) in map(os.path.realpath, listens)
    is_running = any(f"ActiveState={state}" in units[1] for state in _RUNNING_STATES)
    # A program that was started by hand has replaced the file, while systemd still has its own socket.
    return is_listening and not is_running and _count_listeners(path) < 2


def _count_listeners(path: str) -> int:
    """Count the listening unix sockets that were bound to a path, even if their file has been removed since."""
    # Other names are not resolved, since they may lead to a file system that hangs.
    names, real = list_unix_listeners().values(), os.path.realpath(path)
    return sum(os.path.basename(name) == os.path.basename(real) and os.path.realpath(name) == real for name in names)


def is_shutting_down() -> bool:
    """Return whether systemd stops this service for a reboot or a power-off. Blocks."""
    return is_service() and _show_properties("SystemState") == [["SystemState=stopping"]]


def _show_properties(properties: str, *units: str) -> list[list[str]]:
    """Return the lines with each unit's properties, or with systemd's own; nothing if it does not answer."""
    command = ("systemctl", "show", f"--property={properties}", *units)
    # systemctl would report its own exit as the router's.
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    try:
        output = subprocess.check_output(
            command, stderr=subprocess.DEVNULL, env=environment, text=True, errors="replace", timeout=_QUERY_TIMEOUT_S
        )
    except OSError, subprocess.SubprocessError:
        return []
    return [unit.splitlines() for unit in output.split("\n\n")]
