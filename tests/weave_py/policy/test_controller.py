"""The controller's ordering of commits and the supervision of its tasks, with a table in memory."""

import asyncio
import logging
import socket
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from tests.weave_py.shared.kube_api.members import until
from weave_py.policy.admitted import AdmittedPods
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Change, Plan
from weave_py.policy.controller import Controller
from weave_py.policy.kernel import flows, ports
from weave_py.policy.kinds import KINDS, NETWORK_POLICY, NODE, POD, Kind
from weave_py.policy.model.annotations import EGRESS_NAMES
from weave_py.policy.model.cluster import Model

ADDRESS = ip_address("10.32.0.5").packed
DB = {"metadata": {"namespace": "shop", "name": "db", "uid": "1"}, "spec": {"nodeName": "n1"}}


class MemoryTable:
    """Counts full writes. `events` never becomes readable."""

    def __init__(self, events: socket.socket) -> None:
        self.events = events
        self.refused: dict[str, str] = {}
        self.writes = 0

    def audit(self, plan: Plan) -> list[str]:
        return ["the table is missing"]

    def replace(self, plan: Plan) -> None:
        self.writes += 1

    def read_learned(self, plan: Plan) -> dict[str, frozenset[bytes]]:
        return {"api.example.com": frozenset((ip_address("203.0.113.1").packed,))}

    def apply(self, change: Change, after: Plan) -> None:
        raise RuntimeError("injected fault")


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryTable]:
    monkeypatch.setattr(flows, "list_ended", set)
    events, other_end = socket.socketpair()
    with events, other_end:
        yield MemoryTable(events)


def make_controller(table: MemoryTable, **options: Any) -> Controller:
    controller = Controller(Model(), "n1", Options(), cast(Any, table), logging.getLogger("test"), **options)
    controller.apply(NODE, NODE.trim({"metadata": {"name": "n1"}}))
    controller.apply(POD, POD.trim(DB))
    return controller


async def start(controller: Controller) -> asyncio.Task[None]:
    running = asyncio.create_task(controller.run())
    await asyncio.sleep(0)
    return running


async def test_crashed_commit_ends_the_controller_although_its_caller_was_cancelled(table: MemoryTable) -> None:
    """The planner has consumed the change by then, so the table would silently lack it."""
    controller = make_controller(table)
    running = await start(controller)
    for kind in KINDS:
        controller.mark_listed(kind)
    controller.model.set_namespace("shop", {})
    assert await controller.commit()
    # Otherwise the caller would be cancelled while it reads the bridge, before its commit.
    controller.model.set_pod_networks((ip_network("10.32.0.0/12"),))
    admitting = asyncio.create_task(controller.admission.admit("shop", "db", "1", [ADDRESS]))
    await asyncio.sleep(0)
    admitting.cancel()
    with pytest.raises(ExceptionGroup) as raised:
        await asyncio.wait_for(running, 60)
    assert [str(error) for error in raised.value.exceptions] == ["injected fault"]


async def test_pod_does_not_start_before_its_namespace_is_known(table: MemoryTable) -> None:
    controller = make_controller(table)
    for kind in KINDS:
        controller.mark_listed(kind)
    controller.commit = AsyncMock(return_value=True)
    admitting = asyncio.create_task(controller.admission.admit("shop", "db", "1", [ADDRESS]))
    await asyncio.wait([admitting], timeout=0.3)
    assert not admitting.done()
    controller.model.set_namespace("shop", {})
    assert await asyncio.wait_for(admitting, 60)


async def test_release_before_the_policies_are_listed_leaves_the_previous_table_in_force(table: MemoryTable) -> None:
    admitted = AdmittedPods(None)
    admitted.add_interface(("shop", "db"), "1", "eth0", [ADDRESS])
    controller = make_controller(table, admitted=admitted)
    running = await start(controller)
    try:
        controller.mark_listed(POD)
        await controller.admission.release("shop", "db", "1", "eth0")
        assert (table.writes, controller.ready) == (0, False)
        for kind in KINDS:
            controller.mark_listed(kind)
        assert await controller.commit()
        assert (table.writes, controller.ready, admitted.list_interfaces()) == (1, True, set())
    finally:
        running.cancel()


async def test_options_that_change_during_a_full_write_are_written_too(table: MemoryTable) -> None:
    controller, loop = make_controller(table), asyncio.get_running_loop()

    def change_options_once() -> None:
        if not table.writes:
            loop.call_soon_threadsafe(controller.change_options, Options(bridge="other"))

    controller.before_table_replaced = change_options_once
    running = await start(controller)
    try:
        for kind in KINDS:
            controller.mark_listed(kind)
        assert await controller.commit() and await controller.commit()
        assert table.writes == 2
    finally:
        running.cancel()


async def test_review_keeps_connections_that_a_dns_name_may_have_allowed(
    table: MemoryTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The addresses are in this node's kernel for its own pods, and unknown here for those of other nodes."""
    ends = [("10.32.0.5", "203.0.113.1"), ("10.32.0.5", "203.0.113.2"), ("10.32.0.6", "10.32.0.5")]
    tracked = [
        flows.TrackedFlow(flows.Flow(ip_address(source).packed, ip_address(target).packed, 6, 443), Mock())
        for source, target in ends
    ]
    ended: list[flows.TrackedFlow] = []
    monkeypatch.setattr(flows, "stream_tracked_flows", lambda addresses: iter(tracked))
    monkeypatch.setattr(flows, "delete_entries", ended.extend)
    monkeypatch.setattr(flows, "replace_ended", Mock())
    for interval in ("_ENDPOINT_RETENTION_S", "_RECHECK_INTERVAL_S", "_REVIEW_INTERVAL_S"):
        monkeypatch.setattr(f"weave_py.policy.review.{interval}", 0.01)
    monkeypatch.setattr("weave_py.policy.kernel.bridge.list_node_addresses", frozenset)
    controller = make_controller(table)
    for name, node, address in (("db", "n1", "10.32.0.5"), ("far", "n2", "10.32.0.6")):
        pod = {
            "metadata": {"namespace": "shop", "name": name},
            "spec": {"nodeName": node},
            "status": {"podIP": address},
        }
        controller.apply(POD, POD.trim(pod))
    metadata = {"namespace": "shop", "name": "out", "annotations": {EGRESS_NAMES: "api.example.com"}}
    controller.apply(NETWORK_POLICY, {"metadata": metadata, "spec": {"policyTypes": ["Egress"]}})
    running = await start(controller)
    try:
        for kind in KINDS:
            controller.mark_listed(kind)
        await until(lambda: bool(ended))
        assert ended == [tracked[1]]
    finally:
        running.cancel()


@pytest.mark.parametrize("event", ["none", "other port", "refused commit", "port missed", "pod deleted", "table lost"])
async def test_prepared_pod_gets_the_rules_of_an_unprepared_one(
    table: MemoryTable, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    """Only if nothing has happened since the preparation may the pod start without another commit."""
    monkeypatch.setattr(ports, "propose_port_name", lambda interface: "vethwepl1")
    monkeypatch.setattr(
        ports, "find_port_name", lambda interface: "vethwepl2" if event == "other port" else "vethwepl1"
    )
    monkeypatch.setattr(ports, "list_ports", dict)
    monkeypatch.setattr(ports, "list_pod_networks", lambda bridge: (ip_network("10.32.0.0/12"),))
    monkeypatch.setattr(flows, "stream_tracked_flows", lambda addresses: iter(()))
    results = []
    for is_prepared in (False, True):
        admitted, table.apply = AdmittedPods(None), Mock()
        controller = make_controller(table, admitted=admitted, keep_established=True)
        controller.model.set_namespace("shop", {})
        policy = {"metadata": {"namespace": "shop", "name": "deny"}, "spec": {"podSelector": {}}}
        controller.apply(NETWORK_POLICY, NETWORK_POLICY.trim(policy))
        monkeypatch.setattr(controller, "_run_commits", AsyncMock())
        running = await start(controller)
        for kind in KINDS:
            controller.mark_listed(kind)
        assert await controller.commit()
        if is_prepared:
            with monkeypatch.context() as patch:
                if event == "refused commit":
                    patch.setattr(controller, "commit", AsyncMock(return_value=False))
                await controller.admission.prepare_pod(("shop", "db"), "1", [ADDRESS], "c1/eth0")
        if event == "port missed":
            admitted.reconcile_ports({}, admitted.begin_port_check(), [])
            assert await controller.commit()
        elif event == "pod deleted":
            controller.delete(POD, POD.trim(DB))
        elif event == "table lost":
            controller.rebuild()
        controller.commit = AsyncMock(wraps=controller.commit)
        may_start = await controller.admission.admit("shop", "db", "1", [ADDRESS], "c1/eth0")
        assert controller.commit.called == (may_start and not (is_prepared and event == "none"))
        # A repeated ADD changes nothing until it has succeeded.
        await controller.admission.prepare_pod(("shop", "db"), "1", [ip_address("10.40.0.5").packed], "c1/eth0")
        assert controller.model.ports == {ports.find_port_name("c1/eth0"): (ADDRESS,)} or not may_start
        results.append(may_start and controller.planner.plan)
        running.cancel()
    assert results[0] == results[1] and bool(results[0]) == (event != "pod deleted")


async def test_table_that_cannot_be_read_at_the_start_is_replaced(table: MemoryTable) -> None:
    table.audit = Mock(side_effect=InterruptedError("concurrent changes kept interrupting the netlink dump"))
    controller = make_controller(table)
    running = await start(controller)
    try:
        assert await controller.commit()
        assert (table.writes, controller.ready) == (1, True)
    finally:
        running.cancel()


@pytest.mark.parametrize("is_prepared", [False, True])
async def test_only_a_pod_that_may_have_run_without_rules_is_reviewed_at_once(
    table: MemoryTable, monkeypatch: pytest.MonkeyPatch, is_prepared: bool
) -> None:
    monkeypatch.setattr(flows, "delete_unanswered", Mock())
    controller, table.apply = make_controller(table), Mock()
    controller.review.run = AsyncMock()
    controller.model.set_namespace("shop", {})
    controller.apply(NETWORK_POLICY, {"metadata": {"namespace": "shop", "name": "deny"}, "spec": {"podSelector": {}}})
    running = await start(controller)
    try:
        assert await controller.commit()
        if is_prepared:
            await controller.admission.prepare_pod(("shop", "db"), "1", [ADDRESS], "c1/eth0")
        controller.apply(POD, POD.trim({**DB, "status": {"podIP": str(ip_address(ADDRESS))}}))
        assert await controller.commit()
        assert (ADDRESS in controller.review._queue.urgent) != is_prepared
    finally:
        running.cancel()


def describe_web_pod(name: str, node: str, **labels: str) -> dict[str, Any]:
    return {"metadata": {"namespace": "shop", "name": name, "uid": name, "labels": labels}, "spec": {"nodeName": node}}


@pytest.mark.parametrize(
    ("kind", "document"),
    [
        pytest.param(POD, describe_web_pod("local", "n1"), id="local pod"),
        pytest.param(POD, describe_web_pod("new", "n2", role="quarantined"), id="remote labels"),
        pytest.param(NETWORK_POLICY, {"metadata": DB["metadata"], "spec": {"podSelector": {}}}, id="policy"),
    ],
)
async def test_only_churn_waits_for_the_longer_window(
    table: MemoryTable, monkeypatch: pytest.MonkeyPatch, kind: Kind[Any, Any], document: dict[str, Any]
) -> None:
    monkeypatch.setattr("weave_py.policy.controller._BATCH_WINDOW_S", 0)
    monkeypatch.setattr("weave_py.policy.controller._CHURN_WINDOW_S", 3600)
    monkeypatch.setattr(table, "apply", Mock())
    controller = make_controller(table)
    old, new = (POD.trim(describe_web_pod(name, "n2")) for name in ("old", "new"))
    controller.apply(POD, old)
    running = await start(controller)
    try:
        for listed in KINDS:
            controller.mark_listed(listed)
        await until(lambda: controller.is_settled)
        controller.delete(POD, old)
        controller.apply(POD, new)
        await asyncio.sleep(0.02)
        assert controller.model.peek_dirty().pods >= {old.key, new.key}
        controller.apply(kind, kind.trim(document))
        await until(lambda: controller.is_settled)
        monkeypatch.setattr("weave_py.policy.controller._CHURN_WINDOW_S", 0.05)
        controller.apply(POD, old)
        await until(lambda: controller.is_settled)
    finally:
        running.cancel()
