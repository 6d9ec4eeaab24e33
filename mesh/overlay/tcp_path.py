"""The data path `tcp`: frames as control messages of the mesh's TCP connection, for links that pass no UDP. Sans-IO.

A forwarder is on standby until either end requests it; `mesh.overlay.tcp_fallback` decides when. It then carries all
frames of the link, one message each, and every frame passes through Python. The stream also carries gossip and
heartbeats, so frames are dropped rather than queued when it is behind. Source: docs/protocol/tcp-frames.md.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import IntEnum, IntFlag
from typing import NamedTuple, Protocol

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import AttrValue, ConnectionParams
from mesh.base.names import NAME_SIZE, PeerName, peer_name_to_bytes
from mesh.overlay.frames import ETHERNET_HEADER
from mesh.overlay.interfaces import ForwarderEvents, FrameSink, LinkTraffic, PathTraits
from mesh.session.connection import Connection

TCP_PATH = "tcp"
TCP_REASON = "UDP does not pass, and no relay reaches the peer"
MAX_MTU = 65535
# A frame may also have two VLAN tags.
MAX_FRAME = MAX_MTU + ETHERNET_HEADER + 8
# Frames are dropped while the stream holds this many unsent bytes. Gossip waits only at twice as many.
MAX_BACKLOG = 128 << 10
_NAMES = 2 * NAME_SIZE
# A link is stalled after this many keep-alive intervals without a message from the peer.
_STALL_INTERVALS = 4
# It is reported only after this many, which outlast the queue of a saturated uplink.
_DEAD_INTERVALS = 20
# An end is idle after this many intervals without a frame. A link whose ends are both idle is dormant.
_IDLE_INTERVALS = 240
# The intervals between two keep-alives on a dormant link.
_DORMANT_INTERVALS = 16
# An alert interrupts dormancy for this many intervals.
_ALERT_INTERVALS = 8


class ControlTag(IntEnum):
    """The private control messages of the data path."""

    STATE = 1
    FRAME = 2
    ALERT = 3
    STALL = 4


class StateFlag(IntFlag):
    """The bits of a STATE message."""

    REQUEST = 1
    ACCEPT = 2
    IDLE = 4


class FrameMessage(NamedTuple):
    """A frame that was captured at `source` and is addressed to `destination`."""

    source: PeerName
    destination: PeerName
    frame: bytes


def encode_frame(source: PeerName, destination: PeerName, frame: bytes) -> bytes:
    return peer_name_to_bytes(source) + peer_name_to_bytes(destination) + frame


def decode_frame(payload: bytes) -> FrameMessage:
    """Decode the payload of a FRAME message. Raises ProtocolError."""
    if not ETHERNET_HEADER <= len(payload) - _NAMES <= MAX_FRAME:
        raise ProtocolError(f"a frame message has {len(payload)} bytes")
    source, destination = int.from_bytes(payload[:NAME_SIZE]), int.from_bytes(payload[NAME_SIZE:_NAMES])
    return FrameMessage(PeerName(source), PeerName(destination), payload[_NAMES:])


def has_room(connection: Connection | None) -> bool:
    """Return whether a connection can take another frame without delaying its other messages much."""
    # Gossip that has paused resumes only below MAX_BACKLOG, which frames would prevent.
    return connection is not None and not connection.paused and connection.wire.unsent() < MAX_BACKLOG


class Streams(Protocol):
    """The TCP streams of the mesh's connections, by peer."""

    def has_room(self, peer: PeerName) -> bool:
        """Return the result of the function `has_room` for the peer's connection."""

    def prepare_for_frames(self, peer: PeerName) -> None:
        """Set the socket options of a stream that begins to carry frames."""


class TcpForwarder:
    """The data path on one connection (`mesh.overlay.interfaces.Forwarder`)."""

    def __init__(self, path: TcpDataPath, params: ConnectionParams, events: ForwarderEvents) -> None:
        self._path = path
        self._events = events
        self.peer = params.remote
        self.cipher = "" if params.session_key is None else "xsalsa20-poly1305"
        self.requested = self.active = False
        self._peer_state = StateFlag(0)
        self._silent_intervals = self._idle_intervals = 0
        # The part of the present silence during which the link was dormant.
        self._excused_intervals = 0
        self._frames_in = self._frames_out = self._bytes_in = self._bytes_out = 0
        self._reported_frames = 0

    @property
    def reason(self) -> str:
        return "" if self.active else "is on standby"

    @property
    def working(self) -> bool:
        """Whether it is active, and the peer's keep-alives arrive."""
        return self.active and self._overdue_intervals <= _STALL_INTERVALS

    @property
    def is_dead(self) -> bool:
        """Whether it is active, and nothing has arrived for seconds."""
        return self.active and self._overdue_intervals > _DEAD_INTERVALS

    @property
    def _is_idle(self) -> bool:
        return self._idle_intervals >= _IDLE_INTERVALS

    @property
    def is_dormant(self) -> bool:
        """Whether both ends have agreed on rare keep-alives."""
        return self._is_idle and StateFlag.IDLE in self._peer_state

    @property
    def _overdue_intervals(self) -> int:
        return self._silent_intervals - self._excused_intervals

    # --- calls from the fallback ---

    def set_requested(self, requested: bool) -> None:
        """Request the data path, or withdraw our request. It stays active while the peer requests it."""
        # A stalled link cannot bring the withdrawal of the peer's request.
        abandoned = self.active and not (requested or self.working)
        if abandoned:
            self._peer_state = StateFlag(0)
        if requested != self.requested or abandoned:
            self.requested = requested
            self._send_state()
            self._update_active()

    def take_activity(self) -> bool:
        """Return whether frames were sent or received since the last call."""
        before, self._reported_frames = self._reported_frames, self._frames_in + self._frames_out
        return before != self._reported_frames

    def send_keepalive(self) -> None:
        """Repeat our state. Silence is counted in these calls, so a stopped router does not find its peers stalled."""
        self._silent_intervals += 1
        if self.is_dormant:
            self._excused_intervals = min(self._silent_intervals, _DORMANT_INTERVALS)
        self._idle_intervals = self._idle_intervals + 1 if self.working else 0
        if self._overdue_intervals == _STALL_INTERVALS + 1 and StateFlag.IDLE in self._peer_state:
            # The peer may take our silence for a pause, and the routes to it still use this link.
            for link in self._path.links():
                if link is not self:
                    link._send_stall(self.peer, is_relayed=False)
        # The first idle interval always sends, so the peer knows of a pause before it begins.
        if not self.is_dormant or (self._idle_intervals - _IDLE_INTERVALS) % _DORMANT_INTERVALS == 0:
            self._send_state()

    def wake(self, intervals: int = _IDLE_INTERVALS) -> None:
        """Send frequent keep-alives for a while. The pause that the peer was allowed does not count as silence."""
        was_dormant = self.is_dormant
        self._idle_intervals = min(self._idle_intervals, _IDLE_INTERVALS - intervals)
        if was_dormant:
            # This is the first keep-alive, and the peer answers it at once.
            self.send_keepalive()

    def send_alert(self) -> None:
        """Ask the peer to check its dormant links, since our way to it may have failed."""
        self._events.send_control(ControlTag.ALERT, b"")

    # --- calls from the data path selection ---

    def confirm(self) -> None:
        self._path.register(self)

    def on_control_message(self, tag: int, payload: bytes) -> None:
        self._silent_intervals = self._excused_intervals = 0
        if tag == ControlTag.FRAME:
            self._receive_frame(payload)
        elif tag == ControlTag.ALERT:
            for link in self._path.links():
                link.wake(_ALERT_INTERVALS)
        elif tag == ControlTag.STALL and len(payload) > NAME_SIZE:
            self._receive_stall(PeerName(int.from_bytes(payload[:NAME_SIZE])), is_relayed=bool(payload[NAME_SIZE]))
        elif tag == ControlTag.STATE and payload:
            was_dormant = self.is_dormant
            before, self._peer_state = self._peer_state, StateFlag(payload[0] & sum(StateFlag))
            if StateFlag.REQUEST in before ^ self._peer_state or (was_dormant and not self.is_dormant):
                self._send_state()
            self._update_active()

    def accepts(self, source: PeerName, destination: PeerName) -> bool:
        return self.active

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        self.wake()
        if len(frame) > MAX_FRAME:
            self._path.counts["too-big"] += 1
        elif not self._path.streams.has_room(self.peer):
            self._path.counts["queue-full"] += 1
        else:
            self._frames_out += 1
            self._bytes_out += _NAMES + len(frame)
            self._events.send_control(ControlTag.FRAME, encode_frame(source, destination, frame))

    def accept_new_key(self, key: bytes) -> None:
        """Do nothing: the connection encrypts its messages itself."""

    def send_with_new_key(self) -> None:
        """Do nothing, as in `accept_new_key`."""

    def count_encrypted_packets(self) -> int:
        return 0

    def stop(self) -> None:
        self.requested = self.active = False
        self._path.unregister(self)

    def attrs(self) -> Mapping[str, AttrValue]:
        return {"name": TCP_PATH, "mtu": MAX_MTU, **({"encrypted": True} if self.cipher else {})}

    def read_traffic(self) -> LinkTraffic:
        frames = self._frames_in, self._frames_out
        return LinkTraffic(self._bytes_in, self._bytes_out, *frames, *frames)

    # --- reactions ---

    def _receive_frame(self, payload: bytes) -> None:
        # Frames that were sent before the peer learned of a release are still welcome.
        try:
            message = decode_frame(payload)
        except ProtocolError:
            self._path.counts["malformed"] += 1
            return
        self.wake()
        self._frames_in += 1
        self._bytes_in += len(payload)
        self._path.sink.on_received(*message, self.peer)

    def _receive_stall(self, end: PeerName, *, is_relayed: bool) -> None:
        if (link := self._path.forwarders.get(end)) is None:
            return
        if is_relayed:
            link._excused_intervals = link._idle_intervals = 0
        else:
            link._send_stall(self.peer, is_relayed=True)

    def _send_stall(self, end: PeerName, *, is_relayed: bool) -> None:
        self._events.send_control(ControlTag.STALL, peer_name_to_bytes(end) + bytes((is_relayed,)))

    def _send_state(self) -> None:
        state = StateFlag.REQUEST * self.requested | StateFlag.ACCEPT * (StateFlag.REQUEST in self._peer_state)
        self._events.send_control(ControlTag.STATE, bytes((state | StateFlag.IDLE * self._is_idle,)))

    def _update_active(self) -> None:
        # Waiting for the peer's acceptance keeps a link that passes nothing at all from counting as working.
        active = StateFlag.REQUEST in self._peer_state or (self.requested and StateFlag.ACCEPT in self._peer_state)
        if active == self.active:
            return
        self.active = active
        self._silent_intervals = self._excused_intervals = self._idle_intervals = 0
        self._path.revision += 1
        if active:
            self._path.counts["activations"] += 1
            self._path.streams.prepare_for_frames(self.peer)
        self._events.on_health_changed(active)
        if active:
            self._events.on_established()
        self._path.on_changed(self)


class TcpDataPath:
    """All links of the data path (`mesh.overlay.interfaces.DataPath`)."""

    # The receiver of arriving frames; `attach` sets it before the first connection.
    sink: FrameSink
    name = TCP_PATH
    traits = PathTraits(is_last_resort=True, reason_for_use=TCP_REASON, serves_guests=True)
    table = None

    def __init__(self, streams: Streams) -> None:
        self.streams = streams
        self.forwarders: dict[PeerName, TcpForwarder] = {}
        self.counts: Counter[str] = Counter()
        self.revision = 0
        # Called for each new link, and when a forwarder has become active or has returned to standby.
        self.on_added: Callable[[PeerName], None] = lambda peer: None
        self.on_changed: Callable[[TcpForwarder], None] = lambda forwarder: None

    def attach(self, sink: FrameSink) -> None:
        self.sink = sink

    def features(self) -> Mapping[str, str]:
        return {}

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> TcpForwarder:
        return TcpForwarder(self, params, events)

    def links(self) -> Sequence[TcpForwarder]:
        return list(self.forwarders.values())

    def report(self) -> Mapping[str, object]:
        return {"TCPFallback": dict(sorted(self.counts.items()))}

    def set_passwords(self, passwords: Sequence[bytes], holders: Collection[PeerName], *, encrypts: bool) -> None:
        """Do nothing: the data path has no keys of its own."""

    def drop_peer(self, name: PeerName) -> None:
        """Do nothing: no state outlives a connection."""

    def close(self) -> None:
        """Forget all links; their streams belong to the mesh."""
        self.forwarders.clear()

    def register(self, forwarder: TcpForwarder) -> None:
        self.forwarders[forwarder.peer] = forwarder
        self.on_added(forwarder.peer)

    def unregister(self, forwarder: TcpForwarder) -> None:
        if self.forwarders.get(forwarder.peer) is forwarder:
            del self.forwarders[forwarder.peer]
