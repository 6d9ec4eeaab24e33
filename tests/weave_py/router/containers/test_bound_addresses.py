"""The allocator skips free addresses that containers are using."""

import asyncio
import contextlib
import logging
import tempfile
from ipaddress import IPv6Network, ip_address
from types import SimpleNamespace

import pytest

from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import WITHDRAWN
from tests.weave_py.shared.ipam.hub import hub
from weave_py.router.containers import bound_addresses
from weave_py.router.containers.bound_addresses import BoundAddresses
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store

SMALL = Subnet.parse("10.32.0.0/30")


@contextlib.asynccontextmanager
async def bound_host():
    def notify(packed):
        for observer in host.observers:
            observer(packed)

    def bind_remote(text, mac=b"\2" * 6):
        host.table._apply_changes(PeerName(2), {ip_address(text).packed: mac})

    async def allocate(ident, subnet=None, **options):
        return str((await host.ipam.allocate(ident, subnet, **options)).addr)

    async def restart():
        host.table, host.observers = BindingTable(PeerName(1), notify), []
        families, log = Families(IPv6Network("fd00::/64"), (4, 6)), logging.getLogger("test")
        host.bound = BoundAddresses(host.ipam, lambda: families, host, store, host.reachable.__contains__, log)
        # The hub has started the service already.
        host.ledger.is_bound = host.ipam.is_bound
        await host.bound.load()

    async with hub("consensus=1") as made:
        host = SimpleNamespace(ports={}, ipam=made.peers[1], ledger=made.peers[1]._allocator.ledger, reachable=set())
        host.bind_remote, host.allocate, host.restart = bind_remote, allocate, restart
        with tempfile.TemporaryDirectory() as directory, contextlib.closing(Store(f"{directory}/weave")) as store:
            await restart()
            yield host


async def share_ring(host):
    """Make peer 2 an owner, and lease 10.32.0.1."""
    await host.ipam.wait_for_ring()
    host.ledger.donate(host.ipam.universe.range, PeerName(2))
    assert await host.allocate("first") == "10.32.0.1"


@pytest.mark.parametrize("restarted", ["this router", "the other router"])
@pytest.mark.parametrize("end", ["withdrawn", "no bindings", "removed"])
async def test_binding_outlasts_a_restart_until_its_host_is_known_to_lack_it(restarted, end):
    async with bound_host() as host:
        await share_ring(host)
        host.bind_remote("fd00::a20:2")
        if restarted == "this router":
            await host.bound.stop()
            await host.restart()
        else:
            host.table.drop(PeerName(2))
        host.bound._update_floating()
        assert await host.allocate("second") == "10.32.0.3"
        if end == "withdrawn":
            host.bind_remote("10.40.0.1")
        elif end == "removed":
            host.ipam.owners -= {2}
        else:
            host.reachable.add(2)
            host.bound._update_floating()
            host.bound._silent_since[2] -= TIMING.bindings_overdue
        assert await host.allocate("third") == "10.32.0.2"


@pytest.mark.parametrize("arrives", [True, False])
async def test_restarted_router_allocates_after_the_bindings_or_a_deadline(arrives, monkeypatch):
    monkeypatch.setattr(bound_addresses, "TIMING", TIMING._replace(bindings_converge=3600 if arrives else 0.01))
    async with bound_host() as host:
        await share_ring(host)
        host.ipam._allocator.has_stored_ring = True
        await host.bound.start()
        running, waiting = map(asyncio.create_task, (host.bound.run(), host.allocate("second")))
        assert await host.allocate("first") == "10.32.0.1"
        if arrives:
            host.bind_remote("10.32.0.2")
        assert await asyncio.wait_for(waiting, 60) == ("10.32.0.3" if arrives else "10.32.0.2")
        running.cancel()


@pytest.mark.parametrize("binding", ["10.32.0.1", "fd00::a20:1"])
async def test_released_address_is_skipped_while_another_host_has_it(binding):
    async with bound_host() as host:
        assert await host.allocate("first") == "10.32.0.1"
        host.bind_remote(binding)
        await host.ipam.delete("first")
        assert await host.allocate("second") == "10.32.0.2"
        host.bind_remote(binding, WITHDRAWN)
        assert await host.allocate("third") == "10.32.0.1"


@pytest.mark.parametrize(("port", "expected"), [(7, "10.32.0.1"), (8, "10.32.0.3"), (0, "10.32.0.1")])
async def test_local_binding_counts_only_in_a_container_that_is_still_attached(port, expected):
    async with bound_host() as host:
        first, second = [ip_address(await host.allocate(ident)).packed for ident in ("detached", "attached")]
        host.ports = {first: port, second: 8}
        await host.ipam.delete("detached")
        assert await host.allocate("new") == expected


async def test_full_subnet_serves_a_waiting_allocation_when_the_binding_ends():
    async with bound_host() as host:
        host.bind_remote("10.32.0.1")
        assert await host.allocate("first", SMALL) == "10.32.0.2"
        waiting = asyncio.create_task(host.allocate("second", SMALL, longest_free=True))
        await asyncio.sleep(0)
        assert host.ipam.has_pending_allocations
        host.bind_remote("10.32.0.1", WITHDRAWN)
        await asyncio.sleep(0)
        assert not host.ipam.has_pending_allocations
        assert await waiting == "10.32.0.1"


async def test_bound_address_is_donated_only_to_a_peer_that_claims_it():
    async with bound_host() as host:
        await host.ipam.wait_for_ring()
        host.bind_remote("10.32.0.2")
        peer, bound = PeerName(2), int(ip_address("10.32.0.2"))
        assert [host.ledger.donate(SMALL.range, peer) for _ in range(3)] == [True, False, False]
        assert [host.ledger.ring.owner(number) for number in (bound - 1, bound)] == [peer, 1]
        assert host.ledger.donate(Range(bound, bound + 1), peer)
