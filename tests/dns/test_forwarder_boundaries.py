"""When the forwarder gives up, and which upstream responses it caches."""

import pytest
from dnslib import RR, DNSRecord

from dns.message import FORMERR, NOERROR, NXDOMAIN, SERVFAIL
from dns.resolv_conf import UpstreamServer
from tests.dns.messages import make_query, make_response, texts
from tests.dns.upstreams import ONE, TWO, ForwarderHarness

RECORD = "a.example.com 60 A 10.1.2.3"


@pytest.mark.parametrize(("server_count", "transmissions"), [(1, 2), (2, 4), (4, 6)])
def test_silent_servers_get_a_query_twice_and_six_times_in_all(server_count: int, transmissions: int) -> None:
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
