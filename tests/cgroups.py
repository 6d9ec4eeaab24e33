"""Cgroups (v2) below that of the test, for processes that packet rules must tell apart."""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.net import run


@contextlib.contextmanager
def create_cgroup() -> Iterator[Path]:
    """Yield the directory of a new cgroup. The machine need not have mounted the file system."""
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        run("mount", "-t", "cgroup2", "cgroup2", root, check=False)
        if not os.path.ismount(root):
            pytest.skip("no cgroup v2")
        stack.callback(run, "umount", "--lazy", root)
        own = re.search(r"^0::/(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)[1]
        cgroup = Path(tempfile.mkdtemp(prefix="weave-test-", dir=Path(root, own)))
        stack.callback(_remove_cgroup, cgroup)
        yield cgroup


@contextlib.contextmanager
def enter_cgroup(cgroup: Path) -> Iterator[None]:
    """The processes and sockets that the test creates meanwhile stay in this cgroup."""
    (cgroup / "cgroup.procs").write_text("0")
    try:
        yield
    finally:
        (cgroup.parent / "cgroup.procs").write_text("0")


def _remove_cgroup(cgroup: Path) -> None:
    # A process that is still exiting cannot be moved, and keeps the cgroup.
    with contextlib.suppress(OSError):
        for pid in (cgroup / "cgroup.procs").read_text().split():
            (cgroup.parent / "cgroup.procs").write_text(pid)
        cgroup.rmdir()
