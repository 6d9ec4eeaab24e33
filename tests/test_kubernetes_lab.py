"""The parts of lab/kubernetes that need no cluster: its cache, and the clean-up after a kill."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab.kubernetes import artifacts, cache, cgroups, programs
from lab.kubernetes.enclosure import Enclosure, locate_directory, remove_enclosure
from lab.kubernetes.images import list_context
from lab.net import LabError
from lab.router import wait_until

ROOT = Path(__file__).parents[1]
NAME = f"unit-{os.getpid()}"
# Owns an enclosure, in which a process delegates cgroups as a node does. Prints its supervisor's PID.
_OWNER = """
import sys
from lab.kubernetes import cgroups
from lab.kubernetes.enclosure import Enclosure
enclosure = Enclosure.create(sys.argv[1])
enclosure.start_process("node", ["sleep", "600"])
cgroups.move_into_leaf(enclosure.locate_group("node"), "system")
enclosure.create_group("node/kubepods")
if sys.argv[2] == "detach":
    enclosure.detach()
print(enclosure._supervisor.pid, flush=True)
sys.stdin.read()
"""

needs_cgroups = pytest.mark.skipif(bool(cgroups.find_problem()), reason=cgroups.find_problem() or "-")


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("WEAVE_TEST_KUBERNETES_CACHE", str(tmp_path / "cache"))
    for module in (cache, programs, artifacts):
        monkeypatch.setattr(module, "CACHE", tmp_path / "cache")
    yield
    remove_enclosure(NAME)


def list_remains() -> list[Path]:
    """Return the cgroups and the directory of the test's enclosure. A cgroup with a process cannot be removed."""
    paths = [parent / f"weave-lab-{NAME}" for parent in cgroups.locate_parent()]
    return [path for path in (*paths, locate_directory(NAME)) if path.exists()]


def kill_owner(mode: str, *, with_supervisor: bool = False) -> None:
    """Start a process that owns an enclosure, and kill it."""
    command = [sys.executable, "-c", _OWNER, NAME, mode]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        supervisor = int(owner.stdout.readline())
        assert len(cgroups.list_processes(list_remains()[0])) == 2
        if with_supervisor:
            os.kill(supervisor, signal.SIGKILL)
        owner.kill()


@needs_cgroups
def test_killed_owner_leaves_nothing() -> None:
    kill_owner("stay")
    wait_until("everything is removed", lambda: not list_remains(), 60)


@needs_cgroups
def test_killed_supervisor_leaves_no_process_and_the_next_cluster_removes_the_rest() -> None:
    kill_owner("stay", with_supervisor=True)
    wait_until("the processes have ended", lambda: not cgroups.list_processes(list_remains()[0]), 60)
    Enclosure.create(f"{NAME}-next").close()
    assert not list_remains()


@needs_cgroups
def test_detached_cluster_runs_until_it_is_removed() -> None:
    kill_owner("detach")
    with pytest.raises(LabError, match="is running already"):
        Enclosure.create(NAME)
    assert len(cgroups.list_processes(list_remains()[0])) == 2
    assert remove_enclosure(NAME)
    assert not list_remains()
    assert not remove_enclosure(NAME)


def test_entry_is_filled_once_and_never_left_incomplete() -> None:
    entry = cache.open_section("section") / "entry"

    def fail(directory: Path) -> None:
        (directory / "incomplete").touch()
        raise LabError("interrupted")

    with pytest.raises(LabError):
        cache.ensure_entry(entry, "it", fail)
    calls: list[Path] = []
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: cache.ensure_entry(entry, "it", calls.append), range(4))) == {entry}
    assert (len(calls), list(entry.iterdir())) == (1, [])


def test_only_entries_that_are_long_unused_are_pruned() -> None:
    section = cache.open_section("section")
    for name in ("used", "unused"):
        (section / name).mkdir()
        os.utime(section / name, (0, 0))
    cache.ensure_entry(section / "used", "it", pytest.fail)
    cache.prune_section(section)
    assert [entry.name for entry in section.iterdir()] == ["used"]


def test_build_context_has_the_source_without_build_products() -> None:
    files = {str(path.relative_to(ROOT)) for path in list_context(ROOT)}
    assert {"setup.py", "deploy/requirements.txt", "weave_py/router/cni/cni_shim.c"} <= files
    assert not [name for name in files if name.endswith((".pyc", ".so", "/cni_shim")) or name.startswith("tests/")]


def test_bytecode_is_no_part_of_a_context_without_dockerignore(tmp_path: Path) -> None:
    (tmp_path / "__pycache__").mkdir()
    for name in ("server.py", "__pycache__/server.pyc"):
        (tmp_path / name).touch()
    assert list(list_context(tmp_path)) == [tmp_path / "server.py"]


@pytest.mark.root
def test_missing_micromamba_is_reported_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    missing, _, remedy = artifacts.find_missing_prerequisite().partition(": ")
    assert "micromamba" in missing and remedy
