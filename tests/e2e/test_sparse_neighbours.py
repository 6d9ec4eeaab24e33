"""In a sparse mesh, ARP and neighbour discovery reach only an address's owner, and lost bindings arrive quickly."""

import contextlib
import itertools
import os
import signal
import time
from collections.abc import Iterator
from functools import partial

import pytest

from lab.capture import capture_packets
from lab.net import run
from lab.router import wait_until
from lab.traffic import ping
from mesh.base.timing import TIMING
from mesh.gossip.repair import REPAIR_CHANNEL
from tests.clusters import Cluster, cluster
from tests.e2e.esp import NO_ESP
from tests.e2e.fast_links import containers, fastdp, started
from tests.e2e.neighbours import await_bindings, cached, change, forget, mac_of, watch_solicitations


class Chain:
    """Three hosts in a row, each with a container. The second relays, and is the bystander."""

    def __init__(self, testbed: Cluster, *flags: str, password: str | None = None) -> None:
        self.testbed = testbed
        attached = started(testbed, 3, *flags, chain=True, password=password, within=40)
        self.asker, self.bystander, self.owner = attached.values()
        change(self.asker, "add", "fd32::1")
        self._added = 0

    def add_addresses(self) -> tuple[str, str]:
        """Give the owner addresses that nobody has asked for yet, and wait for their bindings."""
        self._added += 1
        addresses = f"10.32.1.{self._added}", f"fd32::1:{self._added}"
        for address in addresses:
            change(self.owner, "add", address)
        await_bindings(self.testbed, 4 + 2 * self._added)
        return addresses

    def count_floods(self, address: str, owner: str) -> int:
        """Resolve an address, and return how many of the requests the bystander has seen."""
        with watch_solicitations(self.bystander, self.asker, address) as count:
            forget(self.asker)
            wait_until("the address is reached", lambda: ping(self.asker, address, count=1), 20)
            assert mac_of(owner) in cached(self.asker, address)
            return count()

    def await_floods(self, expected: int) -> None:
        """Wait until first requests of both families have this fate. A router that is short of CPU time floods them."""

        def has_fate() -> bool:
            return all(self.count_floods(address, self.owner) == expected for address in self.add_addresses())

        wait_until(f"the bystander sees {expected} requests", has_fate, 60)

    def count_directed(self) -> int:
        return fastdp(self.testbed, 1)["Counts"].get("out-directed", 0)


@contextlib.contextmanager
def suspended(testbed: Cluster, *numbers: int) -> Iterator[None]:
    """Suspend routers. Their kernels go on forwarding."""
    for number in numbers:
        os.kill(testbed.routers[number].pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for number in numbers:
            os.kill(testbed.routers[number].pid, signal.SIGCONT)


def test_requests_are_directed_only_while_the_mesh_is_sparse(monkeypatch) -> None:
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "4")
    with cluster(fastdp=True) as testbed:
        chain = Chain(testbed, "--flow-cache=off")
        chain.await_floods(1)
        assert chain.count_directed() == 0
        for number in (4, 5):
            testbed.start(number, [3], "--no-discovery")
        chain.await_floods(0)
        testbed.routers[1].stop()
        testbed.start(1, [2], "--no-discovery")
        chain.await_floods(0)
        for number in (4, 5):
            testbed.routers.pop(number).stop()
        wait_until("the mesh is full", lambda: "is now full" in testbed.routers[1].log, 60)
        chain.await_floods(1)
        directed = chain.count_directed()
        chain.await_floods(1)
        assert chain.count_directed() == directed


@pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP")
def test_requests_are_directed_on_encrypted_links(monkeypatch) -> None:
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "2")
    with cluster(fastdp=True) as testbed:
        chain = Chain(testbed, password="secret")
        chain.await_floods(0)
        assert chain.count_directed() >= 2


def test_address_with_a_stale_binding_is_reached_and_a_duplicate_is_detected(monkeypatch) -> None:
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "2")
    with cluster(fastdp=True) as testbed:
        chain = Chain(testbed)
        chain.await_floods(0)
        addresses, directed = chain.add_addresses(), chain.count_directed()
        with suspended(testbed, 2, 3):
            for address in addresses:
                change(chain.owner, "del", address)
                change(chain.bystander, "add", address)
                assert chain.count_floods(address, chain.bystander) >= 1
        assert chain.count_directed() > directed
        run("ip", "-n", chain.owner, "addr", "add", "fd32::1/64", "dev", "ethwe")
        wait_until("DAD fails", lambda: "dadfailed" in run("ip", "-n", chain.owner, "addr", "show", "ethwe"), 30)


def count_polls(testbed: Cluster) -> int:
    """Count the messages of the channel `repair` that host 1 exchanges in some seconds. The mesh has no password."""
    with capture_packets(testbed.underlay, 1, REPAIR_CHANNEL) as wire:
        time.sleep(2.5 * TIMING.repair_poll)
    return wire.marked


def test_binding_that_a_relay_withholds_arrives_within_5_s_while_the_mesh_is_sparse(monkeypatch) -> None:
    """In a ring of four, host 2 relays the broadcasts of host 1 to host 3. Digests are sent only every 30 s."""
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "4")
    with cluster(fastdp=True) as testbed:
        for number, peers in ((1, []), (2, [1]), (3, [2]), (4, [1, 3])):
            testbed.start(number, peers, "--no-discovery")
        container = testbed.container(1)
        testbed.await_routes()
        assert count_polls(testbed) == 0
        testbed.start(5, [4], "--no-discovery")
        testbed.await_routes()
        await_bindings(testbed, 1)
        wait_until("host 1 polls", lambda: count_polls(testbed) > 0, 30)

        def has_bindings(count: int) -> bool:
            return testbed.routers[3].report()["Bindings"]["Known"] == count

        with suspended(testbed, 2):
            for count in (2, 3, 4):
                change(container, "add", f"10.32.1.{count}")
                wait_until("host 3 has the binding", partial(has_bindings, count), 5)
        for number in (4, 5):
            testbed.routers.pop(number).stop()
        wait_until("nobody polls", lambda: count_polls(testbed) == 0, 60)
        change(container, "add", "10.32.1.5")
        await_bindings(testbed, 5)


def test_first_contacts_of_all_pairs_reach_no_third_container(monkeypatch) -> None:
    """Six routers list two links each, so many requests are relayed."""
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "4")
    with cluster(fastdp=True) as testbed:
        for number in range(1, 7):
            testbed.start(number, [1] if number > 1 else [])
        attached = containers(testbed)
        testbed.await_routes()
        rounds = itertools.count(1)

        def count_floods() -> int:
            network, floods = next(rounds), 0
            for number, container in attached.items():
                change(container, "add", f"10.32.{network}.{number}")
            await_bindings(testbed, 6 * (network + 1))
            for asker, owner in itertools.permutations(attached, 2):
                third, address = min(attached.keys() - {asker, owner}), f"10.32.{network}.{owner}"
                with watch_solicitations(attached[third], attached[asker], address) as count:
                    forget(attached[asker])
                    floods += not ping(attached[asker], address, count=1) or count()
            return floods

        # Requests are flooded while links still change, and by a router that is short of CPU time.
        wait_until("no request is flooded", lambda: count_floods() == 0, 90)
        assert sum(fastdp(testbed, number)["Counts"]["out-directed"] for number in attached) >= 30
