"""Pods start while the watches of weave-npc are behind that of the kubelet."""

import asyncio
import json
import select
import socket
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from lab.router import socket_in, wait_until
from mesh.base.timers import Backoff
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress
from tests.weave_py.policy.daemons import DENIED_CLIENT, SERVER, Daemon, daemons, make_program, reaches
from tests.weave_py.policy.site import Site
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from tests.weave_py.shared.kube_api.members import until
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.catch_up import CatchUp, Confirmation, PolicyWatch
from weave_py.policy.kinds import CLUSTER_POLICY, NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import ApiError

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("lasting_stalls")]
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
    assert "watches have not caught up" in daemon.ask(_ADD)["reason"]
    api[0].reset_watches()
    start_pod(daemon)
    assert not reaches(place, DENIED_CLIENT)


def test_pods_that_have_run_restart_without_the_api_server(api: Api, daemon: Daemon) -> None:
    server = api[0]
    uid = server.objects.get("pods", "db", "shop")["metadata"]["uid"]
    assert not any("/shop/networkpolicies" in one.path for one in server.requests)
    server.objects.put("pods", make_pod("n1"))
    start_pod(daemon)
    server.fail(503, method="GET", times=1000)
    assert daemon.ask(_ADD | {"interface": "second"})["ok"]
    assert daemon.ask(_ADD | {"name": "db", "uid": uid})["ok"]


def test_known_pod_waits_for_a_watch_of_policies_that_stalls_alone(place: Site, api: Api, daemon: Daemon) -> None:
    server = api[0]
    server.stall_watches("networkpolicies")
    server.objects.put("networkpolicies", _DENIALS["networkpolicies"])
    deliver_pod(server, daemon, make_pod("n1"))
    assert not daemon.ask(_ADD)["ok"]
    server.reset_watches()
    start_pod(daemon)
    assert not reaches(place, DENIED_CLIENT)


def test_fetched_pod_lingers_when_it_ends_unseen_by_the_watch(api: Api, daemon: Daemon) -> None:
    api[0].stall_watches()
    api[0].objects.put("pods", make_pod("n1"))
    start_pod(daemon)
    api[0].objects.remove("pods", "new", "shop")
    daemon.await_lingering("shop/new")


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


def test_pod_does_not_answer_what_passed_while_it_waited_for_its_policy(place: Site, api: Api) -> None:
    server, spec = api[0], {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    with (
        daemons(place, api[1], "--established=keep", nodes=["n1"]) as (daemon,),
        socket_in(place.pods[DENIED_CLIENT], socket.SOCK_DGRAM) as peer,
        socket_in(place.pods[SERVER], socket.SOCK_DGRAM) as member,
    ):
        server.stall_watches("networkpolicies")
        server.objects.put("networkpolicies", {"metadata": {"namespace": "shop", "name": "deny"}, "spec": spec})
        deliver_pod(server, daemon, make_pod("n1"))
        assert not daemon.ask(_ADD)["ok"]
        member.bind(("", 0))
        peer.sendto(b"early", (SERVER, member.getsockname()[1]))
        server.reset_watches()
        start_pod(daemon)
        member.sendto(b"reply", (DENIED_CLIENT, peer.getsockname()[1]))
        assert not select.select([peer], [], [], 0.3)[0]


@pytest.mark.parametrize("can_resume", [True, False])
async def test_stalled_watch_is_replaced_for_a_waiting_pod(monkeypatch: pytest.MonkeyPatch, can_resume: bool) -> None:
    monkeypatch.setattr("weave_py.policy.catch_up.TIMING", TIMING._replace(watch_stalled_after=0.2))
    watch = PolicyWatch(NETWORK_POLICY.resource, NETWORK_POLICY.trim, sleep=lambda _: asyncio.sleep(0))
    with serving() as server:
        server.objects.put("namespaces", {"metadata": {"name": "shop"}})
        async with KubeClient(ApiConfig(server.url)) as client, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(watch.run(client, lambda change: None))
            await until(lambda: watch.watches > 0)
            server.stall_watches()
            if not can_resume:
                server.hang(path="watch=", times=1000)
            server.objects.put("networkpolicies", _DENIALS["networkpolicies"])
            await asyncio.wait_for(watch.await_objects(client, "shop"), _TIMEOUT_S)
            assert list(watch.objects) == [("shop", "deny")]
            running.cancel()


def test_stalled_watch_of_pods_is_replaced_after_a_fetch(
    place: Site, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Daemon, "program", make_program(watch_stalled_after=0.2, api_check_interval=0.1))
    with daemons(place, api[1], nodes=["n1"]) as (daemon,):
        api[0].stall_watches("pods")
        api[0].objects.put("pods", make_pod("n1"))
        start_pod(daemon)
        api[0].objects.put("pods", make_pod("n1", "db"))
        wait_until("its new label isolates it", lambda: "shop/new" in str(daemon.ask({"ask": "policies"})), _TIMEOUT_S)


class Lists:
    """A watch of policies at version 10, whose confirming lists the test answers one by one."""

    def __init__(self) -> None:
        self.requests: asyncio.Queue[asyncio.Future[object]] = asyncio.Queue()
        self.watch = PolicyWatch(NETWORK_POLICY.resource, NETWORK_POLICY.trim)
        list(self.watch.on_page(make_page(10)))
        self.catch_up = CatchUp(Mock(list=self._request_list), Mock())
        self.catch_up.watches.append(self.watch)

    def _request_list(self, *arguments: object, **options: object) -> asyncio.Future[object]:
        self.requests.put_nowait(answer := asyncio.Future[object]())
        return answer

    def add_pod(self, name: str = "new", **fields: Any) -> Confirmation:
        return self.catch_up.track_pod(replace(POD.trim(make_pod("n1")), key=("shop", name), **fields))


def make_page(version: int, *items: object, token: str = "") -> dict[str, Any]:
    return {"metadata": {"resourceVersion": str(version), "continue": token}, "items": items}


@pytest.fixture
async def lists(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Lists]:
    for name in ("_LAG_RETRY", "_ERROR_RETRY"):
        monkeypatch.setattr(f"weave_py.policy.catch_up.{name}", Backoff(0.001, 0.001))
    made = Lists()
    running = asyncio.create_task(made.catch_up.run())
    yield made
    running.cancel()
    await asyncio.wait([running])


async def test_pods_share_only_lists_that_begin_after_them(lists: Lists) -> None:
    early = lists.add_pod("a"), lists.add_pod("b")
    first = await lists.requests.get()
    late = lists.add_pod("c"), lists.add_pod("a", uid="2")
    first.set_result(make_page(10))
    second = await lists.requests.get()
    assert [one.done.is_set() for one in early + late] == [True, True, False, False]
    second.set_result(make_page(10))
    await asyncio.gather(*(one.done.wait() for one in late))
    assert lists.add_pod("b").done.is_set() and lists.requests.empty()


@pytest.mark.parametrize("status", [403, 429, 503])
async def test_failed_list_confirms_only_a_static_pod(lists: Lists, status: int) -> None:
    new, static = lists.add_pod(), lists.add_pod("static", is_static=True)
    (await lists.requests.get()).set_exception(ApiError(status, "", "injected"))
    second = await lists.requests.get()
    assert static.done.is_set() and "injected" in lists.catch_up.describe_obstacle(new.pod.key)
    second.set_result(make_page(10))
    await new.done.wait()


async def test_pod_is_confirmed_although_a_lagging_watch_agrees_with_no_list(lists: Lists) -> None:
    def make_policy(version: int) -> dict[str, Any]:
        return {"metadata": {"namespace": "shop", "name": "p", "resourceVersion": str(version)}, "spec": version}

    new = lists.add_pod()
    for version in (11, 12, 13):
        request = await lists.requests.get()
        assert not new.done.is_set()
        list(lists.watch.on_watch_line(json.dumps({"type": "MODIFIED", "object": make_policy(version)}).encode()))
        request.set_result(make_page(version + 2, make_policy(version + 2)))
    await new.done.wait()


@pytest.mark.parametrize("is_relisting", [True, False], ids=["relist", "etcd restored"])
async def test_pod_waits_until_a_listed_policy_is_reported(lists: Lists, is_relisting: bool) -> None:
    policy = _DENIALS["networkpolicies"]
    if is_relisting:
        lists.watch.on_error(ApiError(410, "Expired", ""))
        assert not list(lists.watch.on_page(make_page(5, policy, token="next")))
    new = lists.add_pod()
    for _ in range(2):
        (await lists.requests.get()).set_result(make_page(5, policy))
    assert not new.done.is_set()
    list(lists.watch.on_page(make_page(5, policy)))
    await new.done.wait()


@pytest.mark.parametrize("status", [403, 404])
@pytest.mark.parametrize("outcome", ["served", "withdrawn", "removed"])
async def test_watched_kind_is_skipped_only_if_it_alone_stays_refused(lists: Lists, status: int, outcome: str) -> None:
    optional = PolicyWatch(CLUSTER_POLICY.resource, CLUSTER_POLICY.trim, optional=True)
    list(optional.on_page(make_page(10)))
    optional.on_watch_opened(0)
    lists.catch_up.watches.append(optional)
    new = lists.add_pod()

    async def answer_round(*are_served: bool) -> None:
        for is_served in are_served:
            request = await lists.requests.get()
            assert not new.done.is_set()
            request.set_result(make_page(10)) if is_served else request.set_exception(ApiError(status, "", "injected"))

    async with asyncio.timeout(_TIMEOUT_S):
        for serves_others in [True] * 4 + [False] * 6 + [True] * (4 if outcome == "withdrawn" else 1):
            await answer_round(serves_others, False)
        await answer_round(True, outcome == "served")
        if outcome == "removed":
            list(optional.on_resource_removed())
        await new.done.wait()
        new = lists.add_pod("next")
        await answer_round(True, outcome == "served")
        await new.done.wait()


async def test_pod_is_overdue_from_a_minute_until_its_confirmation(lists: Lists) -> None:
    new, describe = lists.add_pod(), lists.catch_up.describe_overdue_pods
    assert not describe(new.since + 59) and describe(new.since + 61).startswith("shop/new (this node's watches")
    (await lists.requests.get()).set_result(make_page(10))
    await new.done.wait()
    assert not describe(new.since + 61)
