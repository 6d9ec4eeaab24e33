"""Whatever a member sends, a router sends little to addresses that have not proved to be the member's."""

from ipaddress import ip_network

import pytest

from mesh.base.config import LIMITS
from mesh.base.counters import RefusalReason
from mesh.base.names import PeerName
from mesh.nat import wire
from mesh.nat.wire import DatagramKind, MessageKind, Segment
from tests.mesh.nat.member import Member
from tests.mesh.nat.sites import Nat, Sites

VICTIM = ("203.0.113.9", 53)
OWN = ("203.0.113.200", 6783)
CHECK = wire.encode_check(bytes(8))
FIRST_SEGMENT = wire.encode_segment(Segment(0, 0, 0, b"weave\2\2"))
CHECK_BYTES = 55


@pytest.mark.parametrize("prefix", ["203.0.113.9", "2001:db8:bad::{}"])
def test_third_party_gets_no_more_than_the_budget_of_small_datagrams(prefix: str) -> None:
    member = Member()
    clock, started = member.sites.clock, member.sites.clock.now()
    for turn in range(200):
        victims = [(prefix.format(turn * 8 + index + 1), 1000 + turn * 8 + index) for index in range(8)]
        member.offer(victims)
        for victim in victims:
            member.send_datagram(DatagramKind.CHECK, CHECK, victim)
            member.send_datagram(DatagramKind.RESPONSE, CHECK, victim)
            member.send_datagram(DatagramKind.SEGMENT, FIRST_SEGMENT, victim)
    clock.run(10)
    sizes = [len(datagram.payload) for datagram in member.sites.datagrams]
    assert LIMITS.check_burst <= len(sizes) <= LIMITS.check_burst + LIMITS.check_rate * (clock.now() - started)
    assert set(sizes) == {CHECK_BYTES}
    assert not [address for address in member.target.dialled if not address.startswith("198.51.100.")]


def test_all_third_parties_together_get_no_more_than_the_total_budget() -> None:
    member = Member()
    clock, started = member.sites.clock, member.sites.clock.now()
    for turn in range(150):
        member.offer([(f"203.0.{turn}.{index + 1}", 53) for index in range(8)])
    allowed = LIMITS.total_check_burst + LIMITS.total_check_rate * (clock.now() - started)
    assert LIMITS.total_check_burst <= len(member.sites.datagrams) <= allowed


def test_answer_with_the_addresses_of_a_third_party_gets_only_the_rounds_of_one_attempt() -> None:
    member = Member()
    assert member.sites.clock.run(5, lambda: bool(member.descriptions))
    answer = member.describe(MessageKind.ANSWER, member.descriptions[0][1].attempt_id, [VICTIM] * 8)
    for _ in range(50):
        member.send_message(answer)
        member.sites.clock.run(0.1)
    assert [len(payload) for payload in member.list_sent_to(VICTIM)] == [CHECK_BYTES] * 7


def test_nonce_from_the_members_own_address_does_not_verify_another() -> None:
    member = Member()
    member.offer([OWN, VICTIM])
    member.respond_from(VICTIM, checked=OWN)
    member.send_datagram(DatagramKind.SEGMENT, FIRST_SEGMENT, VICTIM)
    member.sites.clock.run(10)
    assert {len(payload) for payload in member.list_sent_to(VICTIM)} == {CHECK_BYTES}


def test_open_link_is_not_moved_to_an_address_that_does_not_respond() -> None:
    member = Member()
    member.offer([OWN])
    member.respond_from(OWN)
    member.send_datagram(DatagramKind.SEGMENT, FIRST_SEGMENT, OWN)
    for _ in range(400):
        member.send_datagram(DatagramKind.CHECK, CHECK, VICTIM)
        member.send_datagram(DatagramKind.SEGMENT, FIRST_SEGMENT, VICTIM)
        member.sites.clock.run(0.02)
    assert any(len(payload) > CHECK_BYTES for payload in member.list_sent_to(OWN)), "the stream has begun"
    assert {len(payload) for payload in member.list_sent_to(VICTIM)} == {CHECK_BYTES}
    assert len(member.list_sent_to(VICTIM)) <= LIMITS.check_burst + 8 * LIMITS.check_rate
    assert member.target.moves == []


def test_replayed_checks_do_not_divert_a_working_link() -> None:
    sites = Sites()
    _, one, other = sites.start_star(Nat.PORT_PRESERVING, Nat.PORT_PRESERVING)
    assert sites.await_link(one, other, "punched", 8)
    sites.clock.run(5)
    recorded = [datagram.payload for datagram in sites.datagrams if datagram.sender == one.number]
    for payload in recorded:
        other.receive_datagram(one.number, payload, VICTIM)
        sites.clock.run(0.3)
    kinds = {datagram.payload[12] for datagram in sites.datagrams if datagram.destination == VICTIM}
    assert (kinds, other.moves, other.describe_link(one)) == ({DatagramKind.RESPONSE}, [], "punched")


def test_special_and_overlay_addresses_get_nothing() -> None:
    member = Member(overlay_subnets=(ip_network("10.32.0.0/12"),))
    hosts = ["127.0.0.1", "169.254.1.1", "224.0.0.1", "255.255.255.255", "0.0.0.0", "10.32.0.5", "::1", "fe80::1"]
    member.offer([(host, 6783) for host in hosts])
    member.offer([("ff02::1", 6783), (VICTIM[0], 0), (member.target.host, 6783)])
    for host in hosts:
        member.send_datagram(DatagramKind.CHECK, CHECK, (host, 6783))
    assert (len(member.descriptions), member.sites.datagrams) == (2, [])


def test_datagram_without_the_key_gets_no_response() -> None:
    member = Member()
    member.offer([])
    member.key = bytes(32)
    member.send_datagram(DatagramKind.CHECK, CHECK, OWN)
    assert member.sites.datagrams == []


def test_offers_are_rate_limited_and_those_of_unknown_peers_are_ignored() -> None:
    member = Member()
    member.offer([VICTIM], origin=PeerName(99))
    assert member.sites.datagrams == []
    for _ in range(3 * LIMITS.offer_burst):
        member.send_message(member.describe(MessageKind.OFFER, 1, []))
    member.sites.clock.run(0.1)
    assert LIMITS.offer_burst <= len(member.descriptions) <= LIMITS.offer_burst + 2
    assert member.target.router.refusals[RefusalReason.TRAVERSAL_REFUSED] >= 2 * LIMITS.offer_burst - 2


def test_malformed_messages_are_counted_and_cost_the_relay_nothing() -> None:
    member = Member()
    offer = member.describe(MessageKind.OFFER, 1, [VICTIM])
    malformed = [offer[:-1], member.describe(MessageKind.OFFER, 1, [VICTIM] * 9), offer[:16] + bytes(32), b"\2x", b"\6"]
    for message in (*malformed, b"", b"\xffunknown kind"):
        member.send_message(message)
    member.sites.clock.run(0.1)
    assert member.target.router.refusals[RefusalReason.TRAVERSAL_REFUSED] == len(malformed)
    assert (member.target.router.termination_count, member.sites.datagrams) == (0, [])
