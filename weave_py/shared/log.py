"""Writes the log to stderr in the format that scripts parse: `INFO: 2006/01/02 15:04:05.000000 message`.

Control characters in arguments (nicknames, addresses, errors) are escaped, so that peers and users cannot forge lines
or control a terminal; weave_py's own messages may have several lines. Lines have a maximum length, repeated lines about
one source are rate limited, and a log file that `weave launch` has opened is rotated.
"""

import contextlib
import logging
import os
import re
import signal
import sys
import time
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from linux.files import make_private, open_private
from mesh.base.rate_limit import SourceLimiter
from mesh.base.text import sanitise_text

_LEVELS = {"debug": 10, "info": 20, "warning": 30, "warn": 30, "error": 40, "fatal": 50, "panic": 50}
# This variable names the file behind standard output and error, if it is to be rotated.
FILE_VARIABLE = "WEAVE_LOG_FILE"
MAX_LINE_CHARACTERS = 4096
_MAX_FILE_BYTES = 16 << 20
_KEPT_FILES = 4
# The rate limit for lines of one kind about one source. Hundreds at once are normal in a large mesh.
_BURST, _RATE_PER_S, _MAX_SOURCES = 300.0, 2.0, 4096
_ADDRESS = re.compile(r"\[?([0-9a-f.:]*[.:][0-9a-f.:]*)\]?:[0-9]+")
# The length of the longest escape sequence of one character.
_ESCAPE_CHARACTERS = 6


def escape_unprintable(text: str) -> str:
    """Return the whole text, with control characters, direction marks and bytes that are not UTF-8 escaped."""
    return sanitise_text(text, _ESCAPE_CHARACTERS * len(text))


def _escape_argument(value: object) -> object:
    return value if isinstance(value, int | float) else escape_unprintable(str(value))


@lru_cache(maxsize=1)
def _format_date(seconds: int) -> str:
    return time.strftime("%Y/%m/%d %H:%M:%S", time.localtime(seconds))


class Formatter(logging.Formatter):
    """One line for each record, with four letters of the level; a traceback follows on lines of its own."""

    def format(self, record: logging.LogRecord) -> str:
        seconds, microseconds = divmod(round(record.created * 1e6), 10**6)
        timestamp = f"{_format_date(seconds)}.{microseconds:06d}"
        level = "FATA" if record.levelno >= logging.CRITICAL else record.levelname[:4]
        message = str(record.msg)
        if record.args and not isinstance(record.args, Mapping):
            message %= tuple(map(_escape_argument, record.args))
        elif record.args:
            message = record.getMessage()
        if len(message) > MAX_LINE_CHARACTERS:
            message = f"{message[:MAX_LINE_CHARACTERS]}… ({len(message) - MAX_LINE_CHARACTERS} more characters)"
        line = f"{level}: {timestamp} {message}"
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


class RateLimitFilter(logging.Filter):
    """Suppresses lines of one kind about one source that exceed the rate limit, and later logs their number."""

    def __init__(self) -> None:
        super().__init__()
        self._limiter = SourceLimiter(_BURST, _RATE_PER_S, _MAX_SOURCES)
        self._suppressed: dict[str, int] = {}
        self.count = 0

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno <= logging.DEBUG:
            return True
        address = _ADDRESS.match(str(record.args[0])) if isinstance(record.args, tuple) and record.args else None
        kind = f"{str(record.msg)[:80]} {address[1] if address else ''}"
        if not self._limiter.take(kind, time.monotonic()):
            self.count += 1
            if len(self._suppressed) < _MAX_SOURCES:
                self._suppressed[kind] = self._suppressed.get(kind, 0) + 1
            return False
        if self._suppressed and kind in self._suppressed:
            record.msg = f"{record.msg} (and {self._suppressed.pop(kind)} similar lines, not shown)"
        return True


class LogFile:
    """The file behind standard output and error, which also gets the output of other code."""

    def __init__(self, path: Path, size: int = _MAX_FILE_BYTES) -> None:
        self._path = path
        self._size = size
        # Existing files may be readable for others. Logging must start even if that cannot be changed.
        for suffix in ("", *(f".{number}" for number in range(1, _KEPT_FILES + 1))):
            with contextlib.suppress(OSError):
                make_private(f"{path}{suffix}")

    def reopen(self) -> None:
        """Open a new file with the same name, after the old one was renamed."""
        descriptor = open_private(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        for standard in (1, 2):
            os.dup2(descriptor, standard)
        os.close(descriptor)

    def rotate_if_full(self) -> None:
        """Begin a new file if this one is large. The old ones are kept as `.1` and so on."""
        if os.fstat(2).st_size < self._size:
            return
        # A file that cannot be renamed, for example a mounted one, is not rotated.
        with contextlib.suppress(OSError):
            for number in range(_KEPT_FILES, 0, -1):
                older = self._path.with_name(f"{self._path.name}.{number - 1}") if number > 1 else self._path
                if older.exists():
                    older.rename(self._path.with_name(f"{self._path.name}.{number}"))
            self.reopen()


class _StderrHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to standard error, and rotates it if it is our log file."""

    def __init__(self, file: LogFile | None) -> None:
        super().__init__(sys.stderr)
        self._file = file

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        if self._file is not None:
            self._file.rotate_if_full()


def _on_sighup(file: LogFile | None) -> None:
    """Handle SIGHUP, which logrotate sends. Without a log file of ours it is only logged."""
    message = "=== received SIGHUP ==="
    if file is not None:
        try:
            file.reopen()
            message += " the log was reopened"
        except OSError as error:
            message += f" the log cannot be reopened: {error.strerror}"
    # The record bypasses the logger, since the signal may interrupt it.
    record = logging.LogRecord("weave", logging.INFO, "", 0, message, None, None)
    os.write(2, f"{Formatter().format(record)}\n".encode())


def find_default_log() -> Path:
    """The router's log, unless `--log-file` names another."""
    return Path(os.environ.get("WEAVE_LOG_DIR", "/var/log/weave"), "weaver.log")


def configure_logging(level: str) -> logging.Logger:
    """Set up the program's logger, which writes to stderr."""
    path = os.environ.get(FILE_VARIABLE)
    file = LogFile(Path(path)) if path else None
    handler = _StderrHandler(file)
    handler.setFormatter(Formatter())
    handler.addFilter(RateLimitFilter())
    signal.signal(signal.SIGHUP, lambda number, frame: _on_sighup(file))
    logger = logging.getLogger("weave")
    logger.handlers[:] = [handler]
    logger.propagate = False
    logger.setLevel(_LEVELS[level])
    # These fields are not printed, and collecting them takes time.
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False
    logging._srcfile = None
    return logger


def count_suppressed(logger: logging.Logger) -> int:
    """Return how many lines the logger's rate limit has suppressed."""
    filters = (log_filter for handler in logger.handlers for log_filter in handler.filters)
    return sum(log_filter.count for log_filter in filters if isinstance(log_filter, RateLimitFilter))


def format_options_line(given: Mapping[str, str]) -> str:
    """Return the line `Command line options: map[...]`, sorted. The caller has replaced secrets."""
    return "Command line options: map[" + " ".join(f"{name}:{value}" for name, value in sorted(given.items())) + "]"


class _PrefixFilter(logging.Filter):
    """Prepends the name of the subsystem that logs, unless the line begins with one."""

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self._prefix = prefix

    def filter(self, record: logging.LogRecord) -> bool:
        if not str(record.msg).startswith("["):
            record.msg = f"{self._prefix} {record.msg}"
        return True


def create_prefixed_logger(log: logging.Logger, prefix: str) -> logging.Logger:
    """Return a logger whose lines begin with a subsystem's name, such as `[allocator 00:00:00:00:00:01]`."""
    child = log.getChild(prefix)
    child.filters = [_PrefixFilter(prefix)]
    return child
