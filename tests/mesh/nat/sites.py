"""Extends the simulated mesh by sites behind NAT gateways, and by the datagrams of NAT traversal.

Every site uses 192.168.1.0/24. The path between two sites has one router, which counts for the TTL. TCP passes a
gateway only outwards, and UDP as the kind of gateway decides. Frames are not modelled, but sleeve's heartbeats are.
"""

import itertools
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from mesh.base.names import PeerName, address_text, host_of
from mesh.nat.interfaces import Address
from mesh.peering.address_book import DirectPeer
from mesh.session.connection import Connection
from tests.mesh.sim import Network, Node, SimWire

PORT = 6783
HEARTBEAT = b"heartbeat"
_HEARTBEAT_S = 3.0


class Nat(Enum):
    """How a gateway maps and filters UDP. Unless its name says otherwise, it keeps the port and admits only replies."""

    PORT_PRESERVING = auto()
    # One port for all destinations, which is another one after a reboot.
    PORT_CHANGING = auto()
    FULL_CONE = auto()
    SYMMETRIC = auto()
    # Linux without an input filter: an unsolicited datagram takes the port for its sender's address.
    UNFILTERED = auto()


class Gateway:
    """A NAT gateway. `outer` is the next one towards the core, if it is nested."""

    def __init__(self, network: Sites, nat: Nat, host: str, outer: Gateway | None) -> None:
        self.network, self.nat, self.host, self.outer = network, nat, host, outer
        self.udp_timeout = 30.0
        self.forwards_tcp = False
        self.members: dict[str, Gateway | SiteNode] = {}
        self._next_port = itertools.count(40000)
        self._ports: dict[object, int] = {}
        # By outer port and remote address: the inner address (None for the gateway itself), and the time of last use.
        self._flows: dict[tuple[int, Address], tuple[Address | None, float]] = {}

    def reboot(self) -> None:
        """Forget the UDP mappings, and reset the TCP streams that pass."""
        self._flows.clear()
        self._ports.clear()
        for node in self.members.values():
            for wire in list(node.wires) if isinstance(node, SiteNode) else []:
                wire.abort()
                node.run(wire._report_reset)

    def _find_flow(self, port: int, remote: Address) -> tuple[Address | None, float] | None:
        flow = self._flows.get((port, remote))
        return flow if flow and self.network.clock.now() - flow[1] < self.udp_timeout else None

    def translate_outbound(self, source: Address, remote: Address) -> Address:
        key = (source, remote) if self.nat is Nat.SYMMETRIC else source
        if key not in self._ports:
            keeps = self.nat not in (Nat.SYMMETRIC, Nat.PORT_CHANGING) and source[1] not in self._ports.values()
            self._ports[key] = source[1] if keeps else next(self._next_port)
        live = {port: flow[0] for port, to in self._flows if to == remote and (flow := self._find_flow(port, to))}
        port = next((port for port, inner in live.items() if inner == source), None) or self._choose_port(source, key)
        if port not in live:
            self._flows.pop((port, remote), None)
        if live.get(port, source) != source:
            port = next(self._next_port)
        self._flows[port, remote] = source, self.network.clock.now()
        return self.host, port

    def _choose_port(self, source: Address, key: object) -> int:
        """Linux gives a new flow the port of the source's newest one, which may be the result of a conflict."""
        flows = reversed(self._flows) if self.nat is Nat.UNFILTERED else ()
        inherited = (port for port, to in flows if (flow := self._find_flow(port, to)) and flow[0] == source)
        return next(inherited, self._ports[key])

    def translate_inbound(self, port: int, remote: Address) -> Address | None:
        flow = self._find_flow(port, remote)
        inner = None if flow is None else flow[0]
        if inner is None and self.nat is Nat.FULL_CONE and port == PORT:
            inner = next(iter(self.members)), PORT
        if inner is not None or self.nat is Nat.UNFILTERED:
            self._flows[port, remote] = inner, self.network.clock.now()
        return inner


class Datagram(NamedTuple):
    """A datagram of NAT traversal, as its sender sent it."""

    sender: int
    destination: Address
    payload: bytes


class SiteNode(Node):
    """A router in a site. It is its own `mesh.nat.interfaces.DatagramPort`."""

    network: Sites

    def place(self, host: str, gateway: Gateway | None) -> None:
        self.host, self.gateway = host, gateway
        self.dialled: list[str] = []
        self.moves: list[tuple[PeerName, Address]] = []
        self._link_addresses: dict[Connection, Address] = {}
        self.router.nat.attach_port(self)
        self._repeat_heartbeats()

    def list_gateways(self) -> list[Gateway]:
        """The innermost first."""
        gateways = [self.gateway] if self.gateway else []
        while gateways and gateways[-1].outer:
            gateways.append(gateways[-1].outer)
        return gateways

    def describe_link(self, other: SiteNode) -> str:
        connection = self.router.connections.get(PeerName(other.number))
        return (
            "none" if connection is None or not connection.established else "punched" if connection.punched else "tcp"
        )

    def join(self, *hubs: SiteNode) -> None:
        addresses = [address_text((hub.host, PORT)) for hub in hubs]
        self.router.connection_maker.add_direct_peers([DirectPeer(text, (text,), True) for text in addresses])

    # --- TCP ---

    def _send_syn(self, address: str, attempt: int, repeats: int) -> None:
        if not self.alive:
            return
        self.dialled.append(address)
        source, target = self.host, self.network.members.get(host_of(address))
        for gateway in self.list_gateways():
            if host_of(address) in gateway.members:
                target = gateway.members[host_of(address)]
                break
            source = gateway.host
        if isinstance(target, Gateway) and target.forwards_tcp and target is not self.gateway:
            target = next(iter(target.members.values()))
        if not isinstance(target, SiteNode) or not target.alive or self.network.is_cut(self, target):
            self.timers.call_later(self.network.timing.dial_timeout, partial(self._fail_dial, address, "i/o timeout"))
            return
        ours, theirs = SimWire(self.network, self), SimWire(self.network, target)
        ours.other, theirs.other = theirs, ours
        self.wires.append(ours)
        target.wires.append(theirs)
        port = self.network.rng.randrange(32768, 61000)
        target.run(partial(target._add_stream, theirs, (target.host, PORT), (source, port), 0))
        self.run(partial(self._add_stream, ours, (self.host, port), (host_of(address), PORT), attempt))
        self.timers.call_later(10 * self.network.base_latency, self._send_heartbeats)

    # --- UDP ---

    def _repeat_heartbeats(self) -> None:
        if self.alive:
            self.timers.call_later(_HEARTBEAT_S, self._repeat_heartbeats)
            self._send_heartbeats()

    def _send_heartbeats(self) -> None:
        for connection in self.router.connections.values():
            if connection.outbound and not (connection.punched or connection.is_asleep):
                self.network.route_datagram(self, HEARTBEAT, connection.remote, 64)

    def receive_datagram(self, sender: int, payload: bytes, source: Address) -> None:
        connection = self.router.connections.get(PeerName(sender))
        if payload.startswith(self.token):
            self._on_datagram(payload, source)
        elif payload == HEARTBEAT and connection and self._link_addresses.get(connection) != source:
            self._link_addresses[connection] = source
            self._on_link_moved(connection.name, source)

    def share_port(
        self,
        token: bytes,
        on_datagram: Callable[[bytes, Address], None],
        on_link_moved: Callable[[PeerName, Address], None],
    ) -> None:
        self.token, self._on_datagram, self._on_link_moved = token, on_datagram, on_link_moved

    def send_datagram(self, datagram: bytes, destination: Address, ttl: int | None) -> None:
        if self.alive:
            self.network.datagrams.append(Datagram(self.number, destination, datagram))
            self.network.route_datagram(self, datagram, destination, ttl or 64)

    def find_source(self, destination: Address) -> str | None:
        return self.host

    def find_link_address(self, peer: PeerName) -> Address | None:
        return self._link_addresses.get(self.router.connections[peer])

    def move_link(self, peer: PeerName, address: Address) -> None:
        self.moves.append((peer, address))


class Sites(Network):
    """Public hosts and gateways around one core. `public` and `private` are the prefixes of their addresses."""

    node_class = SiteNode

    def __init__(self, seed: int = 1, *, public: str = "198.51.100.", private: str = "192.168.1.") -> None:
        super().__init__(seed)
        self._public, self._private = public, private
        self.members: dict[str, Gateway | SiteNode] = {}
        self.datagrams: list[Datagram] = []
        self.datagram_loss = 0.0
        self._numbers = itertools.count(1)

    def add_host(self, *nats: Nat, beside: SiteNode | None = None, **settings: object) -> SiteNode:
        """Add a host behind new gateways, the outermost first, or in the LAN of another host."""
        gateway = None if beside is None else beside.gateway
        for nat in nats:
            host = "100.64.0.2" if gateway else f"{self._public}{len(self.members) + 1}"
            inner = (gateway or self).members[host] = Gateway(self, nat, host, gateway)
            gateway = inner
        members = (gateway or self).members
        host = f"{self._private}{len(members) + 10}" if gateway else f"{self._public}{len(members) + 1}"
        return self._start(next(self._numbers), host, gateway, settings)

    def restart(self, node: SiteNode, **settings: object) -> SiteNode:
        """Start the next incarnation of a router that has died."""
        return self._start(node.number, node.host, node.gateway, settings)

    def _start(self, number: int, host: str, gateway: Gateway | None, settings: dict[str, object]) -> SiteNode:
        node = (gateway or self).members[host] = self.add_as(self.node_class, number, **settings)
        node.place(host, gateway)
        return node

    def start_star(self, *sites: Nat, **settings: object) -> list[SiteNode]:
        """Add a public hub and a host behind each gateway that knows only the hub. Returns all, the hub first."""
        nodes = [self.add_host(**settings), *(self.add_host(nat, **settings) for nat in sites)]
        for node in nodes[1:]:
            node.join(nodes[0])
        return nodes

    def await_link(self, one: SiteNode, other: SiteNode, kind: str, seconds: float) -> bool:
        return self.clock.run(seconds, lambda: one.describe_link(other) == other.describe_link(one) == kind, 0.05)

    def route_datagram(self, sender: SiteNode, payload: bytes, destination: Address, ttl: int) -> None:
        """Take a datagram out through the sender's gateways now, and in through the receiver's after the latency."""
        source, members = (sender.host, PORT), self.members
        for gateway in sender.list_gateways():
            if destination[0] in gateway.members:
                members = gateway.members
                break
            ttl -= 1
            if ttl <= 0 or destination[0] == gateway.host:
                return
            source = gateway.translate_outbound(source, destination)
        else:
            ttl -= 1
        if ttl > 0 and destination[0] in members and self.rng.random() >= self.datagram_loss:
            arrive = partial(self._deliver_datagram, sender.number, members, payload, source, destination, ttl)
            self.clock.call_later(self.latency(), arrive)

    def _deliver_datagram(
        self,
        sender: int,
        members: dict[str, Gateway | SiteNode],
        payload: bytes,
        source: Address,
        destination: Address,
        ttl: int,
    ) -> None:
        target = members[destination[0]]
        if isinstance(target, SiteNode):
            if destination[1] == PORT and self.passes_datagrams(sender, target.number):
                target.run(partial(target.receive_datagram, sender, payload, source))
        elif (inner := target.translate_inbound(destination[1], source)) is not None and ttl > 1:
            self._deliver_datagram(sender, target.members, payload, source, inner, ttl - 1)
