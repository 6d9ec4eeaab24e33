"""The periodic scan of containers, and the leases that it keeps and ends."""

import asyncio
import contextlib
import logging
from types import SimpleNamespace

import pytest

from tests.weave_py.ipam.hub import hub
from weave_py.daemon.components import containers
from weave_py.host.containers import discovery
from weave_py.ipam.timing import TIMING
from weave_py.store.store import Store


@pytest.mark.parametrize("found_as", ["starting", "another identifier"])
async def test_incomplete_scan_keeps_the_address_of_a_container_that_an_earlier_scan_missed(found_as, monkeypatch):
    attached, undiscovered = [], []
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge, proc: attached)
    monkeypatch.setattr(containers, "list_undiscovered_ports", lambda bridge, found: undiscovered)
    async with hub("consensus=1") as made:
        ipam, log = made.peers[1], logging.getLogger("test")
        component = containers.LocalContainers("weave", "/proc", None, SimpleNamespace(service=ipam), None, log)
        cidr = await ipam.allocate("starting", is_container=True)
        await ipam.allocate("ended", is_container=True)
        await component._scan_containers()

        attached.append(discovery.AttachedContainer(found_as, "port1", "", None, "ethwe", "", (str(cidr),)))
        await ipam.allocate("invisible", is_container=True)
        undiscovered.append("port2")
        await component._scan_containers()

        ipam._allocator.tick(asyncio.get_running_loop().time() + TIMING.release_delay_s + 1)
        assert list(ipam.owned()) == ["starting", "invisible"]


@pytest.mark.parametrize("starts", [1, 2])
async def test_lease_claimed_at_the_start_ends_when_the_container_loses_the_address(starts, tmp_path, monkeypatch):
    cidrs = []

    def scan_bridge(bridge, proc):
        return [discovery.AttachedContainer("web", "port1", "", None, "ethwe", "", tuple(cidrs))]

    async def restore_ring():
        pass

    monkeypatch.setattr(discovery, "scan_bridge", scan_bridge)
    monkeypatch.setattr(containers, "list_undiscovered_ports", lambda bridge, found: [])
    async with hub("consensus=1") as made:
        ipam, log = made.peers[1], logging.getLogger("test")
        ipam_component = SimpleNamespace(service=ipam, restore_ring=restore_ring, remove_names=list)
        allocated = await ipam.allocate("web", is_container=True)
        floating = allocated._replace(addr=allocated.addr + 5)
        cidrs[:] = str(allocated), str(floating)
        with contextlib.closing(Store(f"{tmp_path}/weave")) as store:
            for _ in range(starts):
                component = containers.LocalContainers("weave", "/proc", store, ipam_component, None, log)
                await component.load()
            for _ in range(3):
                await component._scan_containers()
            cidrs.clear()
            await component._scan_containers()
            assert ipam.owned()["web"].cidrs == (allocated, floating)
            for _ in range(2):
                await component._scan_containers()
            assert ipam.owned()["web"].cidrs == (allocated,), "a requested lease stays"
            assert store.adopted_addresses() == {}
