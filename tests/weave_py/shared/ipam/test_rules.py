"""Single operations: donation, lowest address first, ended containers, loading, quorums."""

import logging
from ipaddress import ip_address
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.base.names import PeerName
from tests.effort import effort
from tests.weave_py.shared.ipam import world as worlds
from tests.weave_py.shared.ipam.world import UNIVERSE, Peer, World
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.gossip import receive_unicast
from weave_py.shared.ipam.interfaces import (
    BootstrapMode,
    Cidr,
    IpamError,
    JournalChange,
    JournalError,
    Lease,
    StoredState,
)
from weave_py.shared.ipam.ledger import Ledger
from weave_py.shared.ipam.operations import Allocate, AllocatorCommand, Claim, Completion, Unicast
from weave_py.shared.ipam.ranges import Range, RangeSet, Subnet
from weave_py.shared.ipam.requests import SpaceRequests
from weave_py.shared.ipam.ring import Ring, RingCopy, TokenEntry
from weave_py.shared.ipam.space import AddressSpace
from weave_py.shared.ipam.status import build_report, explain_wait
from weave_py.shared.ipam.wire import MessageKind
from weave_py.shared.runtime.status_text import describe_ipam_state

LOG = logging.getLogger("rules")
US, OTHER = PeerName(1), PeerName(2)


def cidr(text: str) -> Cidr:
    return Cidr.parse(text)


# --- donation ---


@settings(max_examples=effort(300, 80), deadline=None)
@given(st.sets(st.integers(0, 63)), st.integers(0, 63), st.integers(0, 64))
def test_donation_is_an_aligned_block_of_at_most_half_the_free_space(used: set[int], start: int, end: int) -> None:
    space = AddressSpace()
    space.update([Range(0, 64)])
    for each in used:
        assert space.claim(each)
    requested = Range(start, max(start, end))
    free = space.free.count(requested)
    given_ = space.select_donation(requested)
    if not free:
        assert given_ is None
        return
    assert given_ is not None
    assert requested.start <= given_.start < given_.end <= requested.end
    assert space.free.count(given_) == given_.size <= max(1, (free + 1) // 2)
    size = given_.size
    assert size & (size - 1) == 0
    assert given_.start % size == 0
    space.donate(given_)
    assert space.free.count(requested) == free - size


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        ([(8, 16), (24, 32), (40, 48)], [], (40, 48)),
        ([(8, 16), (24, 32), (40, 48)], [(16, 20)], (8, 16)),
        ([(8, 16), (24, 32), (40, 48)], [(20, 24)], (24, 32)),
        ([(8, 16), (24, 32), (48, 64)], [(20, 24)], (48, 64)),
        ([(16, 32)], [], (24, 32)),
        ([(16, 32)], [(8, 16)], (16, 24)),
        ([(16, 32)], [(8, 16), (32, 33)], (24, 32)),
        ([(16, 32)], [(0, 8)], (24, 32)),
        ([(16, 17)], [(8, 16)], (16, 17)),
    ],
)
def test_donation_beside_the_peer_is_preferred_among_equals(
    ours: list[tuple[int, int]], theirs: list[tuple[int, int]], expected: tuple[int, int]
) -> None:
    space = AddressSpace()
    space.update(Range(*part) for part in ours)
    assert space.select_donation(Range(0, 64), [Range(*part) for part in theirs]) == Range(*expected)


def test_donation_adjoins_the_range_of_the_peer() -> None:
    ledger = Ledger(OTHER, UNIVERSE, None, LOG)
    ledger.seed([US, OTHER])
    assert ledger.donate(UNIVERSE.range, US)
    quarter = UNIVERSE.size // 4
    assert RangeSet(ledger.ring.ranges_of(US)) == RangeSet([Range(UNIVERSE.start, UNIVERSE.start + 3 * quarter)])


def test_first_and_last_address_alone_are_not_donated_for_a_subnet() -> None:
    ledger = Ledger(US, UNIVERSE, None, LOG)
    ledger.seed([US])
    subnet = Subnet.parse("10.0.0.0/30")
    for ident in ("a", "b"):
        assert ledger.allocate(ident, subnet, is_container=False)
    assert not ledger.donate(subnet.range, OTHER)
    # As addresses in their own right they are.
    assert ledger.donate(Range(subnet.start, subnet.start + 1), OTHER)


# --- allocation ---


@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(st.sampled_from("abcdefgh"), st.booleans()), max_size=40))
def test_allocation_takes_the_lowest_free_host_and_is_idempotent(steps: list[tuple[str, bool]]) -> None:
    world = World(Random(1), ["seed=::1"])
    peer, subnet = world.peers[1], Subnet.parse("10.0.0.16/28")
    held: dict[str, int] = {}
    for ident, gives_back in steps:
        if gives_back:
            world.give_back(peer, ident, whole=True)
            world.commit(peer)
            held.pop(ident, None)
            continue
        world.allocate(peer, ident, subnet)
        world.commit(peer)
        lowest = min(set(range(subnet.hosts.start, subnet.hosts.end)) - set(held.values()))
        held.setdefault(ident, lowest)
        assert [int(each.addr) for each in world.core(peer).ledger.leases.get(ident)] == [held[ident]]


def test_avoided_ranges_and_addresses_that_were_claimed_from_a_peer_are_allocated_last() -> None:
    ledger, subnet = Ledger(US, UNIVERSE, None, LOG), Subnet.parse("10.0.0.0/29")
    ledger.seed([US])
    assert ledger.donate(Range(subnet.start + 3, subnet.start + 4), OTHER)
    ledger.transfer(OTHER, US)
    avoid = [Range(subnet.start + 1, subnet.start + 3)]
    allocated = [ledger.allocate(ident, subnet, is_container=False, avoid=avoid) for ident in "abcdef"]
    assert [cidr and int(cidr.addr) - subnet.start for cidr in allocated] == [4, 5, 6, 1, 2, 3]


def test_large_ring_may_be_split_only_where_it_was_split_before() -> None:
    universe = Subnet.parse("10.32.0.0/12")
    tokens = [universe.start + 16 * block + offset for block in range(1100) for offset in (0, 1)]
    ring = Ring(universe, tuple(TokenEntry(token, US) for token in tokens))
    requests = [
        Range(universe.start + first, universe.start + end) for first, end in ((16, 17), (16, 32), (17, 18), (8, 12))
    ]
    assert list(map(ring.may_split, requests)) == [True, True, False, False]
    assert all(map(ring._replace(entries=ring.entries[:2000]).may_split, requests))


def test_ledger_works_with_ipv6_addresses() -> None:
    """Only texts and the wire do: a ring, a space and holders of IPv6 addresses."""
    universe = Subnet.parse("fd00:aa::/64")
    ledger, other = Ledger(US, universe, None, LOG), Ledger(OTHER, universe, None, LOG)
    ledger.seed([US])
    first = ledger.allocate("c1", universe, is_container=True)
    assert str(first) == "fd00:aa::1/64"
    subnet = Subnet.parse("fd00:aa:0:0:8000::/80")
    assert ledger.donate(subnet.range, OTHER)
    assert ledger.ring.ranges_of(OTHER) == [Range(subnet.end - 256, subnet.end)]
    ring = RingCopy(universe.range, US, ledger.ring.entries, ledger.ring.seeds)
    assert other.merge(ring)
    second = other.allocate("c2", subnet, is_container=False)
    assert str(second) == "fd00:aa::8000:ffff:ffff:ff00/80"
    assert sum(part.size for _, part in ledger.ring.iter_ranges()) == 1 << 64


def test_request_that_creates_the_ring_stays_queued() -> None:
    """The last vote creates the ring while the request is tried, and what it wants is another peer's."""
    made = 0
    for delivered in range(12):
        world = World(Random(1), ["consensus=2", "consensus=2"])
        one, two = world.peers.values()
        world.allocate(one, "c1", UNIVERSE)
        for _ in range(delivered):
            if world.messages:
                world.deliver(0)
        allocator, before = world.core(two), bool(world.core(two).ledger.ring)
        requested = Allocate("c2", Subnet(UNIVERSE.first, UNIVERSE.prefix_len + 2))
        allocator.allocate(requested)
        if allocator.ledger.ring and not before:
            made += 1
            assert allocator.allocates == [requested]
    assert made


# --- containers ---


def with_containers() -> tuple[World, Peer]:
    world = World(Random(1), ["seed=::1"])
    peer = world.peers[1]
    for ident, is_container in [("c1", True), ("plain", False), ("_", False), ("weave:expose", False)]:
        world.core(peer).allocate(Allocate(ident, UNIVERSE, is_container))
    world.pump(peer, commit=True)
    return world, peer


def test_requests_of_a_dead_container_are_cancelled() -> None:
    world, peer = with_containers()
    allocator = world.core(peer)
    subnet = Subnet.parse("10.0.0.0/30")
    allocator.allocate(Allocate("plain2", subnet))
    waiting = Allocate("c1", Subnet.parse("10.0.0.0/30"), True)
    allocator.ledger.release("c1", ip_address("10.0.0.1"))
    allocator.allocate(Allocate("other", subnet))
    allocator.allocates.append(waiting)
    allocator.cancel_requests("c1")
    assert waiting not in allocator.allocates


def test_repeated_claim_marks_its_holder_as_a_container() -> None:
    world, peer = with_containers()
    allocator = world.core(peer)
    held = allocator.ledger.leases.get("plain")[0]
    allocator.claim(Claim("plain", held, is_container=True))
    assert allocator.ledger.leases.is_container("plain")


# --- messages of peers ---


def test_only_the_owner_can_refuse_an_address() -> None:
    world = World(Random(1), ["seed=::1,::2"] * 2)
    world.settle()
    allocator = world.core(world.peers[1])
    claim = Claim("c", cidr("10.0.0.40/26"))
    allocator.claim(claim)
    requested = Range(int(claim.cidr.addr), int(claim.cidr.addr) + 1)
    assert Unicast(OTHER, MessageKind.SPACE_REQUEST, requested) in allocator.effects
    denial = wire.encode_request(MessageKind.SPACE_REQUEST_DENIED, requested)
    receive_unicast(allocator, PeerName(3), denial)
    assert claim in allocator.claims
    receive_unicast(allocator, OTHER, denial)
    (answer,) = [each for each in allocator.effects if isinstance(each, Completion)]
    assert str(answer.error) == "address 10.0.0.40/26 is owned by other peer 00:00:00:00:00:02 (host2)"


def test_many_claims_cause_few_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(Random(1), ["seed=::1,::2"] * 2)
    world.settle()
    one = world.peers[1]
    asked: list[Unicast] = []
    send = World.send

    def counted(self: World, peer: Peer, each: Unicast) -> None:
        asked.extend([each] if peer is one and each.kind is MessageKind.SPACE_REQUEST else [])
        send(self, peer, each)

    monkeypatch.setattr(World, "send", counted)
    for number in range(32, 62):
        world.core(one).claim(Claim(f"c{number}", cidr(f"10.0.0.{number}/26"), lenient=True))
    world.pump(one, commit=True)
    world.flush()
    assert len(asked) == 30
    assert len(world.core(one).ledger.leases.owned) == 30


@pytest.mark.parametrize(
    ("init", "targets", "quorum"),
    [
        ("consensus=3", 9, 2),
        ("consensus=4", 9, 3),
        ("consensus=1", 9, 1),
        ("consensus", 0, 1),
        ("consensus=0", 1, 2),
        ("", 2, 2),
        ("", 3, 3),
    ],
)
def test_quorum_is_given_or_estimated_from_the_peers(init: str, targets: int, quorum: int) -> None:
    world = World(Random(1), [init or "consensus"] * (targets + 1))
    allocator = world.core(world.peers[1])
    allocator.allocate(Allocate("c", UNIVERSE))
    assert allocator.bootstrap.paxos.quorum == quorum
    assert bool(allocator.ledger.ring) == (quorum == 1)


def test_lone_elector_waits_for_its_given_peers(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worlds, "LOG", LOG)
    world = World(Random(1), ["consensus=1", "observer"])
    world.groups = {2: 1}
    one = world.peers[1]
    allocator = world.core(one)
    operation = Allocate("c", UNIVERSE)
    allocator.allocate(operation)
    assert explain_wait(allocator, operation).startswith("no ring yet: waiting 30 s more for the given peers")
    for now, left in ((1000.0, 30), (1005.0, 25), (1029.5, 1)):
        allocator.tick(now)
        assert not allocator.ledger.ring
        assert f"waiting {left} s more" in explain_wait(allocator, operation)
        assert f"waiting {left} s more" in describe_ipam_state(build_report(allocator, UNIVERSE))
    assert not caplog.records
    allocator.tick(1030.0)
    assert allocator.ledger.ring
    assert [record.message for record in caplog.records if record.levelno == logging.WARNING] == [
        "None of the given peers is reachable: creating an address ring without them"
    ]


def test_lone_elector_adopts_the_ring_of_a_peer_that_connects() -> None:
    world = World(Random(1), ["consensus=1", "seed=::2"])
    world.groups = {2: 1}
    one, two = (world.core(peer) for peer in world.peers.values())
    two.allocate(Allocate("c", UNIVERSE))
    one.allocate(Allocate("c", UNIVERSE))
    one.tick(1000.0)
    world.settle()
    assert one.ledger.ring.seeds == two.ledger.ring.seeds == (OTHER,)


def test_lone_elector_stops_waiting_when_a_peer_without_a_ring_connects() -> None:
    world = World(Random(1), ["consensus=1", "observer"])
    world.groups = {2: 1}
    allocator = world.core(world.peers[1])
    allocator.allocate(Allocate("c", UNIVERSE))
    world.groups = {}
    allocator.tick(1000.0)
    assert not allocator.ledger.ring, "its answer may be under way"
    allocator.tick(1005.0)
    assert allocator.ledger.ring.seeds == (US,)


def test_init_flag_selects_the_bootstrap_mode() -> None:
    assert BootstrapMode.parse("seed=::1,01::2") == BootstrapMode(seeds=(PeerName(1), PeerName(0x010000000002)))
    assert BootstrapMode.parse("observer") == BootstrapMode(elector=False)
    assert (
        BootstrapMode.parse("")
        == BootstrapMode.parse("consensus")
        == BootstrapMode.parse("consensus=0")
        == BootstrapMode()
    )


def test_absence_of_unreachable_owners_is_measured() -> None:
    world = World(Random(1), ["seed=::1,::2,::3"] * 3)
    world.settle()
    allocator = world.core(world.peers[1])
    world.groups = {2: 1}
    allocator.tick(100.0)
    world.groups = {2: 1, 3: 1}
    allocator.tick(160.0)
    allocator.tick(165.0)
    assert allocator.unreachable.list_absences() == [(OTHER, 65.0), (PeerName(3), 5.0)]
    assert build_report(allocator, UNIVERSE)["Unreachable"] == [
        {"Peer": "00:00:00:00:00:02", "Nickname": "host2", "Seconds": 65},
        {"Peer": "00:00:00:00:00:03", "Nickname": "host3", "Seconds": 5},
    ]
    world.groups = {}
    allocator.tick(170.0)
    assert allocator.unreachable.list_absences() == []


# --- what is loaded ---


def saved(ring: Ring | None, holder: PeerName = US, **owned: tuple[str, ...]) -> StoredState:
    stored = None if ring is None else wire.encode_ring(ring, holder)
    return StoredState(stored, {ident: Lease(False, tuple(map(cidr, each))) for ident, each in owned.items()})


def test_stored_leases_in_a_lost_range_are_dropped() -> None:
    ring = Ring(UNIVERSE).seeded([US, OTHER])
    ledger = Ledger(US, UNIVERSE, saved(ring, a=("10.0.0.1/26",), b=("10.0.0.60/26", "192.168.0.1/24")), LOG)
    assert ledger.leases.get("a") == (cidr("10.0.0.1/26"),)
    assert ledger.leases.get("b") == (cidr("192.168.0.1/24"),)
    record = ledger.take_transaction()
    released = frozenset({cidr("10.0.0.60/26").addr})
    assert record.change == JournalChange(None, {"b": Lease(False, (cidr("192.168.0.1/24"),))}, released=released)


@pytest.mark.parametrize("universe", ["10.0.0.0/27", "10.0.0.0/26"])
def test_stored_state_of_another_peer_is_overwritten(universe: str) -> None:
    stored = Subnet.parse(universe)
    holder = OTHER if stored == UNIVERSE else US
    ledger = Ledger(US, UNIVERSE, saved(Ring(stored).seeded([OTHER]), holder, a=("10.0.0.1/26",)), LOG)
    assert not ledger.ring
    assert not ledger.leases.owned
    record = ledger.take_transaction()
    assert record.change.owned == {"a": None}
    assert record.change.ring is not None
    assert wire.decode_ring(record.change.ring) == RingCopy(UNIVERSE.range, US, (), ())
    # Until it is durable, every transaction repeats it.
    assert ledger.take_transaction().change == record.change
    ledger.commit(record)
    assert not ledger.take_transaction().change


def test_unreadable_stored_ring_fails_the_start() -> None:
    with pytest.raises(JournalError, match="the stored ring cannot be read"):
        Ledger(US, UNIVERSE, StoredState(b"\x01\x02", {}), LOG)
    entries = tuple(TokenEntry(UNIVERSE.start + token, US, 0, 0) for token in (9, 3))
    with pytest.raises(JournalError, match="the stored ring cannot be read: Ring not sorted"):
        Ledger(US, UNIVERSE, saved(Ring(UNIVERSE, entries)), LOG)


def test_stored_ring_with_an_excessive_free_count_is_loaded() -> None:
    ring = Ring(UNIVERSE, (TokenEntry(UNIVERSE.start, US, 3, 99),))
    ledger = Ledger(US, UNIVERSE, saved(ring, a=("10.0.0.1/26",)), LOG)
    assert ledger.ring.entries == (TokenEntry(UNIVERSE.start, US, 3, UNIVERSE.size),)
    assert ledger.leases.owned


def test_free_counts_alone_are_stored_at_the_tick() -> None:
    world = World(Random(1), ["seed=::1"])
    peer = world.peers[1]
    world.commit(peer)
    allocator = world.core(peer)
    allocator.allocate(Allocate("c", UNIVERSE))
    record, _ = allocator.take_changes()
    assert record.change.ring is None
    assert list(record.change.owned) == ["c"]
    allocator.ledger.commit(record)
    allocator.tick(1.0)
    record, _ = allocator.take_changes()
    assert record.change.ring is not None
    assert record.ring.entries[0].free == UNIVERSE.size - 1


def test_only_peer_leaves_without_an_heir() -> None:
    world = World(Random(1), ["seed=::1"])
    peer = world.peers[1]
    world.core(peer).shut_down(AllocatorCommand())
    record, effects = world.core(peer).take_changes()
    assert [type(each) for each in effects] == [Completion]
    assert record.ring.owners() <= {US}


@pytest.mark.parametrize(("reached", "ticks"), [(True, 6), (False, 1)])
def test_peer_is_skipped_for_six_ticks_after_a_denial_and_for_one_if_unreachable(reached: bool, ticks: int) -> None:
    requests = SpaceRequests(Random(1))
    requests.record_denial(UNIVERSE.range, OTHER, reached=reached)
    for _ in range(ticks):
        assert requests.choose_peer(UNIVERSE.range, {OTHER: 1}) is None
        requests.tick([UNIVERSE.range])
    assert requests.choose_peer(UNIVERSE.range, {OTHER: 1}) == OTHER
    assert requests.choose_peer(UNIVERSE.range, {OTHER: 1}) is None, "a request is outstanding"


def test_last_owner_prefers_an_heir_that_runs_an_allocator() -> None:
    """Peer 2 is in the mesh, but sends nothing about addresses."""
    world = World(Random(1), ["seed=::1", "observer", "observer"])
    owner, observer = world.peers[1], world.peers[3]
    for sender, receiver in ((owner, observer), (observer, owner)):
        world.commit(sender)
        world.gossip(sender, receiver)
        world.flush()
    world.core(owner).shut_down(AllocatorCommand())
    assert world.core(owner).ledger.ring.owners() == {observer.name}


def test_peer_that_left_the_ring_takes_nothing_over() -> None:
    world = World(Random(1), ["seed=::1,::2"] * 2)
    allocator = world.core(world.peers[1])
    allocator.shut_down(AllocatorCommand())
    with pytest.raises(IpamError, match="left the ring"):
        allocator.take_over(AllocatorCommand(), "host2", force=True)


@pytest.mark.parametrize("whole", [True, False], ids=["delete", "free"])
def test_release_ends_a_claim_that_was_answered_while_its_owner_was_unreachable(whole: bool) -> None:
    world = World(Random(1), ["seed=::1,::2"] * 2)
    world.settle()
    peer, world.groups = world.peers[1], {2: 1}
    world.claim(peer, "released", 40, lenient=True)
    world.claim(peer, "kept", 41, lenient=True)
    world.commit(peer)
    if whole:
        world.core(peer).delete(AllocatorCommand(), "released")
    else:
        world.core(peer).free(AllocatorCommand(), "released", ip_address("10.0.0.40"))
    world.groups = {}
    world.settle()
    assert list(world.core(peer).ledger.leases.owned) == ["kept"]


def test_peer_that_does_not_answer_is_asked_after_all_others() -> None:
    requests, small = SpaceRequests(Random(1)), PeerName(99)
    candidates = {OTHER: 1_000_000, small: 1}
    for expected in (OTHER, small, OTHER):
        assert requests.choose_peer(UNIVERSE.range, candidates) == expected
        # The client may give up before the tick, and try again later.
        requests.tick([])
    requests.on_ring_update(OTHER)
    assert requests.choose_peer(UNIVERSE.range, candidates) == OTHER
