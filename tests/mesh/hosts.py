"""Simulated hosts that forward frames by the product's `FrameRouter`, and the checks of what becomes of those frames.

A frame crosses the mesh within one instant of virtual time, so it meets the tables exactly as they are then.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from functools import partial

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.base.timers import Scheduler
from mesh.gossip.replication import Replica
from mesh.overlay import bindings_wire
from mesh.overlay.bindings import BindingTable
from mesh.overlay.forwarding import FrameRouter
from tests.mesh.sim import Network, Node, Timer

BROADCAST = b"\xff" * 6
GROUPS = (bytes.fromhex("01005e010203"), bytes.fromhex("333300001234"))
_UNKNOWN_MAC = bytes.fromhex("02ffffffffff")
_PAYLOAD = b"\x08\x00" + bytes(46)


class ForwardingError(AssertionError):
    """A frame looped, or arrived twice."""


def mac_of(number: int) -> bytes:
    """The MAC address of a host's container."""
    return b"\x02" + number.to_bytes(5, "big")


class _SuspendableClock:
    """The network's clock for one host: timers that expire while its router is suspended fire when it resumes."""

    def __init__(self, host: Node) -> None:
        self._host = host
        self._clock = host.network.clock
        self.now = self._clock.now

    def call_later(self, delay: float, call: Callable[[], None]) -> Timer:
        timer = Timer(call)
        self._clock.call_later(delay, partial(self._host.run, partial(_fire, timer)))
        return timer


def _fire(timer: Timer) -> None:
    if timer.call is not None:
        timer.call()


class _Link:
    """A host's link to a neighbour (`mesh.overlay.datapath_selection.DataPathConnection`)."""

    def __init__(self, host: Host, hop: PeerName) -> None:
        self._host = host
        self._hop = hop

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        self._host.mesh.in_flight.append((self._host.router.ourself, self._hop, source, destination, frame))


class SuspendableNode(Node):
    def scheduler(self) -> Scheduler:
        return _SuspendableClock(self)

    def suspend(self) -> None:
        """Stop the router as SIGSTOP does."""
        self.backlog = []
        self.network.review()

    def resume(self) -> None:
        backlog, self.backlog = self.backlog or [], None
        self.network.review()
        for call in backlog:
            self.run(call)


class Host(SuspendableNode):
    """A router with a bridge and one container. While the router is suspended, its tables stay in force."""

    def __init__(self, network: Network, number: int, uid: int, **changes: object) -> None:
        assert isinstance(network, HostNetwork)
        self.mesh = network
        # The forwarding rule for each peer, as source and as destination, at the last check.
        self._rules: dict[PeerName, object] = {}
        super().__init__(network, number, uid, **changes)
        self.frames = FrameRouter(self.router, self, self._find_link, clock=network.clock.now, log=network.log)
        self.frames.on_mac_learned(mac_of(number), self.router.ourself)
        self.bindings = BindingTable(self.router.ourself)
        codec = bindings_wire.BindingCodec()
        self._replica = Replica(bindings_wire.CHANNEL, self.router.open_channel, codec, self.bindings)

    def change_addresses(self) -> None:
        """Give the container other IP addresses, and advertise their bindings."""
        prefix = bytes((10, *self.number.to_bytes(2, "big")))
        addresses = [prefix + bytes((last,)) for last in self.network.rng.sample(range(8), 2)]
        if changes := self.bindings.set_own(dict.fromkeys(addresses, mac_of(self.number))):
            self._replica.publish(changes)

    def inject(self, frame: bytes) -> None:
        """Put a frame on the bridge (`mesh.overlay.interfaces.BridgePort`)."""
        self.mesh.deliveries[self.number] += 1

    def _find_link(self, hop: PeerName) -> _Link | None:
        return _Link(self, hop) if hop in self.router.connections else None

    def tables_changed(self) -> None:
        """Check the frames from and to every peer whose rule changed; other frames fare as they did before."""
        if not self.mesh.checks_every_event or self.mesh.nodes.get(self.number) is not self:
            return
        previous, self._rules = self._rules, {name: self._read_rule(name) for name in self.router.names()}
        self.mesh.check_frames(name for name, rule in self._rules.items() if previous.get(name) != rule)

    def _read_rule(self, name: PeerName) -> object:
        router = self.router
        hops = (router.upstream(name), router.unicast(name), *router.broadcast(name))
        return [(hop, hop in router.connections) for hop in hops]


class HostNetwork(Network):
    """A network of hosts. With `checks_every_event`, each change of a host's tables is followed by `check_frames`."""

    # A subclass may lower them.
    mesh_limits = LIMITS

    def __init__(self, seed: int = 1) -> None:
        super().__init__(seed, limits=self.mesh_limits)
        self.checks_every_event = True
        self.checks = 0
        self.in_flight: deque[tuple[PeerName, PeerName, PeerName, PeerName, bytes]] = deque()
        self.deliveries: Counter[int] = Counter()

    def add(self, number: int, **changes: object) -> Host:
        return self.add_as(Host, number, **changes)

    def host(self, number: int) -> Host:
        host = self.nodes[number]
        assert isinstance(host, Host)
        return host

    def flood(self, source: int, target: bytes = BROADCAST, *, lossless: bool = False) -> Counter[int]:
        """Send a frame from a host's container, and count its arrivals on each bridge.

        `lossless`: it also crosses paths that are cut, as it would at the moment of their healing. Raises
        ForwardingError if it crosses a link twice in the same direction.
        """
        self.deliveries = Counter()
        self.in_flight.clear()
        self.host(source).frames.on_captured(target + mac_of(source) + _PAYLOAD)
        crossed: set[tuple[int, int]] = set()
        while self.in_flight:
            sender, hop, origin, destination, frame = self.in_flight.popleft()
            if (sender, hop) in crossed:
                raise ForwardingError(f"a frame from {source} to {target.hex(':')} crosses {sender} -> {hop} twice")
            crossed.add((sender, hop))
            receiver = self.nodes.get(hop)
            linked = isinstance(receiver, Host) and sender in receiver.router.connections
            if linked and (lossless or self.passes_datagrams(sender, hop)):
                self.host(hop).frames.on_received(origin, destination, frame, sender)
        return self.deliveries

    def unicast(self, source: int, destination: int, *, lossless: bool = False) -> Counter[int]:
        """The same for a frame to another host's container, whose address the source has learned."""
        self.host(source).frames.on_mac_learned(mac_of(destination), PeerName(destination))
        return self.flood(source, mac_of(destination), lossless=lossless)

    def check_frames(self, peers: Iterable[int]) -> None:
        """Raise ForwardingError if a frame from or to one of these peers loops or arrives twice."""
        self.checks += 1
        running = sorted(self.nodes.keys() & peers)
        pairs = {pair for one in running for other in self.nodes for pair in ((one, other), (other, one))}
        for source in running:
            _expect_no_copies(source, self.flood(source, lossless=True))
            # A host cannot distinguish these from frames for its own containers, so it delivers every copy.
            self.flood(source, _UNKNOWN_MAC, lossless=True)
        for source, destination in sorted(pairs):
            if source != destination:
                _expect_no_copies(source, self.unicast(source, destination, lossless=True))

    def shares_bindings(self) -> bool:
        """Whether every host has the bindings of all running hosts, and no others."""
        tables = [self.host(number).bindings for number in self.nodes]
        count = sum(len(table.own()) for table in tables)
        return all(
            len(table) == count and all(table.full_state(origin.ourself) == origin.own() for origin in tables)
            for table in tables
        )

    def delivers_floods(self, targets: Iterable[bytes] = (BROADCAST,)) -> bool:
        """Whether each host's frames to these addresses reach every other host exactly once."""
        return all(
            self.flood(source, target) == Counter(self.nodes.keys() - {source})
            for target in targets
            for source in self.nodes
        )

    def delivers_all(self) -> bool:
        """Whether broadcasts, multicast frames, unknown and known unicast frames all arrive exactly once."""
        return self.delivers_floods((BROADCAST, *GROUPS, _UNKNOWN_MAC)) and all(
            self.unicast(one, other) == {other: 1} for one in self.nodes for other in self.nodes if one != other
        )


def _expect_no_copies(source: int, deliveries: Counter[int]) -> None:
    if source in deliveries or max(deliveries.values(), default=0) > 1:
        raise ForwardingError(f"a frame from {source} arrives more than once: {dict(deliveries)}")
