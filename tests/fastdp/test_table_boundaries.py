"""What the retention of one peer's entry changes in the kernel's maps, and what it leaves alone."""

from fastdp.maps import FloodTree, mac_key
from fastdp.timing import TIMING
from mesh.overlay.interfaces import PeerRoute
from tests.fastdp.test_table import MAC, ONE, SHORTS, THREE, TWO, US, World, connect, route, stop_router, through


def start_world(*neighbours) -> World:
    world = World()
    connect(world, *neighbours)
    return world


def test_retained_peer_keeps_its_flood_tree_while_the_topology_has_a_detour() -> None:
    world = start_world(ONE, TWO)
    world.flood(ONE, world.links[TWO])
    stop_router(world, ONE)
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    world.flood(ONE)
    assert world.tree(ONE) == FloodTree((SHORTS[TWO],), False)


def test_former_neighbour_is_admitted_for_the_grace_period_after_its_entry_gave_way() -> None:
    world = start_world(ONE, TWO)
    stop_router(world, ONE)
    world.answering.clear()
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    world.wait(TIMING.grace - 1)
    assert world.peer(ONE) == through(TWO) and world.table.is_admitted(route(ONE).next_hop)
    world.wait(2)
    assert not world.table.is_admitted(route(ONE).next_hop)


def test_peer_behind_a_retained_relay_takes_another_fast_route_at_once() -> None:
    world = start_world(ONE, TWO)
    world.write({**world.hops, THREE: world.links[ONE]})
    world.table.release_source(route(ONE).next_hop)
    world.write({TWO: world.links[TWO]})
    assert world.peer(THREE) == through(ONE)
    world.write({TWO: world.links[TWO], THREE: world.links[TWO]})
    assert world.peer(THREE) == through(TWO)


def test_lost_peer_does_not_return_to_its_route_through_a_removed_relay() -> None:
    world = start_world(ONE, TWO)
    world.write({**world.hops, THREE: world.links[ONE]})
    world.wait(10)
    world.table.retention.revoke(ONE)
    world.table.release_source(route(ONE).next_hop)
    world.write({TWO: world.links[TWO], THREE: world.links[TWO]})
    world.write({TWO: world.links[TWO]})
    assert world.peer(THREE) == through(TWO)


def test_expiry_of_one_sender_keeps_the_upstream_link_of_another() -> None:
    world = start_world(ONE)
    index = world.table.admit_source(route(TWO).next_hop, TWO)
    stop_router(world, ONE)
    world.answering.clear()
    world.wait(TIMING.grace + 1)
    world.table.set_routes([PeerRoute(TWO, world.links[TWO], TWO)])
    assert [(name, entry.upstream) for _, name, entry in world.table.list_entries()] == [(TWO, index)]


def test_local_mac_stays_local_when_our_short_id_changes() -> None:
    world = start_world(ONE)
    world.table.set_mac_owner(MAC, US)
    world.shorts[US] = 0x999
    world.write(world.hops)
    assert (world.maps["locals"].list_keys(), world.maps["remotes"].list_keys()) == ([mac_key(MAC)], [])
