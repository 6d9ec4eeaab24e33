"""Starts a router in the background, with its pid and log in files: `weave launch`."""

import contextlib
import fcntl
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Interface
from pathlib import Path
from typing import IO, TYPE_CHECKING

from linux.files import open_private
from weave_py.cli.lifecycle import (
    LOCK_NAME,
    SOCKET_NAME,
    holds_state_lock,
    is_alive,
    read_router_pid,
    record_pid,
    show_progress,
)
from weave_py.shared.config.hide_argv import hide_argument
from weave_py.shared.console.client import (
    JSON_TYPE,
    CliError,
    call_router,
    get_run_directory,
    is_router_running,
)
from weave_py.shared.console.terminal import print_hint
from weave_py.shared.console.timing import TIMING
from weave_py.shared.log import FILE_VARIABLE, find_default_log

if TYPE_CHECKING:
    from weave_py.cli.launch_flags import RouterCommand
    from weave_py.shared.config.flags import Flags
    from weave_py.shared.store.last_start import StartRecord

_EXIT_ALREADY_RUNNING = 3
# The level and time that begin a log line.
_LOG_PREFIX = re.compile(r"[A-Z]{4}: \S+ \S+ ")
_MAX_REASON_LINES = 5


def launch(
    *arguments: str,
    log_file: str = "",
    replace: bool = False,
    password: str | None = None,
    http_address: str = "",
    no_restart: bool = False,
) -> int:
    """`weave launch`: check the router's flags, start it, and wait for its first response. Raises CliError."""
    from weave_py.cli.launch_flags import RouterCommand

    environment = dict(os.environ)
    if password is not None:
        # The router gets the password in its environment, because `ps` shows arguments.
        environment["WEAVE_PASSWORD"] = password
    if password:
        hide_argument(password)
    given = [f"--http-addr={http_address}", *arguments] if http_address else arguments
    command = RouterCommand(given, environment, Path(get_run_directory(), SOCKET_NAME))
    flags = command.flags
    with _lock_run_dir():
        is_running = is_router_running(flags.http_address) or read_router_pid() is not None
        if is_running and not replace:
            raise CliError("weave is already running; you can stop it with 'weave stop'.", _EXIT_ALREADY_RUNNING)
        _check_route_overlap(command)
        _check_features(flags)
        log_path = Path(log_file or command.log_file or find_default_log())
        return _start_router(flags, command.environment, log_path, replacing=is_running)


def _lock_run_dir() -> IO[bytes]:
    """Serialise launches until the file is closed, or one that fails would remove the pid file of another."""
    try:
        os.makedirs(get_run_directory(), exist_ok=True)
        lock = open(Path(get_run_directory(), LOCK_NAME), "wb", opener=open_private)  # noqa: SIM115
    except OSError as error:
        raise _explain_write_error(error) from error
    fcntl.flock(lock, fcntl.LOCK_EX)
    return lock


def _explain_write_error(error: OSError) -> CliError:
    remedy = "; run 'weave launch' as root" if isinstance(error, PermissionError) and os.geteuid() != 0 else ""
    return CliError(f"unable to write {error.filename}: {error.strerror}{remedy}")


def _start_router(flags: Flags, environment: dict[str, str], log_path: Path, *, replacing: bool) -> int:
    from weave_py.shared.store.last_start import GENERATED, has_state, keep_record
    from weave_py.shared.store.store import default_prefix

    address, previous_pid = flags.http_address, read_router_pid()
    # The router runs in `/`.
    db_prefix = os.path.join("/", flags.db_prefix or default_prefix())
    if replacing:
        from weave_py.cli.replacement import check_replacement

        check_replacement(flags, environment, db_prefix)
    had_state = has_state(db_prefix)
    previous_start = _check_previous_start(flags, environment, db_prefix)
    if replacing:
        environment["WEAVE_REPLACE"] = "1"
    else:
        _clear_restart_marker(db_prefix)
    keep_record(db_prefix, previous_start)
    resume = ["--resume"] if replacing and not flags.operands else []
    process, log_offset = _spawn_router([*flags.arguments, *resume], environment, log_path)

    def has_started() -> bool:
        # The router that is being replaced answers too, until the new one has taken over the state.
        return (not replacing or holds_state_lock(process.pid, db_prefix)) and is_router_running(address)

    try:
        _await_start(process, has_started, log_path, log_offset)
    except CliError as error:
        if process.poll() is not None:
            # The router that was to be replaced may still run, and 'weave stop' must find it.
            record_pid(previous_pid if previous_pid and is_alive(previous_pid) else None)
            if replacing and read_router_pid() is None and not is_router_running(address):
                raise CliError(f"{error}\nThe previous router has stopped: launch again, with --resume.") from None
        raise
    finally:
        _print_differences(previous_start, db_prefix)
    _print_blocking_chains(flags.bridge)
    _print_failed_join(address)
    # The router may be restarting under a new name.
    _await_start(process, has_started, log_path, log_offset)
    for feature in flags.missing:
        print(f"not available in this version, going on without: {feature}", file=sys.stderr)
    print(process.pid, flush=True)
    print_hint(f"The router runs with this pid and logs to {log_path}. Next: 'weave status', 'weave attach <target>'.")
    if not (had_state or flags.password_optional or _has_password(flags, environment)):
        print_hint(f"{GENERATED}.")
    print_hint("It does not survive a reboot. 'weave init' or 'weave join' makes it a service of systemd.")
    return 0


def _check_previous_start(flags: Flags, environment: Mapping[str, str], db_prefix: str) -> StartRecord | None:
    """Return the previous start. Raises CliError if its password was lost, or its release is too old."""
    from weave_py.router.daemon.earlier_start import check_upgrade, find_previous_start
    from weave_py.shared.config.settings import SettingsError
    from weave_py.shared.store import last_start

    previous = find_previous_start(db_prefix)
    try:
        check_upgrade(db_prefix, flags.bridge)
        if not last_start.verify_encryption(flags, db_prefix, previous, has_password=_has_password(flags, environment)):
            print(f"WARNING: {last_start.UNVERIFIED}: {last_start.UNVERIFIED_REMEDY}.", file=sys.stderr)
    except SettingsError as error:
        raise CliError(f"weave launch: {error}") from None
    return previous


def _has_password(flags: Flags, environment: Mapping[str, str]) -> bool:
    return bool(flags.password or flags.password_file or environment.get("WEAVE_PASSWORD"))


def _print_differences(previous: StartRecord | None, db_prefix: str) -> None:
    from weave_py.shared.store.last_start import is_record_current, list_differences, read_record

    current = read_record(db_prefix) if is_record_current(db_prefix) else None
    if previous is not None and current is not None and (lines := list(list_differences(previous, current))):
        print(*(f"WARNING: {line}." for line in lines), sep="\n", file=sys.stderr)
        print_hint("Flags and variables count for one launch. Settings in /etc/default/weave count for all.")


def _print_blocking_chains(bridge: str) -> None:
    """Warn of other programs' rules that cut off containers. The router logs them, or why it cannot read them."""
    from linux.errors import HostError
    from linux.nft.wire import NftError
    from weave_py.router.bridge.foreign_rules.blockages import describe_blocking_chains

    with contextlib.suppress(HostError, NftError, OSError):
        for blockage in describe_blocking_chains(bridge):
            print(f"WARNING: {blockage}", file=sys.stderr)


def _print_failed_join(address: str) -> None:
    """Wait briefly for a connection, and print why there is none. It is no error, as the router keeps dialling."""
    from weave_py.router.links.problems.failures import explain_targets

    deadline = time.monotonic() + TIMING.join_timeout
    while True:
        try:
            rows = json.loads(call_router("GET", "/status/connections", accept=JSON_TYPE, address=address))
        except CliError:
            # A copy of another host restarts under a new name as soon as it meets its original.
            return
        states = {row["State"] for row in rows}
        if "established" in states:
            return
        if states <= {"failed", "retrying"} or time.monotonic() > deadline:
            break
        time.sleep(TIMING.start_poll_interval)
    for line in explain_targets((row["Address"], row["State"], row["Info"]) for row in rows)[:_MAX_REASON_LINES]:
        print(f"WARNING: {line}.", file=sys.stderr)


def _check_route_overlap(command: RouterCommand) -> None:
    """Raise CliError if a route of this host overlaps the IPv6 prefix or the default range; warn for a given range."""
    from linux.netlink.routes import find_route_overlap
    from linux.netlink.routes6 import describe_route_overlap6
    from weave_py.shared.ipam.inet6 import parse_prefix
    from weave_py.shared.ipam.interfaces import IpamError

    flags = command.flags
    # The prefix may also be empty or `auto`.
    with contextlib.suppress(IpamError):
        if conflict6 := describe_route_overlap6(parse_prefix(flags.ipalloc_range6), flags.bridge):
            raise CliError(conflict6)
    range_is_given = not command.has_default_range
    for subnet in (flags.ipalloc_range, flags.ipalloc_default_subnet if range_is_given else None):
        if subnet is not None and (conflict := find_route_overlap(IPv4Interface(str(subnet)), flags.bridge)):
            if not range_is_given:
                summary = f"ERROR: Default --ipalloc-range {flags.ipalloc_range} overlaps with existing route on host."
                raise CliError(f"{conflict}\n{summary}\nRemedy: {conflict.remedy}")
            print(f"WARNING: {conflict}\nUnless this is meant: {conflict.remedy}", file=sys.stderr)


def _check_features(flags: Flags) -> None:
    """Raise CliError for flags that the router would refuse only after it has stopped the one that it replaces."""
    from linux.errors import HostError
    from weave_py.shared.runtime.hooks import CHECK_FLAGS

    try:
        for check_flags in CHECK_FLAGS.load():
            check_flags(flags)
    except HostError as error:
        raise CliError(f"weave launch: {error}") from error


def _clear_restart_marker(db_prefix: str) -> None:
    """Mark the state as cleanly stopped, since after a crash the router would ignore the given peers."""
    from weave_py.shared.store.store import Store, StoreError

    if os.path.exists(f"{db_prefix}data.sqlite"):
        try:
            store = Store(db_prefix)
        except StoreError as error:
            raise CliError(str(error)) from error
        try:
            store.set_running(False)
        except StoreError as error:
            print(f"WARNING: {error}. The router connects to its previous peers instead.", file=sys.stderr)
        store.close()


def _spawn_router(
    arguments: Sequence[str], environment: Mapping[str, str], log_path: Path
) -> tuple[subprocess.Popen[bytes], int]:
    """Start the router in a session of its own. Returns the process and the offset at which its log begins."""
    try:
        log_path.parent.mkdir(parents=True, exist_ok=True)
        with open(log_path, "ab", opener=open_private) as log:
            log_offset = log.tell()
            process = subprocess.Popen(
                # -P: import no modules from the current directory, because the router runs as root.
                [sys.executable, "-P", "-m", "weave_py.programs.weaver", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env={**environment, FILE_VARIABLE: str(log_path.absolute())},
                cwd="/",
            )
        record_pid(process.pid)
    except OSError as error:
        raise _explain_write_error(error) from error
    return process, log_offset


def _await_start(
    process: subprocess.Popen[bytes], has_started: Callable[[], bool], log_path: Path, log_offset: int
) -> None:
    started_at = time.monotonic()
    try:
        while (waited := time.monotonic() - started_at) < TIMING.start_timeout:
            if has_started():
                return
            if process.poll() is not None:
                reason = extract_exit_reason(log_path.read_bytes()[log_offset:].decode(errors="replace"))
                raise CliError(f"the router exited during its start: {reason} (log: {log_path})")
            show_progress(f"waiting for the router (pid {process.pid}) … {waited:.1f} s")
            time.sleep(TIMING.start_poll_interval)
    finally:
        show_progress("")
    raise CliError(f"the router did not answer within {TIMING.start_timeout:.0f} s; its log is {log_path}")


def extract_exit_reason(log: str) -> str:
    """Why a router exited: its fatal line and any output that is no log line, otherwise its last log lines."""
    # A replaced router writes its last line to the same log.
    lines = [line for line in log.splitlines() if line != "*** exiting"]
    reasons = [line for line in lines if not _LOG_PREFIX.match(line) or line.startswith("FATA")] or lines
    return "\n".join(_LOG_PREFIX.sub("", line) for line in reasons[-_MAX_REASON_LINES:]) or "its log is empty"
