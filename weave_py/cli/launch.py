"""`weave launch` and `weave stop`: runs a router in the background, with its pid and log in files.

The process belongs to no terminal and continues when the command ends.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from ipaddress import AddressValueError, IPv4Interface, NetmaskValueError
from pathlib import Path

from linux.files import open_private
from weave_py.cli.arguments import take_flag, take_value
from weave_py.cli.client import DEFAULT_ADDRESS, CliError, api_path, call, control_address, running
from weave_py.config.hide_argv import hide_argument
from weave_py.log import FILE_VARIABLE

_START_LIMIT_S = 30.0
_STOP_LIMIT_S = 15.0
_POLL_S = 0.1
# Until the next router has started, containers of other hosts are out of reach.
_ENDED_POLL_S = 0.01
_BRIDGE = "weave"
# The host's name servers; containers reach them through the router.
_RESOLV_CONF = "/etc/resolv.conf"
_DEFAULT_RANGE = "10.32.0.0/12"
_PORT = 6783
SOCKET = "weaver.sock"
_SYSTEMD = Path("/run/systemd/system")
_UNIT = "weave.service"
# Level and time at the beginning of a log line; and the number of lines that show why a router ended.
_LOGGED = re.compile(r"[A-Z]{4}: \S+ \S+ ")
_LAST_LINES = 5


def run_dir() -> Path:
    """The directory with the router's pid file and socket."""
    return Path(os.environ.get("WEAVE_RUN_DIR", "/run/weave"))


def _log_dir() -> Path:
    return Path(os.environ.get("WEAVE_LOG_DIR", "/var/log/weave"))


def launch(arguments: Sequence[str]) -> int:
    """Start a router with these flags and peers, and wait for its first answer. Raises CliError."""
    environment = dict(os.environ)
    passed = take_password(arguments, environment)
    if "WEAVE_PASSWORD" in environment and environment["WEAVE_PASSWORD"] != os.environ.get("WEAVE_PASSWORD"):
        hide_argument(environment["WEAVE_PASSWORD"])
    log_path = Path(take_value(passed, "--log-file") or _log_dir() / "weaver.log")
    address = take_value(passed, "--http-addr") or os.environ.get("WEAVE_HTTP_ADDR") or DEFAULT_ADDRESS
    former = _router_pid()
    replaces = take_flag(passed, "--replace") and (running(address) or former is not None)
    if replaces:
        environment["WEAVE_REPLACE"] = "1"
        # Use the previous run's peers unless others are given.
        passed += [] if _names_peers(passed) else ["--resume"]
    elif running(address) or former is not None:
        raise CliError("weave is already running; you can stop it with 'weave stop'.", 3)
    else:
        _forget_last_run(list(passed))
    directory = run_dir()
    defaults = ["--http-addr", address, "--socket", str(directory / SOCKET), *_defaults(passed)]
    try:
        directory.mkdir(parents=True, exist_ok=True)
        log_path.parent.mkdir(parents=True, exist_ok=True)
        environment[FILE_VARIABLE] = str(log_path.absolute())
        with open(log_path, "ab", opener=open_private) as log:
            begun = log.tell()
            process = subprocess.Popen(
                # -P: import no modules from the current directory, since the router runs as root.
                [sys.executable, "-P", "-m", "weave_py.programs.weaver", *defaults, *passed],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=environment,
                cwd="/",
            )
        _record_pid(process.pid)
    except OSError as error:
        raise CliError(f"unable to write {error.filename}: {error.strerror}") from error
    try:
        _await_start(process, address, log_path, begun, list(passed) if replaces else None)
    except CliError:
        if process.poll() is not None:
            # A router that was to be replaced goes on, and 'weave stop' must find it.
            _record_pid(former if former and _alive(former) else None)
        raise
    _say_what_is_missing(passed)
    print(process.pid)
    return 0


def _say_what_is_missing(passed: Sequence[str]) -> None:
    """Flags of Weave Net without effect, which the router itself only logs."""
    from weave_py.config.settings import missing_parts, parse

    values, given, _ = parse(passed)
    for part in missing_parts(values, given):
        print(f"not available in this version, going on without: {part}", file=sys.stderr)


def _forget_last_run(words: list[str]) -> None:
    """A launch starts with the given peers only, so remove the previous run's."""
    from weave_py.store.store import Store, StoreError, default_prefix

    prefix = take_value(words, "--db-prefix") or default_prefix()
    if os.path.exists(f"{prefix}data.sqlite"):
        try:
            store = Store(prefix)
            store.set_running(False)
            store.close()
        except StoreError as error:
            raise CliError(str(error)) from error


def _defaults(passed: Sequence[str]) -> list[str]:
    """The flags that `launch` adds; the user's follow them and win. Raises CliError."""
    words = ["--status-addr", os.environ.get("WEAVE_STATUS_ADDR", "127.0.0.1:6782"), "--resolv-conf", _RESOLV_CONF]
    for variable, flag in (("WEAVE_PORT", "--port"), ("WEAVE_MTU", "--mtu")):
        if os.environ.get(variable):
            words += [flag, os.environ[variable]]
    for variable, flag in (("WEAVE_NO_FASTDP", "--no-fastdp"), ("WEAVE_NO_BRIDGED_FASTDP", "--no-bridged-fastdp")):
        if os.environ.get(variable):
            words.append(flag)
    given = list(passed)
    bridge = take_value(given, "--weave-bridge") or _BRIDGE
    _check_prefix(take_value(given, "--ipalloc-range6"), bridge)
    return [*words, "--detect-docker", *_range(given, bridge)]


def _check_prefix(text: str, bridge: str) -> None:
    """Raises CliError if this host uses the IPv6 prefix for something else."""
    from linux.netlink.routes6 import overlap6
    from weave_py.ipam.inet6 import AUTO, parse_prefix
    from weave_py.ipam.interfaces import IpamError

    # The router itself refuses invalid ones.
    with contextlib.suppress(IpamError):
        problem = overlap6(parse_prefix(text), bridge) if text not in ("", AUTO) else ""
        if problem:
            raise CliError(problem)


def _range(given: list[str], bridge: str) -> list[str]:
    """The address range, if the user gave none. Raises CliError if this host uses it for something else."""
    from linux.netlink.routes import overlap

    named = any(word.partition("=")[0] == "--ipalloc-range" for word in given)
    wanted, subnet = take_value(given, "--ipalloc-range"), take_value(given, "--ipalloc-default-subnet")
    problem = overlap(IPv4Interface(_DEFAULT_RANGE), bridge)
    if not named:
        if problem:
            raise CliError(
                f"{problem}\n"
                f"ERROR: Default --ipalloc-range {_DEFAULT_RANGE} overlaps with existing route on host.\n"
                f"Remedy: {problem.remedy}"
            )
        return ["--ipalloc-range", _DEFAULT_RANGE]
    for text in (wanted, subnet):
        # The router itself refuses invalid networks.
        with contextlib.suppress(AddressValueError, NetmaskValueError):
            problem = overlap(IPv4Interface(text), bridge) if "/" in text else None
            if problem:
                print(f"WARNING: {problem}\nUnless this is meant: {problem.remedy}", file=sys.stderr)
    return []


def take_password(arguments: Sequence[str], environment: dict[str, str]) -> list[str]:
    """Pass the password in the environment, since `ps` shows arguments."""
    passed: list[str] = []
    words = list(arguments)
    while words:
        word = words.pop(0)
        if word == "--password" and words:
            environment["WEAVE_PASSWORD"] = words.pop(0)
        elif word.startswith("--password="):
            environment["WEAVE_PASSWORD"] = word.partition("=")[2]
        elif word == "--iprange" or word.startswith("--iprange="):
            passed.append(word.replace("--iprange", "--ipalloc-range", 1))
        elif word != "--no-restart":
            passed.append(word)
    return passed


def _await_start(
    process: "subprocess.Popen[bytes]", address: str, log_path: Path, log_start: int, replacing: list[str] | None
) -> None:
    """Wait until the router answers. `replacing`: flags, if it replaces one that answers until then; else None."""
    begun = time.monotonic()
    try:
        while (waited := time.monotonic() - begun) < _START_LIMIT_S:
            if (replacing is None or _holds_state(process.pid, list(replacing))) and running(address):
                return
            if process.poll() is not None:
                written = log_path.read_bytes()[log_start:].decode(errors="replace")
                reason = last_words(written).replace("See 'weave --help'.", "See 'weave launch --help'.")
                raise CliError(f"the router ended at once: {reason} (log: {log_path})")
            _progress(f"waiting for the router (pid {process.pid}) … {waited:.1f} s")
            time.sleep(_POLL_S)
    finally:
        _progress("")
    raise CliError(f"the router did not answer within {_START_LIMIT_S:.0f} s; its log is {log_path}")


def _names_peers(passed: Sequence[str]) -> bool:
    from weave_py.config.settings import FlagError, parse

    try:
        return bool(parse(list(passed))[2])
    except FlagError:
        # The router will report what is wrong with them.
        return True


def _holds_state(pid: int, words: list[str]) -> bool:
    """Whether a router has opened its state; its lock file contains its pid."""
    from weave_py.store.store import default_prefix

    prefix = take_value(words, "--db-prefix") or default_prefix()
    with contextlib.suppress(OSError):
        return Path(f"{prefix}data.lock").read_text().strip() == str(pid)
    return False


def last_words(log: str) -> str:
    """Why a router ended: what it wrote before its log began, or its fatal line, else its last lines; without times."""
    lines = log.splitlines()
    reasons = [line for line in lines if not _LOGGED.match(line) or line.startswith("FATA")] or lines
    return "\n".join(_LOGGED.sub("", line) for line in reasons[-_LAST_LINES:]) or "it said nothing"


def _progress(text: str) -> None:
    """Show progress on a terminal."""
    if sys.stderr.isatty():
        sys.stderr.write(f"\r\x1b[K{text}")
        sys.stderr.flush()


def check_stoppable() -> None:
    """Raises CliError if a router runs that `stop` could not end."""
    if _router_pid() is None and not _unit_runs() and running():
        raise CliError(
            f"a router answers at {control_address()}, but 'weave launch' did not start it: "
            "stop it where it was started"
        )


def stop() -> int:
    """Stop the router that `launch` or the system's service started. Raises CliError."""
    # Loaded first, since containers of other hosts are out of reach until the next router has started.
    import pyroute2  # noqa: F401

    from linux.netlink.conntrack import forget_udp

    pid = _router_pid()
    if pid is None and _unit_runs():
        _systemctl("stop", _UNIT)
    elif pid is None:
        check_stoppable()
        print("Weave is not running (ignore on Kubernetes).", file=sys.stderr)
        return 0
    else:
        _end(pid)
    forget_udp(int(os.environ.get("WEAVE_PORT") or _PORT))
    return 0


def _end(pid: int) -> None:
    try:
        os.kill(pid, signal.SIGTERM)
    except PermissionError as error:
        raise CliError("this command stops a process of root: run it as root") from error
    except ProcessLookupError:
        return
    begun = time.monotonic()
    try:
        while (waited := time.monotonic() - begun) < _STOP_LIMIT_S:
            if not _alive(pid):
                _record_pid(None)
                return
            _progress(f"waiting for the router (pid {pid}) to end … {waited:.1f} s")
            time.sleep(_ENDED_POLL_S)
    finally:
        _progress("")
    raise CliError(f"the router (pid {pid}) did not stop within {_STOP_LIMIT_S:.0f} s")


def state_prefix() -> str:
    """The path prefix of the running router's state, or of the next one's."""
    from weave_py.store.store import default_prefix

    try:
        path = call("GET", api_path("report", format="{{.State.Path}}"), timeout=2.0)
    except CliError:
        return default_prefix()
    return path.removesuffix("data.sqlite")


def _unit_runs() -> bool:
    """Whether the system's service runs."""
    return _SYSTEMD.is_dir() and _systemctl("is-active", "--quiet", _UNIT, check=False)


def _systemctl(*words: str, check: bool = True) -> bool:
    """Run systemctl; returns whether it succeeded. With `check`, raises CliError with its error text."""
    try:
        command = ("systemctl", *words)
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=60, check=False)
    except (OSError, subprocess.SubprocessError) as error:
        raise CliError(f"unable to run systemctl: {error}") from error
    if check and done.returncode:
        raise CliError(f"systemctl {' '.join(words)}: {done.stderr.strip()}")
    return done.returncode == 0


def _alive(pid: int) -> bool:
    """Whether a process may still hold its files and ports: it is shown as a zombie before its last thread ends."""
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False
    return not (b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status)


def _record_pid(pid: int | None) -> None:
    """Write the pid file, or remove it if no router runs."""
    path = run_dir() / "weaver.pid"
    if pid is None:
        path.unlink(missing_ok=True)
    else:
        path.write_text(f"{pid}\n")


def _router_pid() -> int | None:
    """The pid of the router that `launch` started, if it still runs."""
    try:
        pid = int((run_dir() / "weaver.pid").read_text())
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except (OSError, ValueError):
        return None
    # Routers of earlier releases run as the module `weave_py.weaver`.
    is_router = not {b"weave_py.programs.weaver", b"weave_py.weaver"}.isdisjoint(command.split(b"\0"))
    return pid if is_router and _alive(pid) else None
