"""Finds out how a router of 0.2.0 or earlier was started, since those releases kept no record of it."""

import contextlib
import os
import re
from pathlib import Path

from weave_py.cli.client import CliError, build_path, call_router
from weave_py.cli.timing import TIMING
from weave_py.config.flags import FlagError, Flags
from weave_py.store.last_start import StartRecord, describe_flags
from weave_py.store.store import default_prefix

# Two lines that those releases log at each start.
_START_LINES = re.compile(
    r"^INFO: \S+ \S+ (?:Command line options: map\[(?P<options>.*)\]|Communication between peers (?P<mode>.*))$", re.M
)


def find_earlier_start(prefix: str, address: str, log_path: Path) -> StartRecord | None:
    """Ask the router that runs on this state, or else read the log. Returns None if neither tells."""
    if not os.path.exists(f"{prefix}data.sqlite"):
        return None
    with contextlib.suppress(CliError, FlagError, OSError, ValueError):
        return _query_router(prefix, address)
    with contextlib.suppress(FlagError, OSError):
        return _search_log(prefix, log_path)
    return None


def _query_router(prefix: str, address: str) -> StartRecord:
    path = build_path("report", format="{{.Router.Encryption}}")
    is_encrypted = call_router("GET", path, address=address, timeout=TIMING.probe_timeout).strip() == "true"
    pid = int(Path(f"{prefix}data.lock").read_text())
    words = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")[:-1]
    program = [word.endswith("weaver") for word in words].index(True)
    return describe_flags(Flags(words[program + 1 :]), has_password=is_encrypted)


def _search_log(prefix: str, log_path: Path) -> StartRecord | None:
    files = filter(os.path.isfile, (Path(f"{log_path}.1"), log_path))
    flags, record = Flags([]), None
    for line in _START_LINES.finditer("".join(file.read_text(errors="replace") for file in files)):
        if line["mode"] is None:
            options = re.findall(r"([\w-]+):(.*?)(?: (?=[\w-]+:)|$)", line["options"])
            flags = Flags([f"--{name}={value}" for name, value in options])
        elif (flags.db_prefix or default_prefix()) == prefix:
            record = describe_flags(flags, has_password=line["mode"] != "is unencrypted.")
    return record
