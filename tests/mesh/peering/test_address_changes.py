"""When a host's own address changes, its connections are dialled again at once."""

import pytest

from lab import net
from mesh.base.errors import AddressGoneError
from mesh.base.names import PeerName
from mesh.tcp import is_local_address
from tests.mesh.session.handshakes import run, side
from tests.mesh.sim import Network, Node
from tests.namespaces import namespace, within


def move(network: Network, node: Node, address: str) -> None:
    """All streams of a node are dead, and only its own side learns of it."""
    old = node.address
    for wire in node.wires:
        wire.open = False
        assert wire.other is not None
        wire.other.open = False
    del network.by_address[old]
    node.address = address
    network.by_address[address] = node
    node.router.on_addresses_changed({old.rpartition(":")[0]})


@pytest.mark.parametrize("dialled", [True, False], ids=["it-had-called", "it-was-called"])
@pytest.mark.parametrize("passwords", [(), (b"a",), (b"a", b"b")], ids=len)
def test_router_with_new_address_reconnects_within_three_seconds(passwords: tuple[bytes, ...], dialled: bool) -> None:
    for seed in range(12):
        network = Network(seed)
        stays, moves = network.add(1, passwords=passwords), network.add(2, passwords=passwords)
        (moves if dialled else stays).connect([stays if dialled else moves])
        assert network.clock.run(10, network.agree)
        network.clock.run(30)
        ended = stays.router.termination_count
        move(network, moves, "10.7.7.7:6783")
        network.clock.run(3)
        assert moves.router.connections[PeerName(1)].established
        assert network.clock.run(3, network.agree)
        network.clock.run(120)
        assert stays.router.termination_count == ended + 1, "one interruption, and no second one"


@pytest.mark.parametrize("seed", range(4))
def test_mesh_degree_leaves_no_neighbour_with_a_half_open_connection(seed: int) -> None:
    network = Network(seed)
    moves, *others = (network.add(number, mesh_degree=3) for number in range(1, 7))
    for node in others:
        node.connect([moves])
    network.clock.run(30)
    assert len(moves.router.connections) > 3
    move(network, moves, "10.7.7.7:6783")
    network.clock.run(3)
    hosts = {link.remote[0] for node in others if (link := node.router.connections.get(PeerName(1)))}
    assert hosts == {"10.7.7.7"}


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("degree", [None, 3])
def test_previous_address_is_abandoned_when_both_ends_have_moved(seed: int, degree: int | None) -> None:
    network = Network(seed)
    stays, *others = (network.add(number, mesh_degree=degree) for number in range(1, 7))
    for node in others:
        node.connect([stays])
    network.clock.run(30)
    previous = {node.address for node in others}
    for number, node in enumerate(others, 2):
        move(network, node, f"10.7.7.{number}:6783")
    network.clock.run(20)
    assert network.agree()
    assert not previous & {address for node in others for address in node.router.connection_maker.list_errors()}


def test_loss_of_unused_address_closes_no_connection() -> None:
    network = Network(1)
    one, two = network.add(1), network.add(2)
    two.connect([one])
    assert network.clock.run(10, network.agree)
    link = one.router.connections[PeerName(2)]
    one.router.on_addresses_changed({"10.9.9.9"})
    assert link.active


@pytest.mark.parametrize("passwords", [(), (b"p",)], ids=["plain", "encrypted"])
@pytest.mark.parametrize("uid_bound", [1, 50, 1 << 63])
def test_replacing_connection_gets_lower_uid_than_lost_one(passwords: tuple[bytes, ...], uid_bound: int) -> None:
    """The peer keeps the connection with the lower uid."""
    dialer = side(True, passwords=passwords, uid_bound=uid_bound, conn_id=0xFEDCBA9876543210)
    acceptor = side(False, passwords=passwords, conn_id=0x123456789ABCDEF0)
    run(dialer, acceptor)
    assert dialer.result is not None
    assert acceptor.result is not None
    assert dialer.result.connection_uid == acceptor.result.connection_uid < uid_bound


def test_only_addresses_of_this_host_are_local() -> None:
    assert is_local_address("127.0.0.1")
    assert not is_local_address("192.0.2.1")
    assert not is_local_address("2001:db8::1")


def test_dial_from_a_lost_address_is_repeated_without_a_pause() -> None:
    network, dials = Network(1), []
    one, two = network.add(1), network.add(2)
    maker = one.router.connection_maker
    maker._dial = lambda address, attempt: dials.append(address)
    one.connect([two])
    assert network.clock.run(5, lambda: bool(dials))
    maker.on_dial_failed(two.address, AddressGoneError("the address is gone"))
    network.clock.run(0.3)
    assert dials == [two.address] * 2


@pytest.mark.parametrize("nonlocal_bind", [0, 1])
@pytest.mark.parametrize(("family", "prefix", "suffix"), [(4, "10.1.0.", "/24"), (6, "fd00::", "/64 nodad")])
def test_lost_address_is_recognised_even_if_it_can_be_bound(
    family: int, prefix: str, suffix: str, nonlocal_bind: int
) -> None:
    with namespace() as name:
        net.run(*net.inside(name, "sysctl", f"net.ipv{family}.ip_nonlocal_bind={nonlocal_bind}"))
        addresses = (f"addr add {prefix}{number}{suffix} dev a0" for number in (1, 2))
        net.run_ip(name, "link add a0 up type veth peer name b0", "link set b0 up", *addresses)
        assert within(name, lambda: [is_local_address(prefix + last) for last in "123"]) == [True, True, False]
