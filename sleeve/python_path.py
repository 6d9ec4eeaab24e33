"""Sleeve's packet path in Python: the fallback without the C extension, and the reference that it is tested against.

Frames wait at most until the end of the batch that brought them. Memory is bounded: each channel and send path holds
one datagram being filled and 256 KiB of finished ones. Source: docs/protocol/sleeve.md.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from math import inf

from mesh.base.interfaces import ConnectionParams
from mesh.base.names import NAME_SIZE, PeerName, peer_name_to_bytes
from mesh.base.probing import MAX_FLOOD_PROBED_LINKS, MAX_REPLIES, Activity, ProbeKind
from mesh.overlay.frames import is_special
from mesh.overlay.interfaces import FrameSink
from sleeve.datagram import PlainSession, SealedSession, Session, decode_frames, frame_header
from sleeve.ecn import ECN_FEATURE, ECN_TESTS, MARKS, NOT_ECT, apply_mark, read_ecn
from sleeve.link import HEARTBEAT_SIZE, Address, build_heartbeat
from sleeve.path import FRAME_OVERHEAD, SECRETBOX, ChannelEvents, DatagramError, ForeignAddressError
from sleeve.pmtu import UNKNOWN_PAYLOAD
from sleeve.probes import encode_probe, parse_probe
from sleeve.python_socket import SourceAddress, UdpSocket
from sleeve.tap import TapPort
from sleeve.udp import MAX_GSO_BYTES, bind_sockets, send_with_ttl

# The minimum time between two reports about a link's bad datagrams; sleeve/core/rx.c has the same.
_BAD_DATAGRAM_REPORT_S = 60.0
_MAX_FRAMES = 100
_MAX_WAITING = 4 * MAX_GSO_BYTES


class _SendQueue:
    """One send path of a channel: the datagram being filled (`frames` with their headers), and finished ones."""

    __slots__ = ("batch", "batch_size", "ecn", "frames", "size")

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        # The outer ECN field of all waiting frames.
        self.ecn = NOT_ECT
        self.frames: list[bytes] = []
        self.size = 0
        self.batch: list[bytes] = []
        self.batch_size = 0


class PythonChannel:
    """A link's packet processing in Python (`sleeve.path.PacketChannel`)."""

    def __init__(self, path: PythonPath, params: ConnectionParams, events: ChannelEvents) -> None:
        ourself, peer, key = path.ourself, params.remote, params.session_key
        session = PlainSession(ourself) if key is None else SealedSession(ourself, key, outbound=params.outbound)
        self._path = path
        self._session: Session = session
        self._events = events
        self._local = params.local_address[0]
        self._peer = peer
        self._uses_ecn = ECN_FEATURE in params.features
        self._copies_ecn = False
        self.wire_name = peer_name_to_bytes(peer)
        self.counts: Counter[str] = Counter()
        self.encrypted = session.encrypted
        self.cipher = SECRETBOX if session.encrypted else ""
        self.overhead = session.overhead
        self._remote: Address | None = None
        self._source: SourceAddress | None = None
        self._socket: UdpSocket | None = None
        self._max_payload = UNKNOWN_PAYLOAD
        self._queues = {True: _SendQueue(), False: _SendQueue()}
        self._send_error: str | None = None
        self._closed = False
        self._heartbeat = frame_header(peer, ourself, HEARTBEAT_SIZE) + build_heartbeat(params.connection_uid)
        self._reported_at = -inf
        self._sent = self._received = self._has_unicast = self._activity_reported = False
        # The second in which the last probe or keep-alive arrived, and how many were in it.
        self._reply_second = self._replies = 0

    def listen(self) -> None:
        self._path.register(self)

    def set_remote(self, remote: Address) -> None:
        self._remote = remote
        self._socket = self._path.socket_for(remote[0])
        self._source = None if self._socket is None else self._socket.prepare_source(self._local)

    def copy_ecn(self, copies: bool) -> None:
        self._copies_ecn = copies

    def confine(self, addresses: Collection[bytes] | None) -> None:
        """Do nothing: the frame router gets every frame."""

    def set_limits(self, max_payload: int, mtu: int, fragments_pass: bool) -> None:
        self._max_payload = max_payload

    def accept_new_key(self, key: bytes) -> None:
        if isinstance(self._session, SealedSession):
            self._session.accept_new_key(key)

    def send_with_new_key(self) -> None:
        if isinstance(self._session, SealedSession):
            self._session.send_with_new_key()

    def forget_key(self) -> None:
        if isinstance(self._session, SealedSession):
            self._session.forget_key()

    def read_count(self, name: str) -> int:
        return self.counts[name]

    def heartbeat_age(self) -> float:
        return inf

    def take_activity(self) -> Activity:
        activity = Activity(self._sent, self._received, (self._sent or self._received) and not self._has_unicast)
        self._sent = self._received = self._has_unicast = False
        self._activity_reported = any(activity)
        return activity

    def _report_activity(self, frame: bytes) -> None:
        self._has_unicast |= not frame[0] & 1
        if not self._activity_reported:
            self._activity_reported = True
            self._events.on_activity()

    def count_event(self, name: str) -> None:
        self.counts[name] += 1

    def close(self) -> None:
        self._closed = True
        self._path.unregister(self)
        for queue in self._queues.values():
            queue.clear()
        self._session.close()

    # --- sending ---

    def send(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        if self._closed:
            self.counts["closed"] += 1
            return
        if not (self._sent and self._has_unicast) and self._path.is_activity(frame):
            self._sent = True
            self._report_activity(frame)
        entry_size = FRAME_OVERHEAD + len(frame)
        if self.overhead + entry_size > UNKNOWN_PAYLOAD:
            self.counts["too-big-for-datagram"] += 1
            return
        queue = self._queues[df]
        if (ecn := read_ecn(frame) if self._copies_ecn else NOT_ECT) != queue.ecn:
            # A send error can release oversize frames into this queue.
            while queue.frames or queue.batch:
                self._flush_queue(queue, df)
            queue.ecn = ecn
        if self.overhead + queue.size + entry_size > self._max_payload or len(queue.frames) >= _MAX_FRAMES:
            self._finish_datagram(queue, df)
        queue.frames.append(frame_header(source, destination, len(frame)) + frame)
        queue.size += entry_size
        self.counts["frames-out"] += 1
        if queue.batch_size >= _MAX_WAITING:
            self._send_batch(queue, df)
        self._path.request_flush(self)

    def send_alone(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        if self._closed:
            return
        datagram = self._session.seal(frame_header(source, destination, len(frame)) + frame, df)
        if self._send_datagrams([datagram], df, ECN_TESTS.get(frame, NOT_ECT)) and self._send_error is not None:
            self._send_error = None
            self._events.on_send_status(None)

    def send_keepalive(self, number: int) -> None:
        if not self._closed and self._socket is not None and self._remote is not None:
            self._socket.set_ecn(NOT_ECT)
            self._socket.send([bytes((number,))], self._remote, False, self._source, self._max_payload)

    def flush(self) -> None:
        """Send the waiting frames of both send paths."""
        for df, queue in self._queues.items():
            self._flush_queue(queue, df)

    def _flush_queue(self, queue: _SendQueue, df: bool) -> None:
        self._finish_datagram(queue, df)
        if queue.batch:
            self._send_batch(queue, df)

    def _finish_datagram(self, queue: _SendQueue, df: bool) -> None:
        """Encrypt the datagram being filled, and queue it: with UDP GSO, a batch costs the kernel little more."""
        if queue.frames:
            datagram = self._session.seal(b"".join(queue.frames), df)
            queue.frames, queue.size = [], 0
            queue.batch.append(datagram)
            queue.batch_size += len(datagram)

    def _send_batch(self, queue: _SendQueue, df: bool) -> None:
        batch, queue.batch, queue.batch_size = queue.batch, [], 0
        self._send_datagrams(batch, df, queue.ecn)

    def _send_datagrams(self, batch: list[bytes], df: bool, ecn: int) -> bool:
        """Pass datagrams to the kernel; returns whether it accepted them all."""
        if self._socket is None or self._remote is None:
            self.counts["awaiting-contact"] += len(batch)
            return False
        self.counts["datagrams-out"] += len(batch)
        self.counts["bytes-out"] += sum(map(len, batch))
        self._socket.set_ecn(ecn)
        failure = self._socket.send(batch, self._remote, df, self._source, self._max_payload)
        if failure is None:
            return True
        self.counts[failure.reason] += 1
        if failure.path_mtu is not None:
            self._events.on_datagram_too_big(failure.path_mtu)
        elif failure.persistent and failure.reason != self._send_error:
            self._send_error = failure.reason
            self._events.on_send_status(failure.reason)
        return False

    # --- receiving ---

    def on_datagram(self, datagram: bytes, sender: Address, ecn: int, sink: FrameSink) -> None:
        """Handle a datagram with our peer's name. `ecn` is the field of its outer header."""
        self.counts["datagrams-in"] += 1
        self.counts["bytes-in"] += len(datagram)
        try:
            if not self.encrypted and sender != self._remote and datagram[NAME_SIZE:] != self._heartbeat:
                raise ForeignAddressError
            body = self._session.open(datagram)
            if body is None:
                self.counts["replayed"] += 1
                return
            for source, destination, frame in decode_frames(body):
                self.counts["frames-in"] += 1
                marked = apply_mark(frame, ecn) if self._uses_ecn and ecn in MARKS else frame
                if marked is None:
                    self.counts["marked-not-ect"] += 1
                else:
                    self._deliver_frame(source, destination, marked, sender, sink)
        except DatagramError as error:
            self._count_bad_datagram(error, sender)

    def on_keepalive(self, number: int, sender: Address) -> bool:
        """Handle a keep-alive. Return False if it is not from our peer's address."""
        if sender == self._remote and self._take_reply():
            self._events.on_keepalive(number)
        return sender == self._remote

    def _count_bad_datagram(self, error: DatagramError, sender: Address) -> None:
        counter = "foreign-address" if isinstance(error, ForeignAddressError) else "malformed"
        self.counts[counter] += 1
        now, count = self._path.now(), self.counts[counter]
        # Rate-limit the reports, so that forged datagrams do not fill the log.
        if (count in (1, 10, 100) or count % 1000 == 0) and now - self._reported_at >= _BAD_DATAGRAM_REPORT_S:
            self._reported_at = now
            self._events.on_malformed(error, sender, count)

    def _deliver_frame(
        self, source: PeerName, destination: PeerName, frame: bytes, sender: Address, sink: FrameSink
    ) -> None:
        """Pass a special frame to the link, and any other to the frame router."""
        if is_special(frame) or source == destination == self._path.ourself:
            if (source, destination) != (self._peer, self._path.ourself) or not self._answer_probe(frame):
                self._events.on_special_frame(source, destination, frame, sender)
            return
        if not (self._received and self._has_unicast) and self._path.is_activity(frame):
            self._received = True
            self._report_activity(frame)
        sink.on_received(source, destination, frame, self._peer)

    def _answer_probe(self, frame: bytes) -> bool:
        """Answer a probe, to the peer's known address. Return False for other frames."""
        probe = parse_probe(frame)
        if probe is None or probe.kind is not ProbeKind.REQUEST:
            return False
        if self._take_reply():
            self.send_alone(self._path.ourself, self._peer, encode_probe(ProbeKind.REPLY, probe.serial), df=True)
        return True

    def _take_reply(self) -> bool:
        """Count a probe or a keep-alive. Return False if there were too many in this second."""
        if (second := int(self._path.now())) != self._reply_second:
            self._reply_second, self._replies = second, 0
        self._replies += 1
        return self._replies <= MAX_REPLIES


class PythonPath:
    """The packet path in Python (`sleeve.path.PacketPath`). Binds its UDP port; raises OSError if it is taken."""

    name = "python"
    table = None
    cipher = ""

    def __init__(self, loop: asyncio.AbstractEventLoop, ourself: PeerName, host: str, port: int) -> None:
        self._loop = loop
        self.ourself = ourself
        self.counts: Counter[str] = Counter()
        self._sink: FrameSink | None = None
        self._channels: dict[bytes, PythonChannel] = {}
        # The receiver of the datagrams that begin with a token.
        self._diversions: dict[bytes, Callable[[bytes, Address], None]] = {}
        self._waiting: set[PythonChannel] = set()
        self._flush_scheduled = False
        self._sockets = [
            UdpSocket(loop, sock, self._on_datagrams, self.flush, self.counts) for sock in bind_sockets(host, port)
        ]

    def open_port(self, descriptor: int) -> TapPort:
        return TapPort(self._loop, descriptor, self.counts, self._on_batch_start)

    def attach(self, sink: FrameSink) -> None:
        self._sink = sink

    def set_bridge_mtu(self, mtu: int) -> None:
        """Do nothing: the receiver gets all frames."""

    def can_reach(self, host: str) -> bool:
        return self.socket_for(host) is not None

    def find_socket(self, host: str) -> socket.socket | None:
        sock = self.socket_for(host)
        return None if sock is None else sock.raw

    def send_datagram(self, datagram: bytes, destination: Address, ttl: int | None) -> None:
        if (sock := self.socket_for(destination[0])) is not None:
            sock.set_ecn(NOT_ECT)
            send_with_ttl(sock.raw, datagram, destination, ttl)

    def divert_datagrams(self, token: bytes, receiver: Callable[[bytes, Address], None]) -> None:
        self._diversions = {token: receiver}

    def open_channel(self, params: ConnectionParams, events: ChannelEvents, cipher: str) -> PythonChannel:
        return PythonChannel(self, params, events)

    def flush(self) -> None:
        self._flush_scheduled = False
        while self._waiting:
            self._waiting.pop().flush()

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()

    # --- calls from channels ---

    def now(self) -> float:
        return self._loop.time()

    def socket_for(self, host: str) -> UdpSocket | None:
        """The socket for an address; None if this host lacks the address family."""
        v6 = ":" in host
        return next((sock for sock in self._sockets if sock.v6 == v6), None)

    def is_activity(self, frame: bytes) -> bool:
        """Whether a container's frame counts for failure detection."""
        return bool(frame) and (not frame[0] & 1 or len(self._channels) <= MAX_FLOOD_PROBED_LINKS)

    def register(self, channel: PythonChannel) -> None:
        self._channels[channel.wire_name] = channel

    def unregister(self, channel: PythonChannel) -> None:
        if self._channels.get(channel.wire_name) is channel:
            del self._channels[channel.wire_name]
        self._waiting.discard(channel)

    def request_flush(self, channel: PythonChannel) -> None:
        """Schedule a channel's frames to be sent after this batch, or after this turn of the event loop."""
        self._waiting.add(channel)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def _on_batch_start(self) -> None:
        # Readers of batches flush after each, so no call needs to be scheduled.
        self._flush_scheduled = True

    def _on_datagrams(self, datagrams: Sequence[bytes], sender: Address, ecn: int) -> None:
        self._on_batch_start()
        for datagram in datagrams:
            name = datagram[:NAME_SIZE]
            channel = self._channels.get(name)
            if channel is None and name in self._diversions:
                self._diversions[name](datagram, sender)
            elif len(datagram) == 1 and any(each.on_keepalive(datagram[0], sender) for each in self._channels.values()):
                continue
            elif channel is None or self._sink is None:
                self.counts["unknown-sender"] += 1
            else:
                channel.on_datagram(datagram, sender, ecn, self._sink)
