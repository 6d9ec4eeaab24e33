"""Simulates a mesh on virtual time: latency, partitions, crashes; deterministic for a seed.

Bytes of one stream arrive in order, as TCP gives them; streams overtake each other at random. On a cut path they wait
for the retransmission after its healing, while resets and connection attempts are lost. The data path is modelled by
its outcome: a link is established when our datagrams reach the peer, and fails after a minute without the peer's.
"""

import heapq
import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from functools import partial
from random import Random
from unittest import mock

from mesh.base.config import LIMITS, Limits, MeshConfig
from mesh.base.errors import MeshError
from mesh.base.interfaces import AttrValue, ConnectionEvents, ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.base.timers import Scheduler
from mesh.base.timers import Timer as SchedulerTimer
from mesh.base.timing import TIMING, Timing
from mesh.peering.address_book import DirectPeer
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.topology.peers import PeerEntry, Topology
from mesh.topology.wire import EncodedEntry

# What the kernel does with the options of mesh/tcp_stream.py, in seconds: the pauses between SYNs, the longest pause
# between retransmissions, and the idle time before the keep-alive probe of a dialled and an accepted stream.
_SYN_PAUSES_S = (1.0, 2.0)
_RETRANSMISSION_S = 1.0
_KEEPALIVE_S = {True: 3.0, False: 15.0}
_HEARTBEAT_S, _HEARTBEAT_TIMEOUT_S = 0.5, 60.0


class Timer:
    """A call on virtual time."""

    __slots__ = ("call",)

    def __init__(self, call: Callable[[], None] | None) -> None:
        self.call = call

    def cancel(self) -> None:
        self.call = None


class Clock:
    """Virtual time (`mesh.base.timers.Scheduler`)."""

    def __init__(self) -> None:
        self._now = 0.0
        self._order = itertools.count()
        self._queue: list[tuple[float, int, Timer]] = []

    def now(self) -> float:
        return self._now

    def call_later(self, delay: float, call: Callable[[], None]) -> Timer:
        return self.call_at(self._now + delay, call)

    def call_at(self, when: float, call: Callable[[], None]) -> Timer:
        timer = Timer(call)
        heapq.heappush(self._queue, (when, next(self._order), timer))
        return timer

    def run(self, seconds: float, until: Callable[[], bool] | None = None, check: float = 0.25) -> bool:
        """Let time pass; with `until`, at most until that is true (checked every `check` seconds)."""
        end = self._now + seconds
        next_check = self._now
        while self._queue and self._queue[0][0] <= end:
            if until is not None and self._queue[0][0] >= next_check:
                if until():
                    return True
                next_check = self._queue[0][0] + check
            when, _, timer = heapq.heappop(self._queue)
            self._now = max(self._now, when)
            if timer.call is not None:
                call, timer.call = timer.call, None
                call()
        self._now = end
        return until() if until is not None else True


class SimOverlay:
    """A data path whose links are established shortly after they are confirmed (`mesh.base.interfaces.Overlay`)."""

    def __init__(self, clock: Scheduler, latency: float) -> None:
        self.clock = clock
        self.latency = latency

    def reaches(self, remote: PeerName) -> bool:
        """Whether our heartbeats arrive at this neighbour."""
        return True

    def receives_from(self, remote: PeerName) -> bool:
        return True

    def features(self) -> Mapping[str, str]:
        return {"Overlays": "sleeve"}

    def prepare_connection(self, params: ConnectionParams, events: ConnectionEvents) -> SimOverlayConnection:
        return SimOverlayConnection(self, params.remote, events)

    def on_routes_changed(self) -> None:
        """Nothing to forward here."""

    def on_peer_removed(self, name: PeerName) -> None:
        """Nothing to forget here."""

    def diagnostics(self) -> Mapping[str, object]:
        return {"sleeve": None}


class _NodeOverlay(SimOverlay):
    """The data path of a node, subject to the faults of its network."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.timers, node.network.base_latency)
        self._node = node

    def reaches(self, remote: PeerName) -> bool:
        return self._node.network.carries_heartbeats(self._node.number, remote)

    def receives_from(self, remote: PeerName) -> bool:
        return self._node.network.carries_heartbeats(remote, self._node.number)

    def on_routes_changed(self) -> None:
        self._node.tables_changed()


class SimOverlayConnection:
    """The data path to one neighbour (`mesh.base.interfaces.OverlayConnection`)."""

    def __init__(self, overlay: SimOverlay, remote: PeerName, events: ConnectionEvents) -> None:
        self._overlay = overlay
        self._remote = remote
        self._timeout: SchedulerTimer | None = None
        self._events = events
        self._stopped = False
        self.keys: list[bytes] = []
        self.used = b""
        self.packets = 0

    def confirm(self) -> None:
        self._overlay.clock.call_later(2 * self._overlay.latency, self._try_establish)
        self.review()
        self._overlay.on_routes_changed()

    def _try_establish(self) -> None:
        if self._stopped:
            return
        if self._overlay.reaches(self._remote):
            self._events.on_established()
        else:
            self._overlay.clock.call_later(_HEARTBEAT_S, self._try_establish)

    def review(self) -> None:
        """Start or cancel the heartbeat time-out after a change of the network."""
        if self._overlay.receives_from(self._remote):
            if self._timeout is not None:
                self._timeout.cancel()
            self._timeout = None
        elif self._timeout is None:
            self._timeout = self._overlay.clock.call_later(_HEARTBEAT_TIMEOUT_S, self._on_heartbeat_timeout)

    def _on_heartbeat_timeout(self) -> None:
        if not self._stopped:
            self._events.on_failed(OverlayError("timed out waiting for UDP heartbeat"))

    def on_control_message(self, tag: int, payload: bytes) -> None:
        """The simulated overlay has none."""

    def accept_new_key(self, key: bytes) -> None:
        self.keys.append(key)

    def send_with_new_key(self) -> None:
        self.used = self.keys[-1]

    def count_encrypted_packets(self) -> int:
        return self.packets

    def stop(self) -> None:
        self._stopped = True

    def attrs(self) -> Mapping[str, AttrValue]:
        return {"name": "sleeve", "mtu": 1438}


class SimWire:
    """One end of a stream (`mesh.session.connection.Wire`)."""

    def __init__(self, network: Network, owner: Node) -> None:
        self.network = network
        self.owner = owner
        self.other: SimWire | None = None
        self.connection: Connection | None = None
        self.open = self.has_keepalive = True
        self._arrival = 0.0
        # Bytes that met a cut path, and those behind them.
        self._stalled: deque[bytes] | None = None
        # Bytes that wait in a full queue, or whose acknowledgement does.
        self._queued = 0

    def send(self, data: bytes) -> None:
        if self.open:
            self.network.bytes += len(data)
            self.network.messages += 1
            self._after_latency(partial(self._deliver_bytes, data))
            if self.network.full_uplinks:
                self._delay_acknowledgement(len(data))

    def _delay_acknowledgement(self, size: int) -> None:
        assert self.other is not None

        def acknowledge() -> None:
            self._queued -= size

        self._queued += size
        self.network.clock.call_at(self._arrival + self.network.draw_queue_delay(self.other.owner.number), acknowledge)

    def abort(self) -> None:
        if self.open:
            self.open = False
            self._after_latency(self._reset_other)

    def unsent(self) -> int:
        return 0

    def unacknowledged(self) -> int:
        return self._queued + sum(map(len, self._stalled or ()))

    def extend_timeout(self) -> None:
        """The simulated kernel ends no stream by itself."""

    def enable_keepalive(self, enabled: bool) -> None:
        self.has_keepalive = enabled

    def relax_keepalive(self, relaxed: bool) -> None:
        self.has_relaxed_keepalive = relaxed

    def ended(self) -> None:
        """The other end reset the stream."""
        if self.open:
            self.open = False
            self.owner.run(self._report_reset)

    def review(self) -> None:
        """Retransmit or probe after a change of the network."""
        assert self.other is not None
        if self._stalled is not None:
            self.network.clock.call_later(self.network.rng.uniform(0, _RETRANSMISSION_S), self._retransmit_stalled)
        elif self.connection is not None and not self.other.open and self.has_keepalive:
            idle = self.network.rng.uniform(0, _KEEPALIVE_S[self.connection.outbound])
            self.network.clock.call_later(idle, partial(self._deliver_bytes, b""))

    def _after_latency(self, call: Callable[[], None]) -> None:
        clock = self.network.clock
        delay = self.network.latency() + self.network.draw_queue_delay(self.owner.number)
        self._arrival = max(self._arrival, clock.now() + delay)
        clock.call_at(self._arrival, call)

    def _path_is_open(self) -> bool:
        assert self.other is not None
        return not self.network.is_cut(self.owner, self.other.owner)

    def _deliver_bytes(self, data: bytes) -> None:
        other = self.other
        assert other is not None
        if self._stalled is not None:
            self._stalled.append(data)
        elif not self._path_is_open():
            self._stalled = deque([data])
        elif not other.open:
            other._after_latency(other._reset_other)
        elif data:
            other.owner.run(partial(other._receive, data))

    def _retransmit_stalled(self) -> None:
        if self.open and self._stalled is not None and self._path_is_open():
            stalled, self._stalled = self._stalled, None
            for data in stalled:
                self._deliver_bytes(data)

    def _reset_other(self) -> None:
        assert self.other is not None
        if self._path_is_open():
            self.other.ended()

    def _receive(self, data: bytes) -> None:
        if self.connection is not None:
            self.owner.receive(self.connection, data)

    def _report_reset(self) -> None:
        if self.connection is not None:
            self.owner.work(partial(self.connection.on_stream_lost, "read tcp: connection reset by peer"))


class Node:
    """One router and its address."""

    # Whether it takes entries that another router of the network has decoded already.
    shares_entries = True
    # Whether it stands for Weave Net, which neither announces extensions nor uses those of its neighbour.
    is_older = False

    def __init__(self, network: Network, number: int, uid: int, **changes: object) -> None:
        self.network = network
        self.number = number
        self.address = address_of(number)
        cache = network.cache if self.shares_entries else None
        self.alive = True
        # Events that wait while the router is suspended; None while it runs.
        self.backlog: list[Callable[[], None]] | None = None
        self.wires: list[SimWire] = []
        self.timers = self.scheduler()
        rng = Random(network.rng.getrandbits(64))
        config = MeshConfig(name=PeerName(number), nickname=f"n{number}", **changes)  # type: ignore[arg-type]
        self.router = Router(
            config,
            uid=uid,
            scheduler=self.timers,
            rng=rng,
            entropy=rng.randbytes,
            dial=self._dial,
            log=network.log,
            timing=network.timing,
            limits=network.limits,
            topology=Topology(config.name, config.nickname, uid, rng=rng, cache=cache, limits=network.limits),
        )
        self.router.attach_overlay(_NodeOverlay(self))
        self.router.start()

    def scheduler(self) -> Scheduler:
        return self.network.clock

    def receive(self, connection: Connection, data: bytes) -> None:
        connection.receive(data)

    def work(self, call: Callable[[], None]) -> None:
        """Have the router handle another event than received bytes."""
        call()

    def run(self, call: Callable[[], None]) -> None:
        """Handle an event now, or when the suspended router resumes."""
        if self.backlog is not None:
            self.backlog.append(call)
        elif self.alive:
            call()

    def tables_changed(self) -> None:
        """The router's routes or links changed."""

    def connect(self, others: Iterable[Node]) -> None:
        self.router.connection_maker.add_direct_peers([DirectPeer(o.address, (o.address,), True) for o in others])

    def _dial(self, address: str, attempt: int) -> None:
        self.network.clock.call_later(2 * self.network.latency(), partial(self._send_syn, address, attempt, 0))

    def _send_syn(self, address: str, attempt: int, repeats: int) -> None:
        if not self.alive:
            return
        network = self.network
        other = network.by_address.get(address)
        failed = partial(self._fail_dial, address)
        if other is None or not other.alive:
            self.run(partial(failed, "connect: connection refused"))
        elif not (network.is_cut(self, other) or network.is_cut(other, self)):
            self._open_stream(other, address, attempt)
        elif repeats < len(_SYN_PAUSES_S):
            network.clock.call_later(_SYN_PAUSES_S[repeats], partial(self._send_syn, address, attempt, repeats + 1))
        else:
            self.timers.call_later(network.timing.dial_timeout - sum(_SYN_PAUSES_S), partial(failed, "i/o timeout"))

    def _fail_dial(self, address: str, reason: str) -> None:
        self.router.connection_maker.on_dial_failed(address, MeshError(f"dial tcp :0->{address}: {reason}"))

    def _open_stream(self, other: Node, address: str, attempt: int) -> None:
        ours, theirs = SimWire(self.network, self), SimWire(self.network, other)
        ours.other, theirs.other = theirs, ours
        port = 1024 + self.network.rng.randrange(60000)
        local, remote = (_host_of(self.address), port), (_host_of(address), 6783)
        self.wires = [wire for wire in self.wires if wire.open]
        self.wires.append(ours)
        other.wires.append(theirs)
        other.run(partial(other._add_stream, theirs, remote, local, 0))
        self.run(partial(self._add_stream, ours, local, remote, attempt))

    def _add_stream(self, wire: SimWire, local: tuple[str, int], remote: tuple[str, int], attempt: int) -> None:
        is_plain = self.is_older or (wire.other is not None and wire.other.owner.is_older)
        with mock.patch("mesh.handshakes.EXTENSION_FEATURES", {}) if is_plain else nullcontext():
            wire.connection = self.router.add_stream(wire, local=local, remote=remote, attempt=attempt)

    def die(self, *, resets: bool = True) -> None:
        """End at once. The kernel `resets` its streams, unless the host lost its power."""
        for wire in self.wires:
            if resets:
                wire.abort()
            wire.open = False
        self.alive = False
        self.router.stop()
        del self.network.nodes[self.number]
        del self.network.by_address[self.address]


def raise_logged_error(record: logging.LogRecord) -> bool:
    """A filter of the log that fails the test on an exception that a router would survive."""
    if record.exc_info and record.exc_info[1]:
        raise record.exc_info[1]
    return True


def address_of(number: int) -> str:
    """Where a node listens."""
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}:6783"


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]


class Network:
    """All nodes, and the network between them."""

    def __init__(
        self, seed: int = 1, *, latency: float = 0.01, timing: Timing = TIMING, limits: Limits = LIMITS
    ) -> None:
        self.rng = Random(seed)
        self.clock = Clock()
        self.base_latency = latency
        self.timing = timing
        self.limits = limits
        self.nodes: dict[int, Node] = {}
        self.by_address: dict[str, Node] = {}
        self.cache: dict[EncodedEntry, PeerEntry] | None = {}
        # For each host with a saturated uplink: the seconds that packets wait in its queue, and the share it drops.
        self.full_uplinks: dict[int, tuple[float, float]] = {}
        self.groups: dict[int, int] = {}
        # Directions, as (sender, receiver), in which TCP segments or UDP datagrams are dropped.
        self.tcp_drops: set[tuple[int, int]] = set()
        self.udp_drops: set[tuple[int, int]] = set()
        # The probability that a segment is lost, and is delayed by a retransmission.
        self.loss = 0.0
        self.bytes = self.messages = 0
        self.log = logging.getLogger("sim")
        self.log.addFilter(raise_logged_error)
        self._uids = itertools.count(1)

    def add(self, number: int, **changes: object) -> Node:
        return self.add_as(Node, number, **changes)

    def add_as[Kind: Node](self, kind: type[Kind], number: int, **changes: object) -> Kind:
        node = kind(self, number, next(self._uids), **changes)
        self.nodes[number] = node
        self.by_address[node.address] = node
        return node

    def latency(self) -> float:
        delay = self.base_latency * (0.5 + self.rng.random())
        if self.loss and self.rng.random() < self.loss:
            delay += self.rng.uniform(0.2, _RETRANSMISSION_S)
        return delay

    def draw_queue_delay(self, number: int) -> float:
        """The time that a segment needs to pass a host's uplink, with its retransmissions."""
        seconds, loss = self.full_uplinks.get(number, (0.0, 0.0))
        while loss and self.rng.random() < loss:
            seconds += _RETRANSMISSION_S
        return seconds

    def partition(self, *groups: Iterable[int]) -> None:
        """Let only nodes within a group reach each other; without groups all do."""
        self.groups = {number: index for index, group in enumerate(groups) for number in group}
        self.review()

    def review(self) -> None:
        """Apply a change of partitions, drops or suspended routers to all streams and links."""
        for node in self.nodes.values():
            for wire in node.wires:
                if wire.open:
                    wire.review()
            for connection in node.router.connections.values():
                if isinstance(connection.overlay, SimOverlayConnection):
                    connection.overlay.review()

    def is_cut(self, sender: Node, receiver: Node) -> bool:
        """Whether TCP segments are dropped in this direction."""
        one, other = sender.number, receiver.number
        return self.groups.get(one) != self.groups.get(other) or (one, other) in self.tcp_drops

    def passes_datagrams(self, sender: int, receiver: int) -> bool:
        return self.groups.get(sender) == self.groups.get(receiver) and (sender, receiver) not in self.udp_drops

    def carries_heartbeats(self, sender: int, receiver: int) -> bool:
        """Whether the sender's router sends heartbeats that reach the receiver."""
        node = self.nodes.get(sender)
        return node is not None and node.backlog is None and self.passes_datagrams(sender, receiver)

    def agree(self) -> bool:
        """Whether all nodes have equal topologies with every running node, and a route to each."""
        digests = {node.router.topology.digest for node in self.nodes.values()}
        sizes = {len(node.router.topology) for node in self.nodes.values()}
        return (
            len(digests) == 1
            and sizes == {len(self.nodes)}
            and all(len(node.router.fresh_routes().unicast) == len(self.nodes) for node in self.nodes.values())
        )
