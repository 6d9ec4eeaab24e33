"""Queries between nodes and pages: their limits, and what a peer's answers can do to a reader."""

import asyncio
import fcntl
import json
import logging
import resource
import socket
import time
import zlib
from itertools import pairwise
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from mesh.base.errors import DuplicateError, GoodbyeError, MeshError
from mesh.base.names import PeerName, format_peer_name
from tests.weave_py.router.monitor.synthetic import RecordingChannel, SyntheticMesh
from weave_py.router.monitor import paths, ping, probe, readers, routes, service, wire
from weave_py.router.monitor.journal import EventJournal
from weave_py.router.monitor.mesh import ReportedPod
from weave_py.router.monitor.policy import PolicyPoller
from weave_py.router.monitor.service import MeshMonitor
from weave_py.router.monitor.timing import TIMING
from weave_py.shared.http.messages import ClientClass, ClientSource, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.report import to_json
from weave_py.shared.store.events import StoredEvent

ROOT, USER = ClientSource(ClientClass.ROOT), ClientSource(ClientClass.USER, "1000")
REMOTES = [ClientSource(ClientClass.REMOTE, f"192.0.2.{number}") for number in range(5)]
HOSTILE, ESCAPED = "\x1b[2J\x9b\u202e\n", "\\x1b[2J\\x9b\\u202e\\n"


async def call(view: Any, target: str, source: ClientSource = ROOT, method: str = "GET") -> Response:
    table, request = HttpRoutes(), Request(method, target, {})
    routes.add_routes(table, view, read_only=False)
    client: Any = SimpleNamespace(source=source, run_in_thread=asyncio.to_thread)
    request.client = client
    return await table.find(request).handler(request)


def make_view() -> tuple[service.MeshMonitor, RecordingChannel]:
    log, channel = logging.getLogger("test"), RecordingChannel()
    mesh = SimpleNamespace(
        router=SimpleNamespace(ourself=1, states=None), topology=SimpleNamespace(ourself=SimpleNamespace(uid=1))
    )
    source: Any = SimpleNamespace(service=mesh, bridge="none", policy=PolicyPoller(expected=False))
    view = service.MeshMonitor(source, EventJournal(None, log), log)
    replica: Any = SimpleNamespace(channel=channel)
    view.replica = replica
    return view, channel


@pytest.mark.parametrize(("error", "is_planned"), [(GoodbyeError, True), (DuplicateError, True), (MeshError, False)])
def test_link_ends_by_plan_with_a_goodbye_or_for_a_duplicate(error: type[MeshError], is_planned: bool) -> None:
    view, _ = make_view()
    view._on_link_ended(PeerName(2), error("ended"))
    assert view.has_stopped_by_plan(format_peer_name(PeerName(2))) == is_planned


async def test_event_streams_are_limited_per_source_and_client_class() -> None:
    made = SyntheticMesh(2)
    pages = [await call(made, "/ui/live", source) for source in REMOTES[:4] for _ in range(8)]
    for source, text in ((REMOTES[0], "8 pages of this client"), (REMOTES[4], "32 pages")):
        with pytest.raises(HttpError, match=text) as refused:
            await call(made, "/ui/live", source)
        assert refused.value.reason == "pages"
    pages[0].finished()
    for source in (ROOT, USER, REMOTES[4]):
        assert (await call(made, "/ui/live", source)).stream is not None


@pytest.mark.parametrize("seconds", ["nan", "inf", "-inf", "1e999", ""])
async def test_seconds_must_be_finite(seconds: str) -> None:
    with pytest.raises(HttpError, match="not a finite number"):
        await call(SyntheticMesh(2), f"/events?seconds={seconds}")


async def test_readers_cause_few_queries_and_root_does_not_queue_behind_them(monkeypatch: pytest.MonkeyPatch) -> None:
    assert 2 / TIMING.query_interval < service.QUERIES_PER_S
    monkeypatch.setattr(readers, "TIMING", TIMING._replace(query_interval=0.05))
    made: Any = SyntheticMesh(2)
    sent = {}

    async def query(name: PeerName, kind: str, arguments: dict) -> tuple[list, float]:
        assert arguments["seconds"] not in sent, "a node that is named twice is queried once"
        sent[arguments["seconds"]] = time.monotonic()
        return [], 0.0

    made.query = query
    sources = [*REMOTES, *REMOTES, ROOT]
    targets = [f"/events?node=node2&node=node2&seconds={100 * place}" for place in range(len(sources))]
    await asyncio.gather(*(call(made, target, source) for target, source in zip(targets, sources, strict=True)))
    assert list(sent).index(1000) < 2
    del sent[1000]
    assert sum(later - earlier for earlier, later in pairwise(sent.values())) > 5 * 0.05


def test_queries_under_invented_names_are_bound_by_the_limit_of_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "time", SimpleNamespace(monotonic=lambda: 0.0))
    view, _ = make_view()
    admitted = sum(view._admit_query(PeerName(name), wire.MonitorQuery(1, "events", {})) for name in range(2, 1000))
    assert admitted == 2 * service.QUERIES_OF_ALL_PER_S


async def test_peer_over_its_rate_limit_blocks_neither_other_peers_nor_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "time", SimpleNamespace(monotonic=float))
    view, channel = make_view()
    view.handlers["probe"] = view.handlers["refused"]
    for sender, what in [*[(2, "refused")] * 500, (3, "refused"), (2, "probe")]:
        view.on_unicast(PeerName(sender), wire.encode(wire.MonitorQuery(1, what, {})))
    await asyncio.wait(view._answering)
    assert [name for name, _ in channel.sent] == [2] * 20 + [3, 2]


@pytest.mark.parametrize("text", ["x" * 500, "\U0001f600" * 400])
async def test_large_answer_keeps_its_newest_rows(text: str) -> None:
    view, channel = make_view()
    rows = [StoredEvent(float(number), "link", "", text, text) for number in range(2000)]
    view.handlers["events"] = lambda arguments: asyncio.sleep(0, rows)
    await view._answer_query(PeerName(2), wire.MonitorQuery(1 << 63, "events", {}))
    reply = channel.sent[0][1]
    assert isinstance(reply, wire.Reply) and len(reply.answer) > 300
    assert reply.answer == [list(row) for row in rows[-len(reply.answer) :]]


@pytest.mark.parametrize("number", ["1e999", "9" * 400, '"x"', "[]"])
async def test_query_with_an_impossible_number_is_not_logged(number: str, caplog: Any) -> None:
    view, _ = make_view()
    query = f'{{"ask":1,"what":"events","with":{{"seconds":{number},"most":{number}}}}}'
    view.on_unicast(PeerName(2), b"\1" + zlib.compress(query.encode()))
    await asyncio.wait(view._answering)
    assert caplog.records == []


@pytest.mark.parametrize("at", ["nan", float("inf"), 10**400, -1e300, None])
async def test_event_with_an_impossible_time_makes_its_node_silent(at: Any) -> None:
    made = SyntheticMesh(2)
    made.events = {made.peers[1]: [StoredEvent(at, "link", "", "up")]}
    assert json.loads((await call(made, "/events")).body) == {"Events": [], "Silent": [format_peer_name(made.peers[1])]}


async def test_texts_of_peers_are_escaped_when_they_arrive() -> None:
    update = wire.decode(
        wire.encode(wire.StateUpdate(1, 0, 1, 1.0, {f"{kind}{HOSTILE}": (HOSTILE,) for kind in ("", "pod:")}))
    )
    assert isinstance(update, wire.StateUpdate)
    assert update.changed == {ESCAPED: (ESCAPED,), f"pod:{ESCAPED}": (ESCAPED,)}
    made = SyntheticMesh(2)
    made.events = {made.peers[1]: [StoredEvent(1.0, HOSTILE, HOSTILE, HOSTILE)]}
    (event,) = json.loads((await call(made, "/events")).body)["Events"]
    assert {event["Kind"], event["Peer"], event["Text"]} == {ESCAPED}


def test_json_has_no_characters_that_control_a_terminal() -> None:
    text = to_json(HOSTILE + "é", indent=False)
    assert text.isprintable() and "é" in text and json.loads(text) == HOSTILE + "é"


async def test_ping_shows_a_refusal_escaped_and_refuses_an_invalid_address() -> None:
    made: Any = SyntheticMesh(2)
    made.bridge, made.find_path, made.list_forwarders = "none", lambda peer: None, lambda peer: None
    made.query = lambda *arguments: asyncio.sleep(0, (HOSTILE, 0.0))
    made.parts[made.peers[1]]["pod:abcdefgh"] = ("nonsense/12",)
    assert await ping.ping_target(made, "node2", for_root=True) == (
        False,
        f"node2 is node2\nnode2 does not take part: {ESCAPED}\n",
    )
    with pytest.raises(HttpError, match="node2 reports 'nonsense' for 'abcdefgh': not an IP address"):
        await call(made, "/ping/abcdefgh", method="POST")


async def test_ping_refuses_a_name_that_two_nodes_have_not_published_yet() -> None:
    made: Any = SyntheticMesh(2)
    made.resolve_dns_name = lambda name: None
    made._naming = AsyncMock()
    made.query = lambda peer, kind, arguments: asyncio.sleep(0, (f"10.40.0.{made.peers.index(peer)}", 0.0))
    with pytest.raises(HttpError, match="2 nodes have a pod called 'web': use NAMESPACE/NAME"):
        await call(made, "/ping/web", method="POST")


async def test_ping_refuses_a_name_of_two_unpublished_pods_on_one_node(monkeypatch: pytest.MonkeyPatch) -> None:
    made: Any = SyntheticMesh(2)
    pods: list[ReportedPod] = []
    monkeypatch.setattr(paths, "list_reported_pods", lambda node: pods)
    made.resolve_dns_name = lambda name: None
    made._naming = AsyncMock()
    made.tick = lambda: pods.extend(ReportedPod("", f"ns{n}/web", [f"10.40.0.{n}"]) for n in (1, 2))

    async def query(peer: object, kind: str, arguments: dict[str, str]) -> tuple[object, float]:
        return await MeshMonitor._find_own_pod(made, arguments), 0.0

    made.query = query
    with pytest.raises(HttpError, match="2 pods are called 'web': use NAMESPACE/NAME: ns1/web, ns2/web"):
        await call(made, "/ping/web", method="POST")


def test_probe_reads_a_descriptor_beyond_the_limit_of_select() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    try:
        one, other = socket.socketpair()
        with one, other, socket.socket(fileno=fcntl.fcntl(one, fcntl.F_DUPFD_CLOEXEC, 1024)) as high:
            other.send(b"frame")
            assert next(iter(probe._read_frames(high, time.monotonic() + 60))) == b"frame"
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
