"""What the processes of weave-npc hold with `--user`, and its files across a change of the user."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.net import run
from lab.router import wait_until
from tests.weave_py.policy.names.resolvers import Node, make_site, run_node
from weave_py.policy.state_files import share_state_file

USER = 65533
_AS_ROOT_IN_THE_POD = ("setpriv", "--bounding-set=-all")


@pytest.fixture
def node() -> Iterator[Node]:
    if subprocess.call(["setpriv", f"--reuid={USER}", "test", "-x", sys.executable]):
        pytest.fail(f"other users cannot run {sys.executable}: move the checkout or its Python")
    with make_site() as made, run_node(*made, f"--user={USER}") as running:
        running.await_learning()
        yield running


def list_children(pid: int) -> list[int]:
    return [int(child) for child in run("ps", "--ppid", str(pid), "--sort=uid", "-o", "pid=").split()]


def read_rights(pid: int) -> set[tuple[int, int]]:
    """The user IDs and permitted capabilities of all threads."""
    statuses = "".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status"))
    return {(int(uid), int(mask, 16)) for uid, mask in re.findall(r"(?s)Uid:\t(\d+).*?CapPrm:\t(\w+)", statuses)}


@pytest.mark.release
def test_each_process_works_with_only_its_own_rights(node: Node) -> None:
    daemon = node.daemon
    proxy, learner = list_children(daemon.pid)
    assert read_rights(daemon.pid) == read_rights(learner) == {(USER, 1 << 12)}
    assert read_rights(proxy) == {(0, 0)}
    assert re.search(r"Max open files +0 +0 ", Path(f"/proc/{learner}/limits").read_text())
    assert node.reaches(node.learn_address())
    assert daemon.status()["warnings"] == {}
    os.kill(proxy, signal.SIGKILL)
    wait_until("weave-npc has ended with its proxy", daemon.ended, 30)
    assert daemon.exit_status == 1 and "the proxy for the API server has ended" in daemon.log


@pytest.mark.release
def test_root_finds_the_state_at_its_usual_paths_after_a_rollback(node: Node) -> None:
    request = {"wait": ["10.32.9.9"], "namespace": "shop", "name": "new", "uid": "1"}
    admitted, history = (Path(node.daemon.socket).with_suffix(end) for end in (".admitted.json", ".flows.jsonl.gz"))
    node.daemon.ask(request)
    wait_until("the pod is stored", lambda: admitted.exists() and '"new"' in admitted.read_text(), 30)
    node.daemon.stop()
    assert "Traceback" not in node.daemon.log
    for path in (admitted, history):
        assert path.stat().st_uid == USER
        run(*_AS_ROOT_IN_THE_POD, "cksum", str(path))


def test_file_that_root_wrote_last_is_taken_over_without_opening_the_sockets_directory(tmp_path: Path) -> None:
    path = tmp_path / "npc.admitted.json"
    for content in ("before the upgrade", "after a rollback"):
        path.unlink(missing_ok=True)
        path.touch(0o600)
        path.write_text(content)
        for _ in range(2):
            shared = share_state_file(path, tmp_path)
            assert (shared.read_text(), path.read_text(), shared.stat().st_mode & 0o777) == (content, content, 0o640)
    assert not tmp_path.stat().st_mode & 0o020


def test_link_in_place_of_a_state_file_shares_nothing(tmp_path: Path) -> None:
    (private := tmp_path / "private").touch(0o600)
    share_state_file(tmp_path / "state", tmp_path).symlink_to(private)
    share_state_file(tmp_path / "state", tmp_path)
    assert private.stat().st_mode & 0o777 == 0o600
