"""Removes the files in which a router keeps its state."""

import glob
import os
import re
from pathlib import Path

from weave_py.cni.spool import DIRECTORY, Spool

# Only the names that a router writes, because operators keep their backups beside them.
_STATE_FILE = re.compile(
    r"""data\.sqlite (\.new | \.damaged-\d{8}T\d{6}Z (\.\d+)?)? (-wal | -shm | -journal)?
    | data\.sqlite\. (passwords | settings) (\.new)?
    | data\.sqlite\. ((\d+\.){3}\d+-\d+ | removed) (\.\d+)?  # the copies of `Store.forget_addresses`
    | data\.sqlite\. (?!\d{12}) [0-9a-f]{12} (\.\d+)?  # a previous peer name, unless it could be a timestamp
    | data\.lock
    | data\.db (\.before)?  # Weave Net's file, and our copy of it
    """,
    re.VERBOSE,
)


def remove_state_files(db_prefix: str) -> list[str]:
    """Remove the state at a prefix and the pending CNI releases, and return the files' paths. Raises OSError."""
    candidates = sorted(glob.glob(glob.escape(db_prefix) + "data.*"))
    name_prefix = os.path.basename(db_prefix)
    paths = [path for path in candidates if _STATE_FILE.fullmatch(Path(path).name.removeprefix(name_prefix))]
    for path in paths:
        Path(path).unlink(missing_ok=True)
    Spool(Path(f"{db_prefix}data.lock").with_name(DIRECTORY)).clear()
    return paths
