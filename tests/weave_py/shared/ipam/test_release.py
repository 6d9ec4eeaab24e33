"""The end of every lease is reported with its commit, and claims of used addresses survive a failed commit."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.weave_py.shared.ipam.hub import hub, until
from weave_py.router.addresses.component import IpamComponent
from weave_py.shared.ipam.interfaces import Unavailable


async def test_release_is_reported_before_the_next_holder_is_answered() -> None:
    async with hub("consensus=1") as made:
        ipam = made.peers[1]
        first = await ipam.allocate("c1")

        async def allocate_again() -> None:
            assert await ipam.allocate("c2") == first
            assert made.released == [first.addr]

        await asyncio.gather(ipam.delete("c1"), allocate_again())


async def test_release_that_was_rolled_back_is_not_reported() -> None:
    async with hub("consensus=1") as made:
        ipam, journal = made.peers[1], made.journals[1]
        await ipam.allocate("c1")
        journal.trouble = "no space left on the disk"
        with pytest.raises(Unavailable):
            await ipam.delete("c1")
        journal.trouble = None
        await ipam.allocate("c2")
        assert made.released == []


async def test_first_ring_that_cannot_be_stored_is_the_reason_for_being_unready() -> None:
    async with hub("consensus=1") as made:
        ipam, journal = made.peers[1], made.journals[1]
        component = SimpleNamespace(service=ipam)
        journal.trouble = "no space left on the disk"
        with pytest.raises(Unavailable):
            await ipam.allocate("early")
        assert ipam.explain_missing_ring() == journal.trouble
        assert IpamComponent.list_failures(component) == [f"no addresses are available yet: {journal.trouble}"]
        journal.trouble = None
        await ipam.allocate("late")
        assert IpamComponent.list_failures(component) == []


async def test_addresses_found_at_a_start_with_a_full_disk_are_not_allocated_later() -> None:
    async with hub("consensus=1") as made:
        ipam, journal = made.peers[1], made.journals[1]
        await ipam.allocate("web")
        journal.trouble = "no space left on the disk"
        ipam.claim_addresses_in_use([("db", ipam.parse_cidr("10.32.0.2/24"), True)])
        with pytest.raises(Unavailable):
            await ipam.allocate("early")
        journal.trouble = None
        assert str(await ipam.allocate("late")) == "10.32.0.3/24"
        await until(lambda: journal.owned.keys() == {"web", "db", "late"})


async def test_router_that_has_left_the_ring_changes_nothing_on_its_host() -> None:
    async with hub("consensus=1") as made:
        ipam = made.peers[1]
        await ipam.allocate("c1")
        await ipam.shut_down()
        assert ipam.ready
        # This component has nothing that it could change.
        await IpamComponent._apply_ring(SimpleNamespace(service=ipam))
