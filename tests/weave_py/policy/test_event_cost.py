"""An event costs what it changes: the entries that are read and the functions that are called, at two sizes."""

import asyncio
import cProfile
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from linux.netlink.conntrack import Conntrack
from linux.nft.wire import NftSession
from tests.conntrack import add_entries, record_dumped
from tests.namespaces import namespace, within
from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.test_planner import app, policy
from tests.weave_py.shared.kube_api.members import until
from weave_py.policy import review_queue
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Change, FilteredPodPort, FramePlan
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.kernel import flows, frames
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Node, Pod, PodAddresses
from weave_py.policy.review import ConnectionReview
from weave_py.policy.review_queue import ReviewQueue
from weave_py.policy.statistics import Statistics
from weave_py.policy.timing import TIMING

_SERVER, _OTHER_CLIENT, _CLIENT = "10.32.1.0", "10.32.2.0", "10.32.3.1"
_PACKED = ip_address(_CLIENT).packed
_ALL_PODS = {"matchLabels": {}}


class Team:
    """The view from n1 of a namespace whose pods admit each other. n1 and n2 have `size` pods, and n3 the client."""

    def __init__(self, size: int) -> None:
        self.model = Model()
        self.model.set_namespace("shop", {})
        apply_object(self.model, "NetworkPolicy", policy("p", app("web"), target=_ALL_PODS))
        for node in (1, 2):
            for number in range(size):
                self._put_pod(f"web-{node}-{number}", f"n{node}", "web", ip_address(f"10.32.{node}.{number}").packed)
        self.planner = Planner(self.model, "n1")
        self.planner.update(self.model.take_dirty())
        self.statistics = Statistics()
        rules = SimpleNamespace(**vars(self), cleared=False, node="n1", options=Options(), refresh_learned=AsyncMock())
        self.review = ConnectionReview(rules, logging.getLogger(__name__), keep_established=False)

    def _put_pod(self, name: str, node: str, label: str, *addresses: bytes) -> None:
        self.model.put_pod(Pod(("shop", name), name, "", {"app": label}, addresses, node, False, False, ()))

    def run_client(self, label: str = "web") -> None:
        self._put_pod("client", "n3", label)
        self.publish(_PACKED)

    def publish(self, *addresses: bytes) -> None:
        pods = {("shop", "client"): PodAddresses("client", addresses)}
        self.model.put_node(Node("n3", {}, frozenset(), frozenset(), pod_addresses=pods))

    def plan(self) -> Change:
        return self.planner.update(self.model.take_dirty())

    def commit(self) -> None:
        dirty = self.model.take_dirty()
        self.review.follow_commit(dirty, self.planner.update(dirty))


def count_calls(work: Callable[[], object]) -> int:
    with cProfile.Profile() as profile:
        work()
    return sum(one.callcount for one in profile.getstats() if "weave_py" in getattr(one.code, "co_filename", ""))


def test_remote_pods_life_takes_the_same_calls_among_more_pods() -> None:
    def measure(size: int) -> list[int]:
        team, counts = Team(size), []
        for step in (team.run_client, lambda: team.model.delete_pod(("shop", "client")), team.publish):
            step()
            counts.append(count_calls(team.plan))
        return counts

    assert measure(3) == measure(30)


def test_only_sender_is_reviewed_alone_and_leaves_the_sets_to_the_next() -> None:
    def measure(size: int) -> list[int]:
        team = Team(size)
        apply_object(team.model, "NetworkPolicy", policy("p", app("other"), target=_ALL_PODS))
        team.planner = Planner(team.model, "n3")
        team.planner.update(team.model.all_keys())
        team.run_client()
        assert team.plan().review == {_PACKED}
        team.publish()
        ended = team.plan()
        team.run_client()
        return [ended.size(), team.plan().size()]

    assert measure(3) == measure(30)


def test_remote_pod_adds_no_verdict_for_the_kernel_to_validate() -> None:
    team = Team(3)
    team.run_client()
    change = team.plan()
    assert change.added and not (change.mapped or change.rules)
    assert sum(len(one.chains) for one in team.planner.plan.maps.values()) == 3


def test_policy_for_tcp_takes_the_same_calls_among_more_remote_pods() -> None:
    def measure(has_client: bool) -> int:
        team = Team(3)
        if has_client:
            team.run_client()
        team.plan()
        apply_object(team.model, "NetworkPolicy", policy("q", app("web"), target=_ALL_PODS, ports=[{"port": 81}]))
        return count_calls(team.plan)

    assert measure(False) == measure(True)


def test_local_pods_end_encodes_only_its_own_broadcast_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    def plan_frames(count: int) -> FramePlan:
        ports = frozenset(FilteredPodPort(f"veth{number}", (bytes((10, 32, 1, number)),)) for number in range(count))
        return FramePlan(frozenset(port.addresses[0] for port in ports), ports)

    with namespace() as host, within(host, NftSession) as channel:
        table = frames.FrameTable(channel)
        table.replace(plan_frames(10))
        monkeypatch.setattr(frames, "list_broadcast_addresses", listed := Mock(wraps=frames.list_broadcast_addresses))
        table.update(plan_frames(9))
        assert listed.call_count == 1
        assert not table.audit(plan_frames(9))


def test_status_of_a_local_pod_causes_no_review() -> None:
    team = Team(3)
    team.model.put_pod(replace(team.model.pods["shop", "web-1-0"], is_terminating=True))
    assert not team.plan().review


def test_only_the_end_of_a_sandbox_vacates_an_address() -> None:
    for has_ended in (False, True):
        team = Team(1)
        team.run_client()
        assert team.plan().assigned == {_PACKED}
        team.model.delete_pod(("shop", "client"))
        assert not team.plan().review
        team.publish() if has_ended else team.model.expire_remote_pods(0, 0, 0)
        change = team.plan()
        assert change.review == {_PACKED} and bool(change.released) == has_ended


def test_pods_that_start_and_end_share_rounds() -> None:
    queue, rounds = ReviewQueue(), {}
    for second in range(1, 151):
        if second <= 60:
            new, old = b"new %d" % second, b"old %d" % second
            queue.add({new, old}, {new}, {old}, second)
        if due := queue.take_due(second):
            rounds[second] = len(due), {address[:3] for address in due}
    assert rounds == {30: (30, {b"new"}), 60: (30, {b"new"}), 120: (30, {b"old"}), 150: (30, {b"old"})}
    assert queue.next_round == math.inf


@pytest.mark.parametrize("others", [10, 300])
@pytest.mark.parametrize("event", ["relabelled", "succeeded", "ended"])
def test_review_reads_only_the_entries_of_the_pod_that_lost_a_permission(
    monkeypatch: pytest.MonkeyPatch, event: str, others: int
) -> None:
    rounds = {"review_round": 1e-3, "release_review_delay": 0.01} if event == "ended" else {"review_round": 1e9}
    monkeypatch.setattr(review_queue, "TIMING", TIMING._replace(**rounds))

    async def lose_permission() -> None:
        team = Team(3)
        team.run_client()
        team.commit()
        if event != "relabelled":
            team.publish()
            team.commit()
        if event != "ended":
            team.run_client("other")
            team.commit()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(team.review.run())
            await until(lambda: bool(team.statistics.flows_cut))
            running.cancel()

    monkeypatch.setattr("weave_py.policy.review._REVIEW_INTERVAL_S", 0)
    with namespace() as host, within(host, Conntrack) as conntrack, record_dumped() as dumped:
        add_entries(conntrack, _CLIENT, _SERVER, 2)
        add_entries(conntrack, _OTHER_CLIENT, _SERVER, others)
        within(host, lambda: asyncio.run(lose_permission()))
        assert [one.flow.source for one in within(host, flows.list_ended)] == [_PACKED] * 2
    assert len(dumped) == 2
