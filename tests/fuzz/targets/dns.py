"""Fuzz targets for DNS queries, upstream replies and the gossip of names."""

import json
from random import Random

from dns.authoritative import Answers
from dns.gossip_wire import Family, decode
from dns.message import MessageError, parse_query
from dns.table import NameTable
from dns.upstream_reply import parse_reply
from mesh.names import PeerName
from tests.fuzz.target import Target
from tests.vectors import ROOT as VECTORS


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


_GOSSIP = json.loads((VECTORS / "dns" / "gossip_messages.json").read_text())["gossip"]
_CASES = json.loads((VECTORS / "dns" / "dns_answers.json").read_text())["cases"]
_MESSAGES = [bytes.fromhex(case[key]) for case in _CASES for key in ("query_hex", "response_hex")]

TARGETS = {
    "gossip": Target(_names, seeds=[bytes.fromhex(message["payload_hex"]) for message in _GOSSIP[:5]]),
    "query": Target(_query, (MessageError,), _MESSAGES),
    "reply": Target(_reply, (MessageError,), _MESSAGES),
}
