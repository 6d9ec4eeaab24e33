"""Answers of the server: equal to Weave Net's, except for intended improvements."""

import asyncio
import socket
from functools import partial
from ipaddress import ip_address, ip_network
from random import Random
from typing import Any

import pytest
from dnslib import QTYPE, RCODE, DNSRecord

from dns.authoritative import NotAuthoritative, Zone
from dns.entries import NameEntry
from dns.interfaces import HOST_CONTAINER
from dns.message import parse_query
from dns.reachability import make_scope
from dns.settings import NameSettings
from dns.table import NameTable
from mesh.base.names import PeerName
from tests.dns.messages import LOOPS, Run, make_query, send_query, texts
from tests.dns.names import Node, cases, serving

RECORDS = [("one.weave.local", "10.32.0.1"), ("MiXed.weave.local", "10.32.0.2"), ("sub.zone.weave.local", "10.32.0.3")]
RECORDS += [("weave.local", "10.32.0.4"), *(("three.weave.local", f"10.32.1.{n}") for n in (1, 2, 3))]
RECORDS += [("many.weave.local", f"10.33.0.{n}") for n in range(1, 121)]
# Answers to these are better than the reference's (the apex has an SOA and a server; RFC 8482).
BETTER = {"soa_apex": 1, "ns_apex": 1, "any_existing": 1}
# The reference ignores class and opcode, and has other errors for a wrong number of questions (RFC 9619).
REJECTED = {"class_chaos": "REFUSED", "opcode_notify": "NOTIMP", "two_questions": "FORMERR", "no_question": "FORMERR"}


def register(node: Node) -> None:
    """The records of dns_answers.json."""
    for name, address in RECORDS:
        assert node.service.add(name, "c1", address)
    node.service.add("gone.weave.local", "c1", "10.32.0.9")
    node.service.delete(hostname="gone.weave.local")


@pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in cases("dns_answers.json")])
async def test_responses_match_those_recorded_from_weave_net(case: dict[str, Any]) -> None:
    async with serving() as node:
        register(node)
        query = bytes.fromhex(case["query_hex"])
        for _ in range(2):
            # The second time it may come from what was kept of the first.
            check(case, query, await send_query(node, query, case["transport"] == "tcp"))


def check(case: dict[str, Any], query: bytes, raw: bytes) -> None:
    """One answer against the reference's."""
    reply = DNSRecord.parse(raw)
    header = reply.header
    assert (header.qr, header.opcode, header.id) == (1, query[2] >> 3 & 15, 0x1234)
    if case["name"] in REJECTED:
        assert (RCODE[header.rcode], header.aa, reply.rr) == (REJECTED[case["name"]], 0, [])
        return
    ours = str(reply.q.qname).lower().endswith("weave.local.")
    # The reference forwards DS queries for all its names; only the domain's own DS record belongs to the parent.
    assert RCODE[header.rcode] == ("NOERROR" if case["name"] == "ds_query_goes_to_parent" else case["rcode"])
    # The reference's NXDOMAIN lacks AA.
    assert (header.aa, header.ra, header.rd) == (case["aa"] or ours, case["ra"], case["rd"])
    answers = sorted(" ".join(str(rr).split()) for rr in reply.rr)
    limit = 65535 if case["transport"] == "tcp" else min(max(512, edns_size(query)), 1232)
    assert len(raw) <= limit
    if case["name"].startswith("a_many"):
        # All that fits, which compressed is more than the reference's; none twice.
        assert bool(header.tc) == (len(answers) < 120)
        assert min(case["answer_count"], 70) <= len(answers) == len(set(answers))
        assert len(answers) == 120 or len(raw) + 16 > limit
    else:
        assert len(answers) == BETTER.get(case["name"], case["answer_count"])
        if case["name"] not in BETTER:
            assert answers == case["answers_sorted"]
        assert not header.tc
    if reply.questions:
        assert str(reply.q.qname) == str(DNSRecord.parse(query).q.qname)
    # OPT is answered with OPT (RFC 6891), and only so.
    assert [rr.rtype for rr in reply.ar] == [QTYPE.OPT] * (query[11] > 0)
    # A negative response in our own zone has a TTL (RFC 2308).
    negative = ours and not answers
    assert [rr.rtype for rr in reply.auth] == [QTYPE.SOA] * negative


def edns_size(query: bytes) -> int:
    return next((rr.rclass for rr in DNSRecord.parse(query).ar if rr.rtype == QTYPE.OPT), 0)


async def test_addresses_of_a_name_are_shuffled() -> None:
    async with serving() as node:
        register(node)
        first = set()
        for _ in range(60):
            reply = DNSRecord.parse(await send_query(node, make_query("three.weave.local")))
            first.add(str(reply.rr[0].rdata))
        assert first == {"10.32.1.1", "10.32.1.2", "10.32.1.3"}


async def test_cached_response_is_invalidated_when_its_name_changes() -> None:
    async with serving() as node:

        async def addresses(name: str) -> list[str]:
            return sorted(str(rr.rdata) for rr in DNSRecord.parse(await send_query(node, make_query(name))).rr)

        for name in ("web.weave.local", "web", "WEB.weave.LOCAL"):
            assert await addresses(name) == []
            node.service.add("web.weave.local", "c1", "10.32.0.1")
            assert await addresses(name) == ["10.32.0.1"]
            node.service.add("Web.weave.local", "c2", "10.32.0.2")
            assert await addresses(name) == ["10.32.0.1", "10.32.0.2"]
            node.service.container_died("c1")
            assert await addresses(name) == ["10.32.0.2"]
            node.service.delete(address="10.32.0.2")
            assert await addresses(name) == []


async def test_ipv6_names_resolve_forward_and_in_reverse() -> None:
    async with serving() as node:
        node.service.add("six.weave.local", "c1", "fd00::1")
        node.service.add("both.weave.local", "c1", "fd00::2")
        node.service.add("both.weave.local", "c1", "10.32.0.1")
        six = DNSRecord.parse(await send_query(node, make_query("six.weave.local", "AAAA")))
        assert [str(rr.rdata) for rr in six.rr] == ["fd00::1"]
        none = DNSRecord.parse(await send_query(node, make_query("six.weave.local", "A")))
        assert (RCODE[none.header.rcode], none.rr) == ("NOERROR", [])
        for rtype, text in (("A", "10.32.0.1"), ("AAAA", "fd00::2")):
            both = DNSRecord.parse(await send_query(node, make_query("both.weave.local", rtype)))
            assert [str(rr.rdata) for rr in both.rr] == [text]
        reverse = "1." + "0." * 27 + "0.0.d.f.ip6.arpa"
        ptr = DNSRecord.parse(await send_query(node, make_query(reverse, "PTR")))
        assert [str(rr.rdata) for rr in ptr.rr] == ["six.weave.local."]


async def test_negative_response_names_the_zone_in_the_case_of_the_query() -> None:
    async with serving() as node:
        reply = DNSRecord.parse(await send_query(node, make_query("nope.weave.local")))
        (soa,) = reply.auth
        assert (str(soa.rname), soa.ttl, soa.rdata.times[4]) == ("weave.local.", 1, 1)
        assert str(soa.rdata.mname) == "ns.weave.local."


async def test_unknown_edns_version_gets_badvers() -> None:
    async with serving() as node:
        reply = DNSRecord.parse(await send_query(node, make_query("one.weave.local", udp_len=4096, version=1)))
        (opt,) = reply.ar
        assert (reply.header.rcode | opt.ttl >> 24 << 4, opt.ttl >> 16 & 255) == (16, 0)


async def several_on_one_connection() -> None:
    async with serving() as node:
        register(node)
        assert node.service.address is not None
        reader, writer = await asyncio.open_connection(*node.service.address)
        query = make_query("one.weave.local")
        for _ in range(200):
            writer.write(len(query).to_bytes(2, "big") + query)
        received = await asyncio.wait_for(reader.read(-1), 120)
        writer.close()
        size = int.from_bytes(received[:2], "big") + 2
        assert len(received) == 128 * size


async def many_connections() -> None:
    async with serving() as node:
        register(node)
        assert node.service.address is not None
        made = [await asyncio.open_connection(*node.service.address) for _ in range(80)]
        try:
            assert await asyncio.wait_for(made[-1][0].read(1), 120) == b""
        except ConnectionResetError:
            pass
        finally:
            for _, writer in made:
                writer.close()
        assert node.service.counts["connections-refused"] == 16


async def a_client_that_does_not_read() -> None:
    async with serving() as node:
        register(node)
        assert node.service.address is not None
        sock = socket.create_connection(node.service.address)
        query = make_query("many.weave.local")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        for _ in range(120):
            sock.sendall(len(query).to_bytes(2, "big") + query)
        # Others are served meanwhile.
        assert DNSRecord.parse(await send_query(node, make_query("one.weave.local"), True)).rr
        sock.close()


@pytest.mark.parametrize("run", LOOPS)
def test_tcp_connection_serves_queries_up_to_its_limit(run: Run) -> None:
    run(several_on_one_connection())


@pytest.mark.parametrize("run", LOOPS)
def test_tcp_connections_of_one_client_are_limited(run: Run) -> None:
    run(many_connections())


@pytest.mark.parametrize("run", LOOPS)
def test_tcp_client_that_does_not_read_does_not_block_others(run: Run) -> None:
    run(a_client_that_does_not_read())


async def test_wildcard_socket_responds_from_the_queried_address() -> None:
    async with serving(host="0.0.0.0") as node:
        register(node)
        assert node.service.address is not None
        node.service.address = ("127.0.0.7", node.service.address[1])
        for _ in range(2):
            assert DNSRecord.parse(await send_query(node, make_query("one.weave.local"))).rr


@pytest.mark.parametrize("host", ["::1", "::"])
async def test_server_on_an_ipv6_address_responds(host: str) -> None:
    async with serving(host=host) as node:
        register(node)
        assert node.service.address is not None
        node.service.address = ("::1", node.service.address[1])
        for name, count in (("one.weave.local", 1), ("none.weave.local", 0), ("many.weave.local", 29)):
            for _ in range(2):
                assert len(DNSRecord.parse(await send_query(node, make_query(name))).rr) == count


async def test_burst_of_mixed_queries_is_answered() -> None:
    """Each gets its own answer, whether on the spot or not."""
    async with serving() as node:
        register(node)
        names = ["one.weave.local", "none.weave.local", "three.weave.local", "many.weave.local", "one", "a.example.com"]
        sockets = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(3)]
        expected: list[dict[int, str]] = [{}, {}, {}]
        for number in range(300):
            name = names[number % len(names)]
            query = DNSRecord.question(name)
            query.header.id = number
            sockets[number % 3].sendto(bytes(query.pack()), node.service.address or ("", 0))
            expected[number % 3][number] = name + "."
        for sock, wanted in zip(sockets, expected, strict=True):
            sock.setblocking(False)
            while wanted:
                reply = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(sock, 2000), 120)
                parsed = DNSRecord.parse(reply)
                assert str(parsed.q.qname) == wanted.pop(parsed.header.id)
            sock.close()


@pytest.mark.parametrize("length", [20, 100, 180])
async def test_names_in_a_long_domain_are_answered(length: int) -> None:
    """Its SOA record may be too large for a datagram."""
    domain = ".".join("d" * 40 for _ in range(length // 40 + 1))[:length].rstrip(".") + "."
    async with serving(NameSettings(domain=domain)) as node:
        node.service.add(f"web.{domain}", "c1", "10.32.0.1")
        for name, count in (("web", 1), ("n" * 50, 0)):
            for _ in range(2):
                raw = await send_query(node, make_query(f"{name}.{domain}"))
                assert len(raw) <= 512
                assert len(DNSRecord.parse(raw).rr) == count


async def test_fast_path_ignores_a_name_with_an_early_root_label() -> None:
    """These only resemble a name of ours; the response cache treats them as the full parser does."""
    async with serving() as node:
        junk = b"\x03sub\0\0\0\0\0\0\0\0\0\x04zone\x05weave\x05local\0\0\1\0\1"
        query = b"\x12\x34\1\0\0\1\0\0\0\0\0\0" + junk
        assert node.service.zone.try_fast_path(query) is None
        assert (await send_query(node, query))[12:].startswith(b"\x03sub\0")


NAME = "a.weave.local"


class Site:
    """A zone in which NAME has these addresses."""

    def __init__(self, *addresses: str) -> None:
        self.zone = Zone("weave.local.", 1, Random(1))
        self.tables = {
            version: NameTable(PeerName(1), "weave.local.", bool, partial(self.zone.invalidate, size=size))
            for version, size in ((4, 4), (6, 16))
        }
        self.zone.set_tables(*self.tables.values())
        for address in addresses:
            self.add(address)

    def add(self, text: str) -> None:
        self.tables[ip_address(text).version].add(NAME, "c1", int(ip_address(text)))

    def respond(self, query: bytes) -> bytes | NotAuthoritative:
        return self.zone.try_fast_path(query) or self.zone.answer(parse_query(query), tcp=False)

    def look_up(self, rtype: str) -> DNSRecord:
        return DNSRecord.parse(self.respond(make_query(NAME, rtype)))


@pytest.mark.parametrize(("rtype", "answered"), [("ANY", ["AAAA"]), ("A", []), ("MX", []), ("NS", []), ("SOA", [])])
def test_name_with_only_an_ipv6_address_has_no_other_records(rtype: str, answered: list[str]) -> None:
    assert [QTYPE[record.rtype] for record in Site("fd00::1").look_up(rtype).rr] == answered


def test_any_query_gets_only_the_addresses_in_the_networks_of_the_client() -> None:
    site = Site("10.32.0.1", "10.40.0.1")
    site.zone.get_scope = lambda client: make_scope([ip_network("10.40.0.0/24")])
    assert texts(site.look_up("ANY")) == ["10.40.0.1"]


@pytest.mark.parametrize("rtype", ["A", "ANY"])
def test_repeated_query_shows_an_added_address(rtype: str) -> None:
    site = Site("10.32.0.1")
    site.look_up(rtype)
    site.add("10.32.0.2")
    assert sorted(texts(site.look_up(rtype))) == ["10.32.0.1", "10.32.0.2"]


@pytest.mark.parametrize(("address", "rtype"), [("10.32.0.1", "A"), ("fd00::1", "AAAA")])
@pytest.mark.parametrize("reverse", [False, True])
def test_response_is_cached_until_its_name_is_deleted(address: str, rtype: str, reverse: bool) -> None:
    site = Site(address)
    query = make_query(ip_address(address).reverse_pointer, "PTR") if reverse else make_query(NAME, rtype)
    response = site.respond(query)
    assert site.zone.try_fast_path(query) == response
    site.tables[ip_address(address).version].delete(1000)
    assert site.zone.try_fast_path(query) != response


def test_name_of_a_peer_without_the_final_dot_leaves_cached_responses_alone() -> None:
    site, query = Site("10.32.0.1"), make_query(NAME)
    response = site.respond(query)
    assert site.tables[4].receive([NameEntry(NAME, PeerName(2), "c2", 2)], 1000).updates
    assert site.zone.try_fast_path(query) == response


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("+1.0.32.10.in-addr.arpa", id="sign"),
        pytest.param("0001.0.32.10.in-addr.arpa", id="four digits"),
        pytest.param("1" + ".0" * 30 + ".ip6.arpa", id="31 labels"),
        pytest.param("01" + ".0" * 31 + ".ip6.arpa", id="two digits"),
    ],
)
def test_misspelled_reverse_name_is_not_ours(name: str) -> None:
    assert isinstance(Site("10.32.0.1", "::1").respond(make_query(name, "PTR")), NotAuthoritative)


def test_reserved_name_leads_only_to_its_host_and_also_not_to_a_container_while_that_is_absent() -> None:
    site, host = Site("10.32.0.1", "fd00::1"), PeerName(2)
    reverse = make_query("1.0.32.10.in-addr.arpa", "PTR")
    entries = [(host, HOST_CONTAINER, 2), (host, "c2", 3), (PeerName(3), HOST_CONTAINER, 4)]
    site.tables[4].receive([NameEntry(f"{NAME}.".upper(), *entry) for entry in entries], 1000)
    assert len(site.look_up("A").rr) == 4 and site.look_up("AAAA").rr and isinstance(site.respond(reverse), bytes)
    for table in site.tables.values():
        table.reserve_names({f"{NAME}.": {host}})
    assert texts(site.look_up("A")) == ["0.0.0.2"] and not site.look_up("AAAA").rr
    assert len(site.tables[4].list_hidden()) == 3
    response = site.respond(reverse)
    assert isinstance(response, NotAuthoritative) or not DNSRecord.parse(response).rr
    site.tables[4].peer_gone(host)
    assert RCODE[site.look_up("A").header.rcode] == "NXDOMAIN"
    site.tables[4].reserve_names({})
    assert sorted(texts(site.look_up("A"))) == ["0.0.0.4", "10.32.0.1"]
