"""The periodic scan of containers, while one port of the bridge leads to a namespace that is not visible."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from tests.weave_py.ipam.hub import hub
from weave_py.daemon.components import containers
from weave_py.host.containers import discovery
from weave_py.ipam.timing import TIMING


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
