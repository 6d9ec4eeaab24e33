"""Names with several addresses, names whose address changes, and dials without an outcome."""

import pytest

from mesh.base.timing import TIMING
from mesh.peering.address_book import MAX_ADDRESSES, DirectPeer, order_hosts
from mesh.session.connection import Connection
from tests.mesh.failover.probed import ProbedMesh
from tests.mesh.sim import Network, address_of


def give_name(node, *addresses):
    """Make a name with these addresses the node's direct peer. Return the list of the addresses that it dials."""
    maker, dialled = node.router.connection_maker, []
    maker._dial = lambda address, attempt: (dialled.append(address), node._dial(address, attempt))
    maker.add_direct_peers([DirectPeer("hub", addresses, False)], replace=True)
    return dialled


def list_addresses(node):
    return [connection.address for connection in node.router.connections.values() if connection.established]


def test_families_alternate_and_ipv4_comes_first():
    hosts = ["fd00::1", "fd00::2", "fd00::3", "10.0.0.2", "10.0.0.1", "10.0.0.2"]
    assert order_hosts(hosts) == ["10.0.0.2", "fd00::1", "10.0.0.1", "fd00::2", "fd00::3"]
    assert len(order_hosts(f"10.0.0.{number}" for number in range(99))) == MAX_ADDRESSES


def test_later_address_is_not_dialled_while_the_first_one_answers():
    network = Network()
    one, hub = network.add(1), network.add(2)
    network.by_address[address_of(9)] = hub
    dialled = give_name(one, hub.address, address_of(9))
    network.clock.run(30)
    one.router.connections[2].on_timeout()
    network.clock.run(30)
    assert dialled == [hub.address] * 2 and list_addresses(one) == [hub.address]


@pytest.mark.parametrize("others", ["refuse", "are silent"])
def test_last_address_of_a_name_is_reached_and_the_failures_of_the_others_are_not_reported(others):
    network = Network()
    one, hub = network.add(1), network.add(2)
    if others == "are silent":
        network.tcp_drops.update((1, network.add(number).number) for number in (7, 8))
    dialled = give_name(one, address_of(7), address_of(8), hub.address)
    assert network.clock.run(1.5, lambda: list_addresses(one) == [hub.address])
    network.clock.run(60)
    assert [address for address in dialled if address != address_of(7)] == [address_of(8), hub.address]
    assert not one.router.connection_maker.list_errors()
    assert not list(one.router.connection_maker.status_rows(str))


def test_hosts_that_share_a_name_form_one_mesh_in_any_order():
    network = Network()
    for pair in ((3, 4), (1, 2)):
        for node in [network.add(number, discovery=False) for number in pair]:
            give_name(node, *map(address_of, (1, 2, 3, 4)))
        network.clock.run(20)
    assert all(len(node.router.topology) == 4 for node in network.nodes.values())


@pytest.mark.parametrize("seed", range(8))
def test_peer_whose_name_follows_its_new_address_replaces_the_stalled_connection(seed):
    mesh = ProbedMesh(size=2, seed=seed)
    one, hub = sorted(mesh.nodes.values(), key=lambda node: not next(iter(node.router.connections.values())).outbound)
    give_name(one, hub.address)
    mesh.stream(one.number, hub.number)
    mesh.cut(one.number, hub.number)
    hub.router.on_addresses_changed({hub.address.partition(":")[0]})
    mesh.clock.run(5)
    assert one.router.connection_maker.list_unreached_peers(one.router.failover.is_stalled)
    # The old address leads nowhere, and no reset comes from there.
    for wire in one.wires:
        wire.send = wire.review = lambda *_: None
    mesh.by_address[address_of(9)] = mesh.by_address.pop(hub.address)
    hub.router.connection_maker.stop()
    mesh.heal()
    give_name(one, address_of(9))
    assert mesh.clock.run(2, lambda: list_addresses(one) == [address_of(9)])


@pytest.mark.parametrize("seed", range(8))
def test_new_dial_replaces_a_handshake_that_only_the_listener_completed(seed, monkeypatch):
    network = Network(seed)
    one, hub = network.add(1), network.add(2)
    with monkeypatch.context() as patch:
        receive = Connection.receive
        # The dialer gets the protocol header, and never the features.
        patch.setattr(Connection, "receive", lambda end, data: (end.outbound and end.bytes_in) or receive(end, data))
        patch.setattr(hub.router, "on_established", lambda connection: None)
        one.connect([hub])
        network.clock.run(5)
    (stale,) = hub.router.connections.values()
    assert not one.router.connections and not stale.established
    # It would win every tie, and no reset reaches it.
    stale.uid = 0
    dialled = stale.wire.other
    dialled._path_is_open = stale.wire._path_is_open = lambda: False
    dialled.connection.on_timeout()
    network.clock.run(5)
    assert one.router.connections and str(stale.error) == "replaced, since it did not answer"


def test_dial_that_reports_no_outcome_fails_by_its_deadline():
    network = Network()
    one, hub = network.add(1), network.add(2)
    maker = one.router.connection_maker
    maker._dial = lambda *_: None
    one.connect([hub])
    network.clock.run(1)
    maker._dial = one._dial
    assert network.clock.run(TIMING.attempt_timeout, lambda: "timeout" in maker.list_errors().get(hub.address, ""))
    assert network.clock.run(3, lambda: list_addresses(one) == [hub.address])


def move_link_to_second_address(network, one, hub):
    """As a shortcut does. The given address of the hub is not dialled afterwards."""
    dialled = give_name(one, hub.address)
    network.by_address[address_of(9)] = hub
    network.clock.run(10)
    one.router.connection_maker.replace_connection(one.router.connections[hub.number], address_of(9))
    network.clock.run(10)
    assert list_addresses(one) == [address_of(9)]
    dialled.clear()
    return dialled


def test_given_address_is_dialled_when_the_link_at_another_one_stalls():
    mesh = ProbedMesh(size=2)
    one, hub = sorted(mesh.nodes.values(), key=lambda node: not next(iter(node.router.connections.values())).outbound)
    dialled = move_link_to_second_address(mesh, one, hub)
    mesh.stream(one.number, hub.number)
    mesh.cut(one.number, hub.number)
    assert mesh.clock.run(5, lambda: hub.address in dialled)
    book = one.router.connection_maker.book
    assert book.lost_connection(hub.address).uid == one.router.connections[hub.number].uid


def test_new_host_at_the_previous_address_of_a_neighbour_is_dialled_on_request():
    network = Network()
    one, hub = network.add(1), network.add(2)
    move_link_to_second_address(network, one, hub)
    network.by_address[hub.address] = network.add(3)
    one.router.connection_maker.recheck_direct_peers(["hub"])
    assert network.clock.run(5, lambda: one.router.connections.keys() == {2, 3})


def test_peer_that_was_forgotten_and_added_again_is_redialled_without_backoff():
    network = Network()
    one, hub = network.add(1), network.add(2)
    maker = one.router.connection_maker
    give_name(one, hub.address)
    network.clock.run(10)
    maker.remove_direct_peers(["hub"])
    network.clock.run(10)
    dialled = give_name(one, hub.address)
    network.clock.run(10)
    # Such attempts are made to replace a connection that is silent for a moment.
    for _ in range(5):
        maker.on_dial_failed(hub.address, TimeoutError("i/o timeout"))
    assert not dialled and not maker.list_errors()
    hub.die()
    assert network.clock.run(0.5, lambda: bool(dialled))
