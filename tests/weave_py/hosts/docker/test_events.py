"""The decoders of the engine's events and of its list of containers."""

import json

import pytest

from tests.vectors import ROOT
from tests.weave_py.hosts.docker.stand_in import identifier
from weave_py.hosts.docker.events import ContainerListDecoder, EngineEvent, EventDecoder

CAPTURED = json.loads((ROOT / "docker/events.json").read_text())["engines"]


def encoded(document):
    return json.dumps(document, separators=(",", ":")).encode()


def in_parts(data, size):
    return [data[at : at + size] for at in range(0, len(data), size)]


@pytest.mark.parametrize("size", [1, 100, 1 << 16])
@pytest.mark.parametrize("engine", sorted(CAPTURED))
def test_captured_events_are_decoded_however_they_are_cut(engine, size):
    decoder, stream = EventDecoder(), b"".join(encoded(event) + b"\n" for event in CAPTURED[engine])
    events = [event for part in in_parts(stream, size) for event in decoder.feed(part)]
    assert [event[:2] for event in events] == [(each["Type"], each["Action"]) for each in CAPTURED[engine]]
    assert events[0] == EngineEvent("network", "create", "")
    assert len({event.container for event in events if event.action in ("start", "connect", "rename")}) == 1


@pytest.mark.parametrize("value", ["x" * 100_000, '\\",\n"Attributes":' * 10_000, "\ud800"], ids=len)
def test_labels_do_not_change_an_event(value):
    actor = {"ID": "a", "Attributes": {"container": "b", "label": value}}
    line = encoded({"from": ',"Attributes":', "Type": "container", "Action": "die", "Actor": actor}) + b"\n"
    assert EventDecoder().feed(line * 2) == [EngineEvent("container", "die", "a")] * 2


@pytest.mark.parametrize("line", [b"\xff", b"[]", b"[" * 100_000, b'{"Type":1,"Action":2,"Actor":{"ID":3}}'], ids=len)
def test_unreadable_event_is_an_empty_one(line):
    assert EventDecoder().feed(line + b"\n") == [EngineEvent()]


@pytest.mark.parametrize("size", [1, 70, 1 << 16])
def test_labels_add_no_identifiers_to_the_list(size):
    forged = f'{{"Id":"{identifier(9)}"'
    rows = [{"Id": identifier(number), "Labels": {forged: forged, ',"Id': identifier(9)}} for number in (2, 1)]
    decoder = ContainerListDecoder()
    for part in in_parts(encoded(rows), size):
        decoder.feed(part)
    assert decoder.identifiers == [identifier(2), identifier(1)]
