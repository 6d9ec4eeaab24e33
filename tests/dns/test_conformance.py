"""The server's replies to unusual and malformed queries, and their cost."""

import shutil
import struct
import subprocess
from asyncio import to_thread

import pytest
from dnslib import QTYPE, RCODE, DNSRecord

from dns.entries import NameEntry
from dns.gossip_wire import NameFamily, NamesMessage, decode, encode
from dns.message import MAX_QUERY_BYTES, MessageError, parse_query
from dns.upstream_response import parse_response
from mesh.base.names import PeerName
from tests.dns.messages import make_query, send_query
from tests.dns.names import NOW, Node, serving
from tests.steps import count_steps
from tests.weave_py.router.daemon import test_services as http

WEB = b"\x03web\x05weave\x05local\0"
WEB_A = WEB + b"\0\1\0\1"
ADDRESS_RECORD = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4\1\2\3\4"


def message(counts: tuple[int, int, int, int], body: bytes, flags: int = 0x0100) -> bytes:
    return struct.pack(">6H", 0x1234, flags, *counts) + body


def opt(options: bytes = b"", *, version: int = 0, flags: int = 0, owner: bytes = b"\0") -> bytes:
    return owner + struct.pack(">HHBBHH", 41, 1232, 0, version, flags, len(options)) + options


def chained(count: int, tail: bytes, start: int) -> bytes:
    """Questions or records from offset `start` on; each name is a label and a pointer to the one before."""
    size = 4 + len(tail)
    targets = [12, *(min(start + number * size, 0x3FF0 // size * size + start % size) for number in range(count - 1))]
    return b"".join(b"\1a" + (0xC000 | target).to_bytes(2, "big") + tail for target in targets)


async def resolve(node: Node, name: str, rtype: str = "A") -> tuple[str, int, list[str]]:
    """Response code, AA flag and answers, which must be the same from the cache and over TCP."""
    replies = [DNSRecord.parse(await send_query(node, make_query(name, rtype), tcp)) for tcp in (False, False, True)]
    results = [(RCODE[r.header.rcode], r.header.aa, sorted(str(rr.rdata) for rr in r.rr)) for r in replies]
    assert results[0] == results[1] == results[2]
    return results[0]


@pytest.mark.parametrize("count", [10, 150, 800, 8000])
def test_cost_of_a_query_with_chained_pointers_is_linear(count: int) -> None:
    query = message((count + 1, 0, 0, 0), WEB_A + chained(count, b"\0\1\0\1", 12 + len(WEB_A)))

    def parse() -> None:
        if len(query) > MAX_QUERY_BYTES:
            with pytest.raises(MessageError):
                parse_query(query)
        else:
            assert parse_query(query) is not None

    count_steps(parse, limit=500 + 3 * min(len(query), MAX_QUERY_BYTES))


@pytest.mark.parametrize("count", [100, 4000])
def test_cost_of_a_reply_with_chained_pointers_is_linear(count: int) -> None:
    start = 12 + len(WEB_A)
    records = chained(count, struct.pack(">HHIH", 16, 1, 60, 0), start)
    reply = message((1, count, 0, 2), WEB_A + records + opt() + ADDRESS_RECORD, 0x8180)
    count_steps(lambda: parse_response(reply, start), limit=3 * len(reply))
    assert parse_response(reply, start).counts == (count, 0, 0)


# Query; then response code, number of answers, and whether the reply has an OPT record.
QUERIES = {
    "no question": (message((0, 0, 0, 0), b""), 1, 0, False),
    "only a cookie": (message((0, 0, 0, 1), opt(b"\0\x0a\0\x08" + bytes(8))), 1, 0, True),
    "two questions": (message((2, 0, 0, 1), WEB_A + b"\xc0\x0c\0\1\0\1" + opt()), 1, 0, True),
    "missing question": (message((1, 0, 0, 0), b""), 1, 0, False),
    "missing class": (message((1, 0, 0, 0), WEB_A[:-1]), 1, 0, False),
    "missing records": (message((1, 65535, 65535, 65535), WEB_A), 1, 0, False),
    "pointer to itself": (message((1, 0, 0, 0), b"\xc0\x0c\0\1\0\1"), 1, 0, False),
    "extended label": (message((1, 0, 0, 0), b"\x41\x08a\0\0\1\0\1"), 1, 0, False),
    "name of 257 bytes": (message((1, 0, 0, 0), (b"\x3f" + b"a" * 63) * 4 + b"\0\0\1\0\1"), 1, 0, False),
    "too large": (message((1, 0, 0, 1), WEB_A + opt(b"\0\x0c\x07\xd0" + bytes(2000))), 1, 0, False),
    "trailing bytes": (message((1, 0, 0, 0), WEB_A + b"junk"), 0, 1, False),
    "reserved flag": (message((1, 0, 0, 0), WEB_A, 0x0140), 0, 1, False),
    "records around OPT": (message((1, 1, 0, 2), WEB_A + ADDRESS_RECORD + opt() + ADDRESS_RECORD), 0, 1, True),
    "unknown option and flag": (message((1, 0, 0, 1), WEB_A + opt(b"\0\x64\0\1x", flags=0x40)), 0, 1, True),
    "option beyond OPT": (message((1, 0, 0, 1), WEB_A + opt(b"\0\x64\0\x09x")), 1, 0, True),
    "two OPT records": (message((1, 0, 0, 2), WEB_A + opt() + opt()), 1, 0, True),
    "OPT with a name": (message((1, 0, 0, 1), WEB_A + opt(owner=b"\1a\0")), 1, 0, True),
    "OPT as an answer": (message((1, 1, 0, 0), WEB_A + opt()), 1, 0, True),
    "type OPT": (message((1, 0, 0, 0), WEB + b"\0\x29\0\1"), 1, 0, False),
    "EDNS version 1": (message((1, 0, 0, 1), WEB_A + opt(b"\xff", version=1)), 16, 0, True),
    "class ANY": (message((1, 0, 0, 0), WEB + b"\0\1\0\xff"), 0, 1, False),
    "class CH": (message((1, 0, 0, 0), WEB + b"\0\1\0\3"), 5, 0, False),
    "AXFR": (message((1, 0, 0, 0), WEB[4:] + b"\0\xfc\0\1"), 5, 0, False),
    "IXFR of another zone": (message((1, 0, 0, 0), b"\3org\0\0\xfb\0\1"), 5, 0, False),
    "UPDATE": (message((1, 0, 1, 0), WEB[4:] + b"\0\6\0\1" + ADDRESS_RECORD, 5 << 11), 4, 0, False),
    "unknown opcode and format": (message((7, 0, 0, 0), b"\xff", 15 << 11), 4, 0, False),
    "label that is not UTF-8": (message((1, 0, 0, 0), b"\3\xff\0." + WEB_A[4:]), 3, 0, False),
}


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
@pytest.mark.parametrize("case", QUERIES)
async def test_unusual_query_gets_its_response_code(case: str, tcp: bool) -> None:
    query, rcode, answers, has_opt = QUERIES[case]
    async with serving() as node:
        node.service.add("web.weave.local", "c1", "10.32.0.1")
        assert await resolve(node, "web.weave.local") == ("NOERROR", 1, ["10.32.0.1"])
        raw = await send_query(node, query, tcp)
    _, flags, _, count, _, additional = struct.unpack_from(">6H", raw)
    assert (raw[:2], flags & 0xF840) == (query[:2], 0x8000 | query[2] << 8 & 0x7800)
    assert (flags & 15 | (raw[-6] << 4 if additional else 0), count, additional) == (rcode, answers, has_opt)


async def test_name_with_names_below_it_exists_until_the_last_is_removed() -> None:
    async with serving() as node:
        for name in ("db.eu.prod", "web.prod"):
            node.service.add(f"{name}.weave.local", name, "10.32.0.1")
        for ended, existing in (("", {"prod", "eu.prod"}), ("db.eu.prod", {"prod"}), ("web.prod", set())):
            node.service.container_died(ended)
            for name in ("prod", "eu.prod", "rod"):
                assert await resolve(node, f"{name}.weave.local") == (RCODE[0 if name in existing else 3], 1, [])


@pytest.mark.parametrize(("name", "rtype"), [("1.0.32.10", "ANY"), ("01.0.032.10", "PTR"), ("1.0.32.10", "PTR")])
async def test_reverse_answer_ends_with_its_name(name: str, rtype: str) -> None:
    async with serving() as node:
        node.service.add("web.weave.local", "c1", "10.32.0.1")
        assert await resolve(node, f"{name}.in-addr.arpa", rtype) == ("NOERROR", 1, ["web.weave.local."])
        node.service.container_died("c1")
        assert await resolve(node, f"{name}.in-addr.arpa", rtype) == ("SERVFAIL", 0, [])


@pytest.mark.parametrize("label", ["\udcff", "a\x1b[2J", "a" * 300])
async def test_name_that_peers_would_refuse_is_not_registered(label: str) -> None:
    node = Node(1)
    assert not node.service.add(f"{label}.weave.local", "c1", "10.32.0.1")
    assert not node.service.add("web.weave.local", label, "10.32.0.1")
    assert (node.names(), await node.take_broadcasts()) == ([], [])


async def test_malformed_names_of_a_peer_do_not_affect_other_names() -> None:
    async with serving() as node:
        node.service.add("web.weave.local", "c1", "10.32.0.1")
        assert await resolve(node, "web.weave.local", "TXT") == ("NOERROR", 1, [])
        hostnames = ["\udcff.weave.local.", "web.weave.local", "", ".", "a..weave.local.", "a" * 64 + ".weave.local."]
        entries = sorted(NameEntry(hostname, PeerName(2), "c2", 0x0A200001) for hostname in hostnames)
        node.service.on_broadcast(PeerName(2), encode(NameFamily.V4, NamesMessage(NOW, entries)))
        assert node.service.report()["Counts"]["names-refused"] == 1
        assert await resolve(node, "web.weave.local") == ("NOERROR", 1, ["10.32.0.1"])
        assert await resolve(node, "1.0.32.10.in-addr.arpa", "PTR") == ("NOERROR", 1, ["web.weave.local."])


async def test_own_name_that_returns_with_the_highest_version_can_still_be_sent() -> None:
    node = Node(1)
    node.service.add("web.weave.local", "c1", "10.32.0.1")
    forged = [NameEntry(f"{name}.weave.local.", PeerName(1), "c1", 0x0A200001, 2**63 - 1) for name in ("db", "web")]
    node.service.on_broadcast(PeerName(2), encode(NameFamily.V4, NamesMessage(NOW, forged)))
    whole = node.service.gossip()
    assert isinstance(whole, bytes)
    assert [entry.hostname for entry in decode(NameFamily.V4, whole).entries] == ["web.weave.local."]
    assert all(decode(NameFamily.V4, message).entries for message in await node.take_broadcasts())


@pytest.mark.parametrize("target", ["c1/10.32.0.1?fqdn=%ff.weave.local", "%ff/10.32.0.1?fqdn=a.weave.local"])
async def test_api_refuses_bytes_that_are_not_utf8(target: str) -> None:
    node = Node(1)
    async with http.served(names=node.service) as address:
        status, text = await http.ask(address, "PUT", f"/name/{target}")
    assert (status, node.names()) == ("400 Bad Request", [])
    assert "printable characters in UTF-8" in text


async def test_address_that_is_registered_twice_is_answered_once() -> None:
    async with serving() as node:
        for container in ("c1", "c2"):
            node.service.add("web.weave.local", container, "10.32.0.1")
        assert await resolve(node, "web.weave.local") == ("NOERROR", 1, ["10.32.0.1"])
        assert DNSRecord.parse(await send_query(node, make_query("web.weave.local", "DS"))).auth[0].rtype == QTYPE.SOA


@pytest.mark.skipif(shutil.which("dig") is None, reason="no dig: apt-get install bind9-dnsutils")
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("web.weave.local", ["status: NOERROR", "10.32.0.1"]),
        ("+tcp +padding=468 +nsid +subnet=10.0.0.0/8 +ednsopt=100 web.weave.local", ["status: NOERROR", "10.32.0.1"]),
        ("none.weave.local", ["status: NXDOMAIN", "qr aa rd ra"]),
        ("+edns=1 +noednsnegotiation web.weave.local", ["status: BADVERS", "version: 0"]),
        ("+opcode=update weave.local SOA", ["status: NOTIMP"]),
        ("+header-only", ["status: FORMERR"]),
    ],
)
async def test_dig_accepts_the_reply(words: str, expected: list[str]) -> None:
    async with serving() as node:
        node.service.add("web.weave.local", "c1", "10.32.0.1")
        assert node.service.address is not None
        command = ["dig", "-r", "@127.0.0.1", "-p", str(node.service.address[1]), "+timeout=60", *words.split()]
        output = await to_thread(subprocess.check_output, command, text=True)
    assert all(text in output for text in expected) and "malformed" not in output, output
