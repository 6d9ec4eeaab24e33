"""A test run touches only what it created, and does not depend on the machine's files or environment.

Each test starts an inner pytest. The outer run's sandbox takes the role of the machine.
"""

import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.net import NETNS, open_pidfd
from lab.router import wait_until
from tests.namespaces import run
from weave_py.shared.config.flags import FLAGS
from weave_py.shared.config.variables import VARIABLES

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[1]
# Above the kernel's largest pid, 2 ** 22, so that the names appear to belong to a process that has ended.
_NO_PID = 5_000_000 + os.getpid()
_LEAK = """
import pathlib, subprocess, time

def test_leak():
    subprocess.run(["ip", "netns", "add", "leaked"], check=True)
    command = ["ip", "netns", "exec", "leaked", "sh", "-c", "echo $$; exec sleep 600"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
    here = pathlib.Path(__file__).parent
    (here / "pid").write_bytes(process.stdout.readline())
    (here / "started").touch()
    while not (here / "finish").exists():
        time.sleep(0.05)
"""


def inner_pytest(directory: Path, source: str) -> list[str]:
    """The command that runs a test file with this project's conftest."""
    (directory / "test_inner.py").write_text(source)
    plugins = ["-p", "tests.conftest", "-p", "no:cacheprovider"]
    return [sys.executable, "-m", "pytest", "-q", *plugins, "--rootdir", str(directory), str(directory)]


def assert_passes(command: list[str], **variables: str) -> None:
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@contextlib.contextmanager
def occupied_namespace(name: str) -> Iterator[subprocess.Popen[bytes]]:
    """A network namespace with a process in it."""
    run("ip", "netns", "add", name)
    command = ["ip", "netns", "exec", name, "cat"]
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
            wait_until("the process is inside", lambda: bool(run("ip", "netns", "pids", name)), 60)
            yield process
    finally:
        run("ip", "netns", "del", name, check=False)


def test_foreign_namespaces_are_invisible_and_survive(tmp_path: Path) -> None:
    names = (f"vrf{_NO_PID}-blue", f"wt{_NO_PID}-h1")
    source = "import os\ndef test_empty():\n    assert os.listdir('/run/netns') == []\n"
    with occupied_namespace(names[0]) as first, occupied_namespace(names[1]) as second:
        assert_passes(inner_pytest(tmp_path, source))
        assert (first.poll(), second.poll()) == (None, None)
        assert all((NETNS / name).exists() for name in names)


@pytest.mark.parametrize("killed", [False, True], ids=["finished", "killed"])
@pytest.mark.root
def test_leaked_processes_end_with_the_run(tmp_path: Path, killed: bool) -> None:
    with subprocess.Popen(inner_pytest(tmp_path, _LEAK), cwd=ROOT) as inner:
        try:
            wait_until("the inner test runs", (tmp_path / "started").exists, 120)
            leaked = open_pidfd(int((tmp_path / "pid").read_text()))
            if killed:
                inner.send_signal(signal.SIGKILL)
        finally:
            (tmp_path / "finish").touch()
    try:
        wait_until("the leaked process ends", lambda: bool(select.select([leaked], [], [], 0)[0]), 60)
    finally:
        os.close(leaked)
    assert not (NETNS / "leaked").exists()


def test_variables_of_the_caller_are_removed(tmp_path: Path) -> None:
    names = {variable.name for variable in VARIABLES} - {"WEAVE_SLEEVE"}
    names |= {flag.variable for flag in FLAGS if flag.variable}
    names |= {"DOCKER_HOST", "KUBECONFIG", "KUBERNETES_SERVICE_HOST", "NOTIFY_SOCKET", "LC_MESSAGES"}
    source = f"""
import os, urllib.request

def test_environment():
    assert {names} & set(os.environ) == {{"WEAVE_CONFIG"}}
    assert os.environ["WEAVE_CONFIG"] == os.devnull
    assert os.environ["WEAVE_NET_ROUTER"] == "weaver"
    assert urllib.request.proxy_bypass("127.0.0.1")
"""
    variables = dict.fromkeys(names, "C") | {"WEAVE_NET_ROUTER": "weaver", "http_proxy": "http://proxy.invalid"}
    assert_passes(inner_pytest(tmp_path, source), **variables)


def test_run_directory_is_empty_except_for_needed_paths(tmp_path: Path) -> None:
    source = """
import os, pathlib

def test_files():
    assert not os.path.exists("/run/docker.sock")
    assert pathlib.Path("/run/user/tmp/file").read_text() == "kept\\n"
"""
    machine = 'mount -t tmpfs tmpfs /run; mkdir -p $TMPDIR; echo kept > $TMPDIR/file; touch /run/docker.sock; exec "$@"'
    command = ["unshare", "--mount", "sh", "-ec", machine, "sh", *inner_pytest(tmp_path, source)]
    assert_passes(command, TMPDIR="/run/user/tmp")


@pytest.mark.parametrize("directory", ["/var/log", "/var/log/weave"], ids=["new machine", "installed router"])
@pytest.mark.root
def test_file_in_a_default_directory_fails_the_test(tmp_path: Path, directory: str) -> None:
    source = """
import pathlib

def test_default_path():
    log = pathlib.Path("/var/log/weave/weaver.log")
    log.parent.mkdir(exist_ok=True)
    log.touch()
"""
    machine = f'mount -t tmpfs tmpfs /var/log; mkdir -p {directory}; exec "$@"'
    command = ["unshare", "--mount", "sh", "-ec", machine, "sh", *inner_pytest(tmp_path, source)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "created /var/log/weave/weaver.log: use a path below tmp_path" in done.stdout


@pytest.mark.root
def test_storage_of_container_engines_is_hidden() -> None:
    """`weave attach NAME` runs docker and podman, which must not find the machine's containers."""
    # The import comes first, since the checkout may be below /var/lib.
    source = """
import os, subprocess
from tests.sandbox import enter_sandbox

subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/var/lib"], check=True)
os.makedirs("/var/lib/docker/containers")
os.makedirs("/var/lib/containers/storage")
clean_up = enter_sandbox()
clean_up()
assert os.listdir("/var/lib/docker") == os.listdir("/var/lib/containers") == []
"""
    assert_passes(["unshare", "--mount", sys.executable, "-c", source])
