"""Gathering the flows of a mesh: pages, merging, and nodes whose flows are missing."""

import asyncio
import json
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mesh.base.names import PeerName
from tests.weave_py.policy.flows.samples import NOW, make_model, make_page, make_record
from tests.weave_py.router.monitor.synthetic import SyntheticMesh
from tests.weave_py.router.monitor.test_queries import REMOTES, USER, call
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.flows import monitor as route
from weave_py.policy.flows.gathering import ClusterFlows, FlowQuery, NodePages, decode_cluster_flows
from weave_py.policy.flows.history import Coverage, FlowHistory
from weave_py.policy.flows.records import MAX_RECORDS, FlowRecord
from weave_py.policy.flows.requests import FlowRequests
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.server import ControlServer, bind_control_socket
from weave_py.router.monitor import wire as view
from weave_py.router.monitor.mesh import build_node
from weave_py.router.monitor.policy import PolicyPoller
from weave_py.shared.http.messages import HttpError


def merge(*histories: list[FlowRecord]) -> list[tuple[bool, int]]:
    flows = ClusterFlows()
    for number, records in enumerate(histories):
        NodePages(flows, "", FlowQuery(60)).add_page(make_page(f"n{number}", records))
    return [(record.key.denied, record.count) for record in flows.list_records()]


def test_flow_between_two_nodes_counts_once_with_the_destinations_verdict() -> None:
    departed = make_record("shop/web", "shop/db", count=5, provisional=True)
    arrived, refused = (make_record("shop/web", "shop/db", count=5, denied=denied) for denied in (False, True))
    assert merge([departed], [arrived]) == [(False, 5)]
    assert merge([departed], [refused]) == [(True, 5)]
    assert merge([departed], []) == [(False, 5)]
    assert merge([arrived], [arrived], [refused]) == [(False, 10), (True, 5)]


def test_times_are_corrected_for_clock_skew_and_text_is_made_safe() -> None:
    flows = ClusterFlows()
    page = make_page("n\x1b[2J", [make_record("shop/a\nb", "shop/db", at=NOW + 100)], since=NOW + 100)
    NodePages(flows, "", FlowQuery(60)).add_page(page, 100)
    (record,), (report,) = decode_cluster_flows(flows.encode())
    assert (record.last, report.since, str(record.key.source), report.node) == (NOW, NOW, "shop/a\\nb", "n\\x1b[2J")


@pytest.mark.parametrize(
    ("pages", "problem"),
    [
        ([make_page("n", [], next=1), make_page("n", [], run=2)], "restarted"),
        ([make_page("n", [], next=1)] * 1000, "too long"),
        ([make_page("n", [], flows=[[0] * 14])], "invalid"),
        ([[]], "invalid"),
        ([{"busy": True}] * 1000, "too busy"),
    ],
)
def test_node_with_a_bad_answer_is_reported(pages: list[Any], problem: str) -> None:
    flows, remaining = ClusterFlows(), iter(pages)
    reader = NodePages(flows, "n", FlowQuery(60))
    while reader.query is not None:
        reader.add_page(next(remaining))
    assert problem in flows.reports[0].problem


@pytest.mark.release
async def test_full_history_arrives_in_pages_and_missing_nodes_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = FlowHistory(Coverage(NOW, denied_lost=NOW))
    for number in range(MAX_RECORDS):
        history.add(make_record(f"shop/w{number // 10}", "shop/db", 1 + number % 10))
    recorder: Any = SimpleNamespace(history=history, refresh=lambda: asyncio.sleep(0))
    controller: Any = SimpleNamespace(model=make_model(), node="node2", synced=True, cleared=False)
    requests = FlowRequests(controller, Options(), recorder, None)

    async def answer(request: Any) -> dict[str, object]:
        return {"answer": ["node2", "down"] if request["ask"] == "nodes" else await requests.answer(request)}

    async def query(name: PeerName, kind: str, arguments: Any) -> tuple[Any, float]:
        asked.append(mesh.nicknames[name])
        if name != mesh.peers[1]:
            raise TimeoutError
        reply = view.decode(view.encode(view.Reply(1, NOW, await PolicyPoller(expected=True).read_flows(arguments))))
        return reply.answer, 0.0

    mesh: Any = SyntheticMesh(6)
    for name, policy in zip(mesh.peers[1:4], [("ready", "", 0, 1)] * 2 + [("ready", "", 0)], strict=True):
        mesh.parts[name]["policy"] = policy
    nodes, asked = mesh.list_nodes(), []
    nodes[mesh.peers[4]] = build_node(nodes[mesh.peers[4]].topology, None)
    mesh.list_nodes, mesh.query = lambda: nodes, query
    monkeypatch.setenv("WEAVE_NPC_SOCKET", str(tmp_path / "s"))
    monkeypatch.setattr(route, "TIMING", TIMING._replace(page_interval=0, page_timeout=300))
    monkeypatch.setattr("weave_py.policy.flows.requests.time", SimpleNamespace(time=lambda: NOW))
    server = ControlServer(bind_control_socket(tmp_path / "s"), answer, answer, logging.getLogger("test"))
    await server.start()
    records, reports = decode_cluster_flows(json.loads((await call(mesh, "/flows")).body))
    await server.stop()
    assert {record.key for record in records} == history.records.keys()
    assert set(asked) == {"node2", "node3"} and asked.count("node2") > 10
    assert [(report.node, report.problem, report.denied_lost) for report in reports] == [
        ("down", "no router of the mesh answered for it", False),
        ("node2", "", True),
        ("node3", "it did not answer", False),
        ("node4", "it runs an earlier release, which counts no flows", False),
        ("node5", "it runs Weave Net 2.8, or its router has just started", False),
    ]


async def test_slow_reading_is_answered_with_busy_and_is_not_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refresh() -> None:
        readings.append(asyncio.Event())
        await readings[-1].wait()

    readings: list[asyncio.Event] = []
    recorder: Any = SimpleNamespace(history=FlowHistory(Coverage(NOW)), refresh=refresh)
    controller: Any = SimpleNamespace(model=make_model(), node="n1", synced=True, cleared=False)
    monkeypatch.setattr("weave_py.policy.flows.requests.TIMING", TIMING._replace(busy_after=0.001, page_retention=1e6))
    requests, query = FlowRequests(controller, Options(), recorder, None), {"ask": "flows", "seconds": 60, "nonce": 7}
    assert [await requests.answer(query) for _ in range(2)] == [{"busy": True}] * 2
    readings[0].set()
    await asyncio.sleep(0)
    assert ((await requests.answer(query))["node"], len(readings)) == ("n1", 1)


async def test_route_is_for_root_and_checks_its_arguments() -> None:
    for source in (USER, REMOTES[0]):
        with pytest.raises(HttpError, match="root only"):
            await call(SyntheticMesh(2), "/flows", source)
    for seconds in ("nan", "-1", "soon"):
        with pytest.raises(HttpError, match="not a time"):
            await call(SyntheticMesh(2), f"/flows?seconds={seconds}")
