"""A pod from ADD to DEL with a router and weave-npc: isolated before its first packet."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from lab.net import run
from lab.router import wait_until
from linux.netns import run_in_namespace
from tests.clusters import Cluster, cluster
from tests.namespaces import namespace
from tests.weave_py.policy.cases import api_pod
from tests.weave_py.policy.daemons import Daemon
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.router.cni.plugin import CONFLIST, Plugin
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from weave_py.policy.problems import find_missing_controller, list_checks
from weave_py.shared.runtime.check import CheckedHost

pytestmark = pytest.mark.release

Document = dict[str, Any]
RANGE = "10.32.0.0/12"
TRY_AGAIN = 11
POD = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=db;K8S_POD_UID="


@dataclass(slots=True)
class Place:
    made: Cluster
    plugin: Plugin
    server: ApiServer
    daemon: Daemon
    site: Site

    def reaches(self, namespace: str, destination: str, expected: bool) -> bool:
        """Whether a call from a container to an address is answered."""
        own = run("ip", "-n", namespace, "-4", "-o", "addr", "show", "eth0").split()[3].partition("/")[0]
        probe = Probe(namespace, own, destination, "TCP", 80)
        return self.site.reached([probe], [expected])[0]


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    """A host with a router that expects weave-npc, and an API server that has one pod, which nobody may reach."""
    monkeypatch.setenv("WEAVE_NPC_SOCKET", str(tmp_path / "n1.sock"))
    monkeypatch.setenv("WEAVE_NPC_PATIENCE", "1")
    with cluster(ipam=RANGE) as made, ExitStack() as stack:
        socket = str(made.directory / "h1/weaver.sock")
        made.start(1, [], "--socket", socket, "--expect-npc")
        outside = made.underlay.host(9)
        enter = lambda: stack.enter_context(serving(bind=(outside.address, 0)))  # noqa: E731
        server = run_in_namespace(f"/run/netns/{outside.namespace}", enter)
        server.objects.put("nodes", {"metadata": {"name": "n1"}})
        server.objects.put("namespaces", {"metadata": {"name": "shop"}})
        document = {"namespace": "shop", "name": "db", "labels": {"app": "db"}, "ips": [], "node": "n1", "ports": []}
        pod = api_pod({**document, "hostNetwork": False, "phase": "Pending"}, "2026-02-01T00:00:00Z")
        server.objects.put("pods", pod)
        spec = {"podSelector": {}, "policyTypes": ["Ingress"]}
        server.objects.put("networkpolicies", {"metadata": {"name": "deny", "namespace": "shop"}, "spec": spec})
        site = Site(made.underlay, {"n1": []}, hosts={"n1": made.underlay.host(1).namespace})
        daemon = Daemon(site, "n1", server.url, tmp_path)
        plugin = Plugin(made.directory, Path(socket), made.directory / "h1/cni")
        try:
            yield Place(made, plugin, server, daemon, site)
        finally:
            daemon.stop()


def address(result: Document) -> str:
    found: str = result["ips"][0]["address"]
    return found.partition("/")[0]


@pytest.mark.gate
def test_a_pod_is_isolated_before_its_first_packet(place: Place) -> None:
    with namespace() as pod, namespace() as other:
        # Without weave-npc no pod starts; a container of podman's does, which is no pod.
        refused = place.plugin.call("ADD", "a1", pod, arguments=POD)
        assert refused.status and refused.document["code"] == TRY_AGAIN, refused
        assert "weave-npc does not answer" in refused.document["msg"]
        assert "eth0" not in run("ip", "-n", pod, "-o", "link")
        place.plugin.add("b1", other, arguments="IgnoreUnknown=1;K8S_POD_NAME=of-podman")
        host = CheckedHost(place.made.routers[1].report())
        assert [finding.code for check in list_checks() for finding in check.run(host)] == ["npc-not-started"]
        place.daemon.start()
        assert not [*find_missing_controller(host)]
        to = address(place.plugin.add("a1", pod, arguments=POD))
        assert not place.reaches(other, to, False)
        policies = {"ingress": ["shop/deny"], "egress": [], "clusterPolicies": []}
        assert place.daemon.ask({"ask": "pods"})["answer"] == [
            {"pod": "shop/db", "addresses": [to], "hostNetwork": False, **policies}
        ]
        # Who gets its address next is not that pod.
        place.plugin.delete("a1", pod, arguments=POD)
        same = f"IgnoreUnknown=1;IP={to}"
        wait_until("the address is free", lambda: not place.plugin.call("ADD", "c1", pod, arguments=same).status, 20)
        assert place.reaches(other, to, True)


def test_second_add_leaves_a_pod_its_address_and_rules(place: Place) -> None:
    elsewhere = {**CONFLIST, "ipam": {"subnet": "10.40.0.0/24"}}
    place.daemon.start()
    with namespace() as pod, namespace() as other, namespace() as empty:
        place.plugin.add("b1", other)
        to = address(place.plugin.add("a1", pod, arguments=POD))
        for container, sandbox, configuration, arguments in (
            ("a1", pod, elsewhere, POD),
            ("a1", pod, elsewhere, ""),
            ("a1", pod, CONFLIST, f"{POD};IP=10.32.7.7"),
            ("a1", empty, elsewhere, POD),
            ("a1", empty, CONFLIST, POD),
            ("a2", pod, CONFLIST, POD),
        ):
            refused = place.plugin.call("ADD", container, sandbox, configuration=configuration, arguments=arguments)
            assert refused.status and "is already attached" in refused.document["msg"], refused
            assert run("ip", "-n", pod, "-4", "-o", "addr", "show", "eth0").count("inet ") == 1
            assert [one["addresses"] for one in place.daemon.ask({"ask": "pods"})["answer"]] == [[to]]
        assert address(place.plugin.add("a1", pod, arguments=POD)) == to
        assert not place.reaches(other, to, False)


@pytest.mark.parametrize("has_address", [False, True])
def test_del_after_a_refused_add_leaves_another_containers_interface(place: Place, has_address: bool) -> None:
    with namespace() as pod, namespace() as other:
        to = address(place.plugin.add("a1", pod))
        if has_address:
            place.plugin.add("a2", other)
        assert place.plugin.call("ADD", "a2", pod).status
        place.plugin.delete("a2", pod)
        wait_until("the release is complete", lambda: "a2" not in place.made.routers[1].list_allocations(), 60)
        assert f"inet {to}/" in run("ip", "-n", pod, "address")


def test_del_after_a_refused_add_leaves_another_networks_interface(place: Place) -> None:
    place.daemon.start()
    second = {**CONFLIST, "name": "second"}
    with namespace() as pod:
        to = address(place.plugin.add("a1", pod, arguments=POD))
        assert place.plugin.call("ADD", "a1", pod, configuration=second, arguments=POD).status
        assert not place.plugin.call("DEL", "a1", pod, configuration=second, arguments=POD).status
        assert [one["addresses"] for one in place.daemon.ask({"ask": "pods"})["answer"]] == [[to]]
        assert f"inet {to}/" in run("ip", "-n", pod, "address")
        place.plugin.call("DEL", "a1", pod, configuration={**CONFLIST, "name": "renamed"}, arguments=POD)
        wait_until("the release is complete", lambda: "a1" not in place.made.routers[1].list_allocations(), 60)


def test_refused_add_leaves_its_pod_no_address(place: Place) -> None:
    document = {"namespace": "shop", "name": "web", "labels": {}, "ips": [], "node": "n1", "ports": []}
    web = api_pod({**document, "hostNetwork": False, "phase": "Pending"}, "2026-02-01T00:00:00Z")
    web["metadata"]["uid"] = "u1"
    place.server.objects.put("pods", web)
    place.daemon.start()
    with namespace() as pod:
        to = address(place.plugin.add("a1", pod, arguments=POD))
        assert place.plugin.call("ADD", "a2", pod, arguments=POD.replace("=db", "=web") + "u1").status
        assert [one["addresses"] for one in place.daemon.ask({"ask": "pods"})["answer"]] == [[to], []]


def test_repeated_add_for_an_unknown_pod_opens_no_address(place: Place) -> None:
    place.daemon.start()
    with namespace() as pod, namespace() as other:
        place.plugin.add("b1", other)
        to = address(place.plugin.add("a1", pod, arguments=POD))
        for arguments in (POD.replace("=db", "=unknown"), f"{POD}another"):
            assert "no known pod" in place.plugin.call("ADD", "a1", pod, arguments=arguments).document["msg"]
            assert not place.reaches(other, to, False)


@pytest.mark.parametrize("keeps_own", [True, False], ids=["added", "replaced"])
def test_pod_cannot_change_its_leases_by_its_addresses_at_a_restart(place: Place, keeps_own: bool) -> None:
    with namespace() as pod:
        given = address(place.plugin.add("a1", pod))
        if not keeps_own:
            run("ip", "-n", pod, "address", "flush", "dev", "eth0")
        run("ip", "-n", pod, "address", "add", "10.32.7.7/12", "dev", "eth0")
        place.made.routers[1].stop()
        router = place.made.start(1, [], "--socket", str(place.made.directory / "h1/weaver.sock"), "--expect-npc")
        assert router.allocate("a1") == f"{given}/12"
        router.claim("other", "10.32.7.7/12")


def test_del_ends_a_claim_that_waits_for_the_ring(place: Place) -> None:
    made = place.made
    with namespace() as ended, namespace() as running:
        place.plugin.add("a1", ended)
        place.plugin.add("b1", running)
        made.start(2, [1]).allocate("remote")
        for router in made.routers.values():
            router.stop()
        for file in [*(made.directory / "h1").rglob("*.db*"), *(made.directory / "h1").rglob("*sqlite*")]:
            file.unlink(missing_ok=True)
        router = made.start(1, [2], "--socket", str(made.directory / "h1/weaver.sock"), "--expect-npc")
        assert not router.list_allocations()
        place.plugin.delete("a1", ended)
        made.start(2, [1])
        wait_until("the running pod has its lease", lambda: "b1" in router.list_allocations(), 60)
        assert "a1" not in router.list_allocations()
