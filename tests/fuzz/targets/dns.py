"""Fuzz targets for DNS queries, upstream replies and the gossip of names."""

import json
import logging
from collections import Counter
from collections.abc import Callable
from functools import partial
from ipaddress import ip_network
from random import Random

from dns.authoritative import Zone, reverse_name
from dns.forwarder import QueryForwarder
from dns.gossip_wire import NameFamily
from dns.message import MessageError, Query, parse_query
from dns.names_channel import NameChannel
from dns.reachability import make_scope
from dns.resolv_conf import UpstreamServer
from dns.table import NameTable
from dns.upstream_response import parse_response
from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from tests.fuzz.target import Target
from tests.mesh.sim import Clock
from tests.vectors import ROOT as VECTORS
from weave_py.kubernetes.node.names import parse_requested_names

_HEADER = b"\x12\x34\1\0\0\1\0\0\0\0\0\0"
_SCOPE = make_scope([ip_network("10.40.0.0/24")])
_NOW = 1_700_000_000
_LOG = logging.getLogger("dns")


def _make_zone() -> tuple[Zone, NameTable, NameTable]:
    answers = Zone("weave.local.", 1, Random(1))
    v4, v6 = (
        NameTable(PeerName(1), "weave.local.", lambda name: name < 99, partial(answers.invalidate, size=size))
        for size in (4, 16)
    )
    answers.set_tables(v4, v6)
    v4.add("one.weave.local", "c", 0x0A200001)
    v6.add("sub.zone.weave.local", "c", 1)
    for address in (0x0A200002, 0x0A280002):
        v4.add("three.weave.local", "c", address)
    answers.get_scope = lambda client: _SCOPE
    return answers, v4, v6


def _parse_valid(question: bytes) -> Query:
    query = parse_query(_HEADER + question)
    assert query is not None
    return query


def _receive_gossip(data: bytes) -> None:
    """Whatever is accepted can be sent again, answered and removed."""
    answers, *tables = _make_zone()
    for family, table in zip(NameFamily, tables, strict=True):
        channel = NameChannel(family, table, lambda: _NOW, lambda call: None, _LOG)
        try:
            channel.on_gossip(data)
        except GossipError:
            continue
        channel.gossip()
        for entry in table.entries()[:4]:
            name = reverse_name(entry.address, 4 if family is NameFamily.V4 else 16)
            answers.answer(_parse_valid(name + b"\0\x0c\0\1"), False)
        for origin in {entry.origin for entry in table}:
            channel.peer_gone(origin)


def _answer_query(data: bytes) -> None:
    """The fast path agrees with the parser, and every reply fits and parses."""
    answers, _, _ = _make_zone()
    quick = answers.try_fast_path(data)
    query = parse_query(data)
    if query is not None:
        full = answers.answer(query, False)
        assert {quick, answers.try_fast_path(data)} <= {None, full}
        if isinstance(full, bytes):
            assert len(full) <= query.size_limit(False)
            parse_response(full, 12 + len(query.question))


class _Client:
    tcp = False
    address = bytes(4)

    def __init__(self) -> None:
        self.replies: list[bytes] = []

    def send(self, reply: bytes) -> None:
        self.replies.append(reply)


class _Upstream:
    def __init__(self) -> None:
        self.ports: dict[int, None] = {}
        self.connections: list[tuple[bytes, Callable[[bytes | None], None]]] = []

    def send(self, server: UpstreamServer, number: int, message: bytes) -> None:
        self.ports[number] = None

    def release(self, number: int) -> None:
        del self.ports[number]

    def query_over_tcp(self, server: UpstreamServer, message: bytes, done: Callable[[bytes | None], None]) -> None:
        self.connections.append((message, done))


def _forward_query(data: bytes) -> None:
    """Two servers send this reply by UDP and TCP. Each query gets one valid answer, and no port stays open."""
    upstream, client, clock, query = _Upstream(), _Client(), Clock(), _parse_valid(b"\1a\0\0\1\0\1")
    forwarder = QueryForwarder(
        upstream, clock, timeout=2, entropy=Random(1).randbytes, counts=Counter(), log=_LOG,
        charge=lambda client, size: None,
    )  # fmt: skip
    forwarder.set_servers([UpstreamServer("192.0.2.1"), UpstreamServer("192.0.2.2")])
    forwarder.resolve(query, client, 2)
    reply = data[2:12] + (query.question if data[5:6] == b"\1" else b"") + data[12:]
    for _ in range(4):
        for number in list(upstream.ports):
            forwarder.on_datagram(number, number.to_bytes(2, "big") + reply)
        while upstream.connections:
            message, done = upstream.connections.pop()
            done(message[:2] + reply)
    clock.run(2.5)
    forwarder.resolve(query, client, 2)
    clock.run(2.5)
    assert (len(client.replies), upstream.ports) == (2, {})
    for answer in client.replies:
        assert len(answer) <= 512
        parse_response(answer, 12 + len(query.question))


_GOSSIP = json.loads((VECTORS / "dns" / "gossip_messages.json").read_text())["gossip"]
_CASES = json.loads((VECTORS / "dns" / "dns_answers.json").read_text())["cases"]
_QUERIES = [bytes.fromhex(case["query_hex"]) for case in _CASES]
_REPLIES = [bytes.fromhex(case["response_hex"]) for case in _CASES]

TARGETS = {
    "annotation": Target(
        lambda text: parse_requested_names(text.decode(errors="replace"), "shop", "weave.local."),
        seeds=[b"db, v2.api.shop.weave.local."],
    ),
    "gossip": Target(_receive_gossip, seeds=[bytes.fromhex(message["payload_hex"]) for message in _GOSSIP[:5]]),
    "query": Target(_answer_query, (MessageError,), _QUERIES, fixed_steps=3000, steps_per_byte=20),
    "reply": Target(
        _forward_query,
        seeds=[reply[:12] + reply[reply.find(b"\0", 12) + 5 :] for reply in _REPLIES],
        fixed_steps=5000,
        steps_per_byte=40,
    ),
}
