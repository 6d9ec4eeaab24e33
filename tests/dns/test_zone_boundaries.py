"""Which records the zone returns for each type of query, and which responses it caches until their name changes."""

from functools import partial
from ipaddress import ip_address, ip_network
from random import Random

import pytest
from dnslib import QTYPE, DNSRecord

from dns.authoritative import NotAuthoritative, Zone
from dns.entries import NameEntry
from dns.message import parse_query
from dns.reachability import make_scope
from dns.table import NameTable
from mesh.base.names import PeerName
from tests.dns.messages import make_query, texts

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
