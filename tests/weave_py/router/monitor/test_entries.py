"""When a node publishes its state, and the messages that carry it. Its repair: tests/mesh/test_replication.py."""

import zlib

import pytest

from mesh.base.names import PeerName
from weave_py.router.monitor import wire
from weave_py.router.monitor.store import NodeState, StateStore

HOUR = 3600.0


def new_node() -> StateStore:
    return StateStore(PeerName(1), 1, float)


def test_an_unchanged_state_is_not_published_again() -> None:
    node = new_node()
    node.set_own_fields({"a": (1,)})
    assert [second for second in range(3600) if node.take_due_update(HOUR + second, 0)] == [0]


def test_changes_are_published_after_the_clock_was_set_back() -> None:
    node = new_node()
    for now in (2 * HOUR, HOUR):
        node.set_own_fields({"a": (now,)})
        assert node.take_due_update(now, 0) is not None


def test_statistics_are_delayed_and_state_changes_are_not() -> None:
    node = new_node()
    node.set_own_fields({"link:a": ("established",), "rate:a": (1.0,)})
    assert node.take_due_update(HOUR, len(node.others)) is not None
    node.set_own_fields({"link:a": ("established",), "rate:a": (2.0,)})
    assert node.take_due_update(HOUR + 2, len(node.others)) is None
    node.set_own_fields({"link:a": ("pending",), "rate:a": (2.0,)})
    update = node.take_due_update(HOUR + 2, len(node.others))
    assert update is not None
    assert update.changed == {"link:a": ("pending",), "rate:a": (2.0,)}


def test_round_trip_times_alone_wait_longer() -> None:
    node = new_node()
    node.others = {PeerName(number): NodeState(1, 1, 0.0) for number in range(2, 12)}
    node.set_own_fields({"about": (), "rate:a": (0.001, 0, 0.0, 0.0)})
    assert node.take_due_update(HOUR - 2, 10) is None, "the first broadcast waits until the state is steady"
    assert node.take_due_update(HOUR, len(node.others)) is not None
    node.set_own_fields({"about": (), "rate:a": (0.002, 0, 0.0, 0.0)})
    assert node.take_due_update(HOUR + 40, len(node.others)) is None
    node.set_own_fields({"about": (), "rate:a": (0.002, 0, 5000.0, 0.0)})
    assert node.take_due_update(HOUR + 40, len(node.others)) is not None
    node.set_own_fields({"about": (), "rate:a": (0.003, 0, 5000.0, 0.0)})
    assert node.take_due_update(HOUR + 90, len(node.others)) is not None


def _compress_json(text: str) -> bytes:
    return b"\x01" + zlib.compress(text.encode())


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x02later",
        b"\x01no zlib",
        _compress_json("no json"),
        _compress_json("[" * 100_000),
        _compress_json("[1]"),
        _compress_json("{}"),
        _compress_json('{"run":1,"base":0,"version":1,"clock":NaN}'),
        _compress_json('{"run":-1,"base":0,"version":1,"clock":1}'),
        _compress_json('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":{"b":1}}}'),
        _compress_json('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":[[1]]}}'),
        _compress_json('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":["' + "x" * 1000 + '"]}}'),
        _compress_json('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":[' + "9" * 5000 + "]}}"),
        _compress_json(" " * (2 << 20) + '{"want":1}'),
        _compress_json('{"ask":1,"what":"events","with":[]}'),
    ],
)
def test_malformed_message_decodes_to_none(message: bytes) -> None:
    assert wire.decode(message) is None


def test_truncated_message_decodes_to_none() -> None:
    whole = wire.encode(wire.StateUpdate(1, 0, 1, HOUR, {"link:a": ("established", 1, 0.5, None, True)}))
    assert wire.decode(whole) == wire.StateUpdate(1, 0, 1, HOUR, {"link:a": ("established", 1, 0.5, None, True)})
    for length in range(len(whole)):
        assert wire.decode(whole[:length]) is None


def test_message_rate_per_node_does_not_grow_with_the_mesh() -> None:
    """Figures change every second; each node sends them the less often, the more nodes there are."""

    def messages(nodes: int) -> int:
        entries = new_node()
        entries.others = {PeerName(number): NodeState(1, 1, 0.0) for number in range(2, nodes + 1)}
        sent = 0
        for second in range(3600):
            entries.set_own_fields({"rate:2": (0.001, 0, second, 0.0)})
            sent += entries.take_due_update(1000.0 + second, nodes - 1) is not None
        return sent * (nodes - 1)

    assert messages(1000) < 1.5 * messages(100) < 30_000


@pytest.mark.parametrize("text", [b'"run"', b'["run"]', b'{"run":1,"base":0,"version":1,"clock":1,"changed":[]}'])
def test_json_of_another_shape_decodes_to_none(text):
    assert wire.decode(b"\x01" + zlib.compress(text)) is None


def test_link_fields_are_interned_and_pod_fields_are_not():
    message = wire.encode(wire.StateUpdate(1, 0, 1, 1.0, {"link:b": ("established",), "pod:a": ("10.32.0.1/12",)}))
    one, other = wire.decode(message).changed, wire.decode(message).changed
    assert one["link:b"] is other["link:b"]
    assert one["pod:a"] is not other["pod:a"]


def test_outdated_fields_stay_interned_only_in_a_large_mesh():
    def receive_field(value):
        return wire.decode(wire.encode(wire.StateUpdate(1, 0, 1, 1.0, {"link:b": (value,)}))).changed["link:b"]

    first, *_ = map(receive_field, range(1000))
    wire.limit_interned_fields(1000)
    assert receive_field(0) is first
    wire.limit_interned_fields(5)
    assert receive_field(0) is not first
