"""The entries written into the kernel's maps, and how long they stay."""

from collections.abc import Callable
from typing import cast
from unittest.mock import Mock

import pytest

from fastdp.maps import (
    KEY,
    NO_LINK,
    NO_SHORT_ID,
    FloodTree,
    KernelPathKind,
    KernelRoute,
    ProgramConfig,
    mac_key,
    pack_address,
    pack_deadline,
    pack_host,
    unpack_address,
)
from fastdp.offload_maps import pack_binding_host
from fastdp.table import KernelTable
from fastdp.timing import TIMING
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, ForwardingTopology, PeerRoute
from mesh.overlay.mac import LearnResult, MacTable

US, ONE, TWO, THREE = (PeerName(number) for number in (10, 1, 2, 3))
SHORTS = {US: 0x111, ONE: 0x222, TWO: 0x333, THREE: 0x444}
MAC = bytes.fromhex("02aa00000001")
NAMES = ("config", "peers", "trees", "sources", "remotes", "locals", "hold_downs", "short_ids")


class Fake:
    """A map."""

    def __init__(self, *, array: int = 0) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.empty = bytes(array)
        self.writes = 0

    def get(self, key: bytes) -> bytes | None:
        return self.rows.get(key, self.empty or None)

    def read_nonzero(self) -> dict[int, bytes]:
        return dict(sorted((KEY.unpack(key)[0], value) for key, value in self.rows.items() if any(value)))

    def set(self, key: bytes, value: bytes) -> None:
        self.writes += 1
        self.rows[key] = value

    def delete(self, key: bytes) -> None:
        self.rows.pop(key, None)

    def list_keys(self) -> list[bytes]:
        return list(self.rows)


class World:
    """A topology, a clock, maps that outlive a table."""

    ourself = US

    def __init__(self) -> None:
        self.shorts: dict[PeerName, int | None] = dict(SHORTS)
        self.maps = {name: Fake(array={"config": 32, "peers": 52}.get(name, 0)) for name in NAMES}
        self.now = 100.0
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.links = {peer: object() for peer in (ONE, TWO, THREE)}
        self.slow = object()
        self.neighbours: set[PeerName] = set()
        self.direct: set[PeerName] = set()
        self.hops, self.relearned = {}, {}
        # Peers whose kernels answer probes, and whether their routers are away.
        self.answering: dict[PeerName, bool] = {}
        self.table = self.start()

    def start(self) -> KernelTable:
        table = KernelTable(
            self.maps,
            cast(ForwardingTopology, self),
            self.fast,
            clock=lambda: self.now,
            later=self.call_later,
        )
        table.write_config(5, 6, 7)
        table.on_outdated = lambda: self.write(self.hops)
        table.on_relearned = self.relearned.__setitem__
        return table

    def short_id(self, name: PeerName) -> int | None:
        return self.shorts.get(name)

    def fast(self, forwarder: Forwarder) -> tuple[PeerName, KernelRoute] | None:
        peers = (peer for peer, link in self.links.items() if link is forwarder)
        return next(((peer, through(peer)._replace(per_peer=peer in self.direct)) for peer in peers), None)

    def unicast(self, name: PeerName) -> PeerName | None:
        return name if name in self.neighbours else None

    def call_later(self, delay: float, call: Callable[[], None]) -> None:
        self.timers.append((self.now + delay, call))

    def knows(self, name: PeerName) -> bool:
        return name == US or name in self.hops

    def wait(self, seconds: float) -> None:
        for _ in range(int(seconds)):
            self.run_timers(1.0)
            if self.table.retention.count_round():
                self.table.on_outdated()
            for name, away in self.answering.items():
                self.table.retention.record_answer(SHORTS[name], name, awaits_router=away)

    def run_timers(self, seconds: float) -> None:
        self.now += seconds
        due = [call for at, call in self.timers if at <= self.now]
        self.timers = [(at, call) for at, call in self.timers if at > self.now]
        for call in due:
            call()

    def write(self, hops: dict[PeerName, object | None]) -> None:
        self.hops = hops
        self.accepted = self.table.set_routes(
            [PeerRoute(name, link, None) for name, link in {US: None, **hops}.items()]
        )

    def flood(self, source: PeerName, *hops: object) -> None:
        names = {link: peer for peer, link in self.links.items()}
        self.table.set_flood_hops(source, {names.get(hop, TWO): hop for hop in hops})

    def peer(self, name: PeerName) -> KernelRoute:
        return KernelRoute.unpack(self.maps["peers"].get(KEY.pack(SHORTS[name])) or b"")._replace(
            upstream=0, retained=False
        )

    def tree(self, name: PeerName) -> FloodTree | None:
        value = self.maps["trees"].get(KEY.pack(SHORTS[name]))
        return None if value is None else FloodTree.unpack(value)


def route(peer: PeerName) -> KernelRoute:
    """To a neighbour."""
    return KernelRoute(KernelPathKind.FAST, pack_host(f"10.99.0.{peer}"), pack_host("fd99::9"), 4, is_neighbour=True)


def through(peer: PeerName) -> KernelRoute:
    """To a peer behind this neighbour."""
    return route(peer)._replace(is_neighbour=False)


@pytest.fixture
def world() -> World:
    return World()


def test_routes_are_written_once_and_removed_after_the_grace_period(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.slow})
    assert world.peer(ONE) == route(ONE) and world.peer(TWO) == through(ONE)
    assert world.peer(THREE).kind is KernelPathKind.SLEEVE
    assert ProgramConfig.unpack(world.maps["config"].get(KEY.pack(0)) or b"").ourself == SHORTS[US]
    before = world.maps["peers"].writes
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.slow})
    assert world.maps["peers"].writes == before, "what is there is not written again"
    world.write({ONE: world.links[ONE]})
    assert world.peer(TWO) == through(ONE), "its router may be back in a moment"
    world.wait(TIMING.grace + 1)
    assert world.peer(TWO).kind is KernelPathKind.NONE


def test_flood_tree_lists_fastdp_hops_and_flags_sleeve_hops(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.slow, THREE: world.links[THREE]})
    world.flood(US, world.links[ONE], world.slow, world.links[THREE])
    assert world.tree(US) == FloodTree((SHORTS[ONE], SHORTS[THREE]), True)
    world.flood(ONE, world.links[THREE])
    assert world.tree(ONE) == FloodTree((SHORTS[THREE],), False)
    assert world.table.floods_to(US, ONE) and not world.table.floods_to(US, TWO) and not world.table.floods_to(ONE, ONE)


def test_empty_flood_tree_sets_the_leaf_flag(world: World) -> None:
    """The flag is part of the route, whichever of route and tree is written last."""

    def leaf() -> bool:
        return world.maps["peers"].rows[KEY.pack(SHORTS[ONE])] == route(ONE)._replace(upstream=NO_LINK).pack(leaf=True)

    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    assert not leaf()
    world.flood(ONE)
    assert leaf()
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    assert leaf()
    for hops in ([world.links[TWO]], [world.slow]):
        world.flood(ONE, *hops)
        assert not leaf()
        world.flood(ONE)
        assert leaf()


def test_the_lowest_name_owns_a_short_id(world: World) -> None:
    world.shorts[THREE] = SHORTS[ONE]
    world.write({ONE: world.links[ONE], THREE: world.links[THREE]})
    assert world.table.owners[SHORTS[ONE]] == ONE
    world.table.set_mac_owner(MAC, THREE)
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == NO_SHORT_ID, "sleeve carries it"
    world.shorts[THREE] = SHORTS[THREE]
    world.write({ONE: world.links[ONE], THREE: world.links[THREE]})
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == SHORTS[THREE], "and now the kernel"


def test_mac_moves_between_the_remote_and_local_maps(world: World) -> None:
    world.write({ONE: world.links[ONE]})
    world.table.set_mac_owner(MAC, ONE)
    assert mac_key(MAC) in world.maps["remotes"].rows
    world.table.set_mac_owner(MAC, US)
    assert mac_key(MAC) not in world.maps["remotes"].rows and mac_key(MAC) in world.maps["locals"].rows
    assert world.table.read_last_seen(MAC) == pytest.approx(100.0)
    world.table.set_mac_owner(MAC, None)
    assert not world.maps["locals"].rows and world.table.read_last_seen(MAC) == 0


def test_neighbour_is_served_for_the_grace_period_after_its_link_ends(world: World) -> None:
    hop = route(ONE).next_hop
    world.table.admit_source(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.flood(US, world.links[ONE])
    world.table.set_mac_owner(MAC, ONE)
    # As it happens: the peer is forgotten first.
    world.hops = {}
    world.table.set_mac_owner(MAC, None)
    world.table.release_source(hop)
    world.write({})
    world.flood(US)
    world.wait(2)
    assert world.peer(ONE) == route(ONE) and hop in world.maps["sources"].rows
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == SHORTS[ONE]
    assert world.tree(US) == FloodTree((SHORTS[ONE],), False)
    world.wait(TIMING.grace + 1)
    world.flood(US)
    assert world.peer(ONE).kind is KernelPathKind.NONE and not world.maps["sources"].rows
    assert not world.maps["remotes"].rows and world.tree(US) == FloodTree((), False)


def test_distant_peer_is_served_for_the_grace_period_after_it_leaves(world: World) -> None:
    world.table.admit_source(route(ONE).next_hop, ONE)
    world.write({ONE: world.links[ONE], TWO: world.links[ONE]})
    world.table.set_mac_owner(MAC, TWO)
    world.hops = {ONE: world.links[ONE]}
    world.table.set_mac_owner(MAC, None)
    world.write({ONE: world.links[ONE]})
    world.wait(2)
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == SHORTS[TWO]
    world.wait(TIMING.grace)
    assert world.peer(TWO).kind is KernelPathKind.NONE and not world.maps["remotes"].rows


def test_retained_neighbour_takes_a_detour_only_after_three_rounds(world: World) -> None:
    """Other peers still advertise a link to it, but may not have noticed yet that it is gone."""
    for peer in (ONE, TWO):
        world.table.admit_source(route(peer).next_hop, peer)
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.table.release_source(route(ONE).next_hop)
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    assert world.peer(ONE) == route(ONE)
    world.wait(3)
    assert world.peer(ONE) == through(TWO), "so they do reach it"


def test_neighbour_with_a_sleeve_link_fails_over_at_once(world: World) -> None:
    """This happens when fastdp fails and sleeve continues."""
    world.table.admit_source(route(ONE).next_hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.neighbours.add(ONE)
    world.table.release_source(route(ONE).next_hop)
    world.write({ONE: world.slow})
    assert world.peer(ONE).kind is KernelPathKind.SLEEVE


def test_end_of_a_grace_period_keeps_live_peers_in_the_flood_tree(world: World) -> None:
    """Of two connections to a peer one ended; the other, and another peer, live on."""
    for peer in (ONE, ONE, THREE):
        world.table.admit_source(route(peer).next_hop, peer)
    world.write({ONE: world.links[ONE], THREE: world.links[THREE]})
    world.flood(US, world.links[ONE], world.links[THREE])
    for _ in range(2):
        world.table.release_source(route(ONE).next_hop)
    world.table.admit_source(route(ONE).next_hop, ONE)
    world.wait(TIMING.grace + 1)
    assert world.tree(US) == FloodTree((SHORTS[ONE], SHORTS[THREE]), False)
    assert world.peer(ONE) == route(ONE)


def test_mac_of_a_known_peer_is_deleted_when_forgotten(world: World) -> None:
    world.table.admit_source(route(ONE).next_hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.table.set_mac_owner(MAC, ONE)
    world.table.set_mac_owner(MAC, None)
    world.wait(2)
    assert not world.maps["remotes"].rows


def test_link_that_returns_within_the_grace_period_keeps_its_route(world: World) -> None:
    hop = route(ONE).next_hop
    world.table.admit_source(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.table.release_source(hop)
    world.write({})
    world.wait(5)
    world.table.admit_source(hop, ONE)
    world.write({ONE: None})
    assert world.peer(ONE) == route(ONE), "while the new connection has no route yet"
    world.write({ONE: world.links[ONE]})
    world.wait(TIMING.grace + 1)
    assert world.peer(ONE) == route(ONE) and hop in world.maps["sources"].rows


def test_inherited_entries_are_served_for_the_grace_period(world: World) -> None:
    hop = route(ONE).next_hop
    world.table.admit_source(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.flood(ONE, world.links[TWO])
    world.maps["remotes"].set(mac_key(MAC), pack_address(1.0, SHORTS[ONE]))
    world.timers.clear()
    world.table = world.start()
    world.write({})
    assert world.peer(ONE) == route(ONE) and hop in world.maps["sources"].rows
    assert world.tree(ONE) is not None
    world.wait(TIMING.grace + 1)
    assert world.peer(ONE).kind is KernelPathKind.NONE and not world.maps["sources"].rows


def test_inherited_trees_are_rewritten_as_soon_as_routes_are_known(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.flood(ONE)
    world.table = world.start()
    world.write({ONE: world.links[ONE], TWO: world.slow})
    world.flood(ONE, world.slow)
    assert world.tree(ONE) == FloodTree((), True)


def connect(world, *peers):
    for peer in peers:
        world.table.admit_source(route(peer).next_hop, peer)
    world.write({peer: world.links[peer] for peer in peers})
    world.flood(US, *(world.links[peer] for peer in peers))


def stop_router(world, peer):
    """The peer's connection ends, and its kernel goes on."""
    world.table.release_source(route(peer).next_hop)
    world.write({name: link for name, link in world.hops.items() if name != peer})
    world.answering[peer] = True


def is_forwarded_to(world, peer):
    return world.peer(peer) == route(peer) and route(peer).next_hop in world.maps["sources"].rows


@pytest.mark.parametrize("restart", [False, True], ids=["we run", "we restart"])
def test_a_peer_is_retained_while_its_kernel_answers(world, restart):
    connect(world, ONE, THREE)
    world.flood(THREE, world.links[ONE])
    world.maps["remotes"].set(mac_key(MAC), pack_address(1.0, SHORTS[ONE]))
    stop_router(world, ONE)
    world.table.add_unlearned(MAC, SHORTS[ONE])
    if restart:
        world.timers.clear()
        world.table = world.start()
        connect(world, THREE)
    world.wait(600)
    world.flood(US, world.links[THREE])
    world.flood(THREE)
    assert is_forwarded_to(world, ONE) and mac_key(MAC) in world.maps["remotes"].rows
    assert SHORTS[ONE] in world.tree(US).hops and world.tree(THREE).hops == (SHORTS[ONE],)
    world.answering.clear()
    world.wait(TIMING.grace)
    assert world.peer(ONE).kind is KernelPathKind.NONE and route(ONE).next_hop not in world.maps["sources"].rows
    assert not world.maps["remotes"].rows


def test_a_route_by_others_to_a_suspended_router_is_not_used(world):
    connect(world, ONE, TWO)
    stop_router(world, ONE)
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    world.wait(100)
    assert is_forwarded_to(world, ONE) and world.accepted == {ONE}
    world.answering[ONE] = False
    world.wait(3)
    assert world.peer(ONE) == through(TWO) and not world.accepted


def test_a_restart_does_not_move_frames_to_sleeve_and_back(world):
    connect(world, ONE)
    world.maps["remotes"].set(mac_key(MAC), pack_address(1.0, SHORTS[ONE]))
    stop_router(world, ONE)
    world.table.add_unlearned(MAC, SHORTS[ONE])
    world.table.admit_source(route(ONE).next_hop, ONE)
    world.neighbours.add(ONE)
    world.write({ONE: world.slow})
    world.table.set_flood_hops(US, {ONE: world.slow})
    assert is_forwarded_to(world, ONE) and world.tree(US) == FloodTree((SHORTS[ONE],), False)
    world.write({ONE: world.links[ONE]})
    assert not world.table.list_retained() and world.relearned == {MAC: ONE}


def test_peers_behind_a_restarted_relay_do_not_move_to_sleeve_either(world):
    connect(world, ONE)
    world.write({ONE: world.links[ONE], TWO: world.links[ONE]})
    world.table.release_source(route(ONE).next_hop)
    world.write({})
    world.table.admit_source(route(ONE).next_hop, ONE)
    world.neighbours.add(ONE)
    world.write({TWO: world.slow, ONE: world.slow})
    assert world.peer(TWO) == through(ONE)
    world.wait(3)
    assert world.peer(TWO).kind is world.peer(ONE).kind is KernelPathKind.SLEEVE


def test_retained_peer_with_a_route_over_sleeve_has_one_parent(world):
    links = {
        ONE: world.table.admit_source(route(ONE).next_hop, ONE),
        THREE: world.table.admit_source(route(THREE).next_hop, THREE),
    }
    world.table.set_routes([PeerRoute(ONE, world.links[ONE], ONE), PeerRoute(TWO, world.links[ONE], ONE)])
    table = world.start()
    assert table.admit_source(route(THREE).next_hop, THREE) == links[THREE]
    table.set_routes([PeerRoute(TWO, world.slow, THREE), PeerRoute(THREE, world.slow, THREE)])
    kept = table.list_retained()[SHORTS[TWO]]
    assert (kept.next_hop, kept.upstream) == (route(ONE).next_hop, links[THREE])


def test_hold_down_is_written_for_a_new_parent_and_lifted_when_the_route_is_retained(world):
    connect(world, ONE)
    neighbour = PeerRoute(ONE, world.links[ONE], ONE)
    world.table.set_routes([neighbour, PeerRoute(TWO, world.links[ONE], ONE, hold_down_until=7.0)])
    assert world.maps["hold_downs"].get(KEY.pack(SHORTS[TWO])) == pack_deadline(7.0)
    world.table.set_routes([neighbour, PeerRoute(TWO, None, None, hold_down_until=8.0)])
    assert world.maps["hold_downs"].get(KEY.pack(SHORTS[TWO])) == pack_deadline(0.0)


def test_retained_neighbour_gets_no_hold_down_from_its_detour(world):
    connect(world, ONE, TWO)
    world.table.release_source(route(TWO).next_hop)
    detour = PeerRoute(TWO, world.links[ONE], ONE, hold_down_until=7.0)
    assert world.table.set_routes([PeerRoute(ONE, world.links[ONE], ONE), detour]) == {TWO}
    assert world.maps["hold_downs"].get(KEY.pack(SHORTS[TWO])) is None


def test_a_distant_peer_keeps_its_route_from_before_its_loss(world):
    connect(world, ONE, TWO)
    neighbours = dict(world.hops)
    world.write({**neighbours, THREE: world.links[ONE]})
    world.flood(THREE, world.links[TWO])
    world.wait(10)
    world.write({**neighbours, THREE: world.links[TWO]})
    world.flood(THREE)
    world.write(neighbours)
    assert world.peer(THREE) == through(ONE) and world.tree(THREE).hops == (SHORTS[TWO],)


@pytest.mark.parametrize("before_it_stops", [False, True])
@pytest.mark.parametrize("revoke", [lambda retention: retention.revoke(ONE), lambda retention: retention.revoke_all()])
def test_a_removed_or_revoked_peer_is_dropped_at_once(world, revoke, before_it_stops):
    connect(world, ONE)
    if before_it_stops:
        revoke(world.table.retention)
    stop_router(world, ONE)
    if not before_it_stops:
        world.wait(100)
        revoke(world.table.retention)
        world.table.on_outdated()
    assert world.peer(ONE).kind is KernelPathKind.NONE and not world.maps["sources"].rows


@pytest.mark.parametrize("restart", [False, True], ids=["we run", "we restart"])
def test_an_expelled_peer_is_dropped_with_those_behind_it_and_others_are_retained(world, restart):
    connect(world, ONE, TWO)
    world.write({**world.hops, THREE: world.links[ONE]})
    del world.hops[THREE]
    stop_router(world, ONE)
    if restart:
        world.table = world.start()
        connect(world, TWO)
    stop_router(world, TWO)
    assert is_forwarded_to(world, ONE) and world.peer(THREE) == through(ONE)
    assert world.table.expel_peer(ONE) == {route(ONE).next_hop}
    assert world.peer(ONE).kind is world.peer(THREE).kind is KernelPathKind.NONE
    assert is_forwarded_to(world, TWO) and len(world.maps["sources"].rows) == 1


def test_after_a_start_with_another_password_answers_prolong_nothing(world):
    connect(world, ONE)
    world.table = world.start()
    world.table.retention.limit_to_grace()
    world.hops, world.answering = {}, {ONE: True}
    world.wait(TIMING.grace + 1)
    assert world.peer(ONE).kind is KernelPathKind.NONE


def test_change_of_our_short_id_keeps_the_previous_one_in_the_config(world: World) -> None:
    world.write({})
    world.shorts[US] = 0x999
    world.write({})
    config = ProgramConfig.unpack(world.maps["config"].get(KEY.pack(0)) or b"")
    assert (config.ourself, config.previous) == (0x999, SHORTS[US])


@pytest.mark.parametrize("claimed", [SHORTS[US], 0], ids=["collision", "value-of-a-new-map"])
def test_previous_short_id_is_given_up_when_a_peer_owns_it(world: World, claimed: int) -> None:
    world.shorts[ONE] = claimed
    if claimed:
        world.shorts[US] = 0x999
    world.write({ONE: world.links[ONE]})
    config = ProgramConfig.unpack(world.maps["config"].get(KEY.pack(0)))
    assert config.ourself == config.previous == world.shorts[US]


def test_mac_that_the_kernel_has_moved_to_this_host_is_not_taken_for_a_reflection(world: World) -> None:
    macs = MacTable(US, changed=world.table.set_mac_owner, seen=world.table.read_last_seen)
    macs.learn_remote(MAC, ONE, world.now)
    world.now += 60
    world.maps["remotes"].delete(mac_key(MAC))
    world.maps["locals"].set(mac_key(MAC), pack_address(world.now, NO_SHORT_ID))
    assert macs.learn_local(MAC, world.now + TIMING.kernel_poll) is LearnResult.MOVED


def test_every_address_has_counters_of_its_own(world: World) -> None:
    """Two links to one address share them, a link that comes back has the same; the next daemon goes on with them."""
    one, two = route(ONE).next_hop, route(TWO).next_hop
    first = world.table.admit_source(one, ONE)
    assert (
        first and world.table.admit_source(two, TWO) not in (0, first) and world.table.admit_source(one, ONE) == first
    )
    for _ in range(2):
        world.table.release_source(one)
    assert world.table.admit_source(one, ONE) == first
    world.table = world.start()
    assert world.table.admit_source(two, TWO) != first == world.table.admit_source(one, ONE)


def test_per_peer_next_hop_gets_only_frames_that_we_captured_for_it(world: World) -> None:
    """Frames that it would relay, and the floods of other peers, use sleeve."""
    direct = route(ONE)._replace(per_peer=True)
    world.direct = {ONE}
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.links[THREE]})
    assert (
        world.peer(ONE) == direct
        and world.peer(TWO).kind is KernelPathKind.SLEEVE
        and world.peer(THREE) == route(THREE)
    )
    world.flood(US, world.links[ONE], world.links[THREE])
    world.flood(THREE, world.links[ONE])
    assert world.tree(US) == FloodTree((SHORTS[ONE], SHORTS[THREE]), False) and world.tree(THREE) == FloodTree((), True)
    assert world.table.floods_to(US, ONE) and not world.table.floods_to(THREE, ONE)


def test_inherited_tree_floods_to_a_peer_before_routes_are_written(world: World) -> None:
    world.write({ONE: world.links[ONE]})
    world.flood(US, world.links[ONE])
    world.table = world.start()
    assert world.table.floods_to(US, ONE) and not world.table.floods_to(US, TWO)


def test_recreated_vxlan_device_replaces_the_old_one_in_routes(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.slow})
    world.table.replace_device(4, 9)
    assert world.peer(ONE) == route(ONE)._replace(device=9) and world.peer(TWO).kind is KernelPathKind.SLEEVE


def test_former_neighbour_leaves_the_flood_trees_before_it_is_routed_through_a_relay(monkeypatch) -> None:
    world = World()
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.flood(US, world.links[ONE], world.links[TWO])
    write_route, hops_at_write = world.maps["peers"].set, []

    def record_tree(key: bytes, value: bytes) -> None:
        hops_at_write.append(FloodTree.unpack(world.maps["trees"].get(KEY.pack(SHORTS[US]))).hops)
        write_route(key, value)

    monkeypatch.setattr(world.maps["peers"], "set", record_tree)
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    assert world.peer(ONE).next_hop == world.peer(TWO).next_hop
    assert hops_at_write == [(SHORTS[TWO],)]


def test_moved_mac_address_is_reported_but_a_new_or_refreshed_one_is_not() -> None:
    world, changes = World(), []
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.table.on_owner_changed = lambda: changes.append(owner)
    for owner in (ONE, ONE, TWO, US):
        world.table.set_mac_owner(b"\2mac..", owner)
    assert changes == [TWO, US]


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


def test_previous_neighbour_is_admitted_for_the_grace_period_after_its_entry_gave_way() -> None:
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


@pytest.mark.parametrize("others", [15, 1500])
def test_return_of_a_peer_reads_only_its_own_addresses(world, others):
    connect(world, ONE, THREE)
    world.table.set_mac_owner(MAC, ONE)
    for number in range(others):
        world.table.set_mac_owner(number.to_bytes(6), THREE)
    remotes = world.maps["remotes"] = Mock(wraps=world.maps["remotes"])
    del world.hops[ONE]
    world.table.set_mac_owner(MAC, None)
    stop_router(world, ONE)
    connect(world, ONE, THREE)
    assert (world.relearned, remotes.get.call_count, remotes.list_keys.call_count) == ({MAC: ONE}, 1, 0)


def test_short_ids_of_owners_are_written_only_while_the_mesh_is_sparse() -> None:
    world = World()
    short_ids, hops = world.maps["short_ids"], {ONE: world.links[ONE], TWO: world.links[ONE]}
    world.write(hops)
    assert short_ids.writes == 0
    world.table.is_sparse = lambda: True
    world.write(hops)
    world.shorts[ONE] = 7
    world.write({ONE: world.links[ONE]})
    assert short_ids.rows == {pack_binding_host(None): KEY.pack(SHORTS[US]), pack_binding_host(ONE): KEY.pack(7)}
    assert short_ids.writes == 4
    world.table = world.start()
    world.write(hops)
    assert short_ids.rows == {}


def open_unlisted_link(world: World) -> PeerRoute:
    """Let TWO, whose floods come through ONE, get a link of its own."""
    links = {peer: world.table.admit_source(route(peer).next_hop, peer) for peer in (ONE, TWO)}
    resolve = world.fast
    world.table._resolve_link = lambda link: (peer := resolve(link)[0], through(peer)._replace(link=links[peer]))
    parent = PeerRoute(ONE, world.links[ONE], ONE)
    world.table.set_routes([parent, parent._replace(name=TWO)])
    writes = world.maps["peers"].writes
    assert world.table.set_next_hop(PeerRoute(TWO, world.links[TWO], ONE))
    assert world.maps["peers"].writes == writes + 1 and world.peer(TWO) == route(TWO)._replace(link=links[TWO])
    return parent


def test_unlisted_link_is_retained_with_the_parent_of_its_floods(world: World) -> None:
    parent = open_unlisted_link(world)
    world.table.release_source(route(TWO).next_hop)
    assert not world.table.set_next_hop(parent._replace(name=TWO))
    for peers in ([parent, parent._replace(name=TWO)], [parent]):
        assert world.table.set_routes(peers) == set()
        retained = world.table.list_retained()[SHORTS[TWO]]
        assert (retained.next_hop, retained.upstream) == (route(TWO).next_hop, world.peer(ONE).link)
