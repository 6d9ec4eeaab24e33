"""Messages and progress on standard error, and the signals that end a command."""

from __future__ import annotations

import shutil
import signal
import sys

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


def exit_on_signals() -> None:
    """Turn the first signal into SystemExit, so that commands clean up. A second Ctrl-C does not interrupt that."""

    def interrupt(received: int, frame: object) -> None:
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        sys.exit(128 + received)

    for number in _SIGNALS:
        # nohup(1) must keep its effect.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
