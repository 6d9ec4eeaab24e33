"""Pods start while the watches of weave-npc are behind that of the kubelet."""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from lab.router import wait_until
from tests.weave_py.kube.api_server import ApiServer
from tests.weave_py.kube.resources import CLUSTER_POLICIES
from tests.weave_py.npc.cluster_policies import cluster_policy, ingress
from tests.weave_py.npc.daemons import DENIED_CLIENT, SERVER, Daemon, daemons, nft, reaches
from tests.weave_py.npc.site import Site
from weave_py.kube.errors import ApiError
from weave_py.npc.catch_up import CatchUp, PolicyWatch
from weave_py.npc.kinds import NETWORK_POLICY, POD
from weave_py.npc.model.cluster import Model

pytestmark = pytest.mark.slow
Api = tuple[ApiServer, str]
_TIMEOUT_S = 60
_ADD = {"wait": [SERVER], "namespace": "shop", "name": "new", "uid": "1", "interface": "eth0"}
_DENIALS = {
    "networkpolicies": {"metadata": {"namespace": "shop", "name": "deny"}, "spec": {"podSelector": {}}},
    CLUSTER_POLICIES.plural: cluster_policy("deny", ingress("Deny", {"namespaces": {}})),
}


def make_pod(node: str, app: str = "new") -> dict[str, Any]:
    metadata = {"namespace": "shop", "name": "new", "uid": "1", "labels": {"app": app}}
    return {"metadata": metadata, "spec": {"nodeName": node}}


def deliver_pod(server: ApiServer, daemon: Daemon, pod: dict[str, Any]) -> None:
    count = daemon.status()["objects"]["pods"]
    server.objects.put("pods", pod)
    wait_until("the watch has the pod", lambda: daemon.status()["objects"]["pods"] > count, _TIMEOUT_S)


def start_pod(daemon: Daemon) -> None:
    wait_until("the pod may start", lambda: daemon.ask(_ADD)["ok"], _TIMEOUT_S)


@pytest.fixture
def daemon(place: Site, api: Api) -> Iterator[Daemon]:
    api[0].objects.install(CLUSTER_POLICIES)
    with daemons(place, api[1], nodes=["n1"]) as (made,):
        yield made


def test_pod_that_was_last_seen_unscheduled_starts_with_its_rules(place: Site, api: Api, daemon: Daemon) -> None:
    api[0].objects.remove("pods", "db", "shop")
    wait_until("the address has no rules", lambda: reaches(place, DENIED_CLIENT), _TIMEOUT_S)
    deliver_pod(api[0], daemon, make_pod("", "db"))
    api[0].stall_watches()
    assert not daemon.ask(_ADD)["ok"]
    api[0].objects.put("pods", make_pod("n1", "db"))
    start_pod(daemon)
    assert not reaches(place, DENIED_CLIENT)


def test_late_event_from_before_its_scheduling_leaves_a_pod_on_its_node() -> None:
    model = Model()
    for node in ("n1", ""):
        POD.apply(model, make_pod(node))
    assert model.pods["shop", "new"].runs_on("n1")


@pytest.mark.parametrize("plural", _DENIALS)
def test_fetched_pod_waits_for_a_policy_that_preceded_it(place: Site, api: Api, daemon: Daemon, plural: str) -> None:
    api[0].stall_watches()
    api[0].objects.put(plural, _DENIALS[plural])
    api[0].objects.put("pods", make_pod("n1"))
    assert not daemon.ask(_ADD)["ok"]
    # On a busy machine, the reason may first be a list that has timed out.
    wait_until("the refusal names the watches", lambda: "watch" in daemon.ask(_ADD)["reason"], _TIMEOUT_S)
    api[0].reset_watches()
    start_pod(daemon)
    assert not reaches(place, DENIED_CLIENT)


@pytest.mark.parametrize("status", [403, 503])
def test_known_pod_waits_for_an_interrupted_watch_only_while_the_api_server_answers(
    api: Api, daemon: Daemon, status: int
) -> None:
    server = api[0]
    server.fail(status, path="/apis/networking.k8s.io/v1/networkpolicies", times=1000)
    # A watch that ends normally after an event is repeated at once, so its first failure has this status.
    server.bookmark()
    server.end_watches()
    wait_until("the watch fails", lambda: f"injected {status}" in daemon.log, _TIMEOUT_S)
    server.objects.put("networkpolicies", _DENIALS["networkpolicies"])
    deliver_pod(server, daemon, make_pod("n1"))
    assert not daemon.ask(_ADD)["ok"]
    server.fail(status, method="GET", times=1000)
    start_pod(daemon)


def test_fetched_pod_starts_although_policies_stay_forbidden(api: Api, daemon: Daemon) -> None:
    api[0].stall_watches()
    api[0].fail(403, path="/networkpolicies", times=1000)
    api[0].reset_watches("networkpolicies")
    api[0].objects.put("pods", make_pod("n1"))
    start_pod(daemon)


def test_pod_from_a_resumed_watch_waits_for_a_silent_watch_of_policies(place: Site, api: Api, daemon: Daemon) -> None:
    server = api[0]
    server.stall_watches()
    server.objects.put("networkpolicies", _DENIALS["networkpolicies"])
    server.reset_watches("pods")
    deliver_pod(server, daemon, make_pod("n1"))
    assert not daemon.ask(_ADD)["ok"]
    server.reset_watches()
    start_pod(daemon)
    assert not reaches(place, DENIED_CLIENT)


def test_fetched_pod_is_closed_when_it_ends_unseen_by_the_watch(place: Site, api: Api, daemon: Daemon) -> None:
    api[0].stall_watches()
    api[0].objects.put("pods", make_pod("n1"))
    start_pod(daemon)
    api[0].objects.remove("pods", "new", "shop")
    wait_until("its sandbox is closed", lambda: "orphaned4" in nft(place, "list table inet weave_npc"), _TIMEOUT_S)


def test_fetched_pod_waits_for_the_label_that_gives_it_a_cluster_policy(place: Site, api: Api, daemon: Daemon) -> None:
    server, labels = api[0], {"zone": "closed"}
    deny = cluster_policy("deny", ingress("Deny", {"namespaces": {}}), subject={"namespaces": {"matchLabels": labels}})
    server.objects.put(CLUSTER_POLICIES.plural, deny)
    wait_until("the node has the policy", lambda: daemon.status()["objects"]["clusterPolicies"], _TIMEOUT_S)
    server.stall_watches()
    server.objects.put("namespaces", {"metadata": {"name": "shop", "labels": labels}})
    server.objects.put("pods", make_pod("n1"))
    assert not daemon.ask(_ADD)["ok"]
    server.reset_watches()
    start_pod(daemon)
    assert not reaches(place, DENIED_CLIENT)


@pytest.mark.parametrize("statuses", [[], [429], [503]], ids=["listed", "throttled", "another kind fails"])
async def test_known_pod_waits_for_the_last_page_of_a_relist(statuses: list[int]) -> None:
    policies, version = [_DENIALS["networkpolicies"]], {"resourceVersion": "1"}
    answers = [*(ApiError(status, "", "") for status in statuses), *[policies] * 1000]
    catch_up = CatchUp(Mock(list_all=AsyncMock(side_effect=answers)), Model(), "n1", Mock(), Mock())
    watch = PolicyWatch(NETWORK_POLICY.resource, NETWORK_POLICY.trim)
    catch_up.watches += [watch] * (1 + statuses.count(503))
    list(watch.on_page({"metadata": version}))
    watch.on_error(ApiError(410, "Expired", ""))
    assert not list(watch.on_page({"metadata": {**version, "continue": "next"}, "items": policies}))
    waiting = asyncio.create_task(catch_up.await_policies(("shop", "new")))
    assert not (await asyncio.wait([waiting], timeout=0.2))[0]
    list(watch.on_page({"metadata": version}))
    await waiting
