"""The interface between sleeve's decisions and its work on each packet, and an implementation in plain Python.

`datapath.py`, `link.py` and `pmtu.py` decide: which peers there are, their keys and addresses, the path MTU, the answer
to frames that are too big. A `PacketPath` packs frames into datagrams, seals and opens them, checks sequence numbers
and owns the sockets; it reports everything but frames in transit through `ChannelEvents`. `PlainPath` here is the
fallback without the native core, and the reference that the core is tested against.

Frames wait at most until the end of the batch that brought them. Waiting data is bounded: for each channel and send
path one datagram being filled, and 256 KiB of finished ones, or one run. Frames with the same destination are decided,
packed and sealed together (`mesh.overlay.frames.Run`). Source: docs/protocol/sleeve.md.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from math import inf
from operator import itemgetter
from typing import Protocol

from mesh.base.names import NAME_SIZE, PeerName, peer_name_to_bytes
from mesh.overlay.frames import ETHERNET_HEADER, frames_of, is_special, runs_of
from mesh.overlay.interfaces import Bridge, ForwardingTable, FrameSink
from sleeve.datagram import (
    FRAME_OVERHEAD,
    DatagramError,
    ForeignAddressError,
    PlainSession,
    SealedSession,
    Session,
    decode_frames,
    frame_header,
)
from sleeve.link import HEARTBEAT_SIZE, Address, heartbeat
from sleeve.pmtu import UNKNOWN_PAYLOAD
from sleeve.tap import TapPort
from sleeve.udp import MAX_RUN, Origin, UdpSocket, udp_sockets

_MAX_FRAMES = 100
_MAX_WAITING = 4 * MAX_RUN
_sender_of = itemgetter(slice(NAME_SIZE))
# The cipher that every peer supports: NaCl's secretbox, as in Weave Net.
SECRETBOX = "xsalsa20-poly1305"
SAY_AGAIN_S = 60.0


class ChannelEvents(Protocol):
    """Events of a channel."""

    def special(self, source: PeerName, destination: PeerName, frame: bytes, sender: Address) -> None:
        """A special frame arrived. With encryption it is authenticated; the peers in it are unchecked.

        Heartbeats behind the first from an address may stay below; see `Channel.silence`.
        """

    def too_big(self, path_mtu: int) -> None:
        """The kernel refused a datagram; `path_mtu` bytes of IP packet would have fit."""

    def malformed(self, error: DatagramError, sender: Address, number: int) -> None:
        """The `number`-th malformed datagram under our peer's name.

        Not called for each one: ever less often, and at most once in `SAY_AGAIN_S`.
        """

    def trouble(self, reason: str | None) -> None:
        """Sending fails for this reason, or works again (None). Called once per change."""


class Channel(Protocol):
    """The packets of one link. Network errors are counted, not raised."""

    @property
    def encrypted(self) -> bool: ...

    @property
    def cipher(self) -> str:
        """The cipher of the datagrams; empty without encryption."""

    @property
    def overhead(self) -> int:
        """Bytes of a datagram that are not frames."""

    @property
    def counts(self) -> Mapping[str, int]: ...

    def listen(self) -> None:
        """Receive datagrams with the peer's name from now on, in place of an older channel."""

    def aim(self, remote: Address) -> None:
        """Send to this address from now on."""

    def answer_from(self, local: str) -> None:
        """Send from this local address until the next `aim`.

        A host with several must answer from the one that the peer knows.
        """

    def limit(self, max_payload: int, mtu: int, fragments_pass: bool) -> None:
        """Set the path's limits: bytes of a datagram with several frames, and bytes of inner IP packet.

        `fragments_pass`: whether datagrams that the underlay fragments arrive.
        """

    def send(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        """Queue a frame for the send path with DF, or the one without."""

    def send_alone(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        """Send a frame at once, in a datagram of its own."""

    def new_key(self, key: bytes) -> None:
        """Take what is sealed by this session key, too."""

    def use_key(self) -> None:
        """Seal by the new key; what is sealed by the one before is taken until `forget_key`."""

    def forget_key(self) -> None:
        """Accept datagrams with the current key only."""

    def silence(self) -> float:
        """Seconds since the last heartbeat from the address we send to; infinite if the link saw all heartbeats."""

    def note(self, what: str) -> None:
        """Increase a counter for a decision made above."""

    def close(self) -> None:
        """Forget the key; waiting frames are lost."""


class Port(Bridge, Protocol):
    """The bridge's TAP port."""

    def start(self, captured: Callable[[bytes], None], batch_done: Callable[[], None]) -> None:
        """Begin to read.

        `captured` gets each frame that the table does not cover; `batch_done` is called after each batch.
        """

    def pause(self) -> None:
        """Stop reading, because the device was deleted."""

    def resume(self) -> None:
        """Continue with a new device on the same descriptor."""

    def close(self) -> None:
        """Close the descriptor, which removes the device."""


class PacketPath(Protocol):
    """All channels, and the sockets that they share."""

    @property
    def name(self) -> str:
        """The name of this implementation, for status."""

    @property
    def counts(self) -> Counter[str]: ...

    @property
    def cipher(self) -> str:
        """Another cipher than secretbox for links whose peer supports it, too; empty if there is none."""

    @property
    def table(self) -> ForwardingTable | None:
        """The table by which frames are forwarded without Python; None if Python decides about every frame."""

    def port(self, descriptor: int) -> Port:
        """The TAP port with this descriptor; close it after the path."""

    def attach(self, sink: FrameSink) -> None:
        """Set the receiver of arriving frames."""

    def reaches(self, host: str) -> bool:
        """Whether there is a socket for this address family."""

    def channel(
        self,
        peer: PeerName,
        uid: int,
        key: bytes | None,
        *,
        outbound: bool,
        local: str,
        events: ChannelEvents,
        cipher: str = "",
    ) -> Channel:
        """A new channel, which does not receive yet and has no address to send to; `local` is the address to send from.

        Without a key only the source address vouches for a datagram. Then other addresses are accepted only with a
        heartbeat of this connection (`uid`), by which a peer that moved is found again. `cipher`: the path's own if the
        peer supports it, or empty.
        """

    def flush(self) -> None:
        """Send all waiting frames."""

    def close(self) -> None:
        """Close the sockets."""


def worth_saying(number: int, since: float) -> bool:
    """Whether to report the `number`-th bad datagram, `since` seconds after the last report."""
    return (number in (1, 10, 100) or number % 1000 == 0) and since >= SAY_AGAIN_S


class _Queue:
    """One send path of a channel: the datagram being filled (`frames` with their headers), and finished ones."""

    __slots__ = ("frames", "run", "run_size", "size")

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.frames: list[bytes] = []
        self.size = 0
        self.run: list[bytes] = []
        self.run_size = 0


class PlainChannel:
    """A channel in plain Python (`Channel`)."""

    def __init__(
        self, path: "PlainPath", peer: PeerName, uid: int, session: Session, local: str, events: ChannelEvents
    ) -> None:
        self._path = path
        self._session = session
        self._events = events
        self._local = local
        self._peer = peer
        self.key = peer_name_to_bytes(peer)
        self.counts: Counter[str] = Counter()
        self.encrypted = session.encrypted
        self.cipher = SECRETBOX if session.encrypted else ""
        self.overhead = session.overhead
        self._remote: Address | None = None
        self._origin: Origin | None = None
        self._socket: UdpSocket | None = None
        self._max_payload = UNKNOWN_PAYLOAD
        self._queues = {True: _Queue(), False: _Queue()}
        self._trouble: str | None = None
        self._closed = False
        self._heartbeat = frame_header(peer, path.ourself, HEARTBEAT_SIZE) + heartbeat(uid)
        self._said_at = -inf
        # Frames that arrived from the first peer of `_ends` to the second. After a datagram with a single frame the
        # next one usually has the same length and header.
        self._frames: list[bytes] = []
        self._ends = (peer, peer)
        self._length, self._like = -1, b""

    def listen(self) -> None:
        self._path.register(self)

    def aim(self, remote: Address) -> None:
        self._remote = remote
        self._socket = self._path.socket_for(remote[0])
        self.answer_from(self._local)

    def answer_from(self, local: str) -> None:
        self._origin = None if self._socket is None else self._socket.origin(local)

    def limit(self, max_payload: int, mtu: int, fragments_pass: bool) -> None:
        self._max_payload = max_payload

    def new_key(self, key: bytes) -> None:
        if isinstance(self._session, SealedSession):
            self._session.new_key(key)

    def use_key(self) -> None:
        if isinstance(self._session, SealedSession):
            self._session.use_key()

    def forget_key(self) -> None:
        if isinstance(self._session, SealedSession):
            self._session.forget_key()

    def silence(self) -> float:
        return inf

    def note(self, what: str) -> None:
        self.counts[what] += 1

    def close(self) -> None:
        self._closed = True
        self._path.unregister(self)
        for queue in self._queues.values():
            queue.clear()
        self._session.close()

    # --- sending ---

    def send(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        frames, most = frames_of(frame), UNKNOWN_PAYLOAD - self.overhead - FRAME_OVERHEAD
        if self._closed:
            self.counts["closed"] += len(frames)
            return
        if len(frame) > most:
            # The first frame of a run is the longest.
            self.counts["too-big-for-datagram"] += sum(len(each) > most for each in frames)
            frames = [each for each in frames if len(each) <= most]
        queue = self._queues[df]
        room, held, size = self._max_payload - self.overhead, queue.frames, queue.size
        full: list[bytes] = []
        header, more = b"", 0
        for each in frames:
            if FRAME_OVERHEAD + len(each) != more:
                header, more = frame_header(source, destination, len(each)), FRAME_OVERHEAD + len(each)
            if held and (size + more > room or len(held) >= _MAX_FRAMES):
                full.append(b"".join(held))
                held, size = [], 0
            held.append(header + each)
            size += more
        queue.frames, queue.size = held, size
        self.counts["frames-out"] += len(frames)
        if full:
            self._finish(queue, full, df)
        self._path.waiting(self)

    def send_alone(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        if self._closed:
            return
        datagram = self._session.seal(frame_header(source, destination, len(frame)) + frame, df)
        if self._transmit([datagram], df) and self._trouble is not None:
            self._trouble = None
            self._events.trouble(None)

    def flush(self) -> None:
        """Send the waiting frames of both send paths."""
        for df, queue in self._queues.items():
            if queue.frames:
                last = b"".join(queue.frames)
                queue.frames, queue.size = [], 0
                self._finish(queue, (last,), df)
            if queue.run:
                self._send_run(queue, df)

    def _finish(self, queue: _Queue, bodies: Sequence[bytes], df: bool) -> None:
        """Seal datagrams and let them wait for more: a run of equal sizes costs the kernel little more than one."""
        datagrams = self._session.seal_all(bodies, df)
        queue.run += datagrams
        queue.run_size += sum(map(len, datagrams))
        if queue.run_size >= _MAX_WAITING:
            self._send_run(queue, df)

    def _send_run(self, queue: _Queue, df: bool) -> None:
        run, queue.run, queue.run_size = queue.run, [], 0
        self._transmit(run, df)

    def _transmit(self, run: list[bytes], df: bool) -> bool:
        """Hand datagrams to the kernel; returns whether it took them all."""
        if self._socket is None or self._remote is None:
            self.counts["awaiting-contact"] += len(run)
            return False
        self.counts["datagrams-out"] += len(run)
        self.counts["bytes-out"] += sum(map(len, run))
        refused = self._socket.send(run, self._remote, df, self._origin, self._max_payload)
        if refused is None:
            return True
        self.counts[refused.reason] += 1
        if refused.path_mtu is not None:
            self._events.too_big(refused.path_mtu)
        elif refused.lasting and refused.reason != self._trouble:
            self._trouble = refused.reason
            self._events.trouble(refused.reason)
        return False

    # --- receiving ---

    def received(self, datagrams: Sequence[bytes], sender: Address, sink: FrameSink) -> None:
        """Handle datagrams with our peer's name that came from one address."""
        counts = self.counts
        counts["datagrams-in"] += len(datagrams)
        counts["bytes-in"] += sum(map(len, datagrams))
        for datagram in datagrams:
            try:
                if not self.encrypted and sender != self._remote and datagram[NAME_SIZE:] != self._heartbeat:
                    raise ForeignAddressError
                body = self._session.open(datagram)
                if body is None:
                    counts["replayed"] += 1
                elif len(body) == self._length and body.startswith(self._like):
                    self._frames.append(body[FRAME_OVERHEAD:])
                else:
                    self._take(body, sender, sink)
            except DatagramError as error:
                self._bad(error, sender)
            if self._closed:
                break
        self._deliver(sink)

    def _bad(self, error: DatagramError, sender: Address) -> None:
        counter = "foreign-address" if isinstance(error, ForeignAddressError) else "malformed"
        self.counts[counter] += 1
        now = self._path.now()
        if worth_saying(self.counts[counter], now - self._said_at):
            self._said_at = now
            self._events.malformed(error, sender, self.counts[counter])

    def _take(self, body: bytes, sender: Address, sink: FrameSink) -> None:
        """Sort the frames of a datagram into special frames and frames to deliver. Raises DatagramError."""
        for source, destination, frame in decode_frames(body):
            if is_special(frame):
                self.counts["frames-in"] += 1
                self._events.special(source, destination, frame, sender)
                continue
            if (source, destination) != self._ends:
                self._deliver(sink)
                self._ends = (source, destination)
            self._frames.append(frame)
            if len(body) == FRAME_OVERHEAD + len(frame):
                self._length, self._like = len(body), body[: FRAME_OVERHEAD + ETHERNET_HEADER]

    def _deliver(self, sink: FrameSink) -> None:
        """Deliver the collected frames, which have the same source and destination peer."""
        frames, self._frames, self._length = self._frames, [], -1
        self.counts["frames-in"] += len(frames)
        for run in runs_of(frames):
            sink.received(*self._ends, run, self._peer)


class PlainPath:
    """The packet path in plain Python (`PacketPath`). Binds its UDP port; raises OSError if it is taken."""

    name = "python"
    table = None
    cipher = ""

    def __init__(self, loop: asyncio.AbstractEventLoop, ourself: PeerName, host: str, port: int) -> None:
        self._loop = loop
        self.ourself = ourself
        self.counts: Counter[str] = Counter()
        self._sink: FrameSink | None = None
        self._channels: dict[bytes, PlainChannel] = {}
        self._waiting: set[PlainChannel] = set()
        self._scheduled = False
        self._sockets = [
            UdpSocket(loop, sock, self._received, self.flush, self.counts) for sock in udp_sockets(host, port)
        ]

    def port(self, descriptor: int) -> TapPort:
        return TapPort(self._loop, descriptor, self.counts, self._batch_begins)

    def attach(self, sink: FrameSink) -> None:
        self._sink = sink

    def reaches(self, host: str) -> bool:
        return self.socket_for(host) is not None

    def channel(
        self,
        peer: PeerName,
        uid: int,
        key: bytes | None,
        *,
        outbound: bool,
        local: str,
        events: ChannelEvents,
        cipher: str = "",
    ) -> PlainChannel:
        session: Session = (
            PlainSession(self.ourself) if key is None else SealedSession(self.ourself, key, outbound=outbound)
        )
        return PlainChannel(self, peer, uid, session, local, events)

    def flush(self) -> None:
        self._scheduled = False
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

    def register(self, channel: PlainChannel) -> None:
        self._channels[channel.key] = channel

    def unregister(self, channel: PlainChannel) -> None:
        if self._channels.get(channel.key) is channel:
            del self._channels[channel.key]
        self._waiting.discard(channel)

    def waiting(self, channel: PlainChannel) -> None:
        """A channel has frames to send: flush after this batch, or after this turn of the event loop."""
        self._waiting.add(channel)
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self.flush)

    def _batch_begins(self) -> None:
        # Readers of batches flush after each, so no call needs to be scheduled.
        self._scheduled = True

    def _received(self, datagrams: Sequence[bytes], sender: Address) -> None:
        self._batch_begins()
        for name, named in groupby(datagrams, _sender_of):
            channel = self._channels.get(name)
            if channel is None or self._sink is None:
                self.counts["unknown-sender"] += len(list(named))
            else:
                channel.received(list(named), sender, self._sink)
