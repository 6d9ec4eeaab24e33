"""The limits on the state that peers can make a router's mesh monitor hold."""

import tracemalloc
from typing import Any

import pytest

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import Update, Updates, Version
from tests.weave_py.router.monitor.synthetic import SyntheticMesh
from weave_py.router.monitor import live, wire
from weave_py.router.monitor import store as entries_module
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.router.monitor.store import MAX_ALL_FIELDS, MAX_FIELDS, StateStore
from weave_py.router.monitor.wire import StateUpdate


def store(entries: StateStore, origin: int, base: int, parts: Any) -> None:
    entries.apply(Update(Version(PeerName(origin), 7, base + 1), base, StateUpdate(7, base, base + 1, 5.0, parts)))


def test_a_node_that_grows_without_end_is_dropped() -> None:
    """Each message is small; their sum is bounded, and the node may begin anew."""
    ours, other = StateStore(PeerName(1), 1, float), PeerName(2)
    for version in range(30):
        store(ours, other, version, {f"{version}:{n}": (n,) for n in range(999)})
        assert len(ours.others[other].fields if other in ours.others else ()) <= MAX_FIELDS
    assert ours.full_state(other) is None, "an incomplete state is not passed on"
    store(ours, other, 0, {"a": (1,)})
    assert ours.others[other].fields == {"a": (1,)}


def test_all_nodes_together_have_a_limit() -> None:
    ours = StateStore(PeerName(1), 1, float)
    parts = {f"pod:{number}": ("10.32.0.1/12",) for number in range(MAX_FIELDS)}
    for number in range(MAX_ALL_FIELDS // MAX_FIELDS + 5):
        store(ours, number + 2, 0, parts)
    assert sum(len(entry.fields) for entry in ours.others.values()) <= MAX_ALL_FIELDS
    assert ours.dropped == 5, "the others stay"


def receive(entries: StateStore, origin: int, base: int, parts: Any) -> None:
    """Store an update that has passed the wire."""
    message = wire.encode(StateUpdate(7, base, base + 1, 5.0, parts))
    decoded: Any = MonitorCodec(PeerName(1)).decode(PeerName(origin), message)
    entries.apply(decoded.updates[0])


def large_parts(version: int) -> dict[str, tuple[str, ...]]:
    return {f"{version}:{n}": tuple(f"{version} {n} {item}".ljust(400) for item in range(16)) for n in range(150)}


def test_oversized_fields_stay_neither_in_the_store_nor_in_the_cache() -> None:
    ours = StateStore(PeerName(1), 1, float)
    tracemalloc.start()
    try:
        for version in range(10):
            receive(ours, 2, version, large_parts(version))
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert not ours.others and ours.dropped == 1
    assert held < 1 << 20


def test_bytes_of_all_nodes_are_limited_and_a_withdrawal_frees_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entries_module, "MAX_ALL_BYTES", 3 << 20)
    ours = StateStore(PeerName(1), 1, float)
    for origin in (2, 3, 4):
        receive(ours, origin, 0, large_parts(0))
    assert set(ours.others) == {2, 3}
    ours.apply(Update(Version(PeerName(2), 7, 2), 1, StateUpdate(7, 1, 2, 5.0, {}, tuple(large_parts(0)))))
    receive(ours, 4, 0, large_parts(0))
    assert set(ours.others) == {2, 3, 4}


def test_message_with_too_many_states_is_refused_before_decompression(monkeypatch: pytest.MonkeyPatch) -> None:
    codec = MonitorCodec(PeerName(1))
    message = codec.encode(Updates([Update(Version(PeerName(2), 7, 1), 0, StateUpdate(7, 0, 1, 5.0))] * 257))
    monkeypatch.delattr(wire, "_decompress_body")
    with pytest.raises(ProtocolError, match="more than 256 records"):
        codec.decode(PeerName(2), message)


def test_feed_ends_when_it_holds_too_many_link_states(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "_MAX_LINK_STATES", 5)
    made = SyntheticMesh(2)
    feed, full = live.UpdateFeed(made.ourself), []
    for number in range(5):
        made.link(*made.peers, reason=str(number))
        made.notify()
        feed.update(made.list_nodes(), [], 0.0)
        full.append(feed.is_full)
    assert full == [False] * 4 + [True]
