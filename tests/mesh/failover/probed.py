"""Simulated meshes whose data paths carry probes, so that failure detection runs in every router.

The probers are sleeve's. A second one stands for fastdp, with a port of its own that can be blocked.
"""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Any

from mesh.base.interfaces import ConnectionEvents, ConnectionParams
from mesh.base.names import PeerName
from mesh.base.probing import Activity, ProbeKind
from mesh.failover.status import LinkState, ProbeStatus
from mesh.session.messages import Tag
from sleeve.link import ControlTag, build_heartbeat
from sleeve.probes import SleeveProber, encode_probe, parse_probe
from tests.mesh.faults import Mesh, Shape
from tests.mesh.hosts import Host, _Link
from tests.mesh.sim import Network, SimOverlayConnection, _NodeOverlay

FASTDP, SLEEVE = "fastdp", "sleeve"
_HEARTBEAT = build_heartbeat(1)
_HEARTBEAT_S = 10.0


class SimPath(SleeveProber):
    """One data path of one link: the prober, and the link and channel under it."""

    heartbeat = _HEARTBEAT

    def __init__(self, host: ProbedHost, name: str, params: ConnectionParams) -> None:
        self.host, self.peer, self.name = host, params.remote, name
        self.reason = "pending"
        self.bypassed = False
        self.counts: Counter[str] = Counter()
        self._activity, self._reported = Activity(), False
        ends = host.router.ourself, self.peer
        stand_in: Any = self
        super().__init__(stand_in, stand_in, self.send_special, ends, peer_detects=not params.is_weave_net)

    @property
    def other_end(self) -> SimPath | None:
        return self.host.probed.find_path(self.peer, self.host.number, self.name)

    @property
    def works(self) -> bool:
        other = self.other_end
        return not (self.reason or self.bypassed or (other is not None and other.bypassed))

    def set_bypassed(self, bypassed: bool) -> None:
        self.bypassed = bypassed

    def take_activity(self) -> Activity:
        activity, self._activity = self._activity, Activity()
        self._reported = any(activity)
        return activity

    def add_frame(self, *, sent: bool) -> None:
        self._activity = Activity(self._activity.sent or sent, self._activity.received + (not sent))
        self.counts["datagrams-in"] += not sent
        if not self._reported:
            self._reported = True
            self.host.run(self.on_activity)

    def send_special(self, frame: bytes, df: bool) -> None:
        self.send_alone(self.host.router.ourself, self.peer, frame, df)

    def send_alone(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        mesh, direction = self.host.probed, (self.host.number, self.peer)
        mesh.probes += frame != _HEARTBEAT
        waiting, loss = mesh.full_uplinks.get(self.host.number, (mesh.queues.get(self.host.number, 0.0), 0.0))
        if loss and mesh.rng.random() < loss:
            return
        if mesh.passes(*direction, self.name) and direction not in mesh.flooded:
            delay = mesh.base_latency * mesh.rng.uniform(0.9, 1.1) + waiting
            mesh.clock.call_later(delay, partial(self._arrive, source, destination, frame))

    def _arrive(self, source: PeerName, destination: PeerName, frame: bytes) -> None:
        if (other := self.other_end) is None:
            return
        other.counts["datagrams-in"] += 1
        probe = parse_probe(frame)
        if probe is not None and probe.kind is ProbeKind.REQUEST:
            reply = partial(other.send_special, encode_probe(ProbeKind.REPLY, probe.serial), True)
            reply() if self.host.probed.answers_without_router else other.host.run(reply)
        elif frame != _HEARTBEAT:
            other.host.run(partial(other.on_frame, source, destination, frame))

    def on_frame(self, source: PeerName, destination: PeerName, frame: bytes) -> None:
        router = self.host.router
        if destination != router.ourself:
            if router.unicast(destination) == self.peer:
                self.send_alone(source, destination, frame, True)
        elif not self.on_special_frame(source, destination, frame) and self.peer in router.connections:
            router.connections[self.peer].send(Tag.SLEEVE_MTU_VERIFIED, (len(frame) - 14).to_bytes(2, "big"))


class ProbedConnection(SimOverlayConnection):
    """The data paths to one neighbour (`mesh.base.probing.Probed`)."""

    def __init__(self, overlay: ProbedOverlay, params: ConnectionParams, events: ConnectionEvents) -> None:
        super().__init__(overlay, params.remote, events)
        self._host = host = overlay.host
        self.paths = [SimPath(host, name, params) for name in host.probed.paths]

    def _try_establish(self) -> None:
        if self._overlay.reaches(self._remote):
            for path in self.paths:
                path.reason = ""
            self._send_heartbeats()
        super()._try_establish()

    def _send_heartbeats(self) -> None:
        if not self._stopped:
            self._host.timers.call_later(_HEARTBEAT_S, self._send_heartbeats)
            self.paths[-1].send_special(_HEARTBEAT, True)

    def list_probers(self) -> Sequence[SimPath]:
        return () if self._host.is_older else self.paths

    def on_control_message(self, tag: int, payload: bytes) -> None:
        self.paths[-1].on_control_message(ControlTag(tag), payload)

    @property
    def chosen(self) -> SimPath:
        return next((path for path in self.paths if path.works), self.paths[-1])


class ProbedOverlay(_NodeOverlay):
    def __init__(self, host: ProbedHost) -> None:
        super().__init__(host)
        self.host = host

    def prepare_connection(self, params: ConnectionParams, events: ConnectionEvents) -> ProbedConnection:
        return ProbedConnection(self, params, events)


class _ProbedLink(_Link):
    """Counts frames for the probers. The invariants' own frames are no traffic."""

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        assert isinstance(self._host, ProbedHost)
        mesh, overlay = self._host.probed, self._host.router.connections[self._hop].overlay
        assert isinstance(overlay, ProbedConnection)
        if mesh.streaming:
            path = overlay.chosen
            path.add_frame(sent=True)
            if not mesh.passes(self._host.number, self._hop, path.name) or path.other_end is None:
                return
            path.other_end.add_frame(sent=False)
        super().send(source, destination, frame, broadcast)


class ProbedHost(Host):
    """A host that `is_older` stands for Weave Net: it has no extensions and detects nothing."""

    def __init__(self, network: Network, number: int, uid: int, **changes: object) -> None:
        assert isinstance(network, ProbedMesh)
        self.probed = network
        self.is_older = number in network.older
        super().__init__(network, number, uid, **changes)
        self.router.attach_overlay(ProbedOverlay(self))

    def _find_link(self, hop: PeerName) -> _Link | None:
        return _ProbedLink(self, hop) if hop in self.router.connections else None


class Stream:
    """Frames from one host to another at an interval. Each is `answered` like a ping, or goes one way."""

    def __init__(self, mesh: ProbedMesh, source: int, destination: int, interval: float, answered: bool) -> None:
        self._mesh, self._interval = mesh, interval
        self._legs = [(source, destination), (destination, source)][: 1 + answered]
        self._arrivals = [mesh.clock.now()]
        self.running = True
        mesh.clock.call_later(mesh.rng.uniform(0, interval), self._send_frame)

    def _send_frame(self) -> None:
        mesh = self._mesh
        if not self.running:
            return
        mesh.clock.call_later(self._interval, self._send_frame)
        mesh.streaming = True
        if all({*leg} <= mesh.nodes.keys() and mesh.unicast(*leg)[leg[1]] for leg in self._legs):
            self._arrivals.append(mesh.clock.now())
        mesh.streaming = False

    @property
    def outage(self) -> float:
        """The longest time without a frame so far."""
        return max(later - earlier for earlier, later in pairwise((*self._arrivals, self._mesh.clock.now())))


class ProbedMesh(Mesh):
    """A mesh that has settled. `round_trip` is in seconds."""

    def __init__(
        self,
        shape: Shape = Shape.FULL,
        size: int = 3,
        seed: int = 1,
        *,
        older: Sequence[int] = (),
        paths: Sequence[str] = (SLEEVE,),
        round_trip: float = 0.02,
    ) -> None:
        self.older, self.paths = older, paths
        # False if probes are answered by the event loop, as with sleeve in Python.
        self.answers_without_router = True
        # Directions in which one data path is blocked, and those in which a flood displaces everything but itself.
        self.blocked: set[tuple[int, int, str]] = set()
        self.flooded: set[tuple[int, int]] = set()
        # The seconds that datagrams wait in a host's uplink.
        self.queues: dict[int, float] = {}
        self.probes = 0
        self.streaming = False
        super().__init__(shape, size, seed)
        self.base_latency = round_trip / 2
        assert self.clock.run(60, self.is_complete)
        self.clock.run(5)

    def add(self, number: int, **changes: object) -> Host:
        return self.add_as(ProbedHost, number, **changes)

    def passes(self, sender: int, receiver: int, path: str) -> bool:
        """Decide the fate of one datagram."""
        is_open = self.passes_datagrams(sender, receiver) and (sender, receiver, path) not in self.blocked
        return is_open and self.rng.random() >= self.loss

    def find_path(self, number: int, peer: int, name: str) -> SimPath | None:
        connection = self.nodes[number].router.connections.get(PeerName(peer)) if number in self.nodes else None
        paths = connection.overlay.paths if connection and isinstance(connection.overlay, ProbedConnection) else ()
        return next((path for path in paths if path.name == name), None)

    def stream(self, source: int, destination: int, interval: float = 0.05, *, answered: bool = True) -> Stream:
        return Stream(self, source, destination, interval, answered)

    def cut(self, one: int, other: int) -> None:
        """Drop everything between two hosts."""
        for table in (self.tcp_drops, self.udp_drops):
            table.update([(one, other), (other, one)])
        self.review()

    def heal(self) -> None:
        for table in (self.tcp_drops, self.udp_drops, self.blocked, self.flooded):
            table.clear()
        self.review()

    def read_status(self, number: int, peer: int) -> ProbeStatus:
        status = self.nodes[number].router.failover.read_status(PeerName(peer))
        assert status is not None
        return status

    def is_direct(self, one: int, other: int) -> bool:
        """Whether two hosts route their frames over their own link, and regard it as up."""
        routers = {number: self.nodes[number].router for number in (one, other)}
        ends = [(routers[near], PeerName(far)) for near, far in ((one, other), (other, one))]
        statuses = [router.failover.read_status(peer) for router, peer in ends]
        routed = all(router.unicast(peer) == peer for router, peer in ends)
        return routed and all(status is None or status.state is LinkState.UP for status in statuses)

    def count_events(self) -> Counter[str]:
        """The sum of all routers' counts of silent, withdrawn and bypassed links, without zeros."""
        return sum((node.router.failover.counts for node in self.nodes.values()), Counter())
