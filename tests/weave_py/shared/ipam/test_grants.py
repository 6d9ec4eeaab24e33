"""The size of a grant follows demand, so hosts that vanish leave room, and busy ones keep the ring small."""

import logging
from random import Random

import pytest

from mesh.base.names import PeerName
from tests.weave_py.shared.ipam.journals import MemoryJournal
from weave_py.router.addresses.problems import find_ring_problems
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.allocator import Allocator
from weave_py.shared.ipam.gossip import receive_state, receive_unicast
from weave_py.shared.ipam.interfaces import BootstrapMode, JournalChange
from weave_py.shared.ipam.operations import Allocate, Broadcast, Completion
from weave_py.shared.ipam.paxos import ElectorId
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.status import build_report, explain_wait
from weave_py.shared.runtime.check import CheckedHost

HUB = PeerName(1)


class Fleet:
    """Allocators whose messages arrive at once. It is also their view of the mesh."""

    def __init__(self, universe="10.32.0.0/13"):
        self.universe, self.rng = Subnet.parse(universe), Random(1)
        self.running = {}
        self.addresses = []
        self.requests = self._count = 0
        self.hub = self.join()

    def knows(self, name):
        return name in self.running

    def names(self):
        return list(self.running)

    def target_count(self):
        return 0

    def nickname(self, name):
        return f"host{name}" if self.knows(name) else ""

    def join(self):
        self._count += 1
        name, first = PeerName(self._count), next(iter(self.running.values()), None)
        init = BootstrapMode.parse("observer" if first else "seed=::1")
        host = self.running[name] = Allocator(
            ElectorId(name, 1), f"host{name}", self.universe, init,
            mesh=self, rng=self.rng, log=logging.getLogger("fleet"), saved=MemoryJournal().load(),
        )  # fmt: skip
        if first:
            receive_state(host, first.ourself, first.encode_state(0))
        self._settle(host)
        return host

    def vanish(self, host):
        del self.running[host.ourself]

    def allocate(self, host, count=1):
        """Request addresses all at once, and return how many were granted."""
        before = len(self.addresses)
        for number in range(before, before + count):
            host.allocate(Allocate(f"c{number}", self.universe, True))
        self._settle(host)
        return len(self.addresses) - before

    def count_owned(self, host):
        return sum(part.size for part in host.ledger.ring.ranges_of(host.ourself))

    def _settle(self, host):
        transaction, effects = host.take_changes()
        host.ledger.commit(transaction)
        receivers = {}
        for effect in effects:
            if isinstance(effect, Completion):
                self.addresses.append(effect.value.addr)
            elif isinstance(effect, Broadcast):
                state = host.encode_state(0)
                receivers |= {name: other for name, other in self.running.items() if other is not host}
                for other in receivers.values():
                    receive_state(other, host.ourself, state)
            else:
                self.requests += effect.kind is wire.MessageKind.SPACE_REQUEST
                other = receivers[effect.peer] = self.running[effect.peer]
                if effect.requested is None:
                    receive_unicast(other, host.ourself, bytes((effect.kind,)) + host.encode_state(0))
                else:
                    receive_unicast(other, host.ourself, wire.encode_request(effect.kind, effect.requested))
        for other in receivers.values():
            self._settle(other)


def pass_through(fleet, count):
    """Let hosts join one after another, take an address, and vanish."""
    for _ in range(count):
        host = fleet.join()
        assert fleet.allocate(host) == 1
        fleet.vanish(host)


def examine(fleet, host):
    return list(find_ring_problems(CheckedHost({"IPAM": build_report(host, fleet.universe)})))


@pytest.mark.parametrize("count", [60, pytest.param(1000, marks=pytest.mark.release)])
def test_hosts_that_join_and_vanish_leave_room_for_the_next_and_for_the_hub(count):
    fleet = Fleet()
    pass_through(fleet, count)
    assert fleet.count_owned(fleet.hub) == fleet.universe.size - 256 * count
    assert len(fleet.hub.ledger.ring.entries) == count + 1 and fleet.requests == count
    assert not examine(fleet, fleet.hub)
    assert fleet.allocate(fleet.join(), 300) == fleet.allocate(fleet.hub, 300) == 300
    assert len(set(fleet.addresses)) == count + 600


def test_burst_of_allocations_needs_few_requests():
    fleet = Fleet()
    host = fleet.join()
    assert fleet.allocate(host, 2000) == 2000
    assert fleet.requests <= 4 and fleet.count_owned(host) < 3 * 2000


@pytest.mark.parametrize("universe", ["10.32.0.0/12", "10.244.0.0/16"])
def test_node_that_fills_up_with_pods_costs_one_entry_and_one_request(universe):
    fleet = Fleet(universe)
    nodes = [fleet.join() for _ in range(12)]
    for _ in range(2):
        assert all(fleet.allocate(node, 55) == 55 for node in nodes)
    assert fleet.requests == len(fleet.hub.ledger.ring.entries) - 1 == len(nodes)


def test_one_host_can_still_get_all_addresses_of_a_small_range():
    fleet = Fleet("10.32.0.0/24")
    assert fleet.allocate(fleet.join(), 255) == 254


def test_dead_hub_is_missed_for_its_addresses_and_sleeping_laptops_are_not():
    fleet = Fleet()
    office = fleet.join()
    fleet.allocate(office)
    pass_through(fleet, 10)
    fleet.vanish(fleet.hub)
    assert [found.what for found in examine(fleet, office)] == [
        "the host host1 (00:00:00:00:00:01) cannot be reached, and it owns 521472 of the range's addresses"
    ]
    assert fleet.allocate(fleet.join()) == 1


def test_range_that_many_absent_hosts_have_used_up_is_one_finding():
    fleet = Fleet("10.32.0.0/24")
    pass_through(fleet, 50)
    (finding,) = examine(fleet, fleet.hub)
    assert finding.what.startswith("few addresses are left, and 78.1% of the range belongs to hosts that cannot be")


def test_waiting_request_advises_a_takeover_only_on_a_host_with_links():
    fleet = Fleet("10.32.0.0/24")
    pass_through(fleet, 5)
    assert fleet.allocate(fleet.hub, 240) < 240
    reason = "and 2 more cannot be reached: "
    assert f"{reason}this host has no link" in explain_wait(fleet.hub, fleet.hub.allocates[0])
    fleet.join()
    assert f"{reason}'weave rmpeer'" in explain_wait(fleet.hub, fleet.hub.allocates[0])


def test_restored_hub_grants_other_blocks_than_those_that_its_ring_lacks():
    def list_addresses_of_a_run(seed):
        """Return what 20 hosts and 300 containers get from a hub that has only its first ring."""
        fleet = Fleet()
        if seed is not None:
            journal = MemoryJournal()
            journal.apply(JournalChange(first_ring, {}))
            fleet.hub = fleet.running[HUB] = Allocator(
                ElectorId(HUB, 2), "hub", fleet.universe, BootstrapMode(),
                mesh=fleet, rng=Random(seed), log=logging.getLogger("fleet"), saved=journal.load(), awaits_ring=True,
            )  # fmt: skip
        pass_through(fleet, 20)
        assert len(fleet.hub.ledger.ring.entries) <= 22
        assert fleet.allocate(fleet.hub, 300) == 300
        return set(fleet.addresses[:20]), set(fleet.addresses[20:])

    first_ring = wire.encode_ring(Fleet().hub.ledger.ring, HUB)
    runs = [list_addresses_of_a_run(seed) for seed in (None, 1, 2, 3)]
    granted = set().union(*(hosts for hosts, _ in runs))
    assert len(granted) == 80 and not any(granted & containers for _, containers in runs)
