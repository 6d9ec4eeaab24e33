"""Log lines against those of a real router."""

import logging
import os
import re
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest

from tests.weave_py.shared.runtime import captures
from weave_py.shared.config.flags import Flags
from weave_py.shared.log import (
    FILE_VARIABLE,
    MAX_LINE_CHARACTERS,
    Formatter,
    RateLimitFilter,
    configure_logging,
    count_suppressed,
    escape_unprintable,
    format_options_line,
)

LEVELS = {"DEBU": logging.DEBUG, "INFO": logging.INFO, "WARN": logging.WARNING, "ERRO": logging.ERROR}


def record(level: int, text: str, *arguments: object) -> logging.LogRecord:
    return logging.LogRecord("weave", level, "", 1, text, arguments, None)


@pytest.mark.parametrize("name", captures.names("log.*.txt"))
def test_formatted_lines_equal_those_of_weave_net(name: str) -> None:
    """Every captured line is reproduced from its level, time and message."""
    entries = re.findall(r"(?m)^((\w{4}): (\S+ \S+) (.*(?:\n(?!\w{4}: ).+)*))", captures.text(name))
    assert entries
    for entry, level, moment, text in entries:
        made = record(LEVELS.get(level, logging.CRITICAL), text)
        made.created = datetime.strptime(moment, "%Y/%m/%d %H:%M:%S.%f").timestamp()
        assert Formatter().format(made) == entry


STARTS = [name for name in captures.names("log.*.txt") if "options: map[" in captures.text(name)]


@pytest.mark.parametrize("name", STARTS)
def test_options_line_equals_that_of_weave_net(name: str) -> None:
    """The flags of a captured start make the captured line, secrets left out."""
    found = re.search(r"Command line options: map\[(.*)\]", captures.text(name))
    assert found is not None
    flags = [option.replace("<redacted>", "secret").partition(":") for option in found[1].split(" ")]
    given = Flags([f"--{flag}={value}" for flag, _, value in reversed(flags)]).given
    assert format_options_line(given) == found[0]


def test_control_characters_in_arguments_cannot_forge_a_line() -> None:
    line = Formatter().format(record(logging.INFO, "peer %s left after %d s", "x\nFATA: \x1b[2J\u2028", 5))
    assert line.endswith(r" peer x\nFATA: \x1b[2J\u2028 left after 5 s")
    own = Formatter().format(record(logging.INFO, "=== received SIGINT/SIGTERM ===\n*** exiting"))
    assert own.endswith(" === received SIGINT/SIGTERM ===\n*** exiting")


def test_traceback_follows_its_line(capsys: pytest.CaptureFixture[str]) -> None:
    log = configure_logging("warning")
    log.info("not shown")
    try:
        raise ValueError("why")
    except ValueError:
        log.exception("unexpected error %s", "here")
    shown = capsys.readouterr().err.splitlines()
    assert re.fullmatch(r"ERRO: \S+ \S+ unexpected error here", shown[0])
    assert shown[1].startswith("Traceback")
    assert shown[-1] == "ValueError: why"


def test_overlong_line_is_truncated() -> None:
    line = Formatter().format(record(logging.INFO, "->[%s] %s", "10.0.0.1:1", "x" * 65536))
    assert len(line) < MAX_LINE_CHARACTERS + 100


def test_rate_limit_for_one_source_spares_other_sources() -> None:
    """Other ports of an address are the same source, other lines about it another kind."""
    flood = RateLimitFilter()
    passed = [flood.filter(record(logging.INFO, "->[%s] %s", f"10.0.0.1:{port}", "refused")) for port in range(5000)]
    assert 300 <= sum(passed) < 400
    logger = logging.Logger("flooded")
    logger.addHandler(handler := logging.NullHandler())
    handler.addFilter(flood)
    assert count_suppressed(logger) == 5000 - sum(passed)
    assert flood.filter(record(logging.INFO, "->[%s] %s", "10.0.0.2:1", "refused"))
    assert flood.filter(record(logging.INFO, "->[%s|%s] %s", "10.0.0.1:1", "peer", "added"))


def test_direction_marks_and_invalid_bytes_are_escaped() -> None:
    assert escape_unprintable("a\u202eb\x9b\udcff") == r"a\u202eb\x9b\xff"
    assert escape_unprintable("\u202e" * 300) == r"\u202e" * 300


PROGRAM = """
import os, signal, sys
from weave_py.shared.log import LogFile, configure_logging
LogFile.__init__.__defaults__ = (20000,)
log = configure_logging("info")
for number in range(int(sys.argv[1])):
    log.info("line number %d %s", number, "x" * 100)
print("a word of others", flush=True)
os.rename(sys.argv[2], sys.argv[2] + ".moved")
os.kill(os.getpid(), signal.SIGHUP)
log.info("after the move")
"""


def test_log_file_is_rotated_when_full_and_reopened_on_sighup(tmp_path: Path) -> None:
    path = tmp_path / "weaver.log"
    path.with_name("weaver.log.1").touch(0o644)
    with path.open("ab") as log:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, "250", str(path)],
            stdout=log, stderr=log, env={**os.environ, FILE_VARIABLE: str(path)}, timeout=60, check=False,
        )  # fmt: skip
    assert done.returncode == 0
    assert path.read_text().splitlines()[-1].endswith("after the move")
    assert "the log was reopened" in path.read_text()
    assert path.with_name("weaver.log.moved").read_text().endswith("a word of others\n")
    assert path.with_name("weaver.log.1").stat().st_size >= 20000
    lines = "".join(file.read_text() for file in tmp_path.iterdir())
    assert lines.count("line number") == 250
    assert {file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {0o600}
