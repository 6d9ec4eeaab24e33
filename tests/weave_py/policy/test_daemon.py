"""weave-npc as a process: it follows the cluster, keeps the rules whatever happens to it or to the API server, repairs
what others change, reports problems, and lets no pod start before its rules are in force."""

import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab.net import run
from lab.router import wait_until
from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import api_pod, policy
from tests.weave_py.policy.churn import assert_undisturbed, load
from tests.weave_py.policy.daemons import ALLOWED_CLIENT, DENIED_CLIENT, SERVER, Daemon, daemons, judged, nft, reaches
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.shared.kube_api.api_server import ApiServer

pytestmark = pytest.mark.release

Document = dict[str, Any]


@pytest.mark.gate
def test_rules_follow_changes_in_the_cluster(place: Site, api: tuple[ApiServer, str], both: list[Daemon]) -> None:
    server, _ = api
    assert judged(place) == (True, False)
    server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))
    wait_until("the friend is refused", lambda: judged(place) == (False, False), 10)
    server.objects.remove("networkpolicies", "front", "shop")
    wait_until("everybody passes", lambda: judged(place) == (True, True), 10)
    status = both[0].status()
    assert status["ready"] and status["hook"] == "forward" and not status["degraded"]
    assert status["objects"]["pods"] == 9


def test_drop_is_logged_with_pod_and_policy_names(place: Site, both: list[Daemon]) -> None:
    assert not reaches(place, DENIED_CLIENT)
    words = "blocked by Weave NPC. (ingress shop/db, policies: shop/front)"
    wait_until("the drop is in the log", lambda: words in both[0].log, 10)
    [drop] = both[0].ask({"ask": "drops"})["answer"]
    assert drop["sourceName"] == "ops/front" and drop["destinationName"] == "shop/db"
    assert drop["destination"] == f"{SERVER}:5432"
    code, text = both[0].fetch("/metrics")
    assert code == 200
    assert 'weavenpc_blocked_connections_total{dport="5432",protocol="tcp"}' in text
    assert 'weavenpc_drops_total{direction="ingress",namespace="shop",policies="shop/front"}' in text
    assert "weavenpc_ready 1.0" in text
    explain_query = both[0].ask({"ask": "explain", "source": "ops/front", "destination": "shop/db", "port": "5432"})[
        "answer"
    ]
    assert explain_query[0]["verdict"] == "deny"
    assert explain_query[0]["programmed"] == "the loaded rules agree: drop"
    assert explain_query[0]["drops"]
    assert both[0].ask({"ask": "explain", "source": "no/one", "destination": "shop/db", "port": "1"})["error"]
    assert not re.search(r"(?m)^\{", both[0].log)


def test_explanation_lists_only_its_port_and_refers_to_a_node_with_an_end(place: Site, both: list[Daemon]) -> None:
    def explain(daemon: Daemon, port: str) -> dict[str, Any]:
        request = {"ask": "explain", "source": ALLOWED_CLIENT, "destination": SERVER, "port": port}
        return daemon.ask(request)["answer"][0]

    assert place.reached([Probe(place.pods[ALLOWED_CLIENT], ALLOWED_CLIENT, SERVER, "UDP", 5432)], [True]) == [True]
    assert [port for port in ("5432/udp", "53/udp", "5432/sctp") if explain(both[0], port)["flows"]] == ["5432/udp"]
    assert [explain(daemon, "5432").get("askNode") for daemon in both] == [None, "n1"]


def test_drop_is_written_as_a_json_line_if_asked_for(place: Site, api: tuple[ApiServer, str]) -> None:
    with daemons(place, api[1], "--json-denials=5", nodes=["n1"]) as (daemon,):
        assert not reaches(place, DENIED_CLIENT)
        wait_until("the line is written", lambda: '"suppressed"' in daemon.log, 10)
        (line,) = map(json.loads, re.findall(r"(?m)^\{.*", daemon.log))
        assert (line["sourceName"], line["policies"], line["node"]) == ("ops/front", ["shop/front"], "n1")


def test_rules_survive_an_api_server_outage(place: Site, api: tuple[ApiServer, str], both: list[Daemon]) -> None:
    server, _ = api
    for daemon in both:
        daemon.stop(signal.SIGKILL)
    server.hang(path="/nodes", times=2)
    # Nobody who follows, nobody to ask: the rules that are there go on judging, and a new process keeps them.
    for daemon in both:
        daemon.start(wait=False)
    wait_until("it answers", lambda: _is_answering(both[0]), 20)
    assert judged(place) == (True, False)
    status = both[0].status()
    assert not status["ready"] and status["awaited"]
    assert both[0].fetch("/readyz")[0] == 503
    answer = both[0].ask({"wait": ["10.32.1.99"], "namespace": "shop", "name": "new", "uid": ""})
    assert not answer["ok"] and "still waiting for the list of" in answer["reason"]
    assert "Node" in both[0].ask({"ask": "obstacle"})["answer"]
    wait_until("both lists hang", lambda: server.hanging == 2, 30)
    server.release()
    wait_until("the cluster is known", lambda: both[0].ready() and both[1].ready(), 30)
    assert judged(place) == (True, False)
    assert both[0].ask({"ask": "obstacle"}) == {"answer": ""}


def _is_answering(daemon: Daemon) -> bool:
    try:
        return bool(daemon.status())
    except OSError:
        return False


def test_changes_arrive_after_every_kind_of_watch_failure(
    place: Site, api: tuple[ApiServer, str], both: list[Daemon]
) -> None:
    server, _ = api
    allowed = True
    for trouble in (
        server.end_watches,
        server.reset_watches,
        server.expire_watches,
        lambda: server.spoil_watches(b"{"),
    ):
        trouble()
        allowed = not allowed
        server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "front" if allowed else "none"}}))
        wait_until("the change is in force", partial(_is_judged, place, allowed), 30)
        assert not reaches(place, DENIED_CLIENT)


def _is_judged(place: Site, allowed: bool) -> bool:
    return reaches(place, ALLOWED_CLIENT) == allowed


def test_foreign_edits_of_the_table_are_repaired(place: Site, both: list[Daemon]) -> None:
    dormant = "add table inet weave_npc { flags dormant; }"
    for command in ("delete table inet weave_npc", dormant, "flush chain inet weave_npc ingress", "flush ruleset"):
        nft(place, command)
        wait_until("it is repaired", lambda: both[0].ask({"ask": "check"})["answer"] == [] and not judged(place)[1], 10)
        assert judged(place) == (True, False)
    assert both[0].status()["repairs"] >= 3
    assert "another program changed the rules of network policy" in both[0].log


def test_bridge_that_bypasses_the_rules_is_repaired(place: Site, both: list[Daemon]) -> None:
    sysctl = ("sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=0")
    run("ip", "netns", "exec", place.hosts["n1"], *sysctl)
    run("ip", "-n", place.hosts["n1"], "link", "set", "weave", "type", "bridge", "nf_call_iptables", "0")
    assert reaches(place, DENIED_CLIENT), "the bridge passes what it should not, or this test shows nothing"
    wait_until("it is put right", lambda: not reaches(place, DENIED_CLIENT), 30)
    assert "are now filtered" in both[0].log
    # The bridge is always checked before a pod starts.
    run("ip", "-n", place.hosts["n1"], "link", "set", "weave", "type", "bridge", "nf_call_iptables", "0")
    assert both[0].ask({"wait": [SERVER], "namespace": "shop", "name": "db", "uid": ""}) == {"ok": True}
    assert not reaches(place, DENIED_CLIENT)


def test_restart_under_load_neither_leaks_nor_breaks_connections(place: Site, both: list[Daemon]) -> None:
    """The table goes on judging, and is adopted by the next process."""
    with load(place) as seen:
        for daemon in both:
            for _ in range(2):
                daemon.stop(signal.SIGKILL)
                time.sleep(0.3)
                daemon.start()
    assert_undisturbed(seen)
    assert "the table of the previous process is correct and is kept" in both[0].log


def test_starting_pod_waits_for_its_rules(place: Site, api: tuple[ApiServer, str], both: list[Daemon]) -> None:
    server, _ = api
    request = {"wait": ["10.32.1.30"], "namespace": "shop", "name": "late", "uid": ""}
    refused = both[0].ask(request)
    assert not refused["ok"] and "there is no known pod shop/late" in refused["reason"]
    document = {"namespace": "shop", "name": "late", "labels": {"app": "db"}, "ips": [], "node": "n1", "ports": []}
    server.objects.put("pods", api_pod({**document, "hostNetwork": False, "phase": "Pending"}, "2026-02-01T00:00:00Z"))
    assert both[0].ask(request) == {"ok": True}
    # Its address is in no status yet, and isolated all the same.
    assert not reaches(place, DENIED_CLIENT, "10.32.1.30")
    assert reaches(place, ALLOWED_CLIENT, "10.32.1.30")
    # A second interface is another address of the same pod.
    second = {**request, "wait": ["10.32.3.9"], "interface": "net1"}
    gone = {"release": True, "namespace": "shop", "name": "late", "uid": ""}
    assert both[0].ask(second) == {"ok": True}
    [pod] = [one for one in both[0].ask({"ask": "pods"})["answer"] if one["pod"] == "shop/late"]
    assert sorted(pod["addresses"]) == ["10.32.1.30", "10.32.3.9"]
    assert both[0].ask({**gone, "interface": "net1"}) == {"ok": True}
    # Nor does it end with the process that was asked.
    both[0].stop(signal.SIGKILL)
    both[0].start()
    assert not reaches(place, DENIED_CLIENT, "10.32.1.30")
    # What ends late, of a sandbox that nobody knows here, takes no rules from the pod.
    assert both[0].ask({**gone, "interface": "before"}) == {"ok": True}
    assert not reaches(place, DENIED_CLIENT, "10.32.1.30")
    assert both[0].ask(gone) == {"ok": True}
    assert reaches(place, DENIED_CLIENT, "10.32.1.30")
    assert both[0].ask({"wait": ["10.32.1.30"]}) == {"ok": True}


@pytest.mark.gate
def test_a_revoked_connection_is_cut(place: Site, api: tuple[ApiServer, str], both: list[Daemon]) -> None:
    server, _ = api
    with load(place) as seen:
        wait_until("it runs", lambda: seen.echoed > 20, 10)
        server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))
        before = -1
        deadline = time.monotonic() + 15
        while before != seen.echoed and time.monotonic() < deadline:
            before = seen.echoed
            time.sleep(1.5)
        assert before == seen.echoed
        server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "front"}}))
    assert seen.leaked == 0
    assert both[0].status()["flowsCut"] > 0


def test_rules_move_to_another_hook_when_kube_proxy_changes_its_mode(place: Site, both: list[Daemon]) -> None:
    """In its IPVS mode there is a device of that name, of whatever kind here."""
    host = place.hosts["n1"]
    run("ip", "-n", host, "link", "add", "kube-ipvs0", "type", "veth", "peer", "name", "other")
    try:
        wait_until("the rules move", lambda: both[0].status()["hook"] == "postrouting", 30)
        wait_until("it is written", lambda: "hook postrouting" in nft(place, "list table inet weave_npc"), 10)
        assert judged(place) == (True, False)
    finally:
        run("ip", "-n", host, "link", "del", "kube-ipvs0")
    wait_until("they move back", lambda: "hook forward" in nft(place, "list table inet weave_npc"), 30)
    assert judged(place) == (True, False)


def test_disabled_controller_removes_its_rules(
    place: Site, api: tuple[ApiServer, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nft(place, "add table inet weave_npc")
    monkeypatch.setenv("EXPECT_NPC", "0")
    daemon = Daemon(place, "n1", api[1], tmp_path)
    daemon.start(wait=False)
    try:
        wait_until("the table is gone", lambda: "weave_npc" not in nft(place, "list tables"), 20)
        assert not daemon.ended()
    finally:
        daemon.stop()


def test_controller_with_an_unknown_node_name_is_not_ready(
    place: Site, api: tuple[ApiServer, str], tmp_path: Path
) -> None:
    """Nothing would be filtered: no pod runs on such a node. Once there is one of that name all is well."""
    server, url = api
    daemon = Daemon(place, "n1", url, tmp_path, ["--node-name", "N1"])
    daemon.start(wait=False)
    try:
        wait_until("it knows the cluster", lambda: _is_answering(daemon) and not daemon.status()["awaited"], 20)
        assert "the cluster has no node N1: " in daemon.status()["degraded"]["node"]
        code, text = daemon.fetch("/readyz")
        assert code == 503 and "the cluster has no node N1: " in text
        server.objects.put("nodes", {"metadata": {"name": "N1"}})
        wait_until("it is ready", daemon.ready, 20)
    finally:
        daemon.stop()
        server.objects.remove("nodes", "N1")
        nft(place, "delete table inet weave_npc")


def test_cleared_table_stays_cleared_and_is_reported(place: Site, both: list[Daemon]) -> None:
    assert both[0].ask({"ask": "clear"}) == {"answer": True}
    assert "weave_npc" not in nft(place, "list tables")
    assert not both[0].ready()
    assert "removed by hand" in both[0].status()["degraded"]["cleared"]
    assert both[0].fetch("/readyz")[0] == 503


def test_weave_npc_commands_show_the_controllers_state(place: Site, both: list[Daemon]) -> None:
    def weave(*words: str) -> tuple[int, str]:
        environment = {**os.environ, "WEAVE_NPC_SOCKET": both[0].socket}
        command = [sys.executable, "-m", "weave_py.cli", "npc", *words]
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=300, check=False)
        return done.returncode, done.stdout + done.stderr

    code, text = weave("status")
    assert code == 0 and text.startswith("ready on n1, hook forward\n")
    code, text = weave("list", "pods")
    assert "shop/db (10.32.1.3 fd00:32:1::3): ingress: shop/front\n" in text
    assert "shop/front (ingress): shop/db; 0 dropped" in weave("list", "policies")[1]
    assert weave("check") == (0, "the kernel's rules match the policies\n")
    code, text = weave("explain", "ops/front", "shop/db", "5432")
    assert code == 1 and text.startswith("deny: ops/front (10.32.3.1) -> shop/db (10.32.1.3) 5432/TCP\n")
    assert weave("explain", "shop/front", "shop/db", "5432")[0] == 0
    assert weave("explain", "no/body", "shop/db", "5432")[0] == 2
    assert weave("drops") == (0, "")
    assert weave("clear") == (0, "the rules are removed\n")
    assert weave("nonsense")[0] == 1


@pytest.mark.parametrize("address", [":6781", "[::]:6781"])
def test_successor_that_is_stopped_while_it_waits_leaves_the_control_socket_alone(
    place: Site, api: tuple[ApiServer, str], address: str
) -> None:
    flag = f"--metrics-addr={address}"
    with daemons(place, api[1], flag, nodes=["n1"]) as (running,):
        successor = Daemon(place, "n1", api[1], Path(running.socket).parent, [flag]).start(wait=False)
        try:
            wait_until("it waits", lambda: "Waiting for the program" in successor.log or successor.ended(), 60)
        finally:
            successor.stop()
        assert running.ready()


@pytest.mark.parametrize("user", ["0", "65533"])
def test_successor_lists_and_compiles_while_its_predecessor_enforces(
    place: Site, api: tuple[ApiServer, str], user: str
) -> None:
    server, url = api
    with daemons(place, url, f"--user={user}", nodes=["n1"]) as (running,):
        started = Path(f"/dev/shm/weave-npc-{os.getpid()}")
        flags = [f"--user={user}", f"--started-file={started}"]
        successor = Daemon(place, "n1", url, Path(running.socket).parent, flags).start(wait=False)
        try:
            wait_until("it has compiled", started.exists, 60)
            server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))
            wait_until("the predecessor refuses the friend", lambda: judged(place) == (False, False), 10)
            assert running.status()["repairs"] == 0 and running.fetch("/metrics?ready") == (200, "ok\n")
            # A successor that began to list now would never get ready.
            server.hang(path="/pods", times=100)
            running.stop()
            successor.await_ready()
            assert "is correct and is kept" in successor.log
            server.objects.remove("networkpolicies", "front", "shop")
            wait_until("everybody passes", lambda: judged(place) == (True, True), 10)
            assert successor.ask({"ask": "check"})["answer"] == []
        finally:
            successor.stop()
            started.unlink(missing_ok=True)


def test_probe_between_a_predecessors_closed_port_and_its_exit_passes(place: Site, api: tuple[ApiServer, str]) -> None:
    with daemons(place, api[1], nodes=["n1"]) as (running,), ThreadPoolExecutor() as pool:
        running.stop()
        successor = Daemon(place, "n1", api[1], Path(running.socket).parent)
        patient = "from weave_py.shared.runtime import waiting; waiting._START_S = 60"
        successor.program = ("-c", f"{patient}; from weave_py.programs.npc import main; main()")
        try:
            with Path(running.socket).with_suffix(".lock").open("w") as lock:
                fcntl.lockf(lock, fcntl.LOCK_EX)
                with run_in_namespace(f"/run/netns/{place.hosts['n1']}", lambda: socket.create_server(("", 6781))):
                    successor.start(wait=False)
                    wait_until("it waits", lambda: "listens on :6781" in successor.log, 60)
                wait_until("it has the port", lambda: successor.fetch("/readyz")[0] == 503, 10)
                probe = pool.submit(successor.fetch, "/metrics?ready")
            assert probe.result() == (200, "ok\n")
        finally:
            successor.stop()


def test_successor_that_cannot_list_does_not_count_as_started(
    place: Site, api: tuple[ApiServer, str], tmp_path: Path
) -> None:
    server, url = api
    with daemons(place, url, nodes=["n1"]) as (running,):
        server.hang(path="/pods", times=100)
        (started := tmp_path / "started").touch()
        successor = Daemon(place, "n1", url, Path(running.socket).parent, [f"--started-file={started}"])
        try:
            successor.start(wait=False)
            wait_until("it waits", lambda: "Waiting for the program" in successor.log, 60)
            assert not started.exists()
        finally:
            successor.stop()


def test_successor_that_gives_up_leaves_the_control_socket_alone(place: Site, api: tuple[ApiServer, str]) -> None:
    with daemons(place, api[1], nodes=["n1"]) as (running,):
        successor = Daemon(place, "n1", api[1], Path(running.socket).parent)
        impatient = "from weave_py.policy import process; process._PREDECESSOR_TIMEOUT_S = 0"
        successor.program = ("-c", f"{impatient}; from weave_py.programs.npc import main; main()")
        try:
            wait_until("it gives up", successor.start(wait=False).ended, 60)
        finally:
            successor.stop()
        assert "another program listens on" in successor.log and running.ready()


@pytest.mark.parametrize("address", [":6781", ""])
def test_disabled_successor_removes_the_rules_that_its_predecessor_restored(
    place: Site, api: tuple[ApiServer, str], monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    with daemons(place, api[1], f"--metrics-addr={address}", nodes=["n1"]) as (running,):
        monkeypatch.setenv("EXPECT_NPC", "0")
        successor = Daemon(place, "n1", api[1], Path(running.socket).parent).start(wait=False)
        try:
            wait_until("they are restored", lambda: running.status()["repairs"] and not judged(place)[1], 60)
            running.stop()
            wait_until("everybody passes", lambda: judged(place) == (True, True), 10)
        finally:
            successor.stop()


def test_signal_ends_the_wait_for_the_pod_range(place: Site, api: tuple[ApiServer, str], tmp_path: Path) -> None:
    daemon = Daemon(place, "n1", api[1], tmp_path, ["--unknown=drop"]).start(wait=False)
    try:
        wait_until("it waits", lambda: "Failed to read the pod range" in daemon.log, 60)
        assert "if it was deleted, set ipam.range" in daemon.log
        os.kill(daemon.pid, signal.SIGTERM)
        wait_until("it ends", daemon.ended, 10)
        assert daemon.exit_status == 0
    finally:
        daemon.stop(signal.SIGKILL)


@pytest.mark.parametrize("address", ["", ":6799"])
def test_successor_with_another_metrics_address_waits(place: Site, api: tuple[ApiServer, str], address: str) -> None:
    with daemons(place, api[1], nodes=["n1"]) as (running,):
        successor = Daemon(place, "n1", api[1], Path(running.socket).parent, [f"--metrics-addr={address}"])
        try:
            successor.start(wait=False)
            wait_until("it waits", lambda: "Waiting for the program" in successor.log, 20)
            running.stop()
            successor.await_ready()
        finally:
            successor.stop()


def test_metrics_port_out_of_range_gets_one_line(place: Site, api: tuple[ApiServer, str], tmp_path: Path) -> None:
    daemon = Daemon(place, "n1", api[1], tmp_path, ["--metrics-addr=:67810"]).start(wait=False)
    try:
        wait_until("it ends", daemon.ended, 60)
    finally:
        daemon.stop()
    assert "':67810' is not host:port" in daemon.log and "Traceback" not in daemon.log
