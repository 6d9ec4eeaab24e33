"""The prefixes that hosts announce: by longest match, every address leads to its owner."""

from ipaddress import IPv4Network, IPv6Network
from random import Random

import pytest

from mesh.base.names import PeerName
from tests.effort import effort
from weave_py.hosts.bgp.prefixes import compute_prefixes
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.ring import Ring, TokenEntry

ONE, TWO = PeerName(1), PeerName(2)
HALVES = Ring(Subnet.parse("10.32.0.0/12")).seeded([ONE, TWO])


def list_prefixes(ring: Ring, peer: PeerName, families: Families = Families()) -> list[str]:  # noqa: B008
    return list(map(str, compute_prefixes(ring, peer, families)))


def make_random_ring(rng: Random, peers: list[PeerName]) -> Ring:
    """Its first token is rarely the first address, so its last range wraps around."""
    universe = Subnet.parse("10.32.1.0/24")
    tokens = sorted(rng.sample(range(universe.start, universe.end), rng.choice((1, 2, 3, 8, 40, 200))))
    return Ring(universe, tuple(TokenEntry(token, rng.choice(peers)) for token in tokens))


def test_longest_match_is_the_owner_and_no_prefix_is_needless() -> None:
    for seed in range(effort(150, 30)):
        rng = Random(seed)
        peers = [PeerName(number) for number in range(1, rng.randint(2, 6))]
        ring = make_random_ring(rng, peers)
        routes = [(prefix, peer) for peer in peers for prefix in compute_prefixes(ring, peer, Families())]
        assert len(dict(routes)) == len(routes), f"seed {seed}: two hosts announce one prefix"
        targets: dict[int, PeerName] = {}
        for prefix, peer in sorted(routes, key=lambda route: route[0].prefixlen):
            assert targets.get(int(prefix[0])) != peer, f"seed {seed}: {prefix} repeats the prefix around it"
            targets |= dict.fromkeys(range(int(prefix[0]), int(prefix[-1]) + 1), peer)
        owners = {number: ring.owner(number) for number in range(ring.universe.start, ring.universe.end)}
        assert targets == owners, f"seed {seed}"


def test_moved_address_adds_one_prefix_and_changes_no_other() -> None:
    address = int(IPv4Network("10.33.7.7/32")[0])
    moved = HALVES.granted(Range(address, address + 1), TWO, ONE)
    assert list_prefixes(moved, ONE) == list_prefixes(HALVES, ONE) == ["10.32.0.0/13"]
    assert list_prefixes(moved, TWO) == ["10.33.7.7/32", "10.40.0.0/13"]


def test_host_without_addresses_announces_nothing() -> None:
    assert list_prefixes(HALVES, PeerName(3)) == list_prefixes(Ring(HALVES.universe), ONE) == []


@pytest.mark.parametrize(
    ("order", "expected"), [((4, 6), ["10.40.0.0/13", "fd32::a28:0/109"]), ((6,), ["fd32::a28:0/109"])]
)
def test_prefixes_have_the_families_of_containers(order: tuple[int, ...], expected: list[str]) -> None:
    assert list_prefixes(HALVES, TWO, Families(IPv6Network("fd32::/64"), order)) == expected
