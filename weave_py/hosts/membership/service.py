"""Starts the router from the host's configuration: as a service, or without systemd by `weave launch`."""

import os
import subprocess
import sys
import time
from collections.abc import Mapping

from weave_py.cli.launch import extract_exit_reason
from weave_py.cli.lifecycle import read_router_pid, run_systemctl, stop_router, stop_units, uses_systemd
from weave_py.router.bridge.programs import find_program
from weave_py.shared.config.flags import Flags
from weave_py.shared.console.client import CliError
from weave_py.shared.console.timing import TIMING
from weave_py.shared.systemd import SOCKET_UNIT, UNIT


def list_needed_units() -> list[str]:
    if not uses_systemd():
        return []
    return [SOCKET_UNIT, UNIT] if find_program("dockerd") else [UNIT]


def list_active_units() -> list[str]:
    units = (SOCKET_UNIT, UNIT) if uses_systemd() else ()
    return [unit for unit in units if run_systemctl("is-active", unit, check=False) == "active"]


def stop_any_router() -> None:
    """Raises CliError."""
    if read_router_pid() is not None:
        stop_router()
    elif uses_systemd():
        stop_units()


def start_router() -> None:
    """Start the router, and wait until it answers. Raises CliError with the reason of its exit."""
    if not uses_systemd():
        # The variable would override the configured password.
        run_weave("launch", environment={**os.environ, Flags.password.variable: ""})
        return
    started_at = time.time()
    try:
        run_systemctl("start", *list_needed_units())
    except CliError as error:
        query = ("journalctl", "--quiet", "--output=cat", "--identifier=weaver", f"--since=@{started_at:.3f}")
        log = subprocess.run(query, capture_output=True, text=True, errors="replace", check=False).stdout
        raise CliError(f"the router did not start: {extract_exit_reason(log) if log else error}") from None


def run_weave(*words: str, environment: Mapping[str, str] | None = None) -> str:
    """Run another command of `weave` with a time limit, and return its output. Raises CliError with its message."""
    command, timeout = (sys.executable, "-P", "-m", "weave_py.cli", *words), TIMING.operation_timeout
    try:
        result = subprocess.run(command, capture_output=True, env=environment, timeout=timeout, check=False)
    except subprocess.TimeoutExpired as error:
        reason = (error.stderr or b"").decode(errors="replace").strip().rpartition("\n")[2]
        raise CliError(f"'weave {words[0]}' did not finish within {timeout:.0f} s: {reason}") from None
    if result.returncode:
        lines = result.stderr.decode(errors="replace").splitlines()
        raise CliError("\n".join(line for line in lines if not line.startswith("WARNING: ")))
    return result.stdout.decode(errors="replace").strip()
