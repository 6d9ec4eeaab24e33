"""The allocator skips free addresses that containers are using."""

import asyncio
import contextlib
from ipaddress import IPv6Network, ip_address
from types import SimpleNamespace

import pytest

from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import WITHDRAWN
from tests.weave_py.ipam.hub import hub
from weave_py.daemon.components.bound_addresses import BoundAddresses
from weave_py.ipam.inet6 import Families
from weave_py.ipam.ranges import Range, Subnet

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

    async with hub("consensus=1") as made:
        host = SimpleNamespace(table=BindingTable(PeerName(1), notify), ports={}, observers=[], ipam=made.peers[1])
        host.bind_remote, host.allocate = bind_remote, allocate
        BoundAddresses(host.ipam, lambda: Families(IPv6Network("fd00::/64"), (4, 6)), host)
        # The hub has started the service already.
        host.ledger = host.ipam._allocator.ledger
        host.ledger.is_bound = host.ipam.is_bound
        yield host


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
