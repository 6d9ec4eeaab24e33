"""The choice of the data path: Weave Net's tables, the life of a connection, malformed messages."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.overlay.bindings_wire import BindingCodec
from mesh.overlay.datapath_selection import FLOODED, DataPathSelection, Slot, choose_best, find_common_overlays
from mesh.overlay.interfaces import Forwarder, ForwarderEvents, PathTraits
from mesh.session.messages import MAX_MESSAGE_BYTES
from tests.mesh.overlay.fakes import LOG, FakePath, Recorder, document, ip, params
from tests.mesh.overlay.test_forwarding import NEAR, NEAR_MAC, OUR_MAC, US, Bench


@pytest.mark.parametrize(
    "case", document("overlay-switch.json")["common"], ids=lambda case: f"{case['ours']} with {case['peer_feature']}"
)
def test_common_overlays_match_weave_nets(case: dict[str, Any]) -> None:
    if case.get("error"):
        with pytest.raises(OverlayError, match=case["error"]):
            find_common_overlays(case["ours"], case["peer_feature"])
    else:
        assert find_common_overlays(case["ours"], case["peer_feature"]) == case["forwarders_by_index"]


@pytest.mark.parametrize(
    "case", document("overlay-switch.json")["choose_best"], ids=lambda case: f"{case['fastdp']}, {case['sleeve']}"
)
def test_chosen_slot_matches_weave_nets(case: dict[str, Any]) -> None:
    slots = [
        Slot(
            name,
            PathTraits(),
            None if case[name] == "dead" else FakePath(name),
            "established" in case[name],
            "hold" in case[name],
        )
        for name in ("fastdp", "sleeve")
    ]
    best = choose_best(slots)
    assert (-1 if best is None else best) == case["best_index"]


def test_connection_fails_over_between_data_paths_until_none_works() -> None:
    fast, sleeve, recorder = FakePath("fastdp"), FakePath("sleeve"), Recorder()
    selection = DataPathSelection([fast, sleeve], log=LOG, peer_gone=lambda name: None)
    assert selection.features()["Overlays"] == "fastdp sleeve"
    connection = selection.prepare_connection(params({"Overlays": "fastdp sleeve"}), recorder)
    assert connection.attrs()["name"] == "fastdp"
    connection.on_control_message(7, b"\1\1")
    assert not sleeve.calls, "nothing before confirm"
    connection.confirm()
    assert selection.find_connection(PeerName(2)) is connection
    assert sleeve.events is not None
    assert fast.events is not None
    sleeve.events.on_established()
    sleeve.events.send_control(1, b"")
    assert recorder.recorded == ["established", (7, b"\1\1")]
    assert connection.attrs()["name"] == "sleeve"
    fast.events.on_established()
    connection.send(PeerName(1), PeerName(2), b"frame", False)
    assert fast.calls[-1] == ("send", b"frame")
    connection.send(PeerName(99), PeerName(2), b"other", False)
    assert sleeve.calls[-1] == ("send", b"other"), "what the best path declines goes to the next"
    fast.events.on_health_changed(False)
    assert connection.attrs()["name"] == "sleeve"
    fast.events.on_health_changed(True)
    assert connection.attrs()["name"] == "fastdp"
    for payload in (b"", b"\0", b"\2\1", b"\xff\1"):
        connection.on_control_message(7, payload)
    connection.on_control_message(1, b"\1\1")
    connection.on_control_message(7, b"\1\3\5\x9e")
    assert [call for call in sleeve.calls if call[0] == "control"] == [("control", 3, b"\5\x9e")]
    fast.events.on_failed(OSError("gone"))
    sleeve.events.on_failed(OSError("gone too"))
    assert recorder.recorded[-1] == "no working forwarders to 00:00:00:00:00:02(two)"
    connection.stop()
    assert selection.find_connection(PeerName(2)) is None


def test_a_peer_without_the_feature_gets_bare_tags() -> None:
    sleeve, recorder = FakePath("sleeve"), Recorder()
    connection = DataPathSelection([sleeve], log=LOG, peer_gone=lambda name: None).prepare_connection(
        params({}), recorder
    )
    connection.confirm()
    assert sleeve.events is not None
    sleeve.events.send_control(3, b"\5\x9e")
    connection.on_control_message(2, b"")
    connection.on_control_message(7, b"\0\1")
    assert recorder.recorded == [(3, b"\5\x9e")]
    assert sleeve.calls == [("confirm",), ("control", 2, b"")]


class BrokenPath(FakePath):
    """A data path that can serve nobody."""

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> Forwarder:
        raise OverlayError("no such thing in this kernel")


def selection_of(*paths: FakePath) -> DataPathSelection:
    return DataPathSelection(paths, log=LOG, peer_gone=lambda name: None)


BOTH = {"Overlays": "fastdp sleeve"}


def test_a_path_that_cannot_be_prepared_is_a_dead_slot() -> None:
    sleeve, recorder = FakePath("sleeve"), Recorder()
    connection = selection_of(BrokenPath("fastdp"), sleeve).prepare_connection(params(BOTH), recorder)
    assert connection.attrs() == {"name": "sleeve", "reason": "no fastdp: no such thing in this kernel"}
    connection.confirm()
    connection.on_control_message(7, b"\0\0")
    connection.on_control_message(7, b"\1\2")
    assert sleeve.calls == [("confirm",), ("control", 2, b"")], "the index counts dead slots too"
    with pytest.raises(OverlayError, match=r"no working forwarders to 00:00:00:00:00:02\(two\)"):
        selection_of(BrokenPath("sleeve")).prepare_connection(params(BOTH), recorder)
    with pytest.raises(OverlayError, match="no overlays in common with peer"):
        selection_of(sleeve).prepare_connection(params({"Overlays": "awsvpc"}), recorder)


def test_all_on_hold_ends_the_connection() -> None:
    """fastdp on hold while sleeve is dead closes the connection."""
    fast, sleeve, recorder = FakePath("fastdp"), FakePath("sleeve"), Recorder()
    connection = selection_of(fast, sleeve).prepare_connection(params(BOTH), recorder)
    connection.confirm()
    assert fast.events is not None
    assert sleeve.events is not None
    fast.events.on_established()
    sleeve.events.on_failed(OSError("timed out waiting for UDP heartbeat"))
    assert recorder.recorded == ["established"]
    fast.events.on_health_changed(False)
    assert recorder.recorded[-1].startswith("no working forwarders")
    assert connection.attrs() == {"name": "none", "reason": "no fastdp: silence"}


def test_chosen_and_failed_data_paths_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    fast, sleeve = FakePath("fastdp"), FakePath("sleeve")
    selection_of(fast, sleeve).prepare_connection(params(BOTH), Recorder()).confirm()
    assert fast.events is not None
    assert sleeve.events is not None
    sleeve.events.on_established()
    fast.events.on_established()
    sleeve.events.on_failed(OSError("timed out waiting for UDP heartbeat"))
    fast.events.on_health_changed(True)
    assert caplog.messages == [
        "overlay_switch ->[00:00:00:00:00:02(two)] using sleeve",
        "overlay_switch ->[00:00:00:00:00:02(two)] using fastdp",
        "overlay_switch ->[00:00:00:00:00:02(two)] sleeve timed out waiting for UDP heartbeat",
    ]


def test_latest_of_duplicate_connections_carries_frames() -> None:
    selection = selection_of(FakePath("sleeve"))
    older, newer, never = (selection.prepare_connection(params(BOTH), Recorder()) for _ in range(3))
    older.confirm()
    newer.confirm()
    assert selection.find_connection(PeerName(2)) is newer
    older.stop()
    assert selection.find_connection(PeerName(2)) is newer
    never.stop()
    never.confirm()
    assert selection.find_connection(PeerName(2)) is newer, "a refused connection takes nobody's place"
    newer.stop()
    assert selection.find_connection(PeerName(2)) is None


def test_stopped_connection_ignores_events_and_messages() -> None:
    sleeve, recorder = FakePath("sleeve"), Recorder()
    connection = selection_of(sleeve).prepare_connection(params(BOTH), recorder)
    connection.confirm()
    connection.stop()
    connection.stop()
    assert sleeve.events is not None
    sleeve.events.on_established()
    sleeve.events.on_failed(OSError("late"))
    sleeve.events.on_health_changed(False)
    sleeve.events.send_control(1, b"")
    connection.on_control_message(7, b"\0\1")
    connection.send(PeerName(1), PeerName(2), b"frame", False)
    assert recorder.recorded == []
    assert sleeve.calls == [("confirm",), ("stop",)]


@settings(max_examples=200)
@given(st.booleans(), st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=70)), max_size=20))
def test_garbage_reaches_the_forwarder_it_names_or_nobody(legacy: bool, messages: list[tuple[int, bytes]]) -> None:
    fast, sleeve, recorder = FakePath("fastdp"), FakePath("sleeve"), Recorder()
    connection = selection_of(fast, sleeve).prepare_connection(params({} if legacy else BOTH), recorder)
    connection.confirm()
    for tag, payload in messages:
        connection.on_control_message(tag, payload)
    if legacy:
        expected = [("control", tag, payload) for tag, payload in messages if tag in (1, 2, 3)]
        assert sleeve.calls[1:] == expected
        assert fast.calls == []
    else:
        for index, path in enumerate((fast, sleeve)):
            assert path.calls[1:] == [
                ("control", payload[1], payload[2:])
                for tag, payload in messages
                if tag == 7 and len(payload) >= 2 and payload[0] == index
            ]
    assert recorder.recorded == []


@pytest.mark.parametrize(("has_flood_mark", "expected"), [(True, 2), (False, FLOODED)])
def test_flood_is_marked_unless_the_data_path_declares_its_own_mark(has_flood_mark: bool, expected: int) -> None:
    path, destinations = FakePath("pigeon"), []
    path.traits = PathTraits(has_flood_mark=has_flood_mark)
    path.send = lambda source, destination, frame, broadcast: destinations.append(destination)
    connection = selection_of(path).prepare_connection(params({"Overlays": "pigeon", "Extensions": ""}), Recorder())
    connection.send(PeerName(1), PeerName(2), b"\2unicast", broadcast=True)
    assert destinations == [expected]


@pytest.mark.parametrize("ended_by", ["stop", "failure"])
def test_events_of_an_ended_data_path_are_ignored(ended_by: str) -> None:
    fast, recorder = FakePath("fastdp"), Recorder()
    selection = DataPathSelection([fast, FakePath("sleeve")], log=LOG, peer_gone=lambda name: None)
    connection = selection.prepare_connection(params({"Overlays": "fastdp sleeve"}), recorder)
    connection.confirm()
    if ended_by == "stop":
        connection.stop()
    else:
        fast.events.on_failed(OSError("gone"))
    fast.events.on_established()
    fast.events.on_failed(OSError("gone again"))
    assert (recorder.recorded, fast.calls.count(("stop",))) == ([], 1)


@pytest.mark.parametrize(("source", "count"), [(NEAR, 0), (US, 1)])
def test_only_a_frame_with_our_name_as_its_source_counts_as_a_loop(source: int, count: int) -> None:
    router = Bench().router
    router.on_received(source, US, ip(OUR_MAC, NEAR_MAC), NEAR)
    assert router.counts["from-ourself"] == count


def test_oversized_bindings_are_refused_before_they_are_parsed() -> None:
    with pytest.raises(ProtocolError, match="larger than all bindings"):
        BindingCodec().decode(NEAR, b"\1\1".ljust(MAX_MESSAGE_BYTES, b"\0"))
