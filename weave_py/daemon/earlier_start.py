"""Finds out how the previous router on a state was started, for `weave launch` and `weaver`."""

import contextlib
import fcntl
import os
from pathlib import Path

from weave_py.daemon import compat
from weave_py.store.last_start import Encryption, StartRecord, read_record


def find_previous_start(prefix: str, *log_paths: Path) -> StartRecord | None:
    """Return the last start of the state at this prefix; None if there is no state, or no evidence."""
    if not os.path.exists(f"{prefix}data.sqlite"):
        return None
    return compat.infer_start(prefix, read_record(prefix), log_paths)


def is_locked(path: str) -> bool:
    """Return whether a router has locked a file exclusively: ours its `data.lock`, or Weave Net its `data.db`."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def find_encrypted_weave_net(prefix: str, address: str) -> StartRecord | None:
    """Return an encrypted start if Weave Net runs on the state at this prefix, and its API at `address` shows one."""
    with contextlib.suppress(ConnectionError):
        if address and is_locked(f"{prefix}data.db") and compat.query_encryption(address):
            return StartRecord(None, Encryption.ON)
    return None
