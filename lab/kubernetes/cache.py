"""The directory that keeps programs, images and root file systems between runs, for all checkouts on a machine.

An entry's name contains a digest of its inputs, and an entry never changes once it exists.
"""

import fcntl
import hashlib
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.net import LabError

CACHE = Path(os.environ.get("WEAVE_TEST_KUBERNETES_CACHE", "/var/tmp/weave-kubernetes")).absolute()
_UNUSED_LIMIT_S = 24 * 3600


def compute_digest(*parts: str | bytes) -> str:
    """Return a short digest of a sequence of inputs."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(hashlib.sha256(part.encode() if isinstance(part, str) else part).digest())
    return digest.hexdigest()[:12]


def open_section(name: str, mode: int = 0o700) -> Path:
    """Return a directory of the cache, and create it if needed. Raises LabError if another user owns the cache."""
    CACHE.mkdir(mode=0o755, parents=True, exist_ok=True)
    if CACHE.lstat().st_uid != os.geteuid():
        raise LabError(f"{CACHE} belongs to another user: remove it, or set WEAVE_TEST_KUBERNETES_CACHE")
    (CACHE / name).mkdir(mode=mode, exist_ok=True)
    return CACHE / name


@contextmanager
def hold_lock(name: str) -> Iterator[None]:
    """Exclude all other processes and threads that use the same lock."""
    with (open_section("locks") / name).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def ensure_entry(entry: Path, description: str, fill: Callable[[Path], object]) -> Path:
    """Return the directory `entry`. If it is missing, `fill` gets an empty directory, which then becomes the entry."""
    with hold_lock(entry.name):
        if not entry.exists():
            started = time.monotonic()
            partial = entry.with_name(f".{entry.name}")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            fill(partial)
            partial.rename(entry)
            print(f"prepared {description} in {time.monotonic() - started:.0f} s", file=sys.stderr, flush=True)
        entry.touch()
    return entry


def prune_section(section: Path, release: Callable[[Path], object] = lambda entry: None) -> None:
    """Remove the entries that were not used for a day, each after a call of `release`."""
    for entry in section.glob("[!.]*"):
        if _is_unused(entry):
            with hold_lock(entry.name):
                if _is_unused(entry):
                    release(entry)
                    shutil.rmtree(entry.rename(entry.with_name(f".{entry.name}")))


def _is_unused(entry: Path) -> bool:
    try:
        return time.time() - entry.stat().st_mtime > _UNUSED_LIMIT_S
    except FileNotFoundError:
        return False
