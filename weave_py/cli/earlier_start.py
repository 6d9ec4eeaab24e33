"""Finds out how a router of 0.2.0 or earlier was started, since those releases kept no record of it."""

import contextlib
import os
import re
from datetime import datetime
from pathlib import Path

from weave_py.cli.client import CliError, build_path, call_router
from weave_py.cli.timing import TIMING
from weave_py.config.flags import FlagError, Flags
from weave_py.store.last_start import Encryption, StartRecord, describe_flags, read_record
from weave_py.store.store import default_prefix

# Two lines that those releases log at each start.
_START_LINES = re.compile(
    r"^INFO: (?P<time>\S+ \S+) "
    r"(?:Command line options: map\[(?P<options>.*)\]|Communication between peers (?P<mode>.*))$",
    re.M,
)


def find_earlier_start(prefix: str, address: str, log_path: Path) -> StartRecord | None:
    """Return a start that the record lacks, from the router that runs on this state or else from the log.

    A record can be from before a rollback, so an encrypted start overrides it.
    """
    if not os.path.exists(f"{prefix}data.sqlite"):
        return None
    record = read_record(prefix)
    if record is None or record.encryption is Encryption.OFF:
        with contextlib.suppress(CliError, FlagError, OSError, ValueError):
            running = _query_router(prefix, address)
            return running if record is None or running.encryption is Encryption.ON else None
    if record is not None:
        return find_unrecorded_encryption(prefix, log_path)
    with contextlib.suppress(FlagError, OSError, ValueError):
        return _search_log(prefix, log_path)
    return None


def find_unrecorded_encryption(prefix: str, log_path: Path) -> StartRecord | None:
    """Return the state's last start if the log shows that it was encrypted, and the record does not.

    After a rollback the record is outdated. So is the log, if a later router logged elsewhere. Each router writes the
    lock file before it logs its encryption, which tells the last start from those before it.
    """
    record = read_record(prefix)
    if os.path.exists(f"{prefix}data.sqlite") and (record is None or record.encryption is not Encryption.ON):
        with contextlib.suppress(FlagError, OSError, ValueError):
            logged = _search_log(prefix, log_path, since=os.path.getmtime(f"{prefix}data.lock"))
            if logged is not None and logged.encryption is Encryption.ON:
                return logged
    return None


def _query_router(prefix: str, address: str) -> StartRecord:
    path = build_path("report", format="{{.Router.Encryption}}")
    is_encrypted = call_router("GET", path, address=address, timeout=TIMING.probe_timeout).strip() == "true"
    pid = int(Path(f"{prefix}data.lock").read_text())
    words = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")[:-1]
    program = [word.endswith("weaver") for word in words].index(True)
    return describe_flags(Flags(words[program + 1 :]), has_password=is_encrypted)


def _search_log(prefix: str, log_path: Path, since: float = 0) -> StartRecord | None:
    files = filter(os.path.isfile, (Path(f"{log_path}.1"), log_path))
    flags, record = Flags([]), None
    for line in _START_LINES.finditer("".join(file.read_text(errors="replace") for file in files)):
        if line["mode"] is None:
            flags = _parse_options(line["options"])
        elif (flags.db_prefix or default_prefix()) == prefix and _parse_time(line["time"]) >= since:
            record = describe_flags(flags, has_password=line["mode"] != "is unencrypted.")
    return record


def _parse_options(text: str) -> Flags:
    """The log does not quote values, so a word that is no valid `flag:value` continues the value before it."""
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
