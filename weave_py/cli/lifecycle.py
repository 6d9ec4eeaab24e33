"""Finds and stops the router that `weave launch` or systemd has started, by its pid file or its unit."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

from weave_py.shared.console.client import (
    DEFAULT_RUN_DIRECTORY,
    CliError,
    build_path,
    call_router,
    find_api_address,
    get_run_directory,
    is_other_router_selected,
    is_router_running,
)
from weave_py.shared.console.timing import TIMING
from weave_py.shared.runtime.router_process import is_router_process
from weave_py.shared.systemd import SOCKET_UNIT, SYSTEMD_RUN_DIR, UNIT

_STOP_TIMEOUT_S = 15.0
# The interval is short, because containers on other hosts are unreachable until the next router has started.
_STOP_POLL_INTERVAL_S = 0.01
SOCKET_NAME, LOCK_NAME = "weaver.sock", "launch.lock"
DEFAULT_PORT = 6783
_MAX_PORT = 65535


def check_stoppable() -> None:
    """Raise CliError unless `stop_router` would stop the router that answers. Call this before changing anything."""
    _read_port()
    _check_started_here()
    if is_other_router_selected():
        raise CliError(f"WEAVE_HTTP_ADDR={find_api_address()} is not this host's router: unset it, or run this there")


def _read_port() -> int:
    port = os.environ.get("WEAVE_PORT") or str(DEFAULT_PORT)
    if not re.fullmatch(r"\+?[0-9]{1,5}", port) or int(port) > _MAX_PORT:
        raise CliError(f"WEAVE_PORT: expected a port number, got {port!r}")
    return int(port)


def _check_started_here() -> None:
    if read_router_pid() is None and not (is_unit_active() and _is_service_selected()) and is_router_running():
        remedy = "stop it where it was started"
        raise CliError(f"a router answers at {find_api_address()}, but 'weave launch' did not start it: {remedy}")


def stop_router() -> None:
    """Stop the router that `launch` or systemd started. Raises CliError."""
    # Imported first, because containers on other hosts are unreachable until the next router has started.
    from linux.netlink.conntrack import delete_udp_entries

    port = _read_port()
    if (pid := read_router_pid()) is not None:
        # A service that fails because this router runs would take its place.
        if is_unit_restarting():
            stop_units()
        _terminate_process(pid)
    else:
        _check_started_here()
        remove_stale_pid_file()
        if not stop_units():
            # Scripts know Weave Net's line.
            print(f"Weave is not running{'' if sys.stderr.isatty() else ' (ignore on Kubernetes)'}.", file=sys.stderr)
            return
    delete_udp_entries(port)


def stop_units() -> bool:
    """Stop the units that run a router or would start one, and return whether there were any. Raises CliError."""
    units = [
        unit for unit in (SOCKET_UNIT, UNIT) if _query_unit_state(unit) in ("active", "activating", "deactivating")
    ]
    if not (units and _is_service_selected()):
        return False
    run_systemctl("stop", *units)
    return True


def list_enabled_units() -> list[str]:
    """Return the units that would start the router at boot. Raises CliError."""
    units = (SOCKET_UNIT, UNIT) if uses_systemd() else ()
    return [unit for unit in units if run_systemctl("is-enabled", unit, check=False) == "enabled"]


def disable_units() -> list[str]:
    """Disable the units that would start the router at boot, and return their names. Raises CliError."""
    if enabled := list_enabled_units():
        run_systemctl("disable", *enabled)
    return enabled


def uses_systemd() -> bool:
    """Return whether the service runs this router. Another configuration or run directory selects another one."""
    is_default = not os.environ.get("WEAVE_CONFIG") and get_run_directory() == DEFAULT_RUN_DIRECTORY
    return is_default and SYSTEMD_RUN_DIR.is_dir()


def _is_service_selected() -> bool:
    """Whether the command concerns the service. Raises CliError.

    Another run directory selects another router, unless the service is the one that answers.
    """
    if get_run_directory() == DEFAULT_RUN_DIRECTORY:
        return True
    pid = run_systemctl("show", "--property=MainPID", "--value", UNIT)
    return pid.isdecimal() and is_router_running() and holds_state_lock(int(pid), find_db_prefix())


def _terminate_process(pid: int) -> None:
    try:
        os.kill(pid, signal.SIGTERM)
    except PermissionError as error:
        raise CliError("this command stops a process of root: run it as root") from error
    except ProcessLookupError:
        return
    signalled_at = time.monotonic()
    try:
        while (waited := time.monotonic() - signalled_at) < _STOP_TIMEOUT_S:
            if not is_alive(pid):
                record_pid(None)
                return
            show_progress(f"waiting for the router (pid {pid}) to exit … {waited:.1f} s")
            time.sleep(_STOP_POLL_INTERVAL_S)
    finally:
        show_progress("")
    raise CliError(f"the router (pid {pid}) did not stop within {_STOP_TIMEOUT_S:.0f} s")


def find_db_prefix() -> str:
    """The path prefix of the running router's state file, or else of the host's configuration, or the default."""
    try:
        path = call_router("GET", build_path("report", format="{{.State.Path}}"), timeout=TIMING.probe_timeout)
    except CliError:
        return _read_configured_prefix()
    return path.removesuffix("data.sqlite")


def _read_configured_prefix() -> str:
    from weave_py.shared.config.flags import ConfigError, FlagError, Flags
    from weave_py.shared.config.host_config import read_host_config
    from weave_py.shared.store.store import default_prefix

    # Other users than root may not read the file, and a mistake in it must not prevent a diagnosis.
    with contextlib.suppress(ConfigError, FlagError):
        if prefix := Flags(read_host_config(os.environ).list_arguments({})).db_prefix:
            return os.path.join("/", prefix)
    return default_prefix()


def is_unit_active() -> bool:
    return _query_unit_state(UNIT) == "active"


def is_unit_restarting() -> bool:
    """Whether the service has ended, and systemd starts it again. Another run directory selects another router."""
    if get_run_directory() != DEFAULT_RUN_DIRECTORY or not SYSTEMD_RUN_DIR.is_dir():
        return False
    try:
        state = run_systemctl("show", "--property=ActiveState,SubState,NRestarts", UNIT).split()
    except CliError:
        # A container may see the host's /run without reaching its systemd.
        return False
    return "ActiveState=activating" in state and not {"SubState=start", "NRestarts=0"}.issubset(state)


def _query_unit_state(unit: str) -> str:
    return run_systemctl("is-active", unit, check=False) if SYSTEMD_RUN_DIR.is_dir() else ""


def run_systemctl(*arguments: str, check: bool = True) -> str:
    """Run systemctl and return its output. With `check`, a failure raises CliError with its error text."""
    command, timeout = ("systemctl", *arguments), TIMING.operation_timeout
    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=timeout, check=False)
    except (OSError, subprocess.SubprocessError) as error:
        raise CliError(f"unable to run systemctl: {error}") from error
    if check and result.returncode:
        raise CliError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout.strip()


def is_alive(pid: int) -> bool:
    """Whether a process may still hold its files and ports. It shows as a zombie before its last thread exits."""
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False
    return not (b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status)


def _get_pid_file() -> Path:
    return Path(get_run_directory(), "weaver.pid")


def record_pid(pid: int | None) -> None:
    """Write the pid file, or remove it if no router runs."""
    path = _get_pid_file()
    if pid is None:
        path.unlink(missing_ok=True)
    else:
        path.write_text(f"{pid}\n")


def has_router_died() -> bool:
    """Whether the router that `launch` started has ended without `weave stop`."""
    return os.path.exists(_get_pid_file()) and read_router_pid() is None


def remove_stale_pid_file() -> None:
    if has_router_died():
        with contextlib.suppress(OSError):
            record_pid(None)


def read_router_pid() -> int | None:
    """The pid of the router that `launch` started, if it still runs."""
    try:
        pid = int(_get_pid_file().read_text())
    except OSError, ValueError:
        return None
    return pid if is_router_process(pid) and is_alive(pid) else None


def holds_state_lock(pid: int, db_prefix: str) -> bool:
    from weave_py.shared.store.file import derive_lock_path

    with contextlib.suppress(OSError):
        return Path(derive_lock_path(db_prefix)).read_text().strip() == str(pid)
    return False


def show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)
