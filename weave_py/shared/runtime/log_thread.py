"""Moves the writing of the log off the event loop, since a file on a hanging disk or a full pipe blocks its writer."""

import contextlib
import logging
from collections import deque
from collections.abc import Iterator

from linux.background import OrderedWriter

# While the log hangs, only the latest lines are kept.
_MAX_WAITING_LINES = 10_000


class _ThreadHandler(logging.Handler):
    """Passes records to `target` in a thread. Unless the log hangs, a line is written when its call returns."""

    def __init__(self, target: logging.Handler) -> None:
        super().__init__()
        self.filters = target.filters
        self.target = target
        self._writer = OrderedWriter("log")
        self._waiting: deque[logging.LogRecord] = deque(maxlen=_MAX_WAITING_LINES)
        self._is_requested = False

    def emit(self, record: logging.LogRecord) -> None:
        self._waiting.append(record)
        if not self._is_requested:
            self._is_requested = True
            self._writer.write(self._write_waiting)

    def flush(self) -> None:
        self._writer.submit(self._write_waiting).result()

    def _write_waiting(self) -> None:
        self._is_requested = False
        while self._waiting:
            self.target.emit(self._waiting.popleft())


@contextlib.contextmanager
def write_in_thread(log: logging.Logger) -> Iterator[None]:
    """Within the context, threads write for the logger's handlers. Its end waits until all lines are written."""
    handlers = list(map(_ThreadHandler, log.handlers))
    log.handlers = list(handlers)
    try:
        for handler in handlers:
            # A thread inherits the network namespace of its creator, which must not be a container's.
            handler.flush()
        yield
    finally:
        log.handlers = [handler.target for handler in handlers]
        for handler in handlers:
            handler.flush()
            handler.close()
