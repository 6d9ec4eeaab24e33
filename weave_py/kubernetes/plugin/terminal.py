"""Messages and progress on standard error, and the signals that end a command."""

from __future__ import annotations

import contextlib
import shutil
import signal
import sys
from collections.abc import Iterator

from mesh.base.text import sanitise_text

_ERASE_LINE = "\r\x1b[K"
# Windows has no SIGHUP.
_SIGNALS = [number for number in signal.Signals if number.name in ("SIGHUP", "SIGINT", "SIGTERM")]


def escape_line(line: str) -> str:
    """Escape control characters, with which a node could forge lines or control the terminal."""
    return sanitise_text(line, sys.maxsize)


def warn(line: str) -> None:
    clear_progress()
    print(escape_line(line), file=sys.stderr)


def show_progress(text: str) -> None:
    """Replace the line of progress. Only a terminal shows one."""
    if sys.stderr.isatty():
        # A wrapped line could not be erased.
        print(_ERASE_LINE + text[: shutil.get_terminal_size().columns - 1], end="", file=sys.stderr, flush=True)


def clear_progress() -> None:
    show_progress("")


@contextlib.contextmanager
def exit_on_signals() -> Iterator[None]:
    """Turn the first signal into SystemExit, so that commands clean up. A second Ctrl-C does not interrupt that."""
    received = 0

    def interrupt(number: int, frame: object) -> None:
        nonlocal received
        received = number
        for other in _SIGNALS:
            signal.signal(other, signal.SIG_IGN)
        sys.exit(128 + number)

    for number in _SIGNALS:
        # nohup(1) must keep its effect.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
    try:
        yield
    finally:
        # A shell ends its loop or script only if the signal itself has ended the command.
        if received == signal.SIGINT:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)


@contextlib.contextmanager
def ignore_signals() -> Iterator[None]:
    """Let a clean-up finish. The kubectl that it starts inherits this."""
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in _SIGNALS}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
