"""Faults around a running weave-npc: an unreachable or silent API server, large sets, and a table that others delete.

It must keep filtering, converge to the desired state without help, and report what happened.
"""

import re
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from lab.net import run
from lab.router import wait_until
from tests.disks import fill, small_disk
from tests.weave_py.policy.cases import api_pod, policy
from tests.weave_py.policy.daemons import ALLOWED_CLIENT, DENIED_CLIENT, SERVER, Daemon, judged, nft, reaches
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.shared.kube_api.api_server import ApiServer

pytestmark = pytest.mark.release

Document = dict[str, Any]
CLIENT, OTHER_CLIENT = "203.0.113.9", "203.0.113.8"
MANY = 10_000
OUTAGE = 600.0
# weave-npc with timeouts of seconds instead of minutes.
_IMPATIENT = """
from weave_py.shared.kube_api import timing as kube
from weave_py.policy import timing as npc
kube.TIMING = kube.TIMING._replace(watch_timeout=(2, 2), watch_grace=2.0)
retry = npc.TIMING.commit_retry._replace(maximum=1.0)
npc.TIMING = npc.TIMING._replace(api_unreachable_after=3.0, api_check_interval=0.2, commit_retry=retry)
from weave_py.programs.npc import main
main()
"""
# weave-npc in which one of the periodic tasks crashes. An OSError must not pass for a failure to start.
_CRASHING = """
from weave_py.policy.node import NodeMonitor
from weave_py.programs.npc import main
async def crash(self):
    raise OSError("injected fault")
NodeMonitor.run = crash
main()
"""


def metric(daemon: Daemon, name: str) -> float:
    """The value of a line of its metrics; 0 if there is none."""
    code, text = daemon.fetch("/metrics")
    assert code == 200
    return next((float(line.rpartition(" ")[2]) for line in text.splitlines() if line.startswith(name + " ")), 0.0)


def agree(daemon: Daemon) -> bool:
    """Whether the kernel's rules match the policies."""
    return bool(daemon.ask({"ask": "check"}, 60.0)["answer"] == [])


def cut_off(place: Site, node: str, url: str, verdict: str) -> None:
    """Between a node and the API server nothing passes: packets vanish, or are refused."""
    end = urlsplit(url)
    rule = f"ip daddr {end.hostname} tcp dport {end.port} {verdict}"
    nft(place, f"add table inet away; add chain inet away out {{ type filter hook output priority 0; }}; "
        f"add rule inet away out {rule}", node)  # fmt: skip


@pytest.mark.timeout(OUTAGE + 300)
def test_rules_stay_in_force_during_a_ten_minute_api_outage(
    place: Site, api: tuple[ApiServer, str], both: list[Daemon]
) -> None:
    """For one node packets to it vanish, for the other one it refuses; the rules from before judge all the time."""
    server, url = api
    assert judged(place) == (True, False)
    cut_off(place, "n1", url, "drop")
    cut_off(place, "n2", url, "reject with tcp reset")
    away, probes = time.monotonic(), 0
    try:
        server.reset_watches()
        # weave-npc receives none of this until the outage ends.
        server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))
        server.objects.put("networkpolicies", policy("ops", {}, {"matchLabels": {"app": "cart"}}))
        while time.monotonic() < away + OUTAGE:
            assert judged(place) == (True, False), f"after {time.monotonic() - away:.0f} s"
            probes += 1
            if time.monotonic() > away + 180:
                for daemon in both:
                    assert "changes of" in daemon.status()["degraded"]["api"]
                    assert daemon.fetch("/readyz")[0] == 503
            time.sleep(2)
        for daemon in both:
            assert not daemon.ended()
            assert metric(daemon, 'weavenpc_watch_age_seconds{resource="networkpolicies"}') > OUTAGE - 30
            assert metric(daemon, "weavenpc_ready") == 0
            assert metric(daemon, 'weavenpc_degraded{reason="api"}') == 1
            assert "[kube] watching networkpolicies: " in daemon.log
    finally:
        for node in ("n1", "n2"):
            nft(place, "delete table inet away", node)
    assert probes > OUTAGE / 10
    for daemon in both:
        wait_until("it is ready again", daemon.ready, 90)
    # It stays ready although most watches have no events.
    time.sleep(75)
    assert all(daemon.ready() for daemon in both)
    assert judged(place) == (False, False)
    assert all(agree(daemon) for daemon in both)


class Impatient(Daemon):
    program = ("-c", _IMPATIENT)


@pytest.fixture
def impatient(place: Site, api: tuple[ApiServer, str], tmp_path: Any) -> Iterator[Daemon]:
    daemon = Impatient(place, "n1", api[1], tmp_path)
    try:
        yield daemon.start()
    finally:
        daemon.stop()
        nft(place, "delete table inet weave_npc")


def test_stalled_watch_is_abandoned_and_resumed(place: Site, api: tuple[ApiServer, str], impatient: Daemon) -> None:
    """The watch is abandoned after its timeout, and the next one resumes at the same resourceVersion."""
    server, _ = api
    server.stall_watches()
    server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))
    assert judged(place) == (True, False)
    wait_until("the change is in force", lambda: not reaches(place, ALLOWED_CLIENT), 30)
    assert not reaches(place, DENIED_CLIENT)
    assert "[kube] watching networkpolicies: /apis/networking.k8s.io/v1/networkpolicies: the request timed out" in (
        impatient.log
    )
    wait_until("all is well", impatient.ready, 30)


def test_repeatedly_stalled_watches_are_reported_and_relisted(
    place: Site, api: tuple[ApiServer, str], impatient: Daemon
) -> None:
    """The next watches hang too. The outage is reported, and a relist recovers the cluster's state."""
    server, _ = api
    server.hang(path="networkpolicies.*watch=", times=2)
    server.stall_watches()
    server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))

    def api_problem() -> str:
        return str(impatient.status()["degraded"].get("api", ""))

    # Other kinds may be reported first, and recover sooner.
    wait_until(
        "the outage is reported",
        lambda: bool(re.search("changes of .*NetworkPolicy.* are not received: .+", api_problem())),
        30,
    )
    assert impatient.fetch("/readyz")[0] == 503
    assert metric(impatient, 'weavenpc_watch_age_seconds{resource="networkpolicies"}') > 3
    wait_until("the change is in force", lambda: not reaches(place, ALLOWED_CLIENT), 60)
    wait_until("all is well", impatient.ready, 30)


def crowd(server: ApiServer, namespace: str) -> None:
    """Pods of other nodes, all in one namespace."""
    for number in range(MANY):
        address = f"10.4{number // 5000}.{number % 5000 // 250}.{number % 250 + 1}"
        pod: Document = {"namespace": namespace, "name": f"one-{number}", "labels": {}, "ips": [address]}
        pod |= {"node": "n9", "ports": [], "hostNetwork": False, "phase": "Running"}
        server.objects.put("pods", api_pod(pod, "2026-01-01T00:00:00Z"))


def open_to(labels: Document) -> Document:
    """Whole namespaces reach the server."""
    rule = {"from": [{"namespaceSelector": {"matchLabels": labels}}]}
    spec = {"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"], "ingress": [rule]}
    return {"metadata": {"name": "crowd", "namespace": "shop"}, "spec": spec}


def relabel(server: ApiServer, labels: Document) -> None:
    server.objects.put("namespaces", {"metadata": {"name": "ops", "labels": labels}})


def test_relabelled_namespace_of_ten_thousand_pods_is_applied_incrementally(
    place: Site, api: tuple[ApiServer, str], both: list[Daemon]
) -> None:
    """They come one by one, leave the set at once as their namespace changes, and come back at once."""
    server, _ = api
    relabel(server, {"open": "yes"})
    server.objects.put("networkpolicies", open_to({"open": "yes"}))
    wait_until("the namespace is let in", lambda: reaches(place, DENIED_CLIENT), 10)
    crowd(server, "ops")
    wait_until("all are known", lambda: both[0].status()["objects"]["pods"] > MANY, 60)
    for labels, inside in (({"open": "no"}, False), ({"open": "yes"}, True)):
        relabel(server, labels)
        wait_until("it follows", lambda inside=inside: reaches(place, DENIED_CLIENT) == inside, 20)  # type: ignore[misc]
        wait_until("the kernel agrees", lambda: agree(both[0]), 20)
        assert (metric(both[0], 'weavenpc_objects{kind="elements"}') > MANY) == inside
        assert reaches(place, ALLOWED_CLIENT)
    status = both[0].status()
    assert status["ready"] and status["repairs"] == 0
    assert "rewriting the whole table" not in both[0].log and "another program" not in both[0].log
    # A new process meets all of it at once, and finds it as it is.
    both[0].stop(signal.SIGKILL)
    both[0].start()
    assert "the table of the previous process is correct and is kept" in both[0].log
    assert judged(place) == (True, True)


def test_ip_block_with_ten_thousand_exceptions_is_enforced(
    place: Site, api: tuple[ApiServer, str], both: list[Daemon]
) -> None:
    server, _ = api
    # Every second address, so that nothing becomes one.
    exceptions = [f"203.{number // 32768}.{number // 128 % 256}.{number % 128 * 2}/32" for number in range(MANY)]

    def block(*more: str) -> Document:
        rule = {"from": [{"ipBlock": {"cidr": "203.0.0.0/16", "except": [*exceptions, *more]}}]}
        spec = {"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"], "ingress": [rule]}
        return {"metadata": {"name": "block", "namespace": "shop"}, "spec": spec}

    def clients() -> tuple[bool, bool]:
        probes = [Probe(place.outside, source, SERVER, "TCP", 5432) for source in (CLIENT, OTHER_CLIENT)]
        one, other = place.reached(probes, [False, False])
        return one, other

    assert clients() == (False, False)
    server.objects.put("networkpolicies", block(f"{OTHER_CLIENT}/32"))
    wait_until("one is let in, the other is not", lambda: clients() == (True, False), 20)
    server.objects.put("networkpolicies", block(f"{CLIENT}/32"))
    wait_until("now the other one", lambda: clients() == (False, True), 20)
    assert agree(both[0]) and both[0].status()["ready"]
    assert metric(both[0], 'weavenpc_objects{kind="elements"}') > MANY
    assert metric(both[0], "weavenpc_policy_enforcement_errors") == 0


def test_table_converges_after_repeated_deletion_during_writes(
    place: Site, api: tuple[ApiServer, str], both: list[Daemon]
) -> None:
    """Changes of ten thousand elements, and somebody who deletes what they are for."""
    server, _ = api
    server.objects.put("networkpolicies", open_to({"open": "yes"}))
    crowd(server, "ops")
    wait_until("all are known", lambda: both[0].status()["objects"]["pods"] > MANY, 60)
    over = threading.Event()

    def delete() -> None:
        command = ("ip", "netns", "exec", place.hosts["n1"], "nft")
        run(*command, "add table inet weave_npc; delete table inet weave_npc")

    def keep_deleting() -> None:
        while not over.wait(0.05):
            delete()

    deleting = threading.Thread(target=keep_deleting)
    deleting.start()
    try:
        for number in range(20):
            relabel(server, {"open": "no" if number % 2 else "yes"})
            time.sleep(0.3)
    finally:
        over.set()
        deleting.join()
    wait_until("the last change is in force", lambda: judged(place) == (True, False), 30)
    wait_until("the kernel agrees", lambda: both[0].ready() and agree(both[0]), 30)
    before = both[0].status()["repairs"]
    delete()
    wait_until("it is repaired between two changes", lambda: both[0].status()["repairs"] > before, 30)
    wait_until("the kernel agrees again", lambda: both[0].ready() and agree(both[0]), 30)
    assert not both[0].status()["degraded"]
    assert "another program changed the rules of network policy: " in both[0].log
    # A change that met no table.
    assert "rewriting the whole table" in both[0].log
    assert metric(both[0], 'weavenpc_sync_failures_total{reason="2"}') > 0


def late(server: ApiServer, name: str) -> Document:
    """A pod that is about to start; what the CNI plugin asks about it."""
    pod: Document = {"namespace": "shop", "name": name, "labels": {"app": "db"}, "ips": [], "node": "n1", "ports": []}
    pod |= {"hostNetwork": False, "phase": "Pending"}
    server.objects.put("pods", api_pod(pod, "2026-02-01T00:00:00Z"))
    return {"wait": ["10.32.1.30"], "namespace": "shop", "name": name, "uid": ""}


def test_full_disk_does_not_delay_rules(place: Site, api: tuple[ApiServer, str], tmp_path: Path) -> None:
    """Rules are still committed, also for a starting pod. The failed write is reported and retried."""
    server, url = api
    with small_disk(tmp_path / "small") as disk:
        daemon = Impatient(place, "n1", url, tmp_path, ["--socket", f"{disk}/npc.sock"])
        daemon.socket = f"{disk}/npc.sock"
        kept = disk / "npc.admitted.json"
        try:
            daemon.start()
            fill(disk / "ballast")
            assert daemon.ask(late(server, "late")) == {"ok": True}
            assert not reaches(place, DENIED_CLIENT, "10.32.1.30")
            assert reaches(place, ALLOWED_CLIENT, "10.32.1.30")
            server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "nobody"}}))
            wait_until("the change is in force", lambda: not reaches(place, ALLOWED_CLIENT), 10)
            status = daemon.status()
            assert status["ready"] and "No space left on device" in status["warnings"]["admitted"]
            assert daemon.log.partition("Resolved")[0].count("a pod that has just started loses its rules") == 1
            assert not kept.exists() and not kept.with_suffix(".new").exists()
            (disk / "ballast").unlink()
            wait_until("it is kept", kept.exists, 10)
            wait_until("all is well", lambda: not daemon.status()["warnings"], 10)
            daemon.stop(signal.SIGKILL)
            daemon.start()
            assert not reaches(place, DENIED_CLIENT, "10.32.1.30")
        finally:
            daemon.stop()
            nft(place, "delete table inet weave_npc")


def test_pod_that_cannot_be_fetched_does_not_start(place: Site, api: tuple[ApiServer, str], both: list[Daemon]) -> None:
    """The pod starts before its event arrives, and fetching it fails. The caller and the log get the reason."""
    server, _ = api
    server.fail(500, path="pods/unheard", times=1)
    request = {"wait": ["10.32.1.31"], "namespace": "shop", "name": "unheard", "uid": ""}
    answer = both[0].ask(request)
    assert not answer["ok"] and "network policy of shop/unheard is not in force" in answer["reason"]
    assert "unable to prepare the starting pod shop/unheard: " in both[0].log
    assert "Traceback" not in both[0].log


def test_failed_task_ends_the_process_with_its_traceback(
    place: Site, api: tuple[ApiServer, str], tmp_path: Path
) -> None:
    daemon = Daemon(place, "n1", api[1], tmp_path)
    daemon.program = ("-c", _CRASHING)
    try:
        daemon.start(wait=False)
        wait_until("weave-npc has exited", daemon.ended, 30)
        assert daemon.exit_status == 1
        assert "a task failed" in daemon.log and "in crash" in daemon.log and "OSError: injected fault" in daemon.log
    finally:
        daemon.stop()
