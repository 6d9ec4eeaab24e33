"""Moves the calling thread into a network namespace, since a helper thread or `ip netns exec` distorts timings."""

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path

from lab.net import NETNS, LabError

_libc = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def enter_namespace(namespace: str) -> Iterator[None]:
    """Move this thread into a namespace within the `with` block. Child processes inherit it. Raises LabError."""
    with Path("/proc/thread-self/ns/net").open("rb") as home, (NETNS / namespace).open("rb") as target:
        _set_namespace(target.fileno())
        try:
            yield
        finally:
            _set_namespace(home.fileno())


def _set_namespace(descriptor: int) -> None:
    if _libc.setns(descriptor, 0):
        raise LabError(f"unable to enter a namespace: {os.strerror(ctypes.get_errno())}")
