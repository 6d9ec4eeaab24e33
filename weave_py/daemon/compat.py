"""Infers how a router of 0.2.0 or earlier was started, from its process, its log or its state.

Those releases write no start record, so it is missing after an upgrade, and outdated after a rollback. The first of
these decides:

1. a current record, unless it is unencrypted and a later link in the stored events is not;
2. the router that runs on the state, or else a log of its start, which show all but the password;
3. the state, which shows the peers, and encryption by its last links or else by stored passwords.

An outdated record of an encrypted start still demands a password, since a rollback may have lost that by accident.
Unencrypted links do not prove an unencrypted mesh, since those in a trusted subnet look the same.
"""

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from datetime import datetime
from functools import partial
from pathlib import Path

from weave_py.config.flags import FlagError, Flags
from weave_py.config.passwords import PasswordError
from weave_py.store.events import read_last_links
from weave_py.store.file import derive_lock_path, query_read_only
from weave_py.store.last_start import Encryption, StartRecord, describe_flags, is_record_current
from weave_py.store.passwords import read_newest_password
from weave_py.store.store import StoreError, default_prefix, read_direct_peers

# Two lines that those releases log at each start.
_START_LINES = (
    r"(?m)^INFO: (?P<time>\S+ \S+) "
    r"(?:Command line options: map\[(?P<options>.*)\]|Communication between peers (?P<mode>.*))$"
)
_LINE_TIME = r"(?m)^[A-Z]{4}: (\d{4}/\d\d/\d\d \d\d:\d\d:\d\d)"
_ZONE_STEP, _MAX_ZONE_OFFSET = 15 * 60, 26 * 3600
# The seconds from a log's last time to its last write: a router's final line has no time.
_MAX_WRITE_DELAY = 10


def infer_start(prefix: str, record: StartRecord | None, log_paths: Iterable[Path]) -> StartRecord | None:
    """Return `record` if it describes the last start, or else what other evidence shows; None if there is none."""
    state = f"{prefix}data.sqlite"
    links = read_last_links(partial(query_read_only, state))
    if record is None:
        is_encrypted = links.encrypted_at is not None if links.exist else _has_passwords(state)
    else:
        is_encrypted = not record.has_password and links.encrypted_at not in (None, record.dismissed_link)
        if is_record_current(prefix) and not is_encrypted:
            return record
    start = _observe(partial(_query_router, prefix), *(partial(_search_log, prefix, path) for path in {*log_paths}))
    if start is None and record is None and not is_encrypted:
        return None
    start = start or StartRecord(None, Encryption.ON if is_encrypted else Encryption.UNKNOWN)
    if record is not None:
        start = start._replace(was_encrypted=record.needs_password, needs_key=record.needs_key)
    return start._replace(peers=_describe_peers(prefix)).dismiss_links(links)


def _observe(*sources: Callable[[], StartRecord | None]) -> StartRecord | None:
    """Return the start from the first source that can be read and shows one."""
    for source in sources:
        with contextlib.suppress(FlagError, OSError, ValueError):
            if start := source():
                return start
    return None


def _describe_peers(prefix: str) -> str | None:
    try:
        return " ".join(sorted(read_direct_peers(prefix)))
    except StoreError:
        return None


def _has_passwords(state: str) -> bool:
    try:
        return bool(read_newest_password(state))
    except PasswordError:
        return True


def _query_router(prefix: str) -> StartRecord | None:
    """Ask the router that has locked the state, at the address on its own command line."""
    process = Path(f"/proc/{int(Path(derive_lock_path(prefix)).read_text())}")
    has_lock = os.path.realpath(derive_lock_path(prefix)) in map(os.path.realpath, (process / "fd").iterdir())
    if not has_lock or not (process / "ns/net").samefile("/proc/self/ns/net"):
        return None
    words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")[:-1]
    flags = Flags(words[[word.endswith("weaver") for word in words].index(True) + 1 :])
    # With --host-config the command line is incomplete, but such a router has written the record.
    if flags.host_config or not flags.http_address:
        return None
    return describe_flags(flags, has_password=query_encryption(flags.http_address))


def query_encryption(address: str) -> bool:
    """Return whether the router with this HTTP address, ours or Weave Net's, encrypts. Raises ConnectionError."""
    # Few starts get here, so the client is imported late.
    from weave_py.console.client import CliError, build_path, call_router
    from weave_py.console.timing import TIMING

    path = build_path("report", format="{{.Router.Encryption}}")
    try:
        return call_router("GET", path, address=address, timeout=TIMING.probe_timeout).strip() != "false"
    except CliError as error:
        raise ConnectionError(str(error)) from error


def _search_log(prefix: str, log_path: Path) -> StartRecord | None:
    """Return the last start if this log shows it.

    A later router may have logged elsewhere. Each one writes the lock file first, which dates the last start.
    """
    since = os.path.getmtime(derive_lock_path(prefix))
    flags, record = Flags([]), None
    for file in filter(os.path.isfile, (Path(f"{log_path}.1"), log_path)):
        text = file.read_text(errors="replace")
        offset = _infer_zone_offset(text, os.path.getmtime(file))
        for line in re.finditer(_START_LINES, text):
            if line["mode"] is None:
                flags = _parse_options(line["options"])
            elif _uses_prefix(flags, prefix):
                start = describe_flags(flags, has_password=line["mode"] != "is unencrypted.")
                record = start if _parse_time(line["time"]) + offset >= since else None
    return record


def _infer_zone_offset(log: str, modified_at: float) -> int:
    """Return the seconds by which the time zone of a log is behind the present one, judged by its last line.

    A difference that no two zones have means that something else has modified the file, and counts as 0.
    """
    times = re.findall(_LINE_TIME, log)
    difference = modified_at - _parse_time(times[-1]) if times else 0
    offset = round(difference / _ZONE_STEP) * _ZONE_STEP
    return offset if abs(offset) <= _MAX_ZONE_OFFSET and abs(difference - offset) <= _MAX_WRITE_DELAY else 0


def _uses_prefix(flags: Flags, prefix: str) -> bool:
    logged, wanted = (Path("/", f"{each}data.sqlite") for each in (flags.db_prefix or default_prefix(), prefix))
    return os.path.realpath(logged) == os.path.realpath(wanted)


def _parse_options(text: str) -> Flags:
    """Parse the flags in a log line.

    The log does not quote values, so a word that is no valid `flag:value` continues the value before it.
    """
    arguments: list[str] = []
    for word in text.split(" "):
        argument = "--" + word.replace(":", "=", 1)
        with contextlib.suppress(FlagError):
            if ":" in word:
                arguments += Flags([argument]).arguments
                continue
        if arguments:
            arguments[-1] += f" {word}"
    return Flags(arguments)


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text.replace("/", "-")).timestamp()
