"""weave-npc with cluster policies: what it reports, starting pods, and established connections."""

import contextlib
import select
import socket
from collections.abc import Iterator

import pytest

from lab.net import run
from lab.router import socket_in, wait_until
from tests.weave_py.policy.cases import FIXTURES, api_pod
from tests.weave_py.policy.cluster_policies import ALL_NODES, cluster_policy, egress, ingress, namespace, tcp
from tests.weave_py.policy.daemons import ALLOWED_CLIENT, DENIED_CLIENT, SERVER, Daemon, cluster, daemons, nft, reaches
from tests.weave_py.policy.site import Site
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.commands import policy as cli

pytestmark = pytest.mark.release

PLURAL = CLUSTER_POLICIES.plural


@pytest.fixture(scope="module")
def running(place: Site) -> Iterator[tuple[ApiServer, Daemon]]:
    """One weave-npc, on n1. The namespace `ops` may not reach `shop`, and another policy has a fault."""
    with cluster(place) as (server, url):
        server.objects.install(CLUSTER_POLICIES)
        server.objects.put(PLURAL, cluster_policy("no-ops", ingress("Deny", namespace("ops"), name="keep out")))
        server.objects.put(PLURAL, cluster_policy("typo", ingress("Accept", {}), tier="Baseline"))
        with daemons(place, url, nodes=("n1",)) as (daemon,):
            yield server, daemon


def test_status_list_drops_and_metrics_name_the_cluster_policies(
    place: Site, running: tuple[ApiServer, Daemon], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    server, daemon = running
    assert (reaches(place, ALLOWED_CLIENT), reaches(place, DENIED_CLIENT)) == (True, False)
    wait_until("the drop is logged", lambda: "policies: Admin/no-ops)" in daemon.log, 10)
    monkeypatch.setenv("WEAVE_NPC_SOCKET", daemon.socket)
    commands = (["status"], ["list", "policies"], ["list", "pods"], ["explain", "ops/front", "shop/db", "5432"])
    assert [cli.run_subcommand(*command) for command in commands] == [0, 0, 0, 1]
    printed = capsys.readouterr().out
    fault = "spec.ingress[0].from[0]: expected one of namespaces, pods, got nothing; the rule matches nothing"
    for text in (
        "2 cluster policies (v1alpha2)\n",
        f"policy Baseline/typo: {fault}\n",
        "Admin/no-ops (priority 10, ingress): shop/db, shop/front; ",
        f"; 0 dropped ERROR: {fault}\n",
        "not isolated; subject of Admin/no-ops, Baseline/typo\n",
        "denied by Admin/no-ops#0 (keep out, priority 10)",
        "the loaded rules agree: drop\n",
    ):
        assert text in printed
    assert daemon.ask({"ask": "policies"})["answer"][0]["dropped"] > 0
    wait_until("the fault has an Event", lambda: "Baseline/typo has a fault" in str(server.objects.all("events")), 30)
    _, metrics = daemon.fetch("/metrics")
    assert 'weavenpc_policy_faults{policy="Baseline/typo"} 1.0' in metrics
    assert 'weavenpc_drops_total{direction="ingress",namespace="",policies="Admin/no-ops"}' in metrics


def test_pod_that_only_a_cluster_policy_selects_starts_with_its_rules(
    place: Site, running: tuple[ApiServer, Daemon]
) -> None:
    server, daemon = running
    address, template = "10.32.1.77", FIXTURES["base"]["pods"][0]
    server.objects.put("pods", api_pod({**template, "name": "new", "ips": []}, "2026-01-02T00:00:00Z"))
    run("ip", "-n", place.pods[SERVER], "address", "add", f"{address}/16", "dev", "eth0")
    wait_until("the address is open so far", lambda: reaches(place, DENIED_CLIENT, address), 10)
    assert daemon.ask({"wait": [address], "namespace": "shop", "name": "new", "uid": ""}) == {"ok": True}
    assert not reaches(place, DENIED_CLIENT, address)


@pytest.mark.parametrize(("pod", "node"), [(ALLOWED_CLIENT, "10.32.0.1"), ("fd00:32:1::1", "fd00:32::1")])
def test_new_deny_ends_a_connection_to_the_own_node(
    place: Site, running: tuple[ApiServer, Daemon], pod: str, node: str
) -> None:
    """The node keeps sending, which must not make a new connection in its own direction."""
    server, daemon = running
    cut = daemon.status()["flowsCut"]
    with _connect(place, pod, node, 10250) as denied, _connect(place, pod, node, 10251) as allowed:
        assert _exchange(denied, 5) == _exchange(allowed, 5) == [True, True]
        server.objects.put(PLURAL, cluster_policy("kubelet", egress("Deny", ALL_NODES, protocols=[tcp(10250)])))
        wait_until("the connection is cut", lambda: daemon.status()["flowsCut"] > cut, 20)
        assert [_exchange(denied, 0.3) for _ in range(2)] == [[False, False]] * 2
        assert _exchange(allowed, 5) == [True, True]
        request = {"ask": "explain", "source": pod, "destination": node, "port": "10250"}
        assert daemon.ask(request)["answer"][0]["programmed"] == "the loaded rules agree: drop"
    server.objects.remove(PLURAL, "kubelet")
    # Only the chain that counts flows stays.
    filters = {"to-node", "ended-from-node"}
    wait_until("no chain filters the node", lambda: filters.isdisjoint(nft(place, "list chains").split()), 20)


@contextlib.contextmanager
def _connect(place: Site, pod: str, node: str, port: int) -> Iterator[tuple[socket.socket, socket.socket]]:
    """The node's and the pod's end of a TCP connection from the pod."""
    family = socket.AF_INET6 if ":" in pod else socket.AF_INET
    with (
        place.on_host("n1", lambda: socket.create_server((node, port), family=family)) as listener,
        socket_in(place.pods[pod], socket.SOCK_STREAM, family) as client,
    ):
        client.settimeout(20)
        client.connect((node, port))
        with listener.accept()[0] as accepted:
            yield accepted, client


def _exchange(ends: tuple[socket.socket, socket.socket], seconds: float) -> list[bool]:
    """Whether a byte of the node arrives, and then one of the pod."""
    arrived = []
    for sender, receiver in (ends, ends[::-1]):
        sender.send(b"x")
        arrived.append(bool(select.select([receiver], [], [], seconds)[0] and receiver.recv(100)))
    return arrived
