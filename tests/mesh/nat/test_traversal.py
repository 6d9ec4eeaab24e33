"""NAT traversal between simulated sites: which pairs get a link, what ends or restores it, and the status."""

import itertools
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from mesh.base.config import NO_PASSWORD, Limits
from mesh.base.names import PeerName
from mesh.failover.links import Failover
from mesh.nat.status import NatMapping, NatStatus
from mesh.nat.wire import DatagramKind
from mesh.password_changes import change_passwords, encrypt_connections
from mesh.peering.address_book import DirectPeer
from mesh.report import read_status
from mesh.session.connection import Connection
from tests.mesh.nat.sites import PORT, Gateway, Nat, SiteNode, Sites

KEEP = Nat.PORT_PRESERVING


@dataclass
class Inbox:
    """A gossiper that collects unicasts."""

    messages: list[bytes] = field(default_factory=list)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        self.messages.append(message)

    def on_broadcast(self, source: PeerName, message: bytes) -> None:
        pass

    def on_gossip(self, message: bytes) -> None:
        pass

    def gossip(self) -> None:
        pass


def punch_pair(
    nats: Sequence[Nat] = (KEEP, KEEP), seed: int = 1, **settings: object
) -> tuple[Sites, SiteNode, SiteNode, SiteNode]:
    sites = Sites(seed)
    hub, one, other = sites.start_star(*nats, **settings)
    assert sites.await_link(one, other, "punched", 8)
    return sites, hub, one, other


def find_connection(node: SiteNode, peer: SiteNode) -> Connection:
    return node.router.connections[PeerName(peer.number)]


def explain(node: SiteNode, peer: SiteNode) -> str:
    return node.router.nat.explain_missing_link(PeerName(peer.number))


# --- which pairs get a link ---


@pytest.mark.release
@pytest.mark.parametrize("order", [1, -1])
def test_every_pair_of_nats_that_can_be_punched_has_a_link_within_8_s(order: int) -> None:
    sites = Sites()
    hub = sites.add_host()
    gateways = [*((nat,) for nat in Nat), (KEEP, KEEP), (Nat.UNFILTERED,), (Nat.SYMMETRIC,)][::order]
    hosts = {sites.add_host(*nats): set(nats) for nats in gateways}
    for host in hosts:
        host.join(hub)
    sites.clock.run(8)
    for one, other in itertools.permutations(hosts, 2):
        nats = hosts[one] | hosts[other]
        possible = Nat.SYMMETRIC not in nats or Nat.FULL_CONE in nats
        assert one.describe_link(other) == ("punched" if possible else "none"), nats
    assert sites.agree()


def test_nested_gateway_without_filter_is_opened_by_a_higher_ttl_at_a_later_attempt() -> None:
    sites = Sites()
    hub, one, other = sites.add_host(), sites.add_host(Nat.UNFILTERED, KEEP), sites.add_host(Nat.UNFILTERED, KEEP)
    one.join(hub)
    other.join(hub)
    assert not sites.await_link(one, other, "punched", 10)
    assert sites.await_link(one, other, "punched", 1200)


def test_holes_are_punched_through_ipv6_nat() -> None:
    sites = Sites(public="2001:db8::", private="fd00::")
    _, one, other = sites.start_star(KEEP, Nat.PORT_CHANGING)
    assert sites.await_link(one, other, "punched", 8)
    assert find_connection(one, other).address == "[2001:db8::3]:40000"


def test_hole_is_punched_between_public_ipv6_addresses_whose_firewalls_drop_tcp() -> None:
    sites = Sites(public="2001:db8::")
    hub, one, other = (sites.add_host() for _ in range(3))
    sites.tcp_drops = {(one.number, other.number), (other.number, one.number)}
    one.join(hub)
    other.join(hub)
    assert sites.await_link(one, other, "punched", 15)
    sites.clock.run(30)
    assert [row.state for row in read_status(one.router, str).connections] == ["established"] * 2
    assert hub.router.nat._punching is None
    sites.tcp_drops = set()
    assert sites.await_link(one, other, "tcp", 60)


def start_vpc(*, shares_network: bool, **settings: object) -> tuple[Sites, SiteNode, SiteNode]:
    """Two hosts behind 1:1 NAT, of which one is given the other's public address."""
    sites = Sites()
    one, other = sites.add_host(Nat.FULL_CONE), sites.add_host(Nat.FULL_CONE, **settings)
    other.host = "192.168.1.11"
    other.gateway.members = {other.host: other}
    for node, neighbour in ((one, other), (other, one)):
        node.gateway.forwards_tcp = True
        if shares_network:
            node.gateway.members[neighbour.host] = neighbour
    address = f"{other.gateway.host}:{PORT}"
    one.router.connection_maker.add_direct_peers([DirectPeer(address, (address,), False)])
    return sites, one, other


def test_translated_connection_gives_way_to_one_without_nat_and_returns_if_that_fails() -> None:
    sites, one, other = start_vpc(shares_network=True)
    assert sites.await_link(one, other, "tcp", 2)
    translated = find_connection(one, other)
    sites.clock.run(60)
    assert str(translated.error) == "replaced by a connection without NAT"
    assert find_connection(one, other).address == "192.168.1.11:6783"
    assert find_connection(other, one).remote[0] == "192.168.1.10"
    assert one.dialled == ["198.51.100.2:6783", "192.168.1.11:6783"]
    del one.gateway.members[other.host], other.gateway.members[one.host]
    find_connection(one, other).close(OSError("reset"))
    assert sites.await_link(one, other, "tcp", 10)
    assert find_connection(one, other).address == "198.51.100.2:6783"


@pytest.mark.parametrize(("shares_network", "nat_traversal"), [(False, True), (True, False)])
def test_translated_connection_stays_without_a_shortcut_and_the_search_ends(shares_network, nat_traversal) -> None:
    sites, one, other = start_vpc(shares_network=shares_network, nat_traversal=nat_traversal)
    sites.clock.run(10)
    sites.datagrams.clear()
    sites.clock.run(600)
    assert (one.describe_link(other), one.dialled, sites.datagrams) == ("tcp", ["198.51.100.2:6783"], [])


def test_lost_offer_of_a_shortcut_is_repeated_with_backoff(monkeypatch) -> None:
    sites, one, other = start_vpc(shares_network=True)
    lost_at = []
    with monkeypatch.context() as patch:
        patch.setattr(other.router.nat, "_on_offer", lambda *offer: lost_at.append(sites.clock.now()))
        sites.clock.run(600)
    assert 6 <= len(lost_at) <= 10
    assert lost_at[1] - lost_at[0] < 10 < lost_at[-1] - lost_at[-2]
    assert sites.clock.run(400, lambda: "192.168.1.11:6783" in one.dialled)


def test_address_to_which_the_host_objects_is_dialled_only_if_the_operator_gave_it(monkeypatch) -> None:
    sites = Sites()
    hub, one, other = (sites.add_host() for _ in range(3))
    for node in (one, other):
        monkeypatch.setattr(node.router.underlay, "find_objection", lambda host: "it is excluded")
        node.join(hub)
    sites.clock.run(60)
    assert one.dialled == other.dialled == [f"{hub.host}:{PORT}"]
    assert one.router.connection_maker.list_errors() == {f"{other.host}:{PORT}": "not dialled: it is excluded"}


def test_hosts_behind_one_gateway_connect_by_tcp_and_again_after_a_reset() -> None:
    sites = Sites()
    hub, one = sites.start_star(Nat.SYMMETRIC)
    other = sites.add_host(beside=one)
    other.join(hub)
    assert sites.await_link(one, other, "tcp", 5)
    assert find_connection(one, other).address == "192.168.1.11:6783"
    sites.clock.run(30)
    assert one.router.termination_count == other.router.termination_count == 0
    find_connection(one, other).close(OSError("reset"))
    assert sites.await_link(one, other, "tcp", 1.5)


def roam(node: SiteNode, nat: Nat) -> None:
    """Move a host behind a new gateway. Its peers learn nothing of the end of their connections."""
    sites, old, old_host = node.network, node.list_gateways()[0], node.host
    del old.members[old_host]
    public = f"198.51.100.{len(sites.members) + 1}"
    node.gateway = sites.members[public] = Gateway(sites, nat, public, None)
    node.host = "192.168.1.50"
    node.gateway.members[node.host] = node
    for wire in node.wires:
        if wire.other.owner.gateway is old:
            wire.send = wire.abort = lambda *data: None
    node.router.on_addresses_changed({old_host})


@pytest.mark.parametrize("nat", [KEEP, Nat.SYMMETRIC])
def test_host_that_leaves_a_lan_ends_its_stale_connections_and_addresses(
    nat: Nat, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites()
    hub, office = sites.start_star(KEEP)
    laptop = sites.add_host(beside=office)
    laptop.join(hub)
    assert sites.await_link(office, laptop, "tcp", 5)
    sites.clock.run(20)
    stale, probed = find_connection(office, laptop), list[PeerName]()
    # These sites have no probes: a link that is checked turns out to be stalled.
    monkeypatch.setattr(office.router.failover, "check_link", probed.append)
    monkeypatch.setattr(office.router.failover, "is_stalled", lambda each: each is stale and each.name in probed)
    roam(laptop, nat)
    assert sites.clock.run(8, lambda: stale.closed)
    assert sites.await_link(office, laptop, "punched", 2) == (nat is KEEP)
    sites.clock.run(10)
    rows = [row for node in (office, laptop) for row in read_status(node.router, str).connections]
    assert not [row for row in rows if row.address.startswith("192.168.")]


def test_failure_behind_one_nat_without_hairpinning_is_named() -> None:
    sites = Sites()
    hub, one = sites.start_star(KEEP)
    other = sites.add_host(beside=one)
    sites.udp_drops = {(one.number, other.number), (other.number, one.number)}
    other.join(hub)
    sites.clock.run(10)
    assert explain(one, other).endswith("no answer from 198.51.100.2:40000; both hosts are behind this NAT")


def test_only_a_peer_that_has_never_answered_may_be_weave_net() -> None:
    sites, _, one, other = punch_pair()
    other.router.nat.on_unicast = lambda sender, message: None
    late = sites.add_host(KEEP)
    late.join(sites.nodes[1])
    other.router.nat.stop()
    sites.clock.run(20)
    assert explain(one, other) == "the peer does not answer offers of NAT traversal"
    assert explain(late, other).endswith("it may run Weave Net")


def test_same_private_address_in_another_site_is_not_dialled() -> None:
    sites, hub, one, other = punch_pair()
    bystander = sites.add_host(beside=one)
    neighbour = sites.add_host(beside=other)
    neighbour.join(hub)
    other.router.stop()
    assert bystander.host == neighbour.host
    assert sites.await_link(one, neighbour, "punched", 15)
    assert f"{bystander.host}:{PORT}" not in one.dialled


def test_offer_passes_two_hubs_without_a_common_neighbour() -> None:
    sites = Sites()
    first, one = sites.start_star(KEEP)
    second, other = sites.start_star(KEEP)
    sites.tcp_drops = {(one.number, second.number), (other.number, first.number)}
    sites.udp_drops = set(sites.tcp_drops)
    second.join(first)
    assert sites.await_link(one, other, "punched", 8)


# --- meshes in which nothing may be punched ---


def test_mesh_without_nat_sends_nothing_although_a_firewall_blocks_tcp() -> None:
    sites = Sites()
    hub, one, other = (sites.add_host() for _ in range(3))
    sites.tcp_drops = {(one.number, other.number), (other.number, one.number)}
    one.join(hub)
    other.join(hub)
    sites.clock.run(120)
    assert (one.describe_link(other), sites.datagrams, explain(one, other)) == ("none", [], "")
    assert all(node.router.nat._punching is None for node in (hub, one, other))
    assert one.router.nat.status() == NatStatus(True, False, (one.host,), (one.host,), (), NatMapping.NONE)


def test_host_behind_nat_makes_no_offer_to_public_hosts_that_tcp_reaches() -> None:
    sites = Sites()
    hub, *others = (sites.add_host() for _ in range(6))
    for node in (*others, edge := sites.add_host(KEEP)):
        node.join(hub)
    sites.clock.run(60)
    assert ([edge.describe_link(other) for other in others], sites.datagrams) == (["tcp"] * 5, [])


def test_firewall_within_a_site_is_not_bypassed() -> None:
    sites = Sites()
    hub, one = sites.start_star(KEEP)
    other = sites.add_host(beside=one)
    sites.tcp_drops = {(one.number, other.number), (other.number, one.number)}
    other.join(hub)
    assert not sites.clock.run(120, lambda: bool(one.router.connections.keys() - {hub.number}))
    assert explain(one, other) == "no NAT is in between, but TCP does not connect to 192.168.1.11:6783"


@pytest.mark.parametrize(
    ("ours", "theirs", "reason"),
    [
        ({"nat_traversal": False}, {}, "NAT traversal is off (--no-nat-traversal)"),
        ({}, {"nat_traversal": False}, "NAT traversal is off at the peer"),
        ({"discovery": False}, {"discovery": False}, "peer discovery is off (--no-discovery)"),
        ({}, {"conn_limit": 1}, "the peer has reached its connection limit"),
    ],
)
def test_setting_that_forbids_the_link_sends_no_datagram_and_is_named(
    ours: dict[str, object], theirs: dict[str, object], reason: str
) -> None:
    sites = Sites()
    hub, one, other = sites.add_host(), sites.add_host(KEEP, **ours), sites.add_host(KEEP, **theirs)
    one.join(hub)
    other.join(hub)
    sites.clock.run(30)
    assert (one.describe_link(other), sites.datagrams, explain(one, other)) == ("none", [], reason)


@pytest.mark.release
def test_punched_links_count_towards_the_mesh_degree() -> None:
    sites = Sites()
    nodes = sites.start_star(*[KEEP] * 3, mesh_degree=3)
    for _ in range(7):
        nodes.append(sites.add_host(KEEP, mesh_degree=3))
        nodes[-1].join(nodes[0])
    sites.clock.run(90)
    degrees = [len(node.router.connections) for node in nodes[1:]]
    assert sites.agree()
    assert 3 <= min(degrees) <= max(degrees) <= 6


def test_failure_is_not_reported_once_the_mesh_degree_is_reached() -> None:
    sites = Sites()
    _, one, other = sites.start_star(Nat.SYMMETRIC, Nat.SYMMETRIC, mesh_degree=2)
    assert sites.clock.run(30, lambda: explain(one, other).startswith("hole punching failed"))
    second_hub = sites.add_host(mesh_degree=2)
    one.join(second_hub)
    assert sites.await_link(one, second_hub, "tcp", 5)
    assert (one.describe_link(other), explain(one, other)) == ("none", "")


def test_failure_is_not_reported_once_the_host_has_left_its_nat() -> None:
    sites = Sites()
    hub, one = sites.start_star(KEEP)
    other = sites.add_host(KEEP, nat_traversal=False, discovery=False)
    other.join(hub)
    assert sites.clock.run(30, lambda: explain(one, other) == "NAT traversal is off at the peer")
    private, one.host, one.gateway = one.host, one.list_gateways()[0].host, None
    sites.members[one.host] = one
    # A connection from the new address comes first, since a host without any forgets its peers.
    second_hub = sites.add_host()
    second_hub.join(hub)
    assert sites.await_link(one, second_hub, "tcp", 10)
    sites.clock.run(2)
    one.router.on_addresses_changed({private})
    assert sites.clock.run(30, lambda: one.router.nat.status().behind_nat is False)
    assert (one.describe_link(other), explain(one, other)) == ("none", "")


@pytest.mark.release
def test_hopeless_pair_backs_off_without_a_log_line_or_a_topology_change(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sim")
    sites = Sites()
    _, one, other = sites.start_star(Nat.SYMMETRIC, Nat.SYMMETRIC)
    sites.clock.run(2)
    digest = one.router.topology.digest
    sites.clock.run(900)
    sites.datagrams.clear()
    sites.clock.run(900)
    assert 0 < len(sites.datagrams) < 100
    assert one.router.topology.digest == digest
    assert not [line for line in caplog.messages if "punch" in line or "direct link" in line]
    assert explain(one, other).startswith("hole punching failed: no answer from 198.51.100.3:400")


# --- the life of a punched link ---


def test_hosts_go_on_without_the_hub_through_gateways_with_short_timeouts() -> None:
    sites, hub, one, other = punch_pair()
    connection, inbox = find_connection(one, other), Inbox()
    channel = one.router.open_channel("test", Inbox())
    other.router.open_channel("test", inbox)
    for node in (one, other):
        node.list_gateways()[0].udp_timeout = 5
    hub.die()
    sites.clock.run(300)
    channel.unicast(PeerName(other.number), b"still here")
    sites.clock.run(0.1)
    assert (inbox.messages, find_connection(one, other)) == ([b"still here"], connection)
    assert one.router.nat.status().behind_nat


@pytest.mark.release
@pytest.mark.parametrize("dormant", [(1,), (2,), (1, 2)])
def test_dormant_link_is_checked_seldom_and_keeps_mappings_of_5_s(dormant, monkeypatch) -> None:
    numbers = set[int]()
    monkeypatch.setattr(Failover, "is_dormant", lambda self, name: self.ourself in numbers)
    sites, *nodes = punch_pair()
    numbers.update(nodes[index].number for index in dormant)
    _, one, other = nodes
    sites.clock.run(600)
    sites.datagrams.clear()
    one.dialled.clear()
    for node in (one, other):
        node.gateway.udp_timeout = 5
    sites.clock.run(600)
    kinds = Counter(datagram.payload[12] for datagram in sites.datagrams)
    assert abs(kinds[DatagramKind.CHECK] - kinds[DatagramKind.RESPONSE]) <= 2
    assert 140 < kinds[DatagramKind.CHECK] < (160 if len(dormant) == 2 else 455)
    assert len(one.dialled) <= 4


@pytest.mark.parametrize("delay", [0.0, 0.015, 0.025, 0.035, 0.05, 0.08])
def test_rendezvous_that_dies_during_an_attempt_is_replaced_by_another(delay: float) -> None:
    sites = Sites()
    hubs = sites.add_host(), sites.add_host()
    one, other = sites.add_host(KEEP), sites.add_host(KEEP)
    one.join(*hubs)
    other.join(*hubs)
    sent_before: list[int] = []

    def has_offered() -> bool:
        offered = explain(one, other) == "hole punching is in progress"
        if not offered:
            sent_before[:] = [
                find_connection(one, hub).bytes_out if one.describe_link(hub) == "tcp" else 0 for hub in hubs
            ]
        return offered

    assert sites.clock.run(8, has_offered, 0)
    rendezvous = next(
        hub for hub, sent in zip(hubs, sent_before, strict=True) if find_connection(one, hub).bytes_out > sent
    )
    sites.clock.run(delay)
    rendezvous.die()
    assert sites.await_link(one, other, "punched", 15)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
def test_link_comes_up_and_stays_at_ten_percent_loss(seed: int) -> None:
    sites = Sites(seed)
    sites.datagram_loss = 0.1
    _, one, other = sites.start_star(KEEP, Nat.PORT_CHANGING, passwords=(b"secret",))
    assert sites.await_link(one, other, "punched", 30)
    connection = find_connection(one, other)
    sites.clock.run(600)
    assert find_connection(one, other) is connection


@pytest.mark.release
def test_message_of_the_largest_size_crosses_a_lossy_link_and_pauses_gossip_meanwhile() -> None:
    sites, _, one, other = punch_pair(passwords=(b"secret",))
    inbox, message = Inbox(), sites.rng.randbytes((10 << 20) - 100)
    other.router.open_channel("test", inbox)
    sites.datagram_loss = 0.01
    one.router.open_channel("test", Inbox()).unicast(PeerName(other.number), message)
    assert find_connection(one, other).paused
    assert sites.clock.run(55, lambda: bool(inbox.messages))
    assert inbox.messages == [message]
    assert not find_connection(one, other).paused


@pytest.mark.parametrize("phase", [0.0, 0.7, 1.4])
@pytest.mark.parametrize(
    ("nats", "same_connection"),
    [((KEEP, KEEP), True), ((Nat.SYMMETRIC, Nat.FULL_CONE), True), ((Nat.PORT_CHANGING, KEEP), False)],
)
def test_link_works_within_6_s_of_a_gateways_reboot(nats: tuple[Nat, Nat], same_connection: bool, phase: float) -> None:
    sites, _, one, other = punch_pair(nats)
    inbox, channel = Inbox(), other.router.open_channel("test", Inbox())
    one.router.open_channel("test", inbox)
    sites.clock.run(20 + phase)
    connection = find_connection(other, one)
    address = connection.remote
    one.list_gateways()[0].reboot()
    sites.clock.run(5.9)
    received = find_connection(one, other).bytes_in
    channel.unicast(PeerName(one.number), b"hello")
    sites.clock.run(0.1)
    assert inbox.messages == [b"hello"]
    assert find_connection(one, other).bytes_in > received
    assert (find_connection(other, one) is connection) == same_connection
    moved = nats[0] is Nat.SYMMETRIC
    assert other.moves == ([(one.number, connection.remote)] if moved else [])
    assert (connection.remote != address) == moved


@pytest.mark.parametrize("seconds", [0, 12, 303])
def test_link_survives_a_short_outage_and_is_punched_within_5_s_after_a_long_one(seconds: float) -> None:
    sites, _, one, other = punch_pair((Nat.UNFILTERED, KEEP))
    connection = find_connection(one, other)
    sites.datagram_loss = 1.0
    sites.clock.run(2.5)
    sites.datagram_loss = 0.0
    sites.clock.run(10)
    assert find_connection(one, other) is connection
    sites.datagram_loss = 1.0
    assert sites.await_link(one, other, "none", 35)
    assert str(connection.error) == "the hole-punched path does not answer"
    sites.clock.run(seconds)
    sites.datagram_loss = 0.0
    assert sites.await_link(one, other, "punched", 5)


@pytest.mark.parametrize("age", [1, 15])
@pytest.mark.parametrize("phase", range(12))
def test_link_of_any_age_is_punched_again_within_4_s_whenever_a_long_outage_ends(age: float, phase: int) -> None:
    sites, _, one, other = punch_pair(seed=phase)
    sites.clock.run(age)
    sites.datagram_loss = 1.0
    assert sites.await_link(one, other, "none", 35)
    sites.clock.run(30)
    sites.datagrams.clear()
    sites.clock.run(seconds := 30 + phase / 2)
    # Below the sustained rate, the budget for unverified addresses never delays a check.
    counts = Counter((datagram.sender, datagram.destination[0]) for datagram in sites.datagrams)
    assert max(counts.values()) < Limits().check_rate * seconds
    sites.datagram_loss = 0.0
    assert sites.await_link(one, other, "punched", 4)


@pytest.mark.parametrize(("third", "seconds"), [(Nat.FULL_CONE, 6), (Nat.SYMMETRIC, 80)])
def test_host_that_a_reboot_has_moved_to_another_port_is_found_by_an_observer_or_after_a_pause(
    third: Nat, seconds: float
) -> None:
    sites = Sites()
    hub, one, other, _ = sites.start_star(Nat.UNFILTERED, KEEP, third)
    sites.clock.run(20)
    connection, gateway = find_connection(one, other), one.list_gateways()[0]
    gateway.reboot()
    gateway.translate_outbound((one.host, PORT), (hub.host, PORT))
    gateway.translate_inbound(PORT, connection.remote)
    assert gateway.translate_outbound((one.host, PORT), connection.remote)[1] != PORT
    assert sites.clock.run(seconds, lambda: connection.closed and one.describe_link(other) == "punched")


@pytest.mark.parametrize("degree", [None, 2])
def test_tcp_connection_replaces_a_punched_link(degree: int | None) -> None:
    sites, _, one, other = punch_pair(mesh_degree=degree)
    sites.clock.run(30)
    assert [row.state for row in read_status(one.router, str).connections] == ["established"] * 2
    assert not one.router.topology.ourself.links[PeerName(other.number)].outbound
    other.list_gateways()[0].forwards_tcp = True
    assert sites.await_link(one, other, "tcp", 12)
    sites.clock.run(1)
    sites.datagrams.clear()
    sites.clock.run(30)
    assert (one.describe_link(other), sites.datagrams) == ("tcp", [])
    assert other.router.nat.status().accepts_connections


def test_stopped_router_resets_its_links_at_once() -> None:
    sites, _, one, other = punch_pair()
    other.router.stop()
    sites.clock.run(0.1)
    assert one.describe_link(other) == "none"


@pytest.mark.parametrize("crashed", [1, 2])
def test_link_of_a_crashed_router_ends_when_it_restarts_and_is_punched_again(crashed: int) -> None:
    sites, *nodes = punch_pair()
    victim, survivor = nodes[crashed], nodes[3 - crashed]
    connection = find_connection(survivor, victim)
    victim.die()
    restarted = sites.restart(victim)
    restarted.join(nodes[0])
    assert sites.clock.run(1.5, lambda: connection.closed)
    assert sites.await_link(survivor, restarted, "punched", 6)


# --- passwords ---


def test_punched_link_is_encrypted_and_rekeyed_and_follows_the_password() -> None:
    sites, hub, one, other = punch_pair(passwords=(b"old",))
    connection = find_connection(one, other)
    everybody = [PeerName(node.number) for node in (hub, one, other)]
    for passwords in ((b"new", b"old"), (b"new",)):
        for node in (hub, one, other):
            change_passwords(node.router, passwords, everybody)
        sites.clock.run(1)
    assert find_connection(one, other) is connection
    assert connection.rekeying is not None
    assert (connection.rekeying.count, connection.password) == (2, b"new")


def test_peers_without_a_common_password_get_no_link_until_they_have_one() -> None:
    sites = Sites()
    hub = sites.add_host(passwords=(b"new", b"old"))
    one, other = sites.add_host(KEEP, passwords=(b"new",)), sites.add_host(KEEP, passwords=(b"old",))
    one.join(hub)
    other.join(hub)
    assert not sites.await_link(one, other, "punched", 300)
    assert "Unable to decrypt" in explain(one, other) + explain(other, one)
    change_passwords(other.router, (b"new", b"old"), [])
    assert sites.await_link(one, other, "punched", 3)


def test_unencrypted_link_is_replaced_only_when_both_ends_have_a_password() -> None:
    sites, _, one, other = punch_pair()
    plain = find_connection(one, other)
    for node in (one, other):
        assert find_connection(one, other) is plain
        change_passwords(node.router, (b"secret", NO_PASSWORD), [])
        encrypt_connections(one.router)
        sites.clock.run(5)
    assert find_connection(one, other).punched
    assert find_connection(one, other).session_key is not None


# --- status ---


def test_neighbour_behind_a_local_proxy_is_no_observer(monkeypatch) -> None:
    sites = Sites()
    hub, host = sites.add_host(), sites.add_host(KEEP)
    add_stream = hub._add_stream
    monkeypatch.setattr(hub, "_add_stream", lambda wire, local, _, n: add_stream(wire, local, ("127.0.0.1", 40000), n))
    host.join(hub)
    sites.clock.run(5)
    assert host.describe_link(hub) == "tcp"
    assert "127.0.0.1" not in host.router.nat.status().public_hosts


@pytest.mark.parametrize(
    ("nat", "mapping", "preserves_port"),
    [
        (KEEP, NatMapping.ENDPOINT_INDEPENDENT, True),
        (Nat.PORT_CHANGING, NatMapping.ENDPOINT_INDEPENDENT, False),
        (Nat.SYMMETRIC, NatMapping.ENDPOINT_DEPENDENT, False),
    ],
)
def test_second_observer_reveals_the_kind_of_mapping(nat: Nat, mapping: NatMapping, preserves_port: bool) -> None:
    sites = Sites()
    hub, host = sites.start_star(nat)
    assert host.router.nat.status().behind_nat is None
    sites.clock.run(2)
    address = f"198.51.100.2:{PORT if preserves_port else 40000}"
    assert host.router.nat.status() == NatStatus(
        True, True, ("192.168.1.10",), ("198.51.100.2",), (address,), NatMapping.UNKNOWN, preserves_port
    )
    revision = host.router.nat.revision
    sites.add_host().join(hub)
    sites.clock.run(5)
    assert host.router.nat.status().mapping is mapping
    assert host.router.nat.revision > revision
