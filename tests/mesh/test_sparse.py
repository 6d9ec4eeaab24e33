"""A sparse mesh: which links are listed, and how the others are opened, used and closed."""

import itertools
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from mesh.base.config import LIMITS
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.session.messages import ExtensionTag
from tests.mesh.faults import NETWORK_FAULTS, ROUTER_FAULTS
from tests.mesh.nat.sites import Nat, Sites
from tests.mesh.sim import Network
from tests.mesh.sparse import DEGREE, THRESHOLD, SparseMesh

INTERVAL = 0.05
NO_LOSS = pytest.approx(INTERVAL)


def start_sparse(seed: int = 1) -> tuple[SparseMesh, int, int]:
    """A sparse mesh without unlisted links, and two hosts that have no connection."""
    mesh = SparseMesh(THRESHOLD + 4, seed)
    mesh.settle(10)
    for node in mesh.nodes.values():
        for connection in [each for each in node.router.connections.values() if each.is_unlisted]:
            connection.wire.ended()
            connection.wire.other.ended()
    mesh.settle(10)
    return mesh, *mesh.find_unconnected()


@pytest.mark.parametrize("answered", [False, True])
def test_flow_becomes_direct_without_loss_or_announcement(answered: bool) -> None:
    mesh, low, high = start_sparse()
    digest, ended = mesh.router(1).topology.digest, mesh.router(low).termination_count
    stream = mesh.stream(high, low, INTERVAL, answered=answered)
    assert not mesh.is_direct(low, high)
    mesh.clock.run(0.6)
    assert mesh.is_direct(low, high)
    mesh.clock.run(5)
    assert stream.outage == NO_LOSS
    assert mesh.router(1).topology.digest == digest
    assert mesh.router(low).termination_count == ended, "only one end has dialled"
    assert mesh.delivers_all()


@pytest.mark.release
def test_unlisted_link_carries_no_gossip_and_closes_when_idle() -> None:
    mesh, one, other = start_sparse()
    stream = mesh.stream(one, other, 5.0)
    mesh.clock.run(30)
    connection = mesh.router(one).connections[PeerName(other)]
    sent = connection.bytes_out
    for _ in range(20):
        mesh.change_addresses()
        mesh.clock.run(1)
    assert connection.bytes_out - sent < 10 and mesh.shares_bindings()
    mesh.close_unlisted_links()
    assert connection.active, "frames keep it open"
    stream.running = False
    mesh.close_unlisted_links()
    assert connection.closed and PeerName(one) not in mesh.router(other).connections
    assert not mesh.router(one).connection_maker.list_errors()
    stream = mesh.stream(one, other, INTERVAL)
    mesh.clock.run(1)
    assert mesh.is_direct(one, other) and stream.outage == NO_LOSS


@pytest.mark.release
@pytest.mark.parametrize("fault", ["all", "udp", "one-way"])
def test_silent_unlisted_link_falls_back_to_relays_and_returns(fault: str) -> None:
    mesh, one, other = start_sparse()
    stream = mesh.stream(one, other, INTERVAL)
    mesh.clock.run(5)
    digest = mesh.router(1).topology.digest
    if fault == "all":
        mesh.cut(one, other)
    mesh.udp_drops.update([(one, other), (other, one)][: 1 if fault == "one-way" else 2])
    mesh.clock.run(20)
    assert stream.outage < 2 and not mesh.is_direct(one, other)
    assert mesh.router(1).topology.digest == digest
    mesh.heal()
    assert mesh.clock.run(40, lambda: mesh.is_direct(one, other))
    assert stream.outage < 2


@pytest.mark.release
@pytest.mark.parametrize("seed", range(1, 6))
def test_change_to_sparse_and_back_stops_no_flow(seed: int) -> None:
    mesh = SparseMesh(THRESHOLD, seed)
    assert mesh.list_degrees() == [THRESHOLD - 1] * THRESHOLD
    staying = range(1, THRESHOLD * 3 // 4 + 1)
    streams = [mesh.stream(one, other, 0.2) for one in staying for other in staying if one < other]
    mesh.start(THRESHOLD + 1)
    mesh.checks_every_event = True
    mesh.settle()
    assert all(node.router.density.is_sparse for node in mesh.nodes.values())
    assert mesh.list_degrees()[0] >= DEGREE and mesh.list_degrees()[-1] <= 2 * DEGREE
    assert mesh.delivers_all()
    for number in mesh.nodes.keys() - staying:
        mesh.nodes[number].die()
    mesh.settle()
    assert mesh.list_degrees() == [len(staying) - 1] * len(staying)
    assert max(stream.outage for stream in streams) == pytest.approx(0.2)


@pytest.mark.release
def test_connection_limit_counts_only_listed_links() -> None:
    mesh = SparseMesh(THRESHOLD + 1)
    limited = mesh.add(20, conn_limit=2)
    limited.connect([mesh.nodes[2]])
    mesh.settle()
    for other in range(1, THRESHOLD + 2):
        mesh.stream(20, other, 1.0)
    mesh.settle()
    assert len(limited.router.neighbours) == 2
    assert all(mesh.is_direct(20, other) for other in range(1, THRESHOLD + 2))


@pytest.mark.release
def test_seed_of_all_hosts_lists_few_links() -> None:
    mesh = SparseMesh(THRESHOLD + 1)
    for number in range(THRESHOLD + 2, 40):
        mesh.start(number)
        mesh.clock.run(1)
    mesh.settle()
    assert mesh.list_degrees()[-1] <= 2 * DEGREE + 1


@pytest.mark.release
def test_restarted_peer_that_all_were_given_is_dialled_by_few() -> None:
    network = Network(limits=SparseMesh.mesh_limits)
    nodes = [network.add(number) for number in range(1, 61)]
    for node in nodes:
        node.connect(nodes)
    network.clock.run(60)
    nodes.pop().die()
    network.clock.run(10)
    restarted = network.add(60)
    restarted.connect(nodes)
    network.clock.run(20)
    assert network.agree() and len(restarted.router.connections) <= LIMITS.outbound_handshakes + 2 * DEGREE


@pytest.mark.release
@pytest.mark.parametrize(("is_given_all", "seconds"), [(False, 1), (True, 30)])
def test_further_direct_peer_is_dialled_in_time(is_given_all: bool, seconds: float) -> None:
    network = Network(limits=SparseMesh.mesh_limits._replace(probes=1))
    nodes = [network.add(number) for number in range(1, 41)]
    for node in nodes:
        node.connect(nodes if is_given_all else nodes[:1])
    network.clock.run(60)
    pairs = [(node, network.add(100 + node.number)) for node in nodes[:8]]
    for node, outsider in pairs:
        node.connect([outsider])
    network.clock.run(seconds)
    assert all(outsider.number in node.router.connections for node, outsider in pairs)


@pytest.mark.release
@pytest.mark.parametrize("discovery", [False, True])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_spare_link_between_two_sites_stays_listed(seed: int, discovery: bool) -> None:
    network = Network(seed, limits=SparseMesh.mesh_limits._replace(sparse_above=28))
    sites = [[network.add(first + number, discovery=discovery) for number in range(14)] for first in (1, 101)]
    gateways = list(zip(*sites, strict=True))[:2]
    for one, other in itertools.product(*sites):
        if (one, other) not in gateways:
            network.tcp_drops.update([(one.number, other.number), (other.number, one.number)])
    for site in sites:
        for node in site:
            node.connect(site)
    network.clock.run(10)
    for one, other in gateways:
        one.connect([other])
    network.clock.run(10)
    network.add(50, discovery=False).connect(sites[0])

    def lacks_link() -> bool:
        return any(other.number not in one.router.neighbours for one, other in gateways)

    assert not network.clock.run(30, lacks_link, check=0.01)
    assert all(node.router.density.is_sparse for node in network.nodes.values())


@pytest.mark.release
def test_link_to_one_of_few_direct_peers_is_restored_and_stays_open() -> None:
    mesh = SparseMesh(THRESHOLD + 8)
    mesh.nodes[1].die()
    mesh.clock.run(5)
    mesh.start(1)
    mesh.settle()
    connections = dict(mesh.router(1).connections)
    mesh.close_unlisted_links()
    assert len(connections) == THRESHOLD + 7 and len(mesh.router(1).neighbours) <= 2 * DEGREE + 1
    assert all(connection.active for connection in connections.values() if not connection.outbound)


@pytest.mark.release
def test_restarted_router_of_a_shrunk_sparse_mesh_stays_sparse() -> None:
    mesh = SparseMesh(THRESHOLD + 1)
    for number in (THRESHOLD + 1, THRESHOLD, 5):
        mesh.nodes[number].die()
    mesh.settle()
    router = mesh.start(5).router
    mesh.settle(60)
    assert router.density.is_sparse and len(router.connections) <= 2 * DEGREE


@pytest.mark.release
def test_older_peer_keeps_the_mesh_full_until_it_is_upgraded() -> None:
    mesh = SparseMesh(THRESHOLD + 2, older=[3])
    # The older router has no threshold.
    mesh.router(3).density.review = lambda: None
    mesh.router(3).density.is_sparse = False
    mesh.router(3).connection_maker.request_search()
    mesh.settle()
    assert mesh.list_degrees() == [THRESHOLD + 1] * (THRESHOLD + 2)
    mesh.nodes[3].die()
    mesh.clock.run(5)
    assert not mesh.router(1).density.is_sparse, "it may only be restarting"
    mesh.older = []
    mesh.start(3)
    mesh.settle()
    assert mesh.list_degrees()[-1] <= 2 * DEGREE


@pytest.mark.release
def test_unlisted_link_joins_a_divided_topology() -> None:
    mesh, one, other = start_sparse()
    mesh.stream(one, other, 1.0)
    mesh.clock.run(5)
    for third in mesh.nodes.keys() - {one, other}:
        mesh.cut(one, third)
    mesh.settle(120)
    assert list(mesh.router(one).neighbours) == [other] and mesh.delivers_floods()


@pytest.mark.release
@pytest.mark.parametrize("seed", range(1, 7))
def test_no_frame_loops_during_faults_and_the_mesh_converges(seed: int) -> None:
    mesh = SparseMesh(THRESHOLD + 2, seed)
    for _ in range(8):
        mesh.stream(*mesh.choices.sample(sorted(mesh.nodes), 2), 0.5)
    for _ in range(4):
        with ExitStack() as faults:
            mesh.checks_every_event = True
            for kinds in (ROUTER_FAULTS, NETWORK_FAULTS):
                faults.enter_context(mesh.choices.choice(kinds)(mesh))
            mesh.change_addresses()
            mesh.clock.run(mesh.choices.choice((1, 10, 80)))
    mesh.settle(100)
    assert mesh.delivers_all() and mesh.shares_bindings()
    for node in mesh.nodes.values():
        assert all(node.number in mesh.router(name).neighbours for name in node.router.neighbours)


@pytest.mark.release
@pytest.mark.parametrize("asker", [min, max])
def test_flow_between_two_nats_is_direct_within_five_seconds(asker) -> None:
    sites = Sites()
    sites.limits = LIMITS._replace(sparse_above=4)
    hub, *nodes = sites.start_star(*[Nat.PORT_PRESERVING] * 9)
    sites.clock.run(700)
    assert sites.agree()
    pair = next((one, other) for one in nodes for other in nodes if one.number < other.number
                and other.number not in one.router.connections)  # fmt: skip
    near = asker(pair, key=lambda node: node.number)
    far, digest = pair[near is pair[0]], hub.router.topology.digest
    near.router.demands.on_relayed(PeerName(far.number))
    assert sites.clock.run(4.5, lambda: near.router.unicast(PeerName(far.number)) == far.number, 0.05)
    sites.clock.run(30)
    assert near.router.connections[PeerName(far.number)].punched and hub.router.topology.digest == digest


def test_peer_beyond_the_limit_is_refused_in_one_line_and_a_member_may_restart() -> None:
    network = Network(limits=LIMITS._replace(members=3))
    first = network.add(1)
    for number in (2, 3, 4):
        network.add(number).connect([first])
        network.clock.run(5)
    errors = network.nodes[4].router.connection_maker.list_errors()
    assert errors == {first.address: "the mesh has reached its limit of 3 peers: remove one before adding another"}
    assert first.router.names() == {1, 2, 3}
    network.nodes[4].die()
    network.nodes[2].die(resets=False)
    network.add(2).connect([first])
    assert network.clock.run(20, network.agree)


@pytest.mark.parametrize("payload", [b"", bytes(81)])
def test_malformed_listing_message_ends_the_connection(payload: bytes) -> None:
    network = Network()
    one, other = network.add(1), network.add(2)
    one.connect([other])
    network.clock.run(1)
    connection = other.router.connections[PeerName(1)]
    one.router.connections[PeerName(2)].send(ExtensionTag.LISTING, payload)
    network.clock.run(0.1)
    assert isinstance(connection.error, ProtocolError)


def test_links_of_a_sparse_mesh_share_a_limited_number_of_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    mesh, one, other = start_sparse()
    mesh.stream(one, other, INTERVAL, answered=True)
    mesh.clock.run(2)
    history = mesh.router(one).failover.find_link(PeerName(other)).detector.history

    def count_samples(per_second: float) -> int:
        monkeypatch.setattr("mesh.failover.links._SPARSE_SAMPLES_PER_S", per_second)
        history.add = add = Mock(wraps=history.add)
        mesh.clock.run(6)
        return add.call_count

    assert count_samples(20) >= 4 and count_samples(0.1) == 0
