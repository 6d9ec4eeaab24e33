"""Partitions and reboots in a mesh whose only direct peer is gone."""

import itertools

import pytest

from mesh.base.config import Limits
from mesh.base.timing import TIMING
from mesh.peering.address_book import DirectPeer
from tests.mesh.nat.sites import Nat, Sites
from tests.mesh.sim import Network

LONGEST_PAUSE_S = 60
PASSWORD = {"passwords": (b"secret",)}


def form_mesh_without_seed(count=4, **changes):
    network = Network(1)
    seed, *others = (network.add(number, **changes) for number in range(1, count + 2))
    for node in others:
        node.connect([seed])
    network.clock.run(60)
    seed.die()
    for node in others:
        node.router.connection_maker.remove_direct_peers([seed.address])
    assert network.clock.run(60, network.agree)
    return network


def isolate_dialled_peer(network):
    """Return a node, and one that it has dialled, once they have forgotten each other."""
    dialler, address = next(
        (node, link.address)
        for node in network.nodes.values()
        for link in node.router.connections.values()
        if link.outbound
    )
    network.partition([dialler.number])
    network.clock.run(120)
    assert len(dialler.router.topology) == 1
    return dialler, network.by_address[address]


@pytest.mark.parametrize("degree", [None, 3])
@pytest.mark.parametrize("side", [[2], [5], [2, 3]], ids=str)
@pytest.mark.parametrize(("duration", "healing"), [(90, 60), (3600, LONGEST_PAUSE_S)])
def test_partition_heals_without_a_direct_peer(duration, healing, side, degree):
    network = form_mesh_without_seed(mesh_degree=degree)
    network.partition(side)
    network.clock.run(duration)
    assert len(network.nodes[side[0]].router.topology) == len(side)
    assert not [row for node in network.nodes.values() for row in node.router.connection_maker.status_rows(str)]
    network.partition()
    assert network.clock.run(healing, network.agree)


def test_restarted_router_is_not_drawn_back_into_a_mesh_without_a_password():
    network = form_mesh_without_seed(2)
    dialler, peer = isolate_dialled_peer(network)
    peer.die(resets=False)
    restarted = network.add(peer.number)
    network.partition()
    network.clock.run(3 * LONGEST_PAUSE_S)
    assert len(dialler.router.topology) == len(restarted.router.topology) == 1
    assert dialler.router.connection_maker.book.addresses == {}


def test_router_without_a_password_that_was_stopped_is_not_dialled():
    network = form_mesh_without_seed()
    for number in (2, 5):
        network.nodes[number].die()
    network.clock.run(30)
    assert [node.router.connection_maker.book.addresses for node in network.nodes.values()] == [{}, {}]


def test_number_of_remembered_peers_is_bounded():
    network = form_mesh_without_seed(Limits().remembered_peers + 4)
    network.partition(*([number] for number in network.nodes))
    network.clock.run(120)
    counts = [len(node.router.connection_maker.book.addresses) for node in network.nodes.values()]
    assert max(counts) == Limits().remembered_peers


# --- routers that have a password, and store what they remember ---


def restore_memory(node, previous=None):
    stored = {} if previous is None else previous.router.connection_maker.book.remembered.list_lasting()
    node.router.connection_maker.book.remembered.restore(stored)
    return node


def form_stored_mesh(count, timing=TIMING, **changes):
    network = Network(1, timing=timing)
    first, *others = (restore_memory(network.add(number, **PASSWORD, **changes)) for number in range(1, count + 1))
    for node in others:
        node.connect([first])
    assert network.clock.run(60, network.agree)
    network.clock.run(30)
    return network


def list_dialled(node):
    return set(node.router.connection_maker.book.addresses)


@pytest.mark.parametrize("order", list(itertools.permutations(range(4))), ids=lambda order: "".join(map(str, order)))
def test_sites_find_each_other_after_reboots_in_any_order_without_the_first_host(order):
    network = Sites()
    hub, cloud = network.add_host(**PASSWORD), network.add_host(**PASSWORD)
    office = network.add_host(Nat.PORT_PRESERVING, **PASSWORD)
    others = [cloud, office, network.add_host(beside=office, **PASSWORD), network.add_host(Nat.SYMMETRIC, **PASSWORD)]
    for node in others:
        restore_memory(node).join(hub)
    network.clock.run(60)
    for node in (hub, *others):
        node.die(resets=False)
    for index in order:
        network.clock.run(200)
        restore_memory(network.restart(others[index], **PASSWORD), others[index]).join(hub)
    assert network.clock.run(LONGEST_PAUSE_S, network.agree)
    rows = [row for node in network.nodes.values() for row in node.router.connection_maker.status_rows(str)]
    assert sum(row.address == f"{hub.host}:6783" for row in rows) == len(others)


def test_router_that_has_only_accepted_connections_returns_by_itself():
    network = form_stored_mesh(3)
    for node in network.nodes.values():
        node.router.connection_maker.remove_direct_peers([network.nodes[1].address])
    first = network.nodes[1]
    first.die(resets=False)
    restore_memory(network.add(1, **PASSWORD), first).connect([])
    assert network.clock.run(5, network.agree)


def test_restarted_router_keeps_to_its_degree():
    network = form_stored_mesh(12)
    last = network.nodes[12]
    last.die()
    network.clock.run(5)
    restarted = restore_memory(network.add(12, **PASSWORD, mesh_degree=3), last)
    for node in network.nodes.values():
        if node is not restarted:
            node.router.connection_maker.stop()
    restarted.connect([])
    network.clock.run(60)
    assert len(restarted.router.topology) == 12 and len(restarted.router.connections) <= 3


def test_without_discovery_nothing_is_remembered():
    network = form_stored_mesh(3, discovery=False)
    assert not any(node.router.connection_maker.book.remembered.list_lasting() for node in network.nodes.values())


@pytest.mark.parametrize("end", ["forget", "replace", "removal", "expiry"])
def test_absent_peer_is_dialled_quietly_until_it_is_given_up(end):
    network = form_stored_mesh(4, TIMING._replace(peer_memory=3600.0))
    first, second, absent = (network.nodes[number] for number in (1, 2, 4))
    maker = second.router.connection_maker
    assert second.router.connections[4].outbound
    absent.die(resets=False)
    network.clock.run(600)
    assert list_dialled(second) == {first.address, absent.address} and not list(maker.status_rows(str))
    if end == "forget":
        maker.remove_direct_peers([absent.address.rpartition(":")[0]])
    elif end == "replace":
        second.connect([absent])
        maker.add_direct_peers([maker.book.direct_peers[first.address]], replace=True)
    elif end == "removal":
        second.router.states.on_removed(absent.router.ourself)
    network.clock.run(2 * 3600 if end == "expiry" else 5)
    assert list_dialled(second) == {first.address}


def test_router_without_links_gives_up_nobody():
    network = form_stored_mesh(2, TIMING._replace(peer_memory=3600.0))
    second = network.nodes[2]
    second.die()
    network.clock.run(3 * 3600)
    assert list_dialled(network.nodes[1]) == {second.address}


def test_stranger_without_the_password_is_not_admitted_at_a_remembered_address():
    network = form_stored_mesh(2, password_optional=True)
    network.nodes[2].die()
    network.clock.run(5)
    stranger = network.add(2)
    network.clock.run(LONGEST_PAUSE_S)
    assert not stranger.router.connections and not list_dialled(network.nodes[1])


@pytest.mark.parametrize("is_given", [False, True], ids=["remembered", "given"])
@pytest.mark.parametrize("pause", range(8, 13))
def test_unanswered_dial_is_not_reported_once_the_peer_behind_nat_has_connected(pause, is_given):
    network = Sites()
    hub, laptop = restore_memory(network.add_host(**PASSWORD)), network.add_host(Nat.PORT_PRESERVING, **PASSWORD)
    maker = hub.router.connection_maker
    laptop.join(hub)
    network.clock.run(10)
    if is_given:
        maker.add_direct_peers([DirectPeer(laptop.gateway.host, (f"{laptop.gateway.host}:6783",), False)])
    laptop.die()
    network.clock.run(pause)
    network.restart(laptop, **PASSWORD).join(hub)
    assert network.clock.run(5, lambda: bool(hub.router.connections), 0.01)
    network.clock.run(2 * TIMING.evaluation_delay.base)
    assert not network.clock.run(10, lambda: any(maker.status_rows(str)), 0.05)
