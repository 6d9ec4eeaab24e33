"""Creates files that only their owner can open, and replaces files atomically and durably.

Read permission is enough to lock a file, so a file that others can read also lets them block its owner.
Source: fcntl(2), "Advisory record locking"; fsync(2); memfd_create(2).
"""

import os
import stat
from pathlib import Path

PRIVATE_FILE, PRIVATE_DIRECTORY = 0o600, 0o700
_MFD_CLOEXEC = 1


def open_private(path: str | Path, flags: int) -> int:
    """An `opener` for `open` that creates files with mode 0600. Raises OSError."""
    return os.open(path, flags | os.O_CLOEXEC, PRIVATE_FILE)


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new anonymous file, which is closed on exec. Raises OSError."""
    # A Python that was built for an old glibc, as the Debian package's, lacks `os.memfd_create`.
    import ctypes

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def make_private(path: str | Path) -> None:
    """Remove all permissions of group and others from a regular file, if there is one. Raises OSError.

    Symbolic links are not followed, since other users may be able to create them in the directory.
    """
    try:
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISREG(mode) and mode & 0o077:
            # fchmod refuses an O_PATH descriptor; closing any other kind would release the process's record locks.
            os.chmod(f"/proc/self/fd/{descriptor}", mode & 0o700)
    finally:
        os.close(descriptor)


def write_atomically(path: Path, content: bytes, mode: int = PRIVATE_FILE) -> None:
    """Replace a file durably: after a power failure it has either its old or its new content. Raises OSError."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        write_new(temporary, content, mode)
        rename_durably(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def write_new(path: str | Path, content: bytes, mode: int = PRIVATE_FILE) -> None:
    """Write and fsync a temporary file, replacing one that an interrupted process left behind. Raises OSError."""
    Path(path).unlink(missing_ok=True)
    with open(path, "xb", opener=open_private) as file:
        file.write(content)
        file.flush()
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())


def rename_durably(old: str | Path, new: str | Path) -> None:
    """Rename a file within its directory, replacing `new`, and fsync the directory. Raises OSError."""
    os.rename(old, new)
    fsync_path(Path(new).parent)


def fsync_path(path: str | Path) -> None:
    """Flush a file's content, or a directory's entries, to the disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
