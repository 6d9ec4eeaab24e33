"""Removes the files in which a router keeps its state."""

import glob
from pathlib import Path

from weave_py.cni.spool import DIRECTORY, Spool

# The state file with its log, passwords and copies; its lock; Weave Net's file, and our copy of that.
_PATTERNS = ("data.sqlite*", "data.lock", "data.db", "data.db.before")


def remove_state_files(db_prefix: str) -> list[str]:
    """Remove the state at a prefix and the pending CNI releases, and return the files' paths. Raises OSError."""
    paths = sorted(path for pattern in _PATTERNS for path in glob.glob(glob.escape(db_prefix) + pattern))
    for path in paths:
        Path(path).unlink(missing_ok=True)
    Spool(Path(f"{db_prefix}data.lock").with_name(DIRECTORY)).clear()
    return paths
