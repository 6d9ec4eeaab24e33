"""Routers in network namespaces, with containers that communicate."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from lab.demo import PREFIX
from lab.net import LabError, inside, run
from lab.router import wait_until, weave
from lab.traffic import ping, send_tcp_stream
from tests.clusters import chain_links, cluster, find_encrypted_overhead, mesh_links
from tests.e2e.esp import NO_ESP
from tests.traffic import assert_all_traffic_passes

ROOT = Path(__file__).parents[2]
HOLD_PORT = "import socket,time;s=socket.socket(2,2);s.bind(('',6783));print('held',flush=True);time.sleep(60)"


@pytest.mark.parametrize("password", [None, "secret"], ids=["plain", "encrypted"])
def test_full_mesh_carries_all_traffic_over_sleeve(password: str | None) -> None:
    with cluster() as testbed:
        testbed.start_all(3, password=password)
        testbed.await_links(mesh_links(3))
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        assert_all_traffic_passes(containers, 10_000_000)
        report = testbed.routers[1].report()["Router"]
        assert {peer["NickName"] for peer in report["Peers"]} == {"host1", "host2", "host3"}
        mtu = 1500 - find_encrypted_overhead(testbed) if password else 1438
        text = weave(testbed.underlay.host(1), "status", "connections")
        shown = "encrypted   sleeve" if password else "sleeve"
        assert len(re.findall(rf"established {shown} \S+ (encrypted=true)?mtu={mtu}\n", text)) == 2
        assert len(report["MACs"]) >= 3
        # The interoperability tests watch links for three minutes. This only checks that none fails at once.
        assert testbed.neighbours(1) == {2, 3}


@pytest.mark.gate("encrypted")
@pytest.mark.parametrize("password", [None, "secret"], ids=["plain", "encrypted"])
def test_chain_relays_all_traffic_over_sleeve(password: str | None) -> None:
    with cluster() as testbed:
        testbed.start_all(3, chain=True, password=password)
        testbed.await_links(chain_links(3))
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        assert_all_traffic_passes(containers, 3_000_000)
        assert testbed.neighbours(1) == {2}


def test_sleeve_works_over_an_ipv6_underlay() -> None:
    with cluster() as testbed:
        testbed.start(1, [])
        testbed.start(2, [f"[{testbed.underlay.host(1).address6}]"], "--no-discovery")
        testbed.await_links(mesh_links(2))
        one, two = testbed.container(1), testbed.container(2)
        testbed.await_routes()
        assert ping(one, "10.32.0.2", count=10)
        send_tcp_stream(one, two, "10.32.0.2", 3_000_000)
        assert "[fd99::2]" in weave(testbed.underlay.host(1), "status", "connections")
        attrs = testbed.routers[1].report()["Router"]["Connections"][0]["Attrs"]
        assert attrs["mtu"] == 1438 - 20


def test_killed_router_rejoins_the_mesh() -> None:
    with cluster() as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        for _ in range(3):
            testbed.routers[2].stop(kill=True)
            wait_until("the peers detect the dead router", lambda: testbed.neighbours(1) == {3}, 10)
            testbed.start(2, [1, 3])
            testbed.await_links(mesh_links(3))
        testbed.await_routes()
        assert ping(containers[2], "10.32.0.1", count=10)
        assert ping(containers[3], "10.32.0.2", count=10)


def run_failing_router(namespace: str, directory: Path, *extra_flags: str) -> str:
    """Run a router that is expected to fail at startup, and return the last line of its log."""
    flags = ["--name", "::9", "--db-prefix", str(directory / "weave"), *extra_flags]
    command = inside(namespace, sys.executable, "-m", "weave_py.programs.weaver", *flags)
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 1, done.stderr
    return done.stderr.splitlines()[-1]


@pytest.mark.parametrize("flags", [("--mtu", "1300"), ("--no-fastdp", "--password", "secret")], ids=["mtu", "password"])
def test_second_router_on_a_host_exits_with_one_line_and_changes_nothing(tmp_path, flags):
    with cluster(fastdp=True) as testbed:
        router = testbed.start(1, [])
        namespace = router.host.namespace

        def list_devices():
            links = json.loads(run("ip", "-n", namespace, "-j", "link"))
            return [(link["ifindex"], link["ifname"], link["mtu"], link.get("address")) for link in links]

        before = list_devices()
        # The running router would repair most changes, and so hide them.
        os.kill(router.pid, signal.SIGSTOP)
        error = run_failing_router(namespace, tmp_path, *flags)
        assert "vethwe-sleeve is in use: another router runs here" in error
        assert list_devices() == before
        os.kill(router.pid, signal.SIGCONT)
        assert router.is_responding()


def test_occupied_port_is_reported_in_one_line(tmp_path: Path) -> None:
    with cluster() as testbed:
        host = testbed.underlay.host(1)
        program = inside(host.namespace, sys.executable, "-c", HOLD_PORT)
        holder = subprocess.Popen(program, stdout=subprocess.PIPE)
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"held\n"
            expected = r"FATA: .* listen udp 0\.0\.0\.0:6783: bind: address already in use"
            assert re.match(expected, run_failing_router(host.namespace, tmp_path))
        finally:
            holder.kill()
            holder.communicate()


@pytest.mark.parametrize(
    ("ours", "theirs", "text"),
    [
        ("a", "b", "Unable to decrypt TCP msg|connection reset by peer"),
        (None, "b", "no password specificed, but peer requested an encrypted connection"),
        ("a", None, "password specified, but peer requested an unencrypted connection|connection reset by peer|EOF"),
    ],
)
def test_password_mismatch_fails_the_connection_with_a_reason(ours: str | None, theirs: str | None, text: str) -> None:
    with cluster() as testbed:
        testbed.start(1, [], password=theirs)
        testbed.start(2, [1], password=ours)
        wait_until("the error shows", lambda: "failed" in testbed.routers[2].get("/status/connections"), 10)
        assert re.search(text, testbed.routers[2].get("/status/connections"))
        assert not testbed.neighbours(1)


def test_running_router_obeys_commands_and_signals() -> None:
    with cluster() as testbed:
        one = testbed.start(1, [])
        testbed.start(2, [])
        host = testbed.underlay.host(1)
        weave(host, "connect", testbed.address(2))
        testbed.await_links(mesh_links(2))
        assert weave(host, "status", "targets") == f"{testbed.address(2)}\n"
        weave(host, "forget", testbed.address(2))
        assert weave(host, "status", "targets") == ""
        assert testbed.neighbours(1) == {2}, "forgetting closes nothing"
        with pytest.raises(LabError, match="should be host"):
            weave(host, "connect", "1.2.3.4:x-y")
        assert '"NickName": "host1"' in weave(host, "status", "--json")
        assert weave(host, "report", "-f", "{{.Router.NickName}}") == "host1"
        assert one.process is not None
        one.process.send_signal(signal.SIGQUIT)
        wait_until("the stacks are in the log", lambda: "Current thread" in one.log, 10)
        assert one.is_responding()
        assert testbed.routers[2].stop() == 0
        assert "=== received SIGINT/SIGTERM ===\n*** exiting" in (testbed.directory / "h2" / "weaver.log").read_text()


@pytest.mark.gate
def test_launch_starts_one_router_and_stop_ends_it(tmp_path: Path) -> None:
    with cluster() as testbed:
        host = testbed.underlay.host(1)
        directories = [f"WEAVE_RUN_DIR={tmp_path}", f"WEAVE_LOG_DIR={tmp_path}"]
        command = inside(host.namespace, "env", *directories, sys.executable, "-m", "weave_py.cli")
        flags = ["--db-prefix", f"{tmp_path}/weave", "--name", "::7"]
        pid = int(run(*command, "launch", "--password=visible", *flags, testbed.address(2)))
        try:
            listing = run("ps", "-o", "args", "-p", str(pid))
            assert "visible" not in listing
            assert "Encryption: enabled" in run(*command, "status")
            with pytest.raises(LabError, match="weave is already running"):
                run(*command, "launch")
        finally:
            run(*command, "stop")
        assert not Path(f"/proc/{pid}").exists() or "Z" in Path(f"/proc/{pid}/stat").read_text()
        with pytest.raises(LabError, match="weave launch: --mtu: expected 576 to 65521"):
            run(*command, "launch", "--mtu", "5", *flags)


def test_password_argument_is_hidden_from_cmdline_and_log() -> None:
    with cluster() as testbed:
        router = testbed.start(1, [], "--password", "visible")
        assert "visible" not in Path(f"/proc/{router.pid}/cmdline").read_text()
        assert "Encryption: enabled" in router.get("/status")
        assert "visible" not in router.log


def test_link_is_unencrypted_only_if_both_ends_trust_each_other() -> None:
    with cluster() as testbed:
        for number in (1, 2, 3):
            trusted = "10.99.0.1/32,10.99.0.2/32" if number < 3 else "10.99.0.0/24"
            testbed.start(number, range(1, number), "--trusted-subnets", trusted, password="secret")
        testbed.await_links(mesh_links(3))
        rows = testbed.routers[1].report()["Router"]["Connections"]
        shown = {row["Info"].split("(")[1].rstrip(")"): row["Info"].split()[0] for row in rows}
        assert shown == {"host2": "unencrypted", "host3": "encrypted"}
        one, _ = testbed.container(1), testbed.container(2)
        testbed.await_routes()
        assert ping(one, "10.32.0.2", count=10)


def test_streams_pass_after_the_underlay_mtu_shrinks() -> None:
    with cluster() as testbed:
        testbed.start_all(2, password="secret")
        testbed.await_links(mesh_links(2))
        one, two = testbed.container(1), testbed.container(2)
        testbed.await_routes()
        assert ping(one, "10.32.0.2", count=10)
        send_tcp_stream(one, two, "10.32.0.2", 3_000_000)
        for number in (1, 2):
            testbed.underlay.set_mtu(number, 1300)
        send_tcp_stream(one, two, "10.32.0.2", 3_000_000)
        send_tcp_stream(two, one, "10.32.0.1", 3_000_000)

        def verified() -> bool:
            rows = testbed.routers[1].report()["Router"]["Connections"]
            return bool(rows[0]["Attrs"]["mtu"] == 1300 - find_encrypted_overhead(testbed))

        wait_until("the smaller MTU is known", verified, 20)


@pytest.mark.timeout(300)
def test_cut_host_is_detected_and_rejoins() -> None:
    with cluster() as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        testbed.underlay.cut(3)
        wait_until("the cut is noticed", lambda: testbed.neighbours(1) == {2}, 100, interval=1)
        assert ping(containers[1], "10.32.0.2", count=5)
        testbed.underlay.cut(3, down=False)
        testbed.await_links(mesh_links(3), timeout=120)
        testbed.await_routes()
        assert ping(containers[1], "10.32.0.3", count=10)


@pytest.mark.gate
@pytest.mark.root
def test_demo_check_passes_and_removes_its_namespaces() -> None:
    command = [sys.executable, "-m", "lab.demo", "--check", "--nodes", "2"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "check passed" in done.stdout and ": encrypted, over " in done.stdout
    assert ("without ESP" in done.stdout) == bool(NO_ESP)
    assert PREFIX not in run("ip", "netns")


def test_resume_restores_the_stored_peer_list() -> None:
    """The list includes the changes made by `weave connect` and `weave forget`."""
    with cluster() as testbed:
        testbed.start(1, [])
        testbed.start(2, [])
        weave(testbed.underlay.host(1), "connect", testbed.address(2))
        testbed.await_links(mesh_links(2))
        testbed.routers[1].stop(kill=True)
        testbed.start(1, [], "--resume")
        testbed.await_links(mesh_links(2))
        assert f"Restart/resume detected - using persisted peer list: [{testbed.address(2)}]" in testbed.routers[1].log
        weave(testbed.underlay.host(1), "forget", testbed.address(2))
        testbed.routers[1].stop()
        testbed.start(1, [], "--resume")
        assert weave(testbed.underlay.host(1), "status", "targets") == ""
