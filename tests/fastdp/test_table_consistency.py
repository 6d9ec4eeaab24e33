"""The table writes only changes, so an entry that differs from its copy of the kernel's maps would stay wrong."""

from random import Random

from fastdp.maps import KEY, NO_ROUTE, FloodTree
from tests.fastdp.test_table import ONE, SHORTS, THREE, TWO, US, World, through

PEERS = (ONE, TWO, THREE)


def test_route_is_not_reverted_when_the_same_write_empties_its_flood_tree():
    world = World()
    world.write(dict(world.links))
    world.flood(ONE, world.links[TWO])
    world.write(dict.fromkeys(PEERS, world.links[THREE]))
    assert world.tree(ONE) == FloodTree((), sleeve=False)
    assert world.peer(ONE).next_hop == through(THREE).next_hop


def change_at_random(world, rng):
    links = [*world.links.values(), world.slow]
    match rng.choice(("routes", "routes", "routes", "tree", "tree", "tree", "wait", "device")):
        case "routes":
            reachable = rng.sample(PEERS, rng.randint(0, len(PEERS)))
            world.write({peer: rng.choice([world.links[peer], *links]) for peer in reachable})
        case "tree":
            world.flood(rng.choice((US, *PEERS)), *rng.sample(links, rng.randint(0, 2)))
        case "wait":
            world.wait(rng.choice((1, 4, 31)))
        case "device":
            world.table.replace_device(through(ONE).device, 99)


def test_kernel_has_the_reported_routes_after_any_sequence_of_changes():
    for seed in range(100):
        world, rng = World(), Random(seed)
        for step in range(100):
            change_at_random(world, rng)
            routes = {short_id: route for short_id, _, route in world.table.list_entries()}
            for peer in PEERS:
                is_leaf = SHORTS[peer] in routes and world.tree(peer) == FloodTree((), sleeve=False)
                expected = routes.get(SHORTS[peer], NO_ROUTE).pack(leaf=is_leaf)
                assert world.maps["peers"].rows.get(KEY.pack(SHORTS[peer]), NO_ROUTE.pack()) == expected, (seed, step)
