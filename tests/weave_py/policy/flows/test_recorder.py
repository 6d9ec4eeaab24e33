"""The recorder's file and its own schedule, and the kernel's sets when they are full."""

import asyncio
import logging
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.policy.cases import FIXTURES, PORT, Cluster, policy
from tests.weave_py.policy.daemons import ALLOWED_CLIENT, DENIED_CLIENT, SERVER
from tests.weave_py.policy.flows.samples import NOW, TCP, make_model, make_pod, pack
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Probe, site
from weave_py.policy.compiler import flow_counters
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.flows import recorder, storage
from weave_py.policy.flows.counters import CounterReader, Sighting, list_tracked_flows
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.model.cluster import Model
from weave_py.policy.problems import describe_problems


def make_recorder(path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[recorder.FlowRecorder, Any]:
    """A recorder whose kernel has one new packet at each reading, and its controller."""
    sighting = Sighting(pack("10.32.0.1"), pack("203.0.113.1"), TCP, 443, False, 1, NOW)
    monkeypatch.setattr(CounterReader, "read", lambda reader: None)
    monkeypatch.setattr(CounterReader, "take_sightings", lambda reader: ([sighting], set()))
    monkeypatch.setattr(recorder, "list_tracked_flows", lambda addresses, ages: [])
    monkeypatch.setattr(recorder, "time", SimpleNamespace(**{**vars(recorder.time), "time": lambda: NOW}))
    model = make_model(make_pod("shop/web", "10.32.0.1"))
    controller: Any = SimpleNamespace(model=model, node="n1", synced=True, options=Options(), before_commit=[])
    made = recorder.FlowRecorder(
        controller, Options(), path, AsyncMock(return_value={}), logging.getLogger("test"), lambda: 0.0
    )
    controller.before_commit[0](model.take_dirty())
    return made, controller


async def test_end_of_a_local_pod_causes_a_reading_and_the_history_is_saved_periodically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    timing = TIMING._replace(read_interval=1e6, pod_end_pause=0, save_interval=0)
    monkeypatch.setattr(recorder, "TIMING", timing)
    made, controller = make_recorder(tmp_path / "flows", monkeypatch)
    task = asyncio.create_task(made.run())
    controller.model.delete_pod(("shop", "web"))
    controller.before_commit[0](controller.model.take_dirty())
    while (saved := storage.load_history(tmp_path / "flows")) is None:
        assert not task.done()
        await asyncio.sleep(0.01)
    task.cancel()
    assert [str(key.source) for key in saved[0].records] == ["shop/web"]


async def test_last_reading_does_not_wait_for_a_starting_pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made, controller = make_recorder(tmp_path / "flows", monkeypatch)
    controller.model.put_pod(make_pod("shop/job", "", "n2"))
    controller.before_commit[0](controller.model.take_dirty())
    await made.refresh()
    assert not made.history.records
    await made.stop()
    assert [record.count for record in made.history.records.values()] == [2]


async def test_damaged_file_is_reported_and_a_new_history_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "flows").write_text("damaged")
    made, _ = make_recorder(tmp_path / "flows", monkeypatch)
    assert "renamed to flows.unreadable" in describe_problems(fails_ready=False)["flow history"]
    await made.stop()
    assert len(make_recorder(tmp_path / "flows", monkeypatch)[0].history.records) == 1


async def test_flows_are_recorded_without_a_usable_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    made, _ = make_recorder(tmp_path / "file/flows", monkeypatch)
    await made.stop()
    assert ("flow history" in describe_problems(fails_ready=False), len(made.history.records)) == (True, 1)


@pytest.mark.release
def test_full_sets_change_no_verdict_and_the_overflow_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for verdict, limits in flow_counters._LIMITS.items():
        monkeypatch.setitem(flow_counters._LIMITS, verdict, limits._replace(flows=1))
    model, reader = Model(), CounterReader({})
    Cluster({"fixture": "base", "policies": [policy("front", {"matchLabels": {"app": "front"}})]}, model)
    with site({name: node["ips"] for name, node in FIXTURES["base"]["nodes"].items()}, ()) as place:
        place.make_bridges()
        for pod in FIXTURES["base"]["pods"]:
            if pod["ips"][0] in (SERVER, ALLOWED_CLIENT, DENIED_CLIENT):
                place.add_pod("n1", pod["ips"])
        node = Node(place, "n1", model)
        node.start(model.take_dirty())
        clients = [ALLOWED_CLIENT, DENIED_CLIENT]
        for protocol, overflowed in (("TCP", set()), ("UDP", {"allowed", "denied"})):
            probes = [Probe(place.pods[client], client, SERVER, protocol, PORT) for client in clients]
            assert place.reached(probes, [True, False]) == [True, False]
            place.on_host("n1", reader.read)
            sightings, reported = reader.take_sightings()
            assert reported == overflowed
            if not overflowed:
                assert [(one.source, one.denied) for one in sightings] == [
                    (pack(ALLOWED_CLIENT), False),
                    (pack(DENIED_CLIENT), True),
                ]
        node.check()
        node.close()


@pytest.mark.parametrize("first_sender", [0, 1])
def test_connection_that_is_older_than_conntrack_is_listed_from_its_client(first_sender: int) -> None:
    with namespace() as place:
        run("ip", "-n", place, "link", "set", "lo", "up")
        with (
            within(place, lambda: socket.create_server(("127.0.0.2", 6443))) as listener,
            within(place, lambda: socket.create_connection(("127.0.0.2", 6443))) as client,
            listener.accept()[0] as server,
        ):
            rules = "table ip t { chain c { type filter hook input priority 0; ct state new accept; }; }"
            run("ip", "netns", "exec", place, "nft", rules)
            (client, server)[first_sender].send(b"x")
            (server, client)[first_sender].recv(1)
            (flow,) = within(place, lambda: list_tracked_flows({pack("127.0.0.1")}))
    assert flow[:4] == (pack("127.0.0.1"), pack("127.0.0.2"), TCP, 6443)
