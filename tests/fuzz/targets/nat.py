"""Fuzz targets for NAT traversal: the parsers, the stream, and a router that a member sends messages and datagrams."""

from collections.abc import Iterator

from mesh.nat import wire
from mesh.nat.stream import ReliableStream
from mesh.nat.wire import DatagramKind, Segment
from mesh.report import read_status
from tests.fuzz.target import Target
from tests.mesh.nat.member import Member
from tests.mesh.sim import Clock
from tests.vectors import load

_VECTORS = {vector["name"]: bytes.fromhex(vector["hex"]) for vector in load("mesh", "nat.json")}
_MESSAGES = [_VECTORS[name] for name in ("report", "offer", "answer", "refusal", "start")]
_DATAGRAMS = [_VECTORS[name] for name in ("check", "response", "segment", "reset")]
_OWN, _OTHER = ("203.0.113.200", 6783), ("203.0.113.9", 53)


def _split_records(data: bytes) -> Iterator[bytes]:
    """The input repeats a length of one byte and a record."""
    while data:
        yield data[1 : 1 + data[0]]
        data = data[1 + data[0] :]


def _join_records(records: list[bytes]) -> bytes:
    return b"".join(bytes((len(record),)) + record for record in records)


def _feed_stream(data: bytes) -> None:
    clock = Clock()
    stream = ReliableStream(clock, wire.encode_segment, len)  # type: ignore[arg-type]
    stream.write(bytes(20 * wire.MAX_SEGMENT_BYTES))
    for record in _split_records(data):
        clock.run(0.1)
        stream.on_segment(wire.decode_segment(record))


def _send_messages(data: bytes) -> None:
    member = Member()
    for record in _split_records(data):
        member.send_message(record)
    member.sites.clock.run(1)
    read_status(member.target.router, str)
    assert member.target.router.termination_count == 0, "the connection to the relay has ended"


def _send_datagrams(data: bytes) -> None:
    """Send datagrams with the right key. A record's first byte is the kind, plus 128 for an unverified source."""
    member = Member()
    member.offer([_OWN])
    member.respond_from(_OWN)
    for record in filter(None, _split_records(data)):
        member.send_datagram(record[0] & 127, record[1:], _OTHER if record[0] & 128 else _OWN)
    member.sites.clock.run(1)
    assert all(payload[12] <= DatagramKind.RESPONSE for payload in member.list_sent_to(_OTHER))


_SEGMENTS = [wire.encode_segment(Segment(number, 6, number, b"weave\2\2\0")) for number in (0, 1, 5)]

TARGETS = {
    "description": Target(wire.decode_description, seeds=[message[1:] for message in _MESSAGES]),
    "datagram": Target(lambda data: wire.open_datagram(_VECTORS["key"], data), seeds=_DATAGRAMS),
    "stream": Target(_feed_stream, seeds=[_join_records(_SEGMENTS)]),
    "messages": Target(_send_messages, seeds=[_join_records(_MESSAGES)], fixed_steps=500_000, steps_per_byte=2000),
    "member_datagrams": Target(
        _send_datagrams,
        seeds=[_join_records([*(b"\3" + each for each in _SEGMENTS[:1]), *(each[12:-16] for each in _DATAGRAMS)])],
        fixed_steps=500_000,
    ),
}
