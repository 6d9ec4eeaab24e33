"""Every peer learns from the ring that another peer was removed."""

from mesh.base.names import PeerName
from tests.weave_py.shared.ipam.hub import hub, until

SEED = "seed=::1,::2,::3"


async def test_take_over_is_reported_once_on_every_peer() -> None:
    async with hub(SEED, SEED, SEED) as made:
        await until(lambda: all(ipam.owners == {1, 2, 3} for ipam in made.peers.values()))
        made.cut.add(3)
        await made.peers[1].take_over("::3")
        await until(lambda: made.removed[2])
        assert made.removed == {1: [3], 2: [3], 3: []}
        assert made.peers[2].owners == {1, 2}


async def test_leaving_peer_is_reported_by_the_others() -> None:
    async with hub(SEED, SEED, SEED) as made:
        await until(lambda: all(ipam.owners for ipam in made.peers.values()))
        await made.peers[3].shut_down()
        await until(lambda: made.removed[1] and made.removed[2])
        assert made.removed == {1: [3], 2: [3], 3: []}


async def test_removal_during_a_restart_is_reported_afterwards() -> None:
    async with hub(SEED, SEED, SEED) as made:
        await made.peers.pop(2).stop()
        made.cut.add(3)
        await made.peers[1].take_over("::3")
        assert (await made.start(2)).owners == {1, 2, 3}
        made.gossip()
        await until(lambda: made.removed[2])
        assert made.removed[2] == [3]


async def test_departed_peer_without_ranges_is_found_by_nickname() -> None:
    async with hub("seed=::1", "observer") as made:
        one = made.peers[1]
        await one.wait_for_ring()
        made.gossip()
        await made.peers[2].wait_for_ring()
        made.cut.add(2)
        one.peer_gone(PeerName(2))
        assert await one.take_over("host2") == 0
        assert made.removed[1] == [2]


async def test_discarding_our_ring_removes_no_peer() -> None:
    async with hub(SEED, SEED, SEED) as made:
        await until(lambda: made.peers[1].owners)
        made.cut.add(1)
        await made.peers[1].rejoin()
        assert not made.peers[1].owners
        assert made.removed[1] == []
