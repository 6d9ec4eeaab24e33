"""Logging while the log's file hangs."""

import logging
import threading
from unittest.mock import Mock

from weave_py.shared.runtime import log_thread


def test_logging_returns_while_the_file_hangs_and_keeps_the_latest_lines(monkeypatch) -> None:
    monkeypatch.setattr(log_thread, "_MAX_WAITING_LINES", 3)
    hangs, hang_ended, written = threading.Event(), threading.Event(), []

    def emit(record: logging.LogRecord) -> None:
        hangs.set()
        hang_ended.wait()
        written.append(record.getMessage())

    log = logging.Logger("test")
    log.addHandler(file := Mock(emit=emit, filters=[]))
    with log_thread.write_in_thread(log):
        log.info("first")
        hangs.wait()
        for number in range(10):
            log.info("%d", number)
        hang_ended.set()
    assert (written, log.handlers) == (["first", "7", "8", "9"], [file])
