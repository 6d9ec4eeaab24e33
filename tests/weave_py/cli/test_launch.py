"""`weave launch`, `stop` and `reset` with a real router in a namespace, and with systemd."""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.router import wait_until
from tests.namespaces import namespace, run
from tests.weave_py.host.views import links, ruleset
from weave_py.cli import launch
from weave_py.cli.client import CliError


@dataclass(frozen=True, slots=True)
class Place:
    """A host, and where its router keeps what it has."""

    host: str
    directory: Path

    def weave(self, *words: str, **environment: str) -> tuple[int, str, str]:
        """(exit code, output, errors) of a command on the host."""
        command = ["ip", "netns", "exec", self.host, sys.executable, "-m", "weave_py.cli", *words]
        own = {"WEAVE_RUN_DIR": str(self.directory / "run"), "WEAVE_LOG_DIR": str(self.directory / "log")}
        env = {**os.environ, **own, **environment}
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, check=False)
        return done.returncode, done.stdout, done.stderr

    def launch(self, *words: str, **environment: str) -> tuple[int, str, str]:
        state = ("--db-prefix", str(self.directory / "weave"), "--name", "::1", "--no-dns")
        return self.weave("launch", *state, *words, **environment)


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    with namespace() as host:
        made = Place(host, tmp_path)
        yield made
        made.weave("stop")


def test_launch_stop_and_reset(place: Place) -> None:
    before = ruleset(place.host)
    code, output, errors = place.launch("--password", "hunter2x", "192.0.2.9")
    assert (code, errors) == (0, "")
    command = Path(f"/proc/{output.strip()}/cmdline").read_text()
    assert "hunter2x" not in command
    assert "--ipalloc-range\x0010.32.0.0/12" in command
    assert place.launch() == (3, "", "weave is already running; you can stop it with 'weave stop'.\n")
    assert place.weave("stop") == (0, "", "")
    assert place.weave("stop") == (0, "", "Weave is not running (ignore on Kubernetes).\n")
    assert "weave" in links(place.host)
    assert place.weave("reset")[0] == 1
    assert place.launch("--resume")[0] == 0
    assert place.weave("status", "targets") == (0, "192.0.2.9\n", "")
    assert place.weave("reset") == (0, "", "")
    assert set(links(place.host)) == {"lo"}
    assert ruleset(place.host) == before
    assert not list(place.directory.glob("weavedata*"))
    assert not (place.directory / "run").exists()
    assert place.weave("reset", "--force") == (0, "", "")


def test_a_route_in_the_way(place: Place) -> None:
    run("ip", "-n", place.host, "route", "add", "10.0.0.0/8", "dev", "lo")
    remedy = (
        "choose another range on all hosts, as in --ipalloc-range=172.30.0.0/16, "
        "or, if nobody needs the route: ip route del 10.0.0.0/8 dev lo\n"
    )
    message = (
        "Network 10.32.0.0/12 overlaps with existing route 10.0.0.0/8 on host\n"
        "ERROR: Default --ipalloc-range 10.32.0.0/12 overlaps with existing route on host.\n"
        f"Remedy: {remedy}"
    )
    assert place.launch() == (1, "", message)
    code, _, errors = place.launch("--ipalloc-range=10.32.0.0/12", "--ipalloc-default-subnet", "10.33.0.0/16")
    assert code == 0
    assert errors == (
        f"WARNING: Network 10.32.0.0/12 overlaps with existing route 10.0.0.0/8 on host\nUnless this is meant: {remedy}"
        f"WARNING: Network 10.33.0.0/16 overlaps with existing route 10.0.0.0/8 on host\nUnless this is meant: {remedy}"
    )


def test_the_bridge_of_docker_is_used(place: Place) -> None:
    """The flags of Weave Net's proxy are accepted, and what to use in its place is said."""
    run("ip", "-n", place.host, "link", "add", "docker0", "type", "bridge")
    run("ip", "-n", place.host, "addr", "add", "172.17.0.1/16", "dev", "docker0")
    code, _, errors = place.launch("--proxy", "--no-dns=false")
    assert code == 0
    assert errors.count("\n") == 1 and "use 'docker run --network weave'" in errors
    assert "172.17.0.1:53" in run("ip", "netns", "exec", place.host, "ss", "-Hlun")
    assert 'iifname "docker0" oifname "weave" drop' in run("ip", "netns", "exec", place.host, "nft", "list", "ruleset")


def test_a_router_that_ends_at_once(place: Place) -> None:
    code, output, errors = place.launch("--conn-limit", "-1")
    assert (code, output) == (1, "")
    assert "--conn-limit -1 is out of range" in errors
    assert errors.count("\n") == 1
    code, _, errors = place.launch("--iprnage=10.32.0.0/12")
    assert code == 1 and "flag provided but not defined: --iprnage" in errors and "--ipalloc-range" in errors


def test_a_failed_replacement_leaves_the_router_to_stop(place: Place) -> None:
    pid = int(place.launch()[1])
    code, _, errors = place.launch("--replace", "--mtuu", "9000")
    assert (code, "Did you mean '--mtu'?" in errors) == (1, True)
    assert launch._alive(pid)
    assert place.weave("stop") == (0, "", "")
    assert not launch._alive(pid)


_FIRST_THREAD_ENDS_FIRST = """
import ctypes, fcntl, os, signal, sys, threading
lock = open(sys.argv[1], "w")
fcntl.flock(lock, fcntl.LOCK_EX)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(flush=True)
signal.sigwait([signal.SIGTERM])
threading.Timer(0.5, os._exit, [0]).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_stop_waits_for_the_last_thread(tmp_path, monkeypatch):
    """Else `weave stop --hand-back` and the next `weave launch` find the state locked."""
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path))
    path = tmp_path / "lock"
    with subprocess.Popen([sys.executable, "-c", _FIRST_THREAD_ENDS_FIRST, path], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        launch._end(process.pid)
        assert process.poll() == 0
        with path.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_the_service_is_stopped_by_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Where systemd runs the router, `stop` asks systemd; a stub stands for it here."""
    stub, said = tmp_path / "systemctl", tmp_path / "said"
    stub.write_text(f'#!/bin/sh\necho "$*" >> {said}\ncase $1 in is-active) exit 0;; esac\n')
    stub.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(launch, "_SYSTEMD", tmp_path)
    assert launch.stop() == 0
    assert said.read_text().splitlines() == ["is-active --quiet weave.service", "stop weave.service"]
    stub.write_text("#!/bin/sh\necho 'no such unit' >&2\ncase $1 in stop) exit 5;; esac\n")
    with pytest.raises(CliError, match=r"^systemctl stop .*: no such unit$"):
        launch.stop()
    assert capsys.readouterr().out == ""


def test_a_peer_that_nobody_resolves(place: Place) -> None:
    """It is a target that failed, and what to do is a finding."""
    assert place.launch("nosuch.invalid")[0] == 0
    assert place.weave("status", "targets") == (0, "nosuch.invalid\n", "")
    wait_until("it is tried", lambda: "lookup nosuch.invalid: " in place.weave("status", "connections")[1], 30)
    assert "failed" in place.weave("status", "connections")[1]
    assert "no connection to nosuch.invalid: lookup nosuch.invalid: " in place.weave("doctor")[1]
    assert place.weave("connect", "192.0.2.1,192.0.2.2")[2] == (
        "'192.0.2.1,192.0.2.2' is not one peer: give them as words of their own, as in: 192.0.2.1 192.0.2.2\n"
    )
    assert place.weave("forget", "nosuch.invalid")[0] == 0
    assert place.weave("status", "targets") == (0, "", "")


def test_attach_says_what_it_waits_for(place: Place) -> None:
    """Also where nobody sits before it: in a unit, in CI."""
    assert place.launch("--ipalloc-init", "consensus=3", "192.0.2.9")[0] == 0
    with namespace() as container:
        command = ["ip", "netns", "exec", place.host, sys.executable, "-m", "weave_py.cli", "attach", container]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as waiting:
            assert waiting.stderr is not None
            assert waiting.stderr.readline().startswith("waiting for an address: no ring yet: ")
            waiting.kill()
