"""The entries written into the kernel's maps, and how long they stay."""

from collections.abc import Callable
from typing import cast

import pytest

from fastdp.codec import vni
from fastdp.maps import (
    KEY,
    NO_LINK,
    NO_SHORT,
    Config,
    Kind,
    Route,
    Tree,
    host,
    mac_key,
    pack_address,
    unpack_address,
)
from fastdp.retention import GRACE_S
from fastdp.table import KernelTable
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, PeerRoute, Topology

US, ONE, TWO, THREE = (PeerName(number) for number in (10, 1, 2, 3))
SHORTS = {US: 0x111, ONE: 0x222, TWO: 0x333, THREE: 0x444}
MAC = bytes.fromhex("02aa00000001")
NAMES = ("config", "peers", "trees", "sources", "remotes", "locals")


class Fake:
    """A map."""

    def __init__(self, *, array: int = 0) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.empty = bytes(array)
        self.writes = 0

    def get(self, key: bytes) -> bytes | None:
        return self.rows.get(key, self.empty or None)

    def values(self) -> list[bytes]:
        return [self.rows.get(KEY.pack(number), self.empty) for number in range(1 << 12)]

    def set(self, key: bytes, value: bytes) -> None:
        self.writes += 1
        self.rows[key] = value

    def delete(self, key: bytes) -> None:
        self.rows.pop(key, None)

    def all_keys(self) -> list[bytes]:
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
        # Transmit devices by peer, for the identifiers they send under.
        self.tunnels: dict[PeerName, tuple[int, int]] = {}
        self.hops, self.relearned = {}, {}
        # Peers whose kernels answer probes, and whether their routers are away.
        self.answering: dict[PeerName, bool] = {}
        self.table = self.start()

    def start(self) -> KernelTable:
        table = KernelTable(
            self.maps, cast(Topology, self), self.fast, clock=lambda: self.now, later=self.call_later,
            wired=self.wired, tunnels=lambda: {index for index, _ in self.tunnels.values()},
        )  # fmt: skip
        table.start(5, 6, 7)
        table.outdated = lambda: self.write(self.hops)
        table.relearn = self.relearned.__setitem__
        return table

    def wired(self, forwarder: Forwarder, number: int) -> int:
        peer = next(peer for peer, link in self.links.items() if link is forwarder)
        index, under = self.tunnels.get(peer, (0, 0))
        return index if under == number else 0

    def short_id(self, name: PeerName) -> int | None:
        return self.shorts.get(name)

    def fast(self, forwarder: Forwarder) -> tuple[PeerName, Route] | None:
        peers = (peer for peer, link in self.links.items() if link is forwarder)
        return next(((peer, through(peer)._replace(direct=peer in self.direct)) for peer in peers), None)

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
                self.table.outdated()
            for name, away in self.answering.items():
                self.table.retention.record_answer(SHORTS[name], name, router_away=away)

    def run_timers(self, seconds: float) -> None:
        self.now += seconds
        due = [call for at, call in self.timers if at <= self.now]
        self.timers = [(at, call) for at, call in self.timers if at > self.now]
        for call in due:
            call()

    def write(self, hops: dict[PeerName, object | None]) -> None:
        self.hops = hops
        self.accepted = self.table.routes([PeerRoute(name, link, None) for name, link in {US: None, **hops}.items()])

    def flood(self, source: PeerName, *hops: object) -> None:
        names = {link: peer for peer, link in self.links.items()}
        self.table.flood(source, {names.get(hop, TWO): hop for hop in hops})

    def peer(self, name: PeerName) -> Route:
        return Route.unpack(self.maps["peers"].get(KEY.pack(SHORTS[name])) or b"")._replace(upstream=0, retained=False)

    def tree(self, name: PeerName) -> Tree | None:
        value = self.maps["trees"].get(KEY.pack(SHORTS[name]))
        return None if value is None else Tree.unpack(value)


def route(peer: PeerName) -> Route:
    """To a neighbour."""
    return Route(Kind.FAST, host(f"10.99.0.{peer}"), host("fd99::9"), 4, near=True)


def through(peer: PeerName) -> Route:
    """To a peer behind this neighbour."""
    return route(peer)._replace(near=False)


@pytest.fixture
def world() -> World:
    return World()


def test_routes(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.slow})
    assert world.peer(ONE) == route(ONE) and world.peer(TWO) == through(ONE)
    assert world.peer(THREE).kind is Kind.SLEEVE
    assert Config.unpack(world.maps["config"].get(KEY.pack(0)) or b"").ourself == SHORTS[US]
    before = world.maps["peers"].writes
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.slow})
    assert world.maps["peers"].writes == before, "what is there is not written again"
    world.write({ONE: world.links[ONE]})
    assert world.peer(TWO) == through(ONE), "its router may be back in a moment"
    world.wait(GRACE_S + 1)
    assert world.peer(TWO).kind is Kind.NONE


def test_floods(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.slow, THREE: world.links[THREE]})
    world.flood(US, world.links[ONE], world.slow, world.links[THREE])
    assert world.tree(US) == Tree((SHORTS[ONE], SHORTS[THREE]), True)
    world.flood(ONE, world.links[THREE])
    assert world.tree(ONE) == Tree((SHORTS[THREE],), False)
    assert world.table.serves(US, ONE) and not world.table.serves(US, TWO) and not world.table.serves(ONE, ONE)


def test_floods_that_go_on_to_nobody(world: World) -> None:
    """Are told with the peer's route, whichever of the two is written last."""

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
    world.table.address(MAC, THREE)
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == NO_SHORT, "sleeve carries it"
    world.shorts[THREE] = SHORTS[THREE]
    world.write({ONE: world.links[ONE], THREE: world.links[THREE]})
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == SHORTS[THREE], "and now the kernel"


def test_addresses(world: World) -> None:
    world.write({ONE: world.links[ONE]})
    world.table.address(MAC, ONE)
    assert mac_key(MAC) in world.maps["remotes"].rows
    world.table.address(MAC, US)
    assert mac_key(MAC) not in world.maps["remotes"].rows and mac_key(MAC) in world.maps["locals"].rows
    assert world.table.seen(MAC) == pytest.approx(100.0)
    world.table.address(MAC, None)
    assert not world.maps["locals"].rows and world.table.seen(MAC) == 0


def test_a_link_that_ended_is_served_for_a_while(world: World) -> None:
    hop = route(ONE).hop
    world.table.admit(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.flood(US, world.links[ONE])
    world.table.address(MAC, ONE)
    # As it happens: the peer is forgotten first.
    world.hops = {}
    world.table.address(MAC, None)
    world.table.leave(hop)
    world.write({})
    world.flood(US)
    world.wait(2)
    assert world.peer(ONE) == route(ONE) and hop in world.maps["sources"].rows
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == SHORTS[ONE]
    assert world.tree(US) == Tree((SHORTS[ONE],), False)
    world.wait(GRACE_S + 1)
    world.flood(US)
    assert world.peer(ONE).kind is Kind.NONE and not world.maps["sources"].rows
    assert not world.maps["remotes"].rows and world.tree(US) == Tree((), False)


def test_behind_others_a_peer_is_served_for_a_while_too(world: World) -> None:
    world.table.admit(route(ONE).hop, ONE)
    world.write({ONE: world.links[ONE], TWO: world.links[ONE]})
    world.table.address(MAC, TWO)
    world.hops = {ONE: world.links[ONE]}
    world.table.address(MAC, None)
    world.write({ONE: world.links[ONE]})
    world.wait(2)
    assert unpack_address(world.maps["remotes"].rows[mac_key(MAC)])[1] == SHORTS[TWO]
    world.wait(GRACE_S)
    assert world.peer(TWO).kind is Kind.NONE and not world.maps["remotes"].rows


def test_a_link_that_ended_is_not_left_on_hearsay(world: World) -> None:
    """Others still say that they reach the peer: they may only not have noticed yet that it is gone."""
    for peer in (ONE, TWO):
        world.table.admit(route(peer).hop, peer)
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.table.leave(route(ONE).hop)
    world.write({ONE: world.links[TWO], TWO: world.links[TWO]})
    assert world.peer(ONE) == route(ONE)
    world.wait(3)
    assert world.peer(ONE) == through(TWO), "so they do reach it"


def test_a_neighbour_with_another_link_is_reached_by_that_at_once(world: World) -> None:
    """As where the fast path failed: sleeve goes on."""
    world.table.admit(route(ONE).hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.neighbours.add(ONE)
    world.table.leave(route(ONE).hop)
    world.write({ONE: world.slow})
    assert world.peer(ONE).kind is Kind.SLEEVE


def test_our_floods_go_on_to_those_who_live_when_a_grace_time_ends(world: World) -> None:
    """Of two connections to a peer one ended; the other, and another peer, live on."""
    for peer in (ONE, ONE, THREE):
        world.table.admit(route(peer).hop, peer)
    world.write({ONE: world.links[ONE], THREE: world.links[THREE]})
    world.flood(US, world.links[ONE], world.links[THREE])
    for _ in range(2):
        world.table.leave(route(ONE).hop)
    world.table.admit(route(ONE).hop, ONE)
    world.wait(GRACE_S + 1)
    assert world.tree(US) == Tree((SHORTS[ONE], SHORTS[THREE]), False)
    assert world.peer(ONE) == route(ONE)


def test_an_address_that_is_forgotten_alone(world: World) -> None:
    world.table.admit(route(ONE).hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.table.address(MAC, ONE)
    world.table.address(MAC, None)
    world.wait(2)
    assert not world.maps["remotes"].rows


def test_a_link_that_comes_back_in_time(world: World) -> None:
    hop = route(ONE).hop
    world.table.admit(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.table.leave(hop)
    world.write({})
    world.wait(5)
    world.table.admit(hop, ONE)
    world.write({ONE: None})
    assert world.peer(ONE) == route(ONE), "while the new connection has no route yet"
    world.write({ONE: world.links[ONE]})
    world.wait(GRACE_S + 1)
    assert world.peer(ONE) == route(ONE) and hop in world.maps["sources"].rows


def test_a_new_daemon_takes_over(world: World) -> None:
    hop = route(ONE).hop
    world.table.admit(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.flood(ONE, world.links[TWO])
    world.maps["remotes"].set(mac_key(MAC), pack_address(1.0, SHORTS[ONE]))
    world.timers.clear()
    world.table = world.start()
    world.write({})
    assert world.peer(ONE) == route(ONE) and hop in world.maps["sources"].rows
    assert world.tree(ONE) is not None
    world.wait(GRACE_S + 1)
    assert world.peer(ONE).kind is Kind.NONE and not world.maps["sources"].rows


def test_inherited_trees_are_rewritten_as_soon_as_routes_are_known(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.flood(ONE)
    world.table = world.start()
    world.write({ONE: world.links[ONE], TWO: world.slow})
    world.flood(ONE, world.slow)
    assert world.tree(ONE) == Tree((), True)


def connect(world, *peers):
    for peer in peers:
        world.table.admit(route(peer).hop, peer)
    world.write({peer: world.links[peer] for peer in peers})
    world.flood(US, *(world.links[peer] for peer in peers))


def stop_router(world, peer):
    """The peer's connection ends, and its kernel goes on."""
    world.table.leave(route(peer).hop)
    world.write({name: link for name, link in world.hops.items() if name != peer})
    world.answering[peer] = True


def is_forwarded_to(world, peer):
    return world.peer(peer) == route(peer) and route(peer).hop in world.maps["sources"].rows


@pytest.mark.parametrize("restart", [False, True], ids=["we run", "we restart"])
def test_a_peer_is_retained_while_its_kernel_answers(world, restart):
    connect(world, ONE, THREE)
    world.flood(THREE, world.links[ONE])
    world.maps["remotes"].set(mac_key(MAC), pack_address(1.0, SHORTS[ONE]))
    stop_router(world, ONE)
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
    world.wait(GRACE_S)
    assert world.peer(ONE).kind is Kind.NONE and route(ONE).hop not in world.maps["sources"].rows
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
    world.table.admit(route(ONE).hop, ONE)
    world.neighbours.add(ONE)
    world.write({ONE: world.slow})
    world.table.flood(US, {ONE: world.slow})
    assert is_forwarded_to(world, ONE) and world.tree(US) == Tree((SHORTS[ONE],), False)
    world.write({ONE: world.links[ONE]})
    assert not world.table.retained() and world.relearned == {MAC: ONE}


def test_peers_behind_a_restarted_relay_do_not_move_to_sleeve_either(world):
    connect(world, ONE)
    world.write({ONE: world.links[ONE], TWO: world.links[ONE]})
    world.table.leave(route(ONE).hop)
    world.write({})
    world.table.admit(route(ONE).hop, ONE)
    world.neighbours.add(ONE)
    world.write({TWO: world.slow, ONE: world.slow})
    assert world.peer(TWO) == through(ONE)
    world.wait(3)
    assert world.peer(TWO).kind is world.peer(ONE).kind is Kind.SLEEVE


def test_retained_peer_with_a_route_over_sleeve_has_one_parent(world):
    links = {ONE: world.table.admit(route(ONE).hop, ONE), THREE: world.table.admit(route(THREE).hop, THREE)}
    world.table.routes([PeerRoute(ONE, world.links[ONE], ONE), PeerRoute(TWO, world.links[ONE], ONE)])
    table = world.start()
    assert table.admit(route(THREE).hop, THREE) == links[THREE]
    table.routes([PeerRoute(TWO, world.slow, THREE), PeerRoute(THREE, world.slow, THREE)])
    kept = table.retained()[SHORTS[TWO]]
    assert (kept.hop, kept.upstream) == (route(ONE).hop, links[THREE])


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
        world.table.outdated()
    assert world.peer(ONE).kind is Kind.NONE and not world.maps["sources"].rows


def test_after_a_start_with_another_password_answers_prolong_nothing(world):
    connect(world, ONE)
    world.table = world.start()
    world.table.retention.limit_to_grace()
    world.hops, world.answering = {}, {ONE: True}
    world.wait(GRACE_S + 1)
    assert world.peer(ONE).kind is Kind.NONE


def test_another_short_id_of_ours(world: World) -> None:
    world.write({})
    world.shorts[US] = 0x999
    world.write({})
    config = Config.unpack(world.maps["config"].get(KEY.pack(0)) or b"")
    assert (config.ourself, config.former) == (0x999, SHORTS[US])


def test_every_address_has_counters_of_its_own(world: World) -> None:
    """Two links to one address share them, a link that comes back has the same; the next daemon goes on with them."""
    one, two = route(ONE).hop, route(TWO).hop
    first = world.table.admit(one, ONE)
    assert first and world.table.admit(two, TWO) not in (0, first) and world.table.admit(one, ONE) == first
    for _ in range(2):
        world.table.leave(one)
    assert world.table.admit(one, ONE) == first
    world.table = world.start()
    assert world.table.admit(two, TWO) != first == world.table.admit(one, ONE)


def test_a_next_hop_that_takes_nothing_of_others(world: World) -> None:
    """What is for itself it gets from the kernel; what it would relay, and others' floods, go over sleeve."""
    direct = route(ONE)._replace(direct=True)
    world.direct = {ONE}
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.links[THREE]})
    assert world.peer(ONE) == direct and world.peer(TWO).kind is Kind.SLEEVE and world.peer(THREE) == route(THREE)
    world.flood(US, world.links[ONE], world.links[THREE])
    world.flood(THREE, world.links[ONE])
    assert world.tree(US) == Tree((SHORTS[ONE], SHORTS[THREE]), False) and world.tree(THREE) == Tree((), True)
    assert world.table.serves(US, ONE) and not world.table.serves(THREE, ONE)


def test_a_device_in_place_of_another(world: World) -> None:
    world.write({ONE: world.links[ONE], TWO: world.slow})
    world.table.moved(4, 9)
    assert world.peer(ONE) == route(ONE)._replace(device=9) and world.peer(TWO).kind is Kind.SLEEVE


def tunnel(world: World, peer: PeerName, index: int) -> Route:
    """Give a peer a transmit device; its route then."""
    world.tunnels[peer] = index, vni(cast(int, world.shorts[US]), cast(int, world.shorts[peer]))
    return route(peer)._replace(wired=index)


def test_neighbours_are_reached_by_transmit_devices(world: World) -> None:
    """And none behind them: those frames go under other identifiers."""
    world.write({ONE: world.links[ONE], TWO: world.links[ONE], THREE: world.slow})
    wired = tunnel(world, ONE, 40)
    world.table.rewire()
    assert world.peer(ONE) == wired and world.peer(TWO) == through(ONE) and world.peer(THREE).kind is Kind.SLEEVE
    assert 40 in world.table.tunnels_used()
    world.tunnels.clear()
    world.table.rewire()
    assert world.peer(ONE) == route(ONE) and 40 not in world.table.tunnels_used()


def test_a_link_that_ended_keeps_its_transmit_device(world: World) -> None:
    hop = route(ONE).hop
    wired = tunnel(world, ONE, 40)
    world.table.admit(hop, ONE)
    world.write({ONE: world.links[ONE]})
    world.table.leave(hop)
    world.write({})
    assert world.peer(ONE) == wired and 40 in world.table.tunnels_used()
    world.tunnels.clear()
    world.table.rewire()
    assert world.peer(ONE) == route(ONE), "somebody removed the device"
    world.wait(GRACE_S + 1)
    assert world.peer(ONE).kind is Kind.NONE


def test_another_short_id_needs_other_devices(world: World) -> None:
    """Ours or the peer's; until they are there the program addresses the frames."""
    tunnel(world, ONE, 40)
    tunnel(world, TWO, 41)
    world.table.admit(route(TWO).hop, TWO)
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    world.table.leave(route(TWO).hop)
    world.write({ONE: world.links[ONE]})
    world.shorts[US] = 0x999
    world.write({ONE: world.links[ONE]})
    assert world.peer(ONE) == route(ONE) and world.peer(TWO) == route(TWO)
    wired = tunnel(world, ONE, 42)
    world.table.rewire()
    assert world.peer(ONE) == wired
    world.shorts[ONE] = SHORTS[ONE] = 0x555
    try:
        world.write({ONE: world.links[ONE]})
        assert world.peer(ONE) == route(ONE)
    finally:
        SHORTS[ONE] = 0x222


def test_a_new_daemon_takes_transmit_devices_over(world: World) -> None:
    for peer, index in ((ONE, 40), (TWO, 41)):
        world.table.admit(route(peer).hop, peer)
        tunnel(world, peer, index)
    world.write({ONE: world.links[ONE], TWO: world.links[TWO]})
    del world.tunnels[TWO]
    world.table = world.start()
    world.write({})
    assert world.peer(ONE) == route(ONE)._replace(wired=40) and world.peer(TWO) == route(TWO)
