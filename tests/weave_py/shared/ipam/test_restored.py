"""A ring from a backup is neither used nor sent before a peer's ring is merged, so no address is allocated twice."""

import pytest

from tests.weave_py.shared.ipam.hub import Hub, hub, until
from weave_py.shared.ipam.interfaces import Cidr, IpamError, Unavailable

BRIEFLY = 0.05


async def restore_before_grant(made: Hub) -> Cidr:
    """Peer 1 grants a range to peer 2, which falls asleep, and returns to its earlier state. Returns 2's address."""
    await made.peers[1].allocate("kept")
    journal = made.journals[1]
    backup = journal.ring
    address = await made.peers[2].allocate("sleeper")
    made.cut.add(2)
    await made.peers.pop(1).stop()
    journal.ring = backup
    await made.start(1, restored=True)
    return address


async def test_restored_peer_serves_only_its_leases_until_a_peer_sends_the_ring() -> None:
    async with hub("seed=::1", "observer") as made:
        taken = await restore_before_grant(made)
        restored, newcomer = made.peers[1], await made.start(3, "observer")
        made.gossip()
        with pytest.raises(Unavailable, match="no ring yet"):
            await newcomer.allocate("new", timeout=BRIEFLY)
        for request in (restored.allocate("new", timeout=BRIEFLY), restored.claim("new", taken, timeout=BRIEFLY)):
            with pytest.raises(Unavailable, match="from a backup"):
                await request
        with pytest.raises(IpamError, match="from a backup"):
            await restored.take_over("::2")
        assert [await restored.allocate("kept")] == restored.lookup("kept")

        made.cut.clear()
        made.gossip()
        await restored.wait_for_ring()
        assert await newcomer.allocate("new") != taken
        made.gossip()
        await until(lambda: all(ipam.owners == {1, 2, 3} for ipam in made.peers.values()))
        assert not any(ipam.report()["Disputes"] for ipam in made.peers.values())


async def test_operator_ends_the_wait_of_a_restored_peer() -> None:
    async with hub("seed=::1", "observer") as made:
        await restore_before_grant(made)
        await made.peers[1].force_ring()
        assert [await made.peers[1].allocate("new")] != made.peers[1].lookup("kept")


async def test_peer_without_a_state_founds_a_ring_only_when_forced() -> None:
    async with hub() as made:
        ipam = await made.start(1, "seed=::1", restored=True)
        with pytest.raises(Unavailable, match="weave prime --force"):
            await ipam.allocate("new", timeout=BRIEFLY)
        await ipam.force_ring()
        assert str(await ipam.allocate("new")) == "10.32.0.1/24"
