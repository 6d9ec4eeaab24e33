"""Coverage-guided garbage for everything that reads a peer's bytes, or those of a client of the HTTP API.

    python -m tests.fuzz.fuzz_bytes -runs=100000          libFuzzer's flags
    python -m tests.fuzz.fuzz_bytes -max_total_time=300

The first byte chooses the reader. Whatever comes out other than the protocol's own error is a finding.
"""

import logging
import sys
import zlib
from collections.abc import Callable
from random import Random

import atheris

with atheris.instrument_imports(
    include=["mesh", "overlay", "sleeve", "dns", "ipam", "fastdp.esp", "weave_py.api", "weave_py.view"]
):
    from dns.authoritative import Answers
    from dns.gossip_wire import Family, decode
    from dns.message import MessageError, parse_query
    from dns.table import NameTable
    from dns.upstream_reply import parse_reply
    from fastdp.esp import BodyError, unpack_body
    from ipam import wire
    from ipam.merge import merge
    from ipam.ranges import Subnet
    from ipam.ring import Ring, RingError
    from mesh import gob
    from mesh.crypto import Opener
    from mesh.errors import ProtocolError
    from mesh.features import FEATURE_MAP, parse_features
    from mesh.handshake import FrameCodec, GobStreamCodec, Handshake
    from mesh.key_renewal import KeyRenewal
    from mesh.messages import decode_gossip, decode_gossip_unicast
    from mesh.names import PeerName
    from mesh.password_rotation import PasswordRotation, decode_change
    from mesh.replication import Updates
    from mesh.topology import Topology
    from overlay.bindings import BindingTable
    from overlay.bindings_wire import BindingCodec
    from overlay.frames import ipv4_header
    from overlay.icmp import frag_needed, packet_too_big
    from sleeve.datagram import DatagramError, PlainSession, SealedSession, decode_frames
    from sleeve.fragment import fragment
    from tests.mesh.sim import Network
    from weave_py.api.gate import Gate
    from weave_py.api.http import HttpError, Request, Response, Routes
    from weave_py.api.template import TemplateError
    from weave_py.api.template_fill import ExecutionError, render
    from weave_py.router.agreement import decode as decode_digests
    from weave_py.router.agreement import decode_unicast as decode_digests_query
    from weave_py.view.codec import ViewCodec
    from weave_py.view.entries import Entries

_REPORT = {"Version": "1", "Router": {"Peers": [{"Name": "a", "UID": 5, "Connections": None}] * 3, "Name": "a"}}


def _introduce(data: bytes, password: bool, version: int) -> None:
    machine = Handshake(
        outbound=bool(data[:1] > b"\x80"),
        name=PeerName(1),
        nickname="fuzzed",
        uid=1,
        conn_id=1,
        short_id=1,
        trusted=False,
        extra={},
        passwords=(b"p",) if password else (),
        max_version=version,
        key_seed=bytes(32),
    )
    machine.receive(b"weave\x01\x02" + data, 0.0)


def _gob(data: bytes) -> None:
    decoder = gob.Decoder(data)
    while not decoder.at_end():
        kind, value = decoder.next_any()
        del kind, value


def _topology(data: bytes) -> None:
    topology = Topology(PeerName(1), "us", 9, rng=Random(1))
    topology.merge(data)
    topology.collect()
    for _ in topology.encode_full(1 << 20):
        pass


def _frames(data: bytes) -> None:
    for session in (PlainSession(PeerName(1)), SealedSession(PeerName(1), bytes(32), outbound=True)):
        body = session.open(data)
        for _, _, frame in decode_frames(body or b""):
            ipv4_header(frame)
            frag_needed(frame, 1400)
            packet_too_big(frame, 1400)
            fragment(frame, 576)


def _names(data: bytes) -> None:
    for family in Family:
        table = NameTable(PeerName(1), "weave.local.", lambda name: name < 9, lambda name, address: None)
        table.receive(decode(family, data).entries, 1_700_000_000)
        table.entries()


def _query(data: bytes) -> None:
    answers = Answers("weave.local.", 1, Random(1), lambda name: None)
    tables = [NameTable(PeerName(1), "weave.local.", lambda name: True, lambda *what: None) for _ in range(2)]
    answers.serve(*tables)
    tables[0].add("web.weave.local", "c", 1)
    quick = answers.quick(data)
    query = parse_query(data)
    if query is not None:
        full = answers.answer(query, False)
        for spot in (quick, answers.quick(data)):
            assert spot is None or spot == full


def _reply(data: bytes) -> None:
    query = parse_query(b"\x12\x34\1\0\0\1\0\0\0\0\0\0\1a\0\0\1\0\1")
    assert query is not None
    reply = parse_reply(data[:12] + query.question + data[12:], 19) if len(data) >= 12 else None
    assert reply is None or len(reply.for_client(query, False, 9)) <= 512


def _addresses(data: bytes) -> None:
    universe = Subnet.parse("10.32.0.0/12")
    ours = Ring(universe).seeded([PeerName(1), PeerName(2)])
    used = universe.start + 5
    copy = wire.decode_state(data).ring
    if copy is not None:
        merged = merge(ours, copy, PeerName(1), lambda bounds: [used] if bounds.holds(used) else [])
        merged.ring.check()
        assert merged.ring.owner(used) == PeerName(1)
    wire.decode_request(data)


def _renewal(data: bytes) -> None:
    for outbound in (False, True):
        machine = KeyRenewal(bytes(32), outbound=outbound, entropy=lambda size: b"\1" * size, now=0.0)
        machine.offer()
        machine.received(data[:32], 0.0)
        machine.received(data[32:], 0.0)


async def _nothing(request: Request) -> Response:
    return Response()


def _request(data: bytes) -> None:
    """Three lines: a target, a host, a type; then a body."""
    target, host, kind, body = (data.split(b"\n", 3) + [b""] * 3)[:4]
    headers = {"host": host.decode("latin-1"), "origin": host.decode("latin-1"), "content-type": kind.decode("latin-1")}
    request = Request("POST", target.decode("latin-1"), headers, body)
    request.query()
    request.form()
    gate: Gate[int] = Gate()
    routes = Routes()
    routes.add("POST", "/ip/{ident}/{ip}", _nothing)
    for check in (lambda: gate.check_browser(headers), lambda: routes.find(request)):
        try:
            check()
        except HttpError as error:
            Response(str(error), error.status).encode(version="1.1", keep=True, bodiless=False)


def _member(data: bytes) -> None:
    """What an admitted peer says: a tag, two bytes with the size, and the payload, again and again."""
    network = Network(1)
    one, two = (network.add(number, passwords=(b"p",)) for number in (1, 2))
    rotation = PasswordRotation(one.router, lambda passwords: None, lambda size: b"\1" * size)
    rotation.start(one.router.open_channel(rotation.CHANNEL, rotation))
    two.connect([one])
    network.clock.run(1)
    link = two.router.connections[PeerName(1)]
    while data:
        end = 3 + int.from_bytes(data[1:3], "big")
        link.send(data[0], data[3:end])
        data = data[end:]
    network.clock.run(5)
    one.router.status(str)


def _view(data: bytes) -> None:
    codec, entries = ViewCodec(PeerName(1)), Entries(PeerName(1), 1, float)
    for message in (b"\1" + zlib.compress(data), data):
        decoded = codec.decode(PeerName(2), message)
        for update in decoded.updates if isinstance(decoded, Updates) else ():
            entries.apply(update)
            entries.whole(update.version.origin)
        if decoded is not None:
            assert codec.decode(PeerName(2), codec.encode(decoded)) is not None


def _bindings(data: bytes) -> None:
    table, codec = BindingTable(PeerName(1)), BindingCodec()
    message = codec.decode(PeerName(2), data)
    updates = message.updates if isinstance(message, Updates) else []
    for update in updates:
        table.apply(update)
    assert codec.decode(PeerName(2), codec.encode(Updates(updates))) == Updates(updates)
    for origin in {update.version.origin for update in updates}:
        table.drop(origin)
    assert len(table) == 0


def _template(data: bytes) -> None:
    assert len(render(data.decode(errors="replace"), _REPORT)) < 2 << 20


READERS: list[Callable[[bytes], object]] = [
    lambda data: _introduce(data, password=False, version=2),
    lambda data: _introduce(data, password=True, version=2),
    lambda data: _introduce(data, password=False, version=1),
    lambda data: _introduce(data, password=True, version=1),
    lambda data: parse_features(gob.decode(data, FEATURE_MAP)),
    _gob,
    FrameCodec(None, None).feed,
    GobStreamCodec(None, None).feed,
    FrameCodec(None, Opener(bytes(32), sender_is_dialer=True)).feed,
    decode_gossip,
    decode_gossip_unicast,
    _topology,
    _frames,
    _names,
    _query,
    _reply,
    _addresses,
    decode_change,
    _renewal,
    _request,
    _template,
    unpack_body,
    decode_digests,
    decode_digests_query,
    _view,
    _member,
    _bindings,
]


_REFUSALS = (
    ProtocolError,
    DatagramError,
    MessageError,
    RingError,
    BodyError,
    HttpError,
    TemplateError,
    ExecutionError,
)


def one_input(data: bytes) -> None:
    """What the fuzzer calls."""
    if not data:
        return
    try:
        READERS[data[0] % len(READERS)](data[1:])
    except _REFUSALS:
        return


def main() -> None:
    """Run until a finding, or for as long as the flags say."""
    logging.disable()
    atheris.Setup(sys.argv, one_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
