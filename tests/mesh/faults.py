"""Simulated meshes of several shapes, and the seeded faults that are injected into them.

A fault is a context manager: it begins on entry and is healed on exit.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from enum import Enum
from random import Random

from mesh.peering.address_book import DirectPeer
from tests.mesh.hosts import Host, HostNetwork
from tests.mesh.sim import address_of


class Shape(Enum):
    """How routers are linked. In a chain each is given the one before it; otherwise all are given the first one."""

    FULL = "full"
    CHAIN = "chain"
    RING = "ring"
    STAR = "star"
    DEGREE = "degree"


class Mesh(HostNetwork):
    """Hosts numbered from 1, which all start at once."""

    def __init__(self, shape: Shape, size: int, seed: int = 1, *, degree: int = 3) -> None:
        super().__init__(seed)
        self.shape = shape
        self.size = size
        self._degree = degree
        # Faults have their own generator, so that a change of the protocol does not change a seed's faults.
        self.choices = Random(seed)
        for number in range(1, size + 1):
            self.start(number)

    def start(self, number: int) -> Host:
        """Start a router with the options and peers of the shape."""
        if self.shape is Shape.DEGREE:
            host = self.add(number, mesh_degree=self._degree)
        else:
            host = self.add(number, discovery=self.shape is Shape.FULL)
        given = number - 1 if self.shape in (Shape.CHAIN, Shape.RING) else 1
        if number > 1 or self.shape is Shape.RING:
            address = address_of(given or self.size)
            host.router.connection_maker.add_direct_peers([DirectPeer(address, (address,), True)])
        return host

    def change_addresses(self) -> None:
        """Change the bindings of a few hosts; a suspended router notices that when it resumes."""
        for number in self.rng.sample(sorted(self.nodes), min(3, len(self.nodes))):
            host = self.host(number)
            host.run(host.change_addresses)

    def choose_host(self) -> int:
        return self.choices.randint(1, self.size)

    def choose_link(self) -> tuple[int, int]:
        """Two neighbours, or any two hosts if the first has none."""
        one = self.choose_host()
        host = self.nodes.get(one)
        others = sorted(host.router.connections) if host is not None else []
        return one, self.choices.choice(others or [one % self.size + 1])

    def is_complete(self) -> bool:
        """Whether all routers agree, and every link that the shape can have is established."""
        routers = [node.router for node in self.nodes.values()]
        if self.shape is Shape.FULL and any(len(router.connections) < len(routers) - 1 for router in routers):
            return False
        return not any(router.topology.ourself.pending for router in routers) and self.is_converged()

    def is_converged(self) -> bool:
        """Whether all routers have the same topology, with a route to every running router and no other peer."""
        routers = [node.router for node in self.nodes.values()]
        return all(
            router.topology.digest == routers[0].topology.digest
            and not router.topology.changed
            and router.topology.names() == router.routes.unicast.keys() == self.nodes.keys()
            for router in routers
        )


@contextmanager
def crash(mesh: Mesh) -> Iterator[None]:
    number = mesh.choose_host()
    mesh.host(number).die()
    yield
    mesh.start(number)


@contextmanager
def power_loss(mesh: Mesh) -> Iterator[None]:
    number = mesh.choose_host()
    mesh.host(number).die(resets=False)
    with _dropping(mesh, [(other, number) for other in mesh.nodes], tcp=True, udp=True):
        yield
        mesh.start(number)


@contextmanager
def suspension(mesh: Mesh) -> Iterator[None]:
    host = mesh.host(mesh.choose_host())
    host.suspend()
    yield
    host.resume()


@contextmanager
def partition(mesh: Mesh) -> Iterator[None]:
    mesh.partition(mesh.choices.sample(range(1, mesh.size + 1), mesh.choices.randint(1, mesh.size // 2)))
    yield
    mesh.partition()


def link_cut(mesh: Mesh) -> AbstractContextManager[None]:
    one, other = mesh.choose_link()
    return _dropping(mesh, [(one, other), (other, one)], tcp=True, udp=True)


def tcp_cut(mesh: Mesh) -> AbstractContextManager[None]:
    return _dropping(mesh, [mesh.choose_link()], tcp=True, udp=False)


def udp_cut(mesh: Mesh) -> AbstractContextManager[None]:
    return _dropping(mesh, [mesh.choose_link()], tcp=False, udp=True)


def inbound_cut(mesh: Mesh) -> AbstractContextManager[None]:
    number = mesh.choose_host()
    return _dropping(mesh, [(other, number) for other in mesh.nodes], tcp=True, udp=True)


@contextmanager
def segment_loss(mesh: Mesh) -> Iterator[None]:
    mesh.loss = mesh.choices.uniform(0.1, 0.6)
    yield
    mesh.loss = 0.0


@contextmanager
def reset(mesh: Mesh) -> Iterator[None]:
    """A firewall drops the state of a host's streams, and what is on its way is lost."""
    host = mesh.nodes.get(mesh.choose_host())
    for wire in list(host.wires) if host is not None else []:
        wire.ended()
    mesh.review()
    yield


@contextmanager
def _dropping(mesh: Mesh, directions: list[tuple[int, int]], *, tcp: bool, udp: bool) -> Iterator[None]:
    tables = [table for table, chosen in ((mesh.tcp_drops, tcp), (mesh.udp_drops, udp)) if chosen]
    for table in tables:
        table.update(directions)
    mesh.review()
    yield
    for table in tables:
        table.difference_update(directions)
    mesh.review()


Fault = Callable[[Mesh], AbstractContextManager[None]]
ROUTER_FAULTS: tuple[Fault, ...] = (crash, power_loss, suspension)
NETWORK_FAULTS: tuple[Fault, ...] = (partition, link_cut, tcp_cut, udp_cut, inbound_cut, segment_loss, reset)
