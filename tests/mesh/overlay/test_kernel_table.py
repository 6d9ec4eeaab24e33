"""With a data path in the kernel every neighbour gets one copy of a flood."""

import pytest

from mesh.base.names import PeerName
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.interfaces import PeerRoute
from mesh.overlay.table import TableChain
from tests.mesh.overlay.fakes import BROADCAST, LOG, FakePath, View, World, arp, ip, mac

US, FAST, SLOW = (PeerName(number) for number in (1, 2, 3))
STAR = {1: {2, 3}, 2: {1}, 3: {1}}
HERE, THERE, NEW = mac(1), mac(2), mac(3)


class Bench:
    """A frame router with one neighbour in the kernel and one that is not."""

    def __init__(self) -> None:
        self.out: list[PeerName | str] = []
        self.now = 10.0
        self.learned_here: set[bytes] = set()
        links = {peer: _Link(self, peer) for peer in (FAST, SLOW)}
        self.router = FrameRouter(
            View(World(STAR), US),
            self,
            links.get,
            clock=lambda: self.now,
            log=LOG,
            kernel_floods=lambda source, hop: hop == FAST,
            evict_from_fdb=self.forget,
        )

    def inject(self, frame: bytes) -> None:
        self.out.append("bridge")

    def forget(self, address: bytes) -> bool:
        """The bridge's own entry, if it has one."""
        known = address in self.learned_here
        self.learned_here.discard(address)
        return known


class _Link:
    def __init__(self, bench: Bench, peer: PeerName) -> None:
        self._bench = bench
        self._peer = peer

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        self._bench.out.append(self._peer)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_bridge_flood_is_sent_only_to_neighbours_outside_the_kernel(bench: Bench) -> None:
    bench.router.on_captured(arp(HERE))
    bench.router.on_captured(ip(NEW, HERE))
    assert bench.out == [SLOW, SLOW]


def test_known_unicast_from_the_tap_is_sent_to_a_kernel_neighbour(bench: Bench) -> None:
    """The bridge took the peer for one of sleeve's; the kernel has no copy."""
    bench.router.on_mac_learned(THERE, FAST)
    bench.router.on_captured(ip(THERE, HERE))
    assert bench.out == [FAST]


def test_stale_fdb_entry_is_evicted_and_its_frame_flooded_to_all(bench: Bench) -> None:
    """The peer has moved to the kernel, and its containers send nothing that would correct the FDB."""
    bench.learned_here.add(THERE)
    bench.router.on_captured(ip(THERE, HERE))
    assert bench.out == [FAST, SLOW] and not bench.learned_here
    bench.router.on_captured(ip(THERE, HERE))
    assert bench.out == [FAST, SLOW, SLOW], "the bridge floods it now, which serves the kernel's"


def test_flood_from_sleeve_is_passed_on_to_kernel_neighbours(bench: Bench) -> None:
    bench.router.on_received(SLOW, US, arp(THERE))
    assert bench.out == ["bridge", FAST]


def test_flood_upcall_is_sent_to_the_remaining_next_hops(bench: Bench) -> None:
    bench.router.on_flood_upcall(FAST, arp(THERE), served=True)
    assert bench.out == [SLOW]
    bench.router.on_flood_upcall(FAST, arp(THERE), served=False)
    assert bench.out == [SLOW, SLOW], "we are a leaf of this tree but for one"
    bench.router.on_flood_upcall(PeerName(99), arp(THERE), served=False)
    assert bench.router.counts["unknown-peer"] == 1


def test_unicast_macs_from_the_kernel_are_learned(bench: Bench) -> None:
    bench.router.on_mac_learned(THERE, FAST)
    bench.router.on_mac_learned(HERE, US)
    assert bench.router.macs.owner(THERE) == FAST and bench.router.macs.owner(HERE) == US
    bench.router.on_mac_learned(BROADCAST, FAST)
    assert bench.router.macs.owner(BROADCAST) is None


class Table:
    """A table that records what is written. As the kernel's, it serves FAST and accepts its frames directly."""

    def __init__(self, seen):
        self.floods = []
        self.moment = seen
        self.owner = self.peers = None

    def set_mac_owner(self, mac, owner):
        self.owner = owner

    def read_last_seen(self, mac):
        return self.moment

    def set_routes(self, peers):
        self.peers = peers
        return {FAST}

    def set_flood_hops(self, source, hops):
        self.floods.append(hops)


class KernelTable(Table):
    def floods_to(self, source, hop):
        return hop == FAST


class SleeveTable(Table):
    def clear_flood_hops(self, source):
        self.floods.append(None)


def never(seconds, call):
    pytest.fail("nothing is handed over")


def test_chain_leaves_our_floods_to_the_kernel_table_that_serves_them() -> None:
    kernel, sleeve = KernelTable(3.0), SleeveTable(5.0)
    both = TableChain([kernel, sleeve], US, never)
    hops = {FAST: FakePath("fastdp"), SLOW: FakePath("sleeve")}
    both.set_flood_hops(US, hops)
    both.set_flood_hops(FAST, hops)
    assert kernel.floods == [hops, hops]
    assert sleeve.floods == [{SLOW: hops[SLOW]}, hops], "our own floods it shares with the kernel"
    both.set_mac_owner(HERE, US)
    assert (kernel.owner, sleeve.owner, both.read_last_seen(HERE)) == (US, US, 5.0)


def test_both_tables_accept_a_source_from_the_same_neighbour():
    sleeve = SleeveTable(0.0)
    both = TableChain([KernelTable(0.0), sleeve], US, never)
    assert both.set_routes([PeerRoute(FAST, None, SLOW), PeerRoute(SLOW, None, SLOW)]) == {FAST}
    assert [peer.upstream for peer in sleeve.peers] == [FAST, SLOW]


def test_chain_of_three_tables_gives_each_neighbour_one_copy_of_our_floods():
    first, second, last = KernelTable(0.0), KernelTable(0.0), SleeveTable(0.0)
    second.floods_to = lambda source, hop: hop == SLOW
    hops = {FAST: FakePath("fastdp"), SLOW: FakePath("routed"), PeerName(4): FakePath("sleeve")}
    chain = TableChain([first, second, last], US, never)
    chain.set_flood_hops(US, hops)
    assert [set(table.floods[0]) for table in (first, second, last)] == [{FAST, SLOW, 4}, {SLOW, 4}, {4}]
    assert [chain.floods_to(US, hop) for hop in hops] == [True, True, False]
