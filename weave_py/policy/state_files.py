"""Shares the state files between a weave-npc with `--user` and one that runs as root.

Root in the pod lacks CAP_DAC_OVERRIDE, so each reaches the other's files through their common group. The directory of
the control socket never becomes writable for that group, since it has the router's socket too.
"""

import contextlib
import os
import stat
from pathlib import Path

from linux.files import PRIVATE_FILE

_SUBDIRECTORY = "npc"


def choose_file_mode() -> int:
    """The mode of a new state file."""
    return PRIVATE_FILE | stat.S_IRGRP if os.geteuid() != 0 and os.getegid() == 0 else PRIVATE_FILE


def share_state_file(path: Path, socket_directory: Path) -> Path:
    """Let the group read and replace a file, and return its path. A failure is reported when the file is used.

    A file beside the socket moves to a subdirectory. Root reads it through a link, and replaces that when it writes.
    """
    is_beside_socket = path.parent.resolve() == socket_directory.resolve()
    shared = socket_directory / _SUBDIRECTORY / path.name if is_beside_socket else path
    with contextlib.suppress(OSError):
        shared.parent.mkdir(parents=True, exist_ok=True)
        _add_permissions(shared.parent, stat.S_IRWXG)
        if is_beside_socket and not path.is_symlink():
            _add_permissions(socket_directory.resolve(), stat.S_IXGRP)
            if path.exists():
                path.replace(shared)
            path.symlink_to(Path(_SUBDIRECTORY, path.name))
        _add_permissions(shared, stat.S_IRGRP)
    return shared


def _add_permissions(path: Path, permissions: int) -> None:
    """Add permissions to a file.

    A link is not followed, and a FIFO not waited for: the unprivileged user may have left either.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        os.fchmod(descriptor, os.fstat(descriptor).st_mode | permissions)
    finally:
        os.close(descriptor)
