"""Forwarded queries: server selection, retransmission, caching."""

from dataclasses import replace

import dnslib
import pytest
from dnslib import RR, DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from dns.cache import ResponseCache
from dns.forwarder import MAX_WAITING
from dns.message import (
    FORMERR,
    NOERROR,
    NXDOMAIN,
    SERVFAIL,
    MessageError,
    Query,
    build_response,
    encode_record,
    error_response,
    parse_query,
)
from dns.resolv_conf import UpstreamServer
from dns.upstream_response import failure_response, parse_response
from tests.dns.messages import make_query, make_response, texts
from tests.dns.upstreams import ONE, TWO, ForwarderHarness


def test_forwarded_query_has_our_opt_record_and_its_own_id() -> None:
    net = ForwarderHarness(ONE)
    plain, wide = net.ask(), net.ask("b.example.com", udp_len=4096, flags="do")
    for client, dnssec_ok in ((plain, 0), (wide, 0x8000)):
        server, query = net.take()
        assert server == ONE
        assert query.header.rd == 1
        (opt,) = query.ar
        assert (opt.rclass, opt.ttl & 0x8000) == (1232, dnssec_ok)
        net.receive(make_response(query, f"{query.q.qname} 60 A 10.1.2.3"))
        assert texts(client.reply) == ["10.1.2.3"]
        # The OPT that the client gets is ours, and only if it sent one.
        assert [rr.rclass for rr in client.reply.ar] == [1232] * (client is wide)


def test_next_server_is_queried_when_one_is_silent() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    assert net.asked() == [ONE]
    net.clock.run(1.3)
    assert net.asked() == [ONE, TWO]
    # The late answer of the first is as good as any.
    net.answer("a.example.com 60 A 10.1.2.3")
    assert texts(client.reply) == ["10.1.2.3"]


def test_silent_server_is_queried_last_for_a_while() -> None:
    net = ForwarderHarness(ONE, TWO)
    net.ask()
    net.clock.run(1.3)
    net.sent.pop(0)
    net.answer("a.example.com 60 A 10.1.2.3")
    net.ask("b.example.com")
    assert net.asked() == [TWO]
    net.clock.run(20)
    net.sent.clear()
    net.ask("c.example.com")
    assert net.asked() == [ONE]


@pytest.mark.parametrize("rcode", [2, 5])
def test_error_of_one_server_fails_over_to_the_next(rcode: int) -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    net.answer(rcode=rcode)
    assert net.asked() == [TWO]
    net.answer("a.example.com 60 A 10.1.2.3")
    assert texts(client.reply) == ["10.1.2.3"]


@pytest.mark.parametrize(("aa", "ra", "fails_over"), [(0, 0, True), (1, 0, False), (0, 1, False)])
@pytest.mark.parametrize("rcode", [0, 3])
def test_empty_response_fails_over_only_without_authority_and_recursion(
    rcode: int, aa: int, ra: int, fails_over: bool
) -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    response = net.take()[1].reply(aa=aa, ra=ra)
    response.header.rcode = rcode
    response.add_auth(*RR.fromZone("com 60 NS ns.example.com."))
    net.receive(bytes(response.pack()))
    assert (net.asked(), len(client.replies)) == (([TWO], 0) if fails_over else ([], 1))


def test_referral_does_not_preempt_a_slow_server() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    _, first = net.take()
    net.clock.run(1.3)
    net.receive(bytes(net.take()[1].reply(aa=0, ra=0).pack()))
    net.receive(make_response(first, "a.example.com 60 A 10.1.2.3"))
    assert texts(client.reply) == ["10.1.2.3"]


def test_referral_does_not_hide_an_earlier_failure() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    net.answer(rcode=2)
    net.receive(bytes(net.take()[1].reply(aa=0, ra=0).pack()))
    assert client.reply.header.rcode == 2


def test_empty_truncated_response_fails_over_when_tcp_fails() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    net.answer(tc=1)
    net.tcp.pop()[2](None)
    net.answer("a.example.com 60 A 10.1.2.3")
    assert texts(client.reply) == ["10.1.2.3"]


def test_client_gets_the_error_when_all_servers_fail() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    net.answer(rcode=5)
    net.answer(rcode=5)
    assert client.reply.header.rcode == 5
    assert net.forwarder.pending == 0


def test_client_gets_an_error_at_once_when_no_server_is_reachable() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    for _ in (ONE, TWO):
        net.forwarder.on_unreachable(net.take()[1].header.id)
    assert client.reply.header.rcode == 2


def test_client_gets_servfail_at_the_timeout_when_all_servers_are_silent() -> None:
    net = ForwarderHarness(ONE, TWO, timeout=3.0)
    client = net.ask()
    net.clock.run(2.9)
    assert client.replies == []
    net.clock.run(0.4)
    assert client.reply.header.rcode == 2
    assert net.forwarder.pending == 0
    # A late answer finds nobody waiting.
    net.answer("a.example.com 60 A 10.1.2.3")
    assert len(client.replies) == 1


def test_nxdomain_is_delivered_without_failover() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    net.answer("!example.com 60 SOA ns.example.com. h.example.com. 1 2 3 4 9", rcode=3)
    assert client.reply.header.rcode == 3
    assert net.asked() == []


def test_server_that_rejects_edns_is_queried_without_it() -> None:
    net = ForwarderHarness(ONE)
    client = net.ask()
    net.answer(rcode=1, opt=False)
    server, query = net.take()
    assert (server, query.ar) == (ONE, [])
    net.receive(make_response(query, "a.example.com 60 A 10.1.2.3", opt=False))
    assert texts(client.reply) == ["10.1.2.3"]
    net.ask("b.example.com")
    assert net.take()[1].ar == []


def test_cached_response_ages_until_its_ttl_expires() -> None:
    net = ForwarderHarness(ONE)
    net.ask()
    net.answer("a.example.com 60 A 10.1.2.3", "a.example.com 20 A 10.1.2.4")
    net.clock.run(15)
    again = net.ask("A.Example.COM").reply
    assert [(str(rr.rname), rr.ttl) for rr in again.rr] == [("A.Example.COM.", 45), ("A.Example.COM.", 5)]
    net.clock.run(6)
    net.ask()
    assert net.asked() == [ONE]


def test_negative_response_is_cached_for_the_ttl_of_its_soa() -> None:
    net = ForwarderHarness(ONE)
    net.ask()
    net.answer("!example.com 60 SOA ns.example.com. h.example.com. 1 2 3 4 9", rcode=3)
    net.clock.run(8)
    assert net.ask().reply.header.rcode == 3
    net.clock.run(2)
    net.ask()
    assert net.asked() == [ONE]
    net.answer(rcode=3)
    net.ask()
    assert net.asked() == [ONE], "without an SOA nothing is kept"


def test_identical_queries_are_forwarded_once() -> None:
    net = ForwarderHarness(ONE)
    clients = [net.ask() for _ in range(MAX_WAITING + 5)]
    assert net.asked() == [ONE]
    assert [client.reply.header.rcode for client in clients[MAX_WAITING:]] == [2] * 5
    net.answer("a.example.com 60 A 10.1.2.3")
    assert all(texts(client.reply) == ["10.1.2.3"] for client in clients[:MAX_WAITING])


def test_waiting_queries_are_limited() -> None:
    net = ForwarderHarness(ONE)
    clients = [net.ask(f"n{number}.example.com") for number in range(MAX_WAITING + 5)]
    assert len(net.sent) == MAX_WAITING
    assert [client.reply.header.rcode for client in clients[MAX_WAITING:]] == [2] * 5
    net.clock.run(6)
    assert net.forwarder.pending == 0


def test_truncated_response_is_retried_over_tcp() -> None:
    net = ForwarderHarness(ONE)
    udp, tcp = net.ask(), net.ask(tcp=True)
    many = [f"a.example.com 60 A 10.1.2.{number}" for number in range(60)]
    net.answer(tc=1)
    server, message, done = net.tcp.pop()
    assert server == ONE
    done(make_response(DNSRecord.parse(message), *many))
    assert len(tcp.reply.rr) == 60
    # What is too much for UDP is cut between two records and marked as truncated.
    assert udp.reply.header.tc == 1
    assert 0 < len(udp.reply.rr) < 60
    assert len(udp.replies[0]) <= 512
    # The client that comes back by TCP finds it kept.
    assert len(net.ask(tcp=True).reply.rr) == 60


@pytest.mark.parametrize("rcode", [3, 2, 5])
def test_truncated_response_is_retried_over_tcp_whatever_its_rcode(rcode: int) -> None:
    net = ForwarderHarness(ONE)
    client = net.ask(tcp=True)
    net.answer(rcode=rcode, tc=1)
    _, message, done = net.tcp.pop()
    assert client.replies == []
    done(
        make_response(DNSRecord.parse(message), "!example.com 60 SOA ns.example.com. h.example.com. 1 2 3 4 9", rcode=3)
    )
    assert (client.reply.header.rcode, client.reply.header.tc, len(client.reply.auth)) == (3, 0, 1)


def test_additional_records_are_dropped_before_a_response_is_truncated() -> None:
    net = ForwarderHarness(ONE)
    client = net.ask()
    _, query = net.take()
    reply = DNSRecord.parse(make_response(query, "a.example.com 60 A 10.1.2.3", opt=False))
    for number in range(40):
        reply.add_ar(*RR.fromZone(f"ns{number}.example.com 60 A 10.1.3.{number}"))
    net.receive(bytes(reply.pack()))
    assert (client.reply.header.tc, texts(client.reply), client.reply.ar) == (0, ["10.1.2.3"], [])


def test_truncated_response_is_delivered_when_tcp_fails() -> None:
    net = ForwarderHarness(ONE)
    client = net.ask()
    net.answer("a.example.com 60 A 10.1.2.3", tc=1)
    net.tcp.pop()[2](None)
    assert client.reply.header.tc == 1
    assert net.ask().replies == [], "and not kept"


def test_response_must_match_id_opcode_and_question_section() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    _, query = net.take()
    good = make_response(query, "a.example.com 60 A 10.1.2.3")
    number = query.header.id
    net.forwarder.on_datagram(number, good[:5] + b"\2" + good[6:])
    net.forwarder.on_datagram(number, good[:2] + b"\xa8" + good[3:])
    net.forwarder.on_datagram(number, bytes((good[0] ^ 1,)) + good[1:])
    net.forwarder.on_datagram(number, good.replace(b"example", b"exbmple"))
    net.forwarder.on_datagram(number, good[:11])
    assert client.replies == []
    net.receive(good)
    assert texts(client.reply) == ["10.1.2.3"]


def test_server_that_returns_the_loop_probe_is_not_queried() -> None:
    net = ForwarderHarness(ONE, TWO)
    client = net.ask()
    assert [server for server, _ in net.probes] == [ONE, TWO]
    # Both messages to the first server come back: the query waits for itself, and the probe reveals the loop.
    looped = net.ask()
    assert net.asked() == [ONE]
    net.ask_raw(net.probes[0][1])
    assert net.forwarder.loops == [ONE]
    assert net.asked() == [ONE, TWO]
    net.sent.pop(0)
    net.answer("a.example.com 60 A 10.1.2.3")
    assert texts(client.reply) == texts(looped.reply) == ["10.1.2.3"]
    net.ask("b.example.com")
    assert net.asked() == [TWO]
    # The server is probed again, since its configuration can change at any time.
    net.clock.run(200)
    net.sent.clear()
    net.ask("c.example.com")
    assert net.asked() == [ONE]
    assert len(net.probes) >= 4


def test_cache_is_flushed_when_the_servers_change() -> None:
    net = ForwarderHarness(ONE)
    net.ask()
    net.answer("a.example.com 60 A 10.1.2.3")
    net.forwarder.set_servers([TWO])
    net.ask()
    assert net.asked() == [TWO]
    net.forwarder.set_servers([])
    assert net.ask("b.example.com").reply.header.rcode == 2


@pytest.mark.parametrize("as_zone", [False, True])
def test_waiting_query_moves_to_the_server_that_replaces_a_silent_one(as_zone: bool) -> None:
    net = ForwarderHarness(ONE)
    client = net.ask()
    net.sent.clear()
    if as_zone:
        net.forwarder.set_zones({b"\0": [TWO]})
    else:
        net.forwarder.set_servers([TWO])
    assert net.asked() == [TWO]
    net.answer("a.example.com 60 A 10.1.2.3")
    assert client.reply.rr and not net.ports and not net.forwarder.pending


def test_queries_outlast_an_outage_of_three_seconds() -> None:
    net = ForwarderHarness(ONE)
    first = net.ask()
    net.clock.run(2.9)
    net.sent.clear()
    second = net.ask()
    net.clock.run(2.0)
    assert net.asked() == [ONE]
    net.answer("a.example.com 60 A 10.1.2.3")
    assert first.reply.rr and second.reply.rr


def test_response_with_records_after_its_opt_stays_valid() -> None:
    query = DNSRecord.question("a.example.com")
    reply = query.reply()
    reply.add_answer(*RR.fromZone("a.example.com 60 A 10.1.2.3"))
    reply.add_ar(dnslib.EDNS0(udp_len=4096, ext_rcode=1))
    reply.add_ar(*RR.fromZone("ns.example.com 60 A 10.1.2.9"))
    message = bytes(reply.pack())
    parsed = parse_response(message, 12 + 19)
    assert (parsed.rcode, parsed.counts) == (16, (1, 0, 0))
    client = parse_query(make_query("a.example.com"))
    assert client is not None
    passed = DNSRecord.parse(parsed.encode_for(client, False))
    assert [str(rr.rdata) for rr in (*passed.rr, *passed.ar)] == ["10.1.2.3"]


@given(st.binary(max_size=200), st.booleans())
def test_arbitrary_query_is_parsed_or_refused(data: bytes, after_header: bool) -> None:
    datagram = b"\x12\x34\x01\0" + data if after_header else data
    try:
        query = parse_query(datagram)
    except MessageError:
        assert len(error_response(datagram)) == 12
        return
    if query is not None and query.question:
        assert query.question.lower().startswith(query.name)
        assert query.name.endswith(b"\0")


QUERY = Query(b"\x12\x34", 0x0100, b"\1a\0\0\1\0\1", b"\1a\0", 1, None)


@given(st.binary(max_size=120), st.tuples(*[st.integers(0, 3)] * 3), st.integers(0, 400))
def test_arbitrary_response_is_parsed_or_refused(data: bytes, counts: tuple[int, int, int], age: int) -> None:
    header = b"\x12\x34\x81\x80\0\1" + b"".join(count.to_bytes(2, "big") for count in counts)
    try:
        reply = parse_response(header + QUERY.question + data, 12 + len(QUERY.question))
    except MessageError:
        return
    passed = reply.encode_for(QUERY, False, age)
    assert len(passed) <= 512
    assert 0 <= reply.ttl <= 300


@pytest.mark.parametrize(("age", "cached"), [(9.99, True), (10.0, False)])
def test_cached_response_expires_when_its_age_equals_its_ttl(age: float, cached: bool) -> None:
    cache = ResponseCache()
    cache.put(b"key", replace(failure_response(2), ttl=10), 0.0, b"client")
    assert (cache.get(b"key", age) is not None, len(cache)) == (cached, cached)


@pytest.mark.parametrize(("size", "cached"), [(4096, True), (4097, False)])
def test_response_above_4096_bytes_is_not_cached(size: int, cached: bool) -> None:
    cache = ResponseCache()
    cache.put(b"key", replace(failure_response(2), body=bytes(size)), 0.0, b"client")
    assert len(cache) == cached


@pytest.mark.parametrize(("limit", "edns"), [(512, {}), (700, {"udp_len": 700})])
@pytest.mark.parametrize("excess", [0, 1])
def test_response_is_truncated_only_above_the_size_limit(limit: int, edns: dict[str, int], excess: int) -> None:
    query = parse_query(make_query("a.example.com", **edns))
    assert query is not None
    start = 12 + len(query.question)
    answer = encode_record(b"\xc0\x0c", 10, 60, bytes(limit - start - 12 - (11 if edns else 0) + excess))
    parsed = parse_response(b"\0\0\x81\x80\0\1\0\1\0\0\0\0" + query.question + answer, start)
    for message in (parsed.encode_for(query, False), build_response(query, False, answers=[answer])):
        assert (bool(message[2] & 2), len(message) == limit) == (bool(excess), not excess)


def test_server_counts_as_silent_from_three_unanswered_names_until_it_answers() -> None:
    net = ForwarderHarness(ONE)
    for label in "aabc":
        assert not net.forwarder.silent
        net.ask(f"{label}.example.com")
        net.clock.run(10)
    assert net.forwarder.silent == [ONE]
    net.sent.clear()
    net.ask()
    net.answer("a.example.com 60 A 10.1.2.3")
    assert not net.forwarder.silent


RECORD = "a.example.com 60 A 10.1.2.3"


@pytest.mark.parametrize(("server_count", "transmissions"), [(1, 3), (2, 6), (4, 6)])
def test_silent_servers_get_a_query_three_times_and_six_times_in_all(server_count: int, transmissions: int) -> None:
    harness = ForwarderHarness(*(UpstreamServer(f"192.0.2.{n + 1}") for n in range(server_count)), timeout=20.0)
    harness.ask()
    harness.clock.run(30)
    assert len(harness.sent) == transmissions


def test_failure_of_the_second_server_waits_for_the_slow_first_one() -> None:
    harness = ForwarderHarness(ONE, TWO)
    client = harness.ask()
    harness.clock.run(1.5)
    _, first_query = harness.take()
    harness.answer(rcode=SERVFAIL)
    harness.receive(make_response(first_query, RECORD))
    assert texts(client.reply) == ["10.1.2.3"]


@pytest.mark.parametrize(
    ("recursive", "records", "cached"),
    [(True, [RECORD], True), (False, [RECORD], False), (True, [], False)],
    ids=["answer", "no recursion desired", "no records and no SOA"],
)
def test_only_a_recursive_response_with_a_ttl_is_cached(recursive: bool, records: list[str], cached: bool) -> None:
    harness, query = ForwarderHarness(ONE), DNSRecord.parse(make_query("a.example.com"))
    query.header.rd = recursive
    harness.ask_raw(bytes(query.pack()))
    harness.answer(*records)
    assert bool(harness.ask_raw(bytes(query.pack())).replies) == cached


def test_additional_record_before_the_opt_record_reaches_the_client() -> None:
    harness = ForwarderHarness(ONE)
    client = harness.ask()
    response = DNSRecord.parse(make_response(harness.take()[1], RECORD))
    response.ar[:0] = RR.fromZone("ns.example.com 60 A 10.1.2.9")
    harness.receive(bytes(response.pack()))
    assert [str(record.rdata) for record in client.reply.ar] == ["10.1.2.9"]


@pytest.mark.parametrize(
    ("rcode", "authority", "cached_s"),
    [(NXDOMAIN, [], 0), (NOERROR, ["!example.com 60 SOA ns.example.com. h.example.com. 1 2 3 4 5"], 5)],
    ids=["NXDOMAIN without SOA", "NODATA"],
)
def test_negative_response_behind_an_alias_is_cached_only_for_the_negative_ttl(rcode, authority, cached_s) -> None:
    harness = ForwarderHarness(ONE)
    harness.ask()
    harness.answer("a.example.com 60 CNAME b.example.com.", *authority, rcode=rcode)
    harness.clock.run(cached_s)
    assert harness.ask().replies == []


def test_retry_without_edns_does_not_cost_the_next_server_its_turn() -> None:
    harness = ForwarderHarness(ONE, TWO)
    client = harness.ask()
    harness.answer(rcode=FORMERR, opt=False)
    harness.answer(rcode=SERVFAIL, opt=False)
    assert harness.asked() == [TWO]
    harness.answer(RECORD)
    assert texts(client.reply) == ["10.1.2.3"]
