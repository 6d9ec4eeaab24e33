"""The whole mesh on virtual time: it forms, recovers, forgets peers, and leaks no connection."""

import itertools
import logging
import struct
from ipaddress import ip_network
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.base.config import LIMITS
from mesh.base.counters import RefusalReason
from mesh.base.extensions import EXTENSION_FEATURES
from mesh.base.names import PeerName, peer_name_to_bytes
from mesh.base.timing import TIMING
from mesh.gossip.channels import Surrogate
from mesh.peering.address_book import DirectPeer
from mesh.report import read_status
from mesh.session.connection import Connection
from mesh.session.messages import ExtensionTag, Tag
from tests.effort import effort
from tests.mesh.sim import Clock, Network, Node, SimOverlayConnection


def mesh(count: int, seed: int = 1, **changes: object) -> Network:
    """Nodes that are each given the first one, as soon as they start."""
    network = Network(seed)
    nodes = [network.add(number, **changes) for number in range(1, count + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    return network


def leaks(network: Network) -> list[str]:
    """Open streams beyond the ones that the mesh knows."""
    found = []
    for node in network.nodes.values():
        open_wires = [wire for wire in node.wires if wire.open and wire.connection and not wire.connection.closed]
        if len(open_wires) != len(list(node.router.all_connections())):
            found.append(f"{node.number}: {len(open_wires)} streams")
    return found


def test_three_nodes_become_a_full_mesh() -> None:
    network = mesh(3)
    assert network.clock.run(10, network.agree)
    network.clock.run(5)
    for node in network.nodes.values():
        assert len(node.router.connections) == 2
        assert all(connection.established for connection in node.router.connections.values())
    assert not leaks(network)


def test_star_stays_a_star_without_discovery() -> None:
    network = mesh(4, discovery=False)
    assert network.clock.run(10, network.agree)
    network.clock.run(60)
    assert [len(node.router.connections) for node in network.nodes.values()] == [3, 1, 1, 1]
    second = network.nodes[2].router
    assert second.routes.unicast[PeerName(4)] == 1


def test_star_stays_a_star_if_peers_do_not_listen_at_their_source_addresses() -> None:
    network = mesh(4, peers_listen_at_source=False)
    assert network.clock.run(10, network.agree)
    network.clock.run(60)
    assert [len(node.router.connections) for node in network.nodes.values()] == [3, 1, 1, 1]


def test_chain_that_starts_at_once_converges_within_seconds() -> None:
    """Peers beyond a neighbour are learnt, removed as unreachable, and come back with the neighbour's next entry."""
    for seed in range(40):
        network = Network(seed)
        nodes = [network.add(number, discovery=False) for number in range(1, 6)]
        for before, node in itertools.pairwise(nodes):
            node.connect([before])
        assert network.clock.run(5, network.agree), seed


def test_mutual_direct_peers_keep_one_connection_without_redialling() -> None:
    network = Network(3)
    one, two = network.add(1), network.add(2)
    one.connect([two])
    two.connect([one])
    network.clock.run(30)
    connection = next(iter(one.router.connections.values()))
    network.clock.run(3600)
    assert next(iter(one.router.connections.values())) is connection
    rows = [row.state for node in (one, two) for row in read_status(node.router, str).connections]
    assert rows == ["established", "established"]


def test_own_address_is_dialled_only_once() -> None:
    network = Network(1)
    node = network.add(1)
    node.connect([node])
    network.clock.run(60)
    (row,) = read_status(node.router, str).connections
    assert row.state == "failed"
    assert row.info == "cannot connect to ourself, retry: never"
    assert node.router.termination_count == 0


def test_peer_with_our_name_is_reported_and_not_redialled() -> None:
    network = Network(1)
    one, two = network.add(1), network.add(2)
    impostor = Node(network, 1, 77)
    impostor.address = "10.9.9.9:6783"
    network.by_address[impostor.address] = impostor
    network.nodes[99] = impostor
    two.connect([one])
    network.clock.run(5)
    one.connect([impostor])
    network.clock.run(5)
    rows = [row for row in read_status(one.router, str).connections if row.state == "failed"]
    assert rows[0].info == (
        'local "00:00:00:00:00:01(n1)" and remote "00:00:00:00:00:01(n1)" peer names collision, retry: never'
    )


def test_common_neighbour_notifies_both_hosts_of_name_collision() -> None:
    network = Network(1)
    third, first = network.add(1), network.add(2)
    copy = Node(network, 2, 77)
    copy.address = "10.9.9.9:6783"
    network.by_address[copy.address] = copy
    for node in (first, copy):
        node.connect([third])
        network.clock.run(3)
    network.clock.run(20)
    name = PeerName(2)
    assert set(third.router.name_collisions.current_collisions()[name]) == {"10.0.0.2", "10.9.9.9"}
    assert third.router.refusals[RefusalReason.NAME_COLLISIONS]
    assert first.router.name_collisions.current_collisions() == {name: ("10.9.9.9",)}
    assert copy.router.name_collisions.current_collisions() == {name: ("10.0.0.2",)}
    (refused,) = [
        row for node in (first, copy) for row in read_status(node.router, str).connections if row.state == "failed"
    ]
    assert "peer names collision: 10." in refused.info
    ended = third.router.termination_count
    network.clock.run(600)
    assert third.router.termination_count - ended < 12, "one of the two stays connected, the other one backs off"
    # The report clears once one of the two hosts is gone.
    copy.die()
    network.clock.run(2 * TIMING.retry.maximum)
    assert not third.router.name_collisions.current_collisions()


def test_peer_reconnects_at_once_after_power_loss() -> None:
    """Its dead connection does not stand in the way of the new one, whichever has the lower uid."""
    for seed in range(8):
        network = Network(seed)
        one, two = network.add(1), network.add(2)
        two.connect([one])
        assert network.clock.run(10, network.agree)
        for wire in two.wires:
            assert wire.other is not None
            wire.open = wire.other.open = False
        two.die()
        again = network.add(2)
        again.connect([one])
        assert network.clock.run(3, network.agree)
        assert not one.router.name_collisions.current_collisions()


def test_restarted_router_supersedes_its_previous_entry() -> None:
    network = mesh(4)
    assert network.clock.run(10, network.agree)
    network.nodes[2].die()
    again = network.add(2)
    again.connect([network.nodes[1]])
    assert network.clock.run(20, network.agree)
    assert all(
        node.router.topology.get(PeerName(2)).uid == again.router.topology.ourself.uid  # type: ignore[union-attr]
        for node in network.nodes.values()
    )


def test_new_peer_is_reachable_before_its_links_are_announced() -> None:
    network = Network(1)
    nodes = [network.add(number) for number in range(1, 13)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    assert network.clock.run(60, network.agree)
    newcomer = network.add(13)
    newcomer.connect(nodes)

    def linked() -> bool:
        links = newcomer.router.connections.values()
        return len(links) == 12 and all(link.established for link in links)

    assert network.clock.run(1, linked, check=0.01), "before the first announcement"
    network.clock.run(0.05)
    assert {node.router.fresh_routes().unicast[PeerName(13)] for node in nodes} == {13}
    assert all(newcomer.router.fresh_routes().unicast[node.router.ourself] == node.number for node in nodes)


def test_link_that_other_end_does_not_list_is_not_used() -> None:
    network = Network(1)
    one, two, three = (network.add(number) for number in (1, 2, 3))
    for node in (two, three):
        node.connect([one])
    assert network.clock.run(30, network.agree)
    two.router.topology.delete_link(PeerName(1))
    two.router.connections[PeerName(1)].established = False
    two.router._topology_gossip.announce()
    network.clock.run(0.5)
    assert one.router.routes.unicast[PeerName(2)] == 3


def test_forming_mesh_sends_bounded_gossip() -> None:
    """On average each router gets the entries of all others three times."""
    network = Network(1)
    first, *others = (network.add(number) for number in range(1, 41))
    for node in others:
        node.connect([first])
    assert network.clock.run(60, network.agree)
    size = len(first.router.topology.encode([first.router.ourself]))
    assert network.bytes < 3.5 * 40 * 40 * size


def test_dead_peers_are_removed() -> None:
    network = mesh(5)
    assert network.clock.run(10, network.agree)
    network.nodes[3].die()
    assert network.clock.run(10, network.agree)
    assert not any(node.router.topology.knows(PeerName(3)) for node in network.nodes.values())


def test_silent_peer_times_out_after_a_minute() -> None:
    network = mesh(2)
    assert network.clock.run(10, network.agree)
    network.clock.run(30)
    network.partition([1], [2])
    network.clock.run(TIMING.read_timeout + TIMING.heartbeat + 1)
    assert not network.nodes[1].router.connections
    network.partition()
    assert network.clock.run(400, network.agree)


@pytest.mark.parametrize("away", [70, 200, 3600])
def test_partitioned_peer_reconnects_within_seconds_of_healing(away: int) -> None:
    """This holds after a silence of any length, and although every host is a direct peer of only one other."""
    network = Network(1)
    nodes = [network.add(number) for number in range(1, 6)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    assert network.clock.run(10, network.agree)
    network.clock.run(70)
    network.partition([1], [2, 3, 4, 5])
    network.clock.run(away)
    network.partition()
    everybody = {node.router.ourself for node in nodes}
    assert network.clock.run(
        TIMING.retry_silent_max * 1.5 + 1,
        lambda: all({*node.router.connections, node.router.ourself} == everybody for node in nodes),
    )


@pytest.mark.release
def test_attempts_at_many_silent_addresses_are_spaced(caplog: pytest.LogCaptureFixture) -> None:
    network = Network(1)
    one = network.add(1)
    absent = [f"10.9.{number >> 8}.{number & 255}:6783" for number in range(300)]
    one.router.connection_maker.add_direct_peers([DirectPeer(address, (address,), True) for address in absent])
    network.clock.run(600)
    with caplog.at_level("DEBUG", "sim"):
        network.clock.run(600)
    asked = [record.args for record in caplog.records if "attempting" in record.message]
    assert set(asked) == {(address,) for address in absent}
    assert 0.5 < len(asked) / 600 * TIMING.retry_spacing < 1.2
    # Backoff only spaces the log lines, and is at its maximum by now: two lines for each logged attempt.
    logged = [record for record in caplog.records if record.levelname == "INFO"]
    assert 0 < len(logged) < 1.2 * 2 * len(absent) * 600 / TIMING.retry.maximum


def test_refusing_peer_is_retried_with_backoff() -> None:
    """Unlike a silent address, a peer that answers and refuses gets exponential backoff."""
    network = Network(1)
    one, two = network.add(1, passwords=(b"a",)), network.add(2, passwords=(b"b",))
    two.connect([one])
    network.clock.run(3600)
    assert 10 < two.router.termination_count < 25


def test_connections_beyond_limit_are_refused() -> None:
    network = Network(1)
    hub = network.add(1, conn_limit=2)
    for number in range(2, 6):
        network.add(number, discovery=False).connect([hub])
    network.clock.run(30)
    assert len(hub.router.connections) == 2


def test_peer_with_wrong_password_is_refused() -> None:
    network = Network(1)
    one, two = network.add(1, passwords=(b"a",)), network.add(2, passwords=(b"b",))
    two.connect([one])
    network.clock.run(1.5)
    (row,) = read_status(two.router, str).connections
    assert row.info.startswith("Unable to decrypt TCP msg") or "reset" in row.info


def test_peer_without_password_is_refused() -> None:
    network = Network(1)
    one, two = network.add(1, passwords=(b"a",)), network.add(2)
    two.connect([one])
    network.clock.run(1.5)
    (row,) = read_status(two.router, str).connections
    assert row.info.startswith("no password specificed, but peer requested an encrypted connection")


def test_duplicate_connections_leave_one() -> None:
    for seed in range(12):
        network = Network(seed)
        one, two = network.add(1), network.add(2)
        two_again = "10.0.0.2:6784"
        network.by_address[two_again] = two
        one.router.connection_maker.add_direct_peers(
            [DirectPeer("a", (two.address,), True), DirectPeer("b", (two_again,), True)]
        )
        two.connect([one])
        network.clock.run(20)
        assert len(one.router.connections) == len(two.router.connections) == 1
        assert not leaks(network)


class Listener:
    """A gossiper that records what it receives."""

    def __init__(self) -> None:
        self.unicasts: list[tuple[PeerName, bytes]] = []
        self.broadcasts: list[tuple[PeerName, bytes]] = []
        self.gossiped: set[bytes] = set()

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        self.unicasts.append((sender, message))

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        self.broadcasts.append((source, message))
        return message

    def on_gossip(self, message: bytes) -> bytes | None:
        fresh = message not in self.gossiped
        self.gossiped.add(message)
        return message if fresh else None

    def gossip(self) -> bytes | None:
        return None


@pytest.mark.parametrize(("names", "is_admitted"), [("summary nat", False), ("{} later", True)])
def test_peer_needs_all_extensions_if_it_has_any(
    names: str, is_admitted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(EXTENSION_FEATURES, "Extensions", names.format(EXTENSION_FEATURES["Extensions"]))
    network = Network(1)
    ours, theirs = network.add(1), network.add(2)
    ours.connect([theirs])
    network.clock.run(1)
    assert bool(ours.router.connections) == is_admitted


@pytest.mark.parametrize("release", ["current", "Weave Net"])
def test_unannounced_link_of_weave_net_carries_unicast_but_no_floods(release: str) -> None:
    network = Network(1)
    ours, late = network.add(1), network.add(2)
    late.router.on_established = lambda connection: None
    ours.connect([late])
    router, name = ours.router, PeerName(2)
    assert network.clock.run(5, lambda: name in router.connections, check=0.0001)
    link = router.connections[name]
    link.is_weave_net = release == "Weave Net"
    assert (link.established, router.unicast(name), router.upstream(name)) == (False, None, None)
    network.clock.run(1)
    assert link.established
    assert router.unicast(name) == router.upstream(name) == (None if release == "current" else name)
    assert router.broadcast(PeerName(1)) == router.broadcast(name) == ()


class Faulty:
    """A gossiper and subscriber that raises whenever it is called."""

    def fail(self, *arguments: object) -> None:
        raise KeyError("a bug")

    on_unicast = on_broadcast = on_gossip = gossip = on_heartbeat = fail

    def on_peers(self, appeared: object, ended: object) -> None:
        if appeared:
            self.fail()


def test_failing_channel_is_named_and_affects_no_other(caplog: pytest.LogCaptureFixture) -> None:
    network = Network(4)
    network.log = logging.getLogger("test")
    one, two = network.add(1), network.add(2)
    faulty, sender, receiver = Faulty(), Listener(), Listener()
    one.router.open_channel("faulty", faulty).incarnations.subscribe("faulty", faulty)
    one.router.open_channel("later", sender)
    two.router.open_channel("later", receiver)
    channel = two.router.open_channel("faulty", Listener())
    two.connect([one])
    assert network.clock.run(10, network.agree)
    link = one.router.connections[PeerName(2)]
    sender.gossip = lambda: b"state"
    channel.unicast(PeerName(1), b"x")
    channel.broadcast(b"x")
    channel.send_to_neighbours(b"x")
    network.clock.run(2 * TIMING.periodic_gossip)
    assert receiver.gossiped == {b"state"}
    assert link.active
    assert {record.getMessage() for record in caplog.records if record.exc_info} == {"gossip channel faulty failed"}


def test_routers_relay_channels_that_they_do_not_use() -> None:
    """A chain in which only the ends use the channel: those between relay it without knowing it."""
    network = Network(4)
    nodes = [network.add(number, discovery=False) for number in range(1, 6)]
    for before, node in itertools.pairwise(nodes):
        node.connect([before])
    first, last = Listener(), Listener()
    channel = nodes[0].router.open_channel("test", first)
    nodes[-1].router.open_channel("test", last)
    assert network.clock.run(20, network.agree)
    network.clock.run(3)
    channel.unicast(PeerName(5), b"to you")
    channel.broadcast(b"to all")
    channel.send_to_neighbours(b"rumour")
    network.clock.run(3)
    assert last.unicasts == [(1, b"to you")]
    assert last.broadcasts == [(1, b"to all")]
    assert last.gossiped == {b"rumour"}


@settings(max_examples=effort(12, 4), deadline=None)
@given(st.integers(0, 1 << 32), st.integers(3, 14), st.booleans())
def test_topology_converges_after_random_faults(seed: int, count: int, password: bool) -> None:
    """Random deaths, restarts and partitions; then quiet, and within bounded rounds one topology."""
    rng = Random(seed)
    network = mesh(count, seed, passwords=(b"p",) if password else ())
    highest: dict[tuple[int, int, int], int] = {}
    for _ in range(4):
        network.clock.run(rng.uniform(0.1, 40))
        numbers = sorted(network.nodes)
        match rng.randrange(3):
            case 0 if len(numbers) > 2:
                victim = rng.choice(numbers[1:])
                network.nodes[victim].die()
                if rng.random() < 0.6:
                    network.add(victim, passwords=(b"p",) if password else ()).connect([network.nodes[1]])
            case 1:
                half = rng.sample(numbers, len(numbers) // 2)
                network.partition(half, [n for n in numbers if n not in half])
            case _:
                network.partition()
        for node in network.nodes.values():
            for name in node.router.topology.names():
                entry = node.router.topology.get(name)
                assert entry is not None
                key = (node.number, int(name), entry.uid)
                assert entry.version >= highest.get(key, 0) or not entry.uid
    network.partition()
    assert network.clock.run(1200, network.agree, check=5)
    network.clock.run(90)
    assert network.agree()
    assert not leaks(network)


@pytest.mark.release
@pytest.mark.parametrize(("count", "degree"), [(60, 8)])
def test_mesh_degree_bounds_neighbours_and_keeps_all_peers_reachable(count: int, degree: int) -> None:
    """Every router has all others as direct peers, dials a few and reaches all."""
    network = Network(7)
    nodes = [network.add(number, mesh_degree=degree) for number in range(1, count + 1)]
    for node in nodes:
        node.connect([other for other in nodes if other is not node])
    assert network.clock.run(60, network.agree)
    degrees = [len(node.router.connections) for node in nodes]
    # While nothing is known yet nobody is refused, so a start in one instant overshoots.
    assert max(degrees) <= 3 * degree
    assert min(degrees) >= degree // 2


@pytest.mark.parametrize("also_discovered", [False, True])
def test_unneeded_direct_peer_is_not_reported_as_failed(also_discovered: bool) -> None:
    """It was away for a while, and has returned behind another neighbour."""
    network = Network(7)
    first, hub, given = (network.add(number, mesh_degree=1) for number in (1, 2, 3))
    hub.connect([first])
    first.connect([given])
    assert network.clock.run(30, network.agree)
    given.die()
    network.clock.run(20)
    assert [row.state for row in first.router.connection_maker.status_rows(str)] in (["failed"], ["retrying"])
    if also_discovered:
        first.router.connection_maker.discovery.chosen = dict.fromkeys(
            first.router.connection_maker._targets, given.router.ourself
        )
    network.tcp_drops |= {(1, 3), (3, 1)}
    network.add(3, mesh_degree=1).connect([hub])
    network.clock.run(60)
    assert len(first.router.connections) == 1 and len(first.router.topology) == 3
    assert [row.state for row in first.router.connection_maker.status_rows(str)] == ["waiting"]


def test_stopped_router_does_not_dial_again() -> None:
    network = mesh(2, 1)
    network.clock.run(60)
    assert network.nodes[2].router.connections
    network.nodes[2].router.stop()
    network.clock.run(60)
    assert not network.nodes[2].router.connections


def test_failed_dial_is_forgotten_when_the_peer_connects() -> None:
    network = mesh(2, 1)
    network.clock.run(10)
    network.nodes[1].die()
    network.clock.run(120)
    targets = network.nodes[2].router.connection_maker._targets
    assert any(target.last_error for target in targets.values())
    network.add(1).connect([network.nodes[2]])
    network.clock.run(10)
    assert network.nodes[2].router.connections and not any(target.last_error for target in targets.values())


@pytest.mark.parametrize(
    ("one_trusts", "two_trusts", "encrypted"),
    [(True, True, False), (True, False, True), (False, True, True), (False, False, True)],
)
def test_frames_are_unencrypted_only_if_both_ends_trust_each_other(
    one_trusts: bool, two_trusts: bool, encrypted: bool
) -> None:
    network, subnets = Network(1), {True: (ip_network("10.0.0.0/24"),), False: ()}
    one = network.add(1, passwords=(b"secret",), trusted_subnets=subnets[one_trusts])
    two = network.add(2, passwords=(b"secret",), trusted_subnets=subnets[two_trusts])
    two.connect([one])
    assert network.clock.run(10, network.agree)
    for node in (one, two):
        (connection,) = node.router.connections.values()
        assert connection.encrypted_overlay == encrypted


def test_restarted_peer_gets_full_state_while_its_previous_incarnation_is_still_reachable() -> None:
    """After a power loss no reset arrives. The state must not wait for periodic gossip, which is 30 s away."""
    network, sender, receiver = mesh(2), Listener(), Listener()
    sender.gossip = lambda: b"full state"
    one = network.nodes[1]
    one.router.open_channel("test", sender)
    assert network.clock.run(5, network.agree)
    network.clock.run(5)
    network.nodes[2].die(resets=False)
    restarted = network.add(2)
    restarted.router.open_channel("test", receiver)
    restarted.connect([one])
    assert 2 in one.router.routes.unicast_all
    network.clock.run(2)
    assert receiver.gossiped == {b"full state"}


@pytest.mark.parametrize("is_replaced", [True, False], ids=["replaced before UDP works", "closed"])
def test_full_state_makes_up_for_gossip_that_was_lost_with_the_previous_connection(is_replaced: bool) -> None:
    network, sender, receiver = Network(latency=0.0001), Listener(), Listener()
    one, two = network.add(1), network.add(2)
    network.udp_drops |= {(1, 2), (2, 1)}
    one.router.open_channel("test", sender)
    two.router.open_channel("test", receiver)
    two.connect([one])
    network.clock.run(8)
    sender.gossip = lambda: b"full state"
    previous = two.router.connections[PeerName(1)]
    if is_replaced:
        previous.wire.open = False  # Its reset is lost.
    previous.on_stream_lost("timed out")
    two.router.connection_maker.evaluate_targets()
    network.clock.run(2)
    assert two.router.connections[PeerName(1)] is not previous
    assert receiver.gossiped == {b"full state"}


@pytest.mark.parametrize(("versions_ahead", "requested"), [(-1, False), (0, False), (1, True)])
def test_removed_peer_is_requested_again_only_for_notice_of_newer_entry(
    versions_ahead: int, requested: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = mesh(3)
    assert network.clock.run(5, network.agree)
    network.clock.run(3)
    router = network.nodes[1].router
    last = router.topology.get(PeerName(3))
    network.nodes[3].die()
    assert network.clock.run(5, network.agree)
    tags: list[int] = []
    monkeypatch.setattr(Connection, "send", lambda connection, tag, payload=b"": tags.append(tag))
    notice = struct.pack(">?6sQQ", False, peer_name_to_bytes(last.name), last.uid, last.version + versions_ahead)
    router.on_message(router.connections[PeerName(2)], ExtensionTag.SUMMARY, notice)
    assert tags == ([ExtensionTag.WANT] if requested else [])


def test_full_router_without_discovery_lacks_room_only_once_it_has_refused_a_peer() -> None:
    network = mesh(2, discovery=False, conn_limit=1)
    network.clock.run(5)
    assert not network.nodes[1].router.lacks_room
    network.add(3).connect([network.nodes[1]])
    network.clock.run(5)
    assert network.nodes[1].router.lacks_room


@pytest.mark.parametrize(
    "tag", [Tag.SLEEVE_ESTABLISHED, Tag.SLEEVE_FRAGMENTED, Tag.SLEEVE_MTU_VERIFIED, Tag.OVERLAY_CONTROL]
)
def test_control_message_reaches_the_data_path(tag: Tag, monkeypatch: pytest.MonkeyPatch) -> None:
    received = []
    monkeypatch.setattr(SimOverlayConnection, "on_control_message", lambda _, *message: received.append(message))
    network = Network()
    sender = network.add(1)
    sender.connect([network.add(2)])
    assert network.clock.run(60, network.agree)
    sender.router.connections[PeerName(2)].send(tag, b"payload")
    network.clock.run(1)
    assert received == [(tag, b"payload")]


def test_only_unfinished_outbound_handshakes_count_against_their_limit() -> None:
    network = Network(limits=LIMITS._replace(outbound_handshakes=1))
    dialler, first, suspended, last = (network.add(number, discovery=False) for number in (1, 2, 3, 4))
    dialler.connect([first])
    network.clock.run(1)
    suspended.backlog = []
    dialler.connect([suspended])
    network.clock.run(1)
    dialler.connect([last])
    network.clock.run(1)
    assert set(dialler.router.connections) == {PeerName(2)}
    backlog, suspended.backlog = suspended.backlog, None
    for event in backlog:
        event()
    network.clock.run(5)
    assert set(dialler.router.connections) == {PeerName(2), PeerName(3), PeerName(4)}


@pytest.mark.parametrize(("others", "seconds", "relayed"), [(1, 30, False), (1, 31, True), (2, 0, True)])
def test_gossip_of_unknown_channel_is_relayed_again_once_forgotten(others: int, seconds: int, relayed: bool) -> None:
    clock = Clock()
    surrogate = Surrogate(clock, 30, LIMITS._replace(surrogate_messages=2))
    assert surrogate.on_gossip(b"first") == b"first"
    clock.run(seconds)
    for number in range(others):
        surrogate.on_gossip(bytes((number,)))
    assert surrogate.on_gossip(b"first") == (b"first" if relayed else None)


def test_held_link_carries_gossip_but_is_in_no_route_for_frames() -> None:
    network = mesh(2)
    held, other = (node.router for node in network.nodes.values())
    held.hold_new_links(True)
    network.clock.run(5)
    assert other.knows(held.ourself) and other.connections[held.ourself].established
    assert held.ourself not in other.routes.unicast and other.ourself not in held.routes.unicast
    held.hold_new_links(False)
    assert network.clock.run(2, lambda: held.ourself in other.routes.unicast and other.ourself in held.routes.unicast)
