"""One control connection, from the open TCP stream to its end: handshake, messages, heartbeats and timeouts.

Theory of operation. A connection is sans-IO: bytes come in through `receive` and go out through a `Wire`. It knows no
other connection; its owner (`mesh/router.py`) admits the peer and handles its messages. It only moves forward:

    HANDSHAKE  --peer identified-->  ADMISSION  --`activate`-->  ACTIVE       any state  --`close`-->  CLOSED

- HANDSHAKE: all bytes go to a `Handshake`, under a timeout. It yields the peer's features and a codec for messages.
- ADMISSION: the owner refuses the peer by raising an error. If it defers its decision, messages wait for it.
- ACTIVE: the owner calls `send_heartbeat`, which also detects a silent peer and starts rekeying. `established` is a
  separate flag, set once the overlay carries frames; gossip does not wait for it.

Every failure ends in `close(error)`, which notifies the owner exactly once. `send` never raises, but may close the
connection, so callers iterate over copies. While the stream is `paused`, gossip waits in the `outbox`; all other
messages are still written, and a peer that leaves too many of them unread is disconnected.
Source: docs/protocol/handshake.md; docs/protocol/gossip.md, "Messages".
"""

import logging
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Protocol

from mesh.base.config import MAX_PROTOCOL_VERSION
from mesh.base.context import Context
from mesh.base.errors import DowngradeError, GoodbyeError, MeshError, PeerTimeoutError, RefusalError, SlowPeerError
from mesh.base.interfaces import HeartbeatSender, OverlayConnection, Sleeper
from mesh.base.names import PeerName, address_text, peer_label
from mesh.base.timers import Timer
from mesh.session.features import Features
from mesh.session.handshake import FrameCodec, Handshake, HandshakeResult, MessageCodec
from mesh.session.messages import ExtensionTag, Tag
from mesh.session.outbox import Outbox
from mesh.session.rekeying import Rekeying

# The payload of a heartbeat whose sender offers slow heartbeats. Weave Net ignores it.
_SLOW_OFFER = b"\1"
# The first byte of a request for an invitation, with which no handshake begins.
_INVITEE_MARK = b"i"
AcceptInvitee = Callable[["Connection"], Callable[[bytes], None]]


class Wire(Protocol):
    """The byte stream under a connection. It never blocks: bytes that cannot be sent yet are buffered."""

    def send(self, data: bytes) -> None: ...

    def abort(self) -> None:
        """End the stream at once, and discard unsent bytes."""

    def unsent(self) -> int:
        """Bytes accepted by `send` that have not left yet."""

    def unacknowledged(self) -> int:
        """Bytes accepted by `send` that the peer's host has not acknowledged yet."""

    def extend_timeout(self) -> None:
        """Outlast long outages from now on, since failure detection has taken over."""

    def relax_keepalive(self, relaxed: bool) -> None:
        """Send the keep-alives of a dialled stream less often, or as usual again."""

    def enable_keepalive(self, enabled: bool) -> None:
        """Start or stop TCP's keep-alives, or the consent checks of a punched stream."""


class ConnectionState(Enum):
    """The stages of a connection, in order."""

    HANDSHAKE = auto()
    ADMISSION = auto()
    ACTIVE = auto()
    CLOSED = auto()


class ConnectionOwner(Protocol):
    """The connection's calls to the router."""

    def on_header_received(self, connection: Connection) -> None:
        """The other end speaks our protocol. Nothing but our own header has been sent yet."""

    def on_handshake_complete(self, connection: Connection) -> None:
        """The peer is identified and authenticated. Raises MeshError to refuse it."""

    def on_message(self, connection: Connection, tag: int, payload: bytes) -> None:
        """A message arrived. Raises MeshError if the connection must end."""

    def on_handshake_failed(self, connection: Connection, error: Exception) -> None:
        """An inbound connection ended during the handshake; `on_closed` follows."""

    def on_closed(self, connection: Connection, error: Exception) -> None:
        """The connection ended with this error; called once."""

    def on_writable(self, connection: Connection) -> None:
        """The stream can take more bytes."""


class Connection:
    """A connection to one peer. `address` is the peer's, as text (`ip:port`, IPv6 in brackets)."""

    __slots__ = (
        "_codec",
        "_deferred",
        "_handshake",
        "_has_keepalive",
        "_invitee",
        "_is_answered",
        "_limits",
        "_log",
        "_offers_slow",
        "_owner",
        "_peer_offers_slow",
        "_scheduler",
        "_timer",
        "_timing",
        "_unverified",
        "accept_invitee",
        "address",
        "announced_version",
        "bytes_in",
        "bytes_out",
        "encrypted_overlay",
        "ended_by_peer",
        "ephemeral_keys",
        "error",
        "established",
        "features",
        "goodbye",
        "has_slow_heartbeats",
        "is_asleep",
        "is_unlisted",
        "is_weave_net",
        "last_received_at",
        "local",
        "opened_at",
        "outbound",
        "outbox",
        "overlay",
        "password",
        "paused",
        "punched",
        "rekeying",
        "remote",
        "session_key",
        "state",
        "uid",
        "version",
        "was_sent_full_state",
        "wire",
        "withdrawn",
    )  # fmt: skip

    def __init__(
        self,
        owner: ConnectionOwner,
        wire: Wire,
        handshake: Handshake,
        context: Context,
        *,
        local: tuple[str, int],
        remote: tuple[str, int],
        outbound: bool,
    ) -> None:
        self._owner = owner
        self.wire = wire
        self._handshake: Handshake | None = handshake
        self._codec: MessageCodec | None = None
        # The result of a version 1 handshake, until the peer's first encrypted message proves its password.
        self._unverified: HandshakeResult | None = None
        self._deferred: list[bytes] = []
        self._scheduler, _, self._timing, self._limits, self._log = context
        self._timer: Timer | None = None
        self.local = local
        self.remote = remote
        self.outbound = outbound
        # Whether the stream runs in UDP through a punched hole (`mesh.nat`), instead of TCP.
        self.punched = False
        self.address = address_text(remote)
        self.state = ConnectionState.HANDSHAKE
        self.features: Features | None = None
        self.uid = 0
        self.session_key: bytes | None = None
        self.ephemeral_keys = b""
        # None unless the connection is encrypted and the peer supports rekeying.
        self.rekeying: Rekeying | None = None
        # The password that the peer proved.
        self.password = b""
        self.version = 0
        self.established = False
        # Whether the link is left out of our topology entry, because it is silent (`mesh.failover`).
        self.withdrawn = False
        # Whether neither end lists the link (`mesh.listing`). During the handshake: whether we have offered that.
        self.is_unlisted = False
        self._offers_slow = self._peer_offers_slow = self.has_slow_heartbeats = False
        self._has_keepalive = True
        # Whether one keep-alive replaces the link's other periodic messages (`mesh.failover.sleep`).
        self.is_asleep = False
        self.encrypted_overlay = False
        # Until its handshake shows otherwise, a peer gets none of our extensions (`mesh.base.extensions`).
        self.is_weave_net = True
        # The version of our entry that this connection has last carried, which is the base of the next delta.
        self.announced_version: int | None = None
        self.was_sent_full_state = False
        self.overlay: OverlayConnection | None = None
        self.outbox = Outbox(self._limits)
        self.paused = False
        self.opened_at = self.last_received_at = self._scheduler.now()
        # Unless the peer ended the stream, it may still hold the connection after we have closed it.
        self.ended_by_peer = False
        self.error: Exception | None = None
        # Once the peer has said goodbye, that is the reason for the connection's end, whatever follows.
        self.goodbye: GoodbyeError | None = None
        # This takes over an inbound stream that begins with `_INVITEE_MARK`, and returns the receiver of its bytes.
        self.accept_invitee: AcceptInvitee | None = None
        self._invitee: Callable[[bytes], None] | None = None
        self._is_answered = False
        self.bytes_in = 0
        self.bytes_out = 0

    @property
    def name(self) -> PeerName:
        """The peer's name, once the handshake is complete."""
        assert self.features is not None, "the handshake is not complete"
        return self.features.name

    @property
    def label(self) -> str:
        """`NAME(NICK)` of the peer, as logs show it."""
        assert self.features is not None, "the handshake is not complete"
        return peer_label(self.features.name, self.features.nickname)

    @property
    def active(self) -> bool:
        """Whether the connection is part of the mesh."""
        return self.state is ConnectionState.ACTIVE

    def is_acknowledged(self, end: int) -> bool:
        """Whether the peer's host has acknowledged all that was sent when `bytes_out` had this value."""
        return self.bytes_out - self.wire.unacknowledged() >= end

    def log(self, text: str, level: int = logging.INFO) -> None:
        """Log with the prefix that scripts parse."""
        if self.features is None:
            self._log.log(level, "->[%s] %s", self.address, text)
        else:
            self._log.log(level, "->[%s|%s]: %s", self.address, self.label, text)

    def start(self) -> None:
        """Begin the handshake."""
        assert self._handshake is not None
        self._arm_timeout(self._timing.header_timeout, self.on_timeout)
        self._write_bytes(self._handshake.start(self._scheduler.now()))

    def receive(self, data: bytes) -> None:
        """Process bytes from the peer, in chunks of any size."""
        if self.state is ConnectionState.CLOSED:
            return
        self.bytes_in += len(data)
        try:
            self._process_bytes(data)
        except MeshError as error:
            self.close(error)

    def send(self, tag: int, payload: bytes = b"") -> None:
        """Send one message now. An error ends the connection and is not raised to the caller."""
        if self._codec is None or self.state is ConnectionState.CLOSED:
            return
        try:
            self._write_bytes(self._codec.encode(bytes((tag,)) + payload))
        except MeshError as error:
            self.close(error)

    def answer_invitee(self, response: bytes) -> None:
        """Send the response to a host that redeems an invitation. It closes the stream, which is then no failure."""
        if not self.closed:
            self._is_answered = True
            self.wire.send(response)

    def close(self, error: Exception) -> None:
        """End the connection for this reason; a second call changes nothing."""
        if self.state is ConnectionState.CLOSED:
            return
        identified = self.state is not ConnectionState.HANDSHAKE
        self.state = ConnectionState.CLOSED
        self.error = error = self.goodbye or error
        if identified or self.outbound:
            during = "" if identified else " during handshake"
            self.log(f"connection shutting down due to error{during}: {error}")
        elif not self._is_answered:
            self._owner.on_handshake_failed(self, error)
        self._cancel_timeout()
        if (identified and not isinstance(error, RefusalError)) or self.silent:
            self.wire.abort()
        else:
            self._close_gracefully()
        self._owner.on_closed(self, error)

    def close_after_goodbye(self, reason: GoodbyeError, linger: float) -> bool:
        """End the connection once the frames in flight have had `linger` seconds. Return False if that is planned."""
        if self.goodbye is not None:
            return False
        self.goodbye, self.ended_by_peer = reason, True
        self._scheduler.call_later(linger, partial(self.close, reason))
        return True

    def on_stream_lost(self, reason: str, *, by_peer: bool = True) -> None:
        """The peer closed the stream, or the network failed."""
        self.ended_by_peer = by_peer
        handshake = self._handshake
        self.close(MeshError(reason) if handshake is None else handshake.closed_early(reason))

    def _close_gracefully(self) -> None:
        """Send what is pending and delay the reset, so that the peer learns the reason."""
        if self._handshake is not None:
            self.wire.send(self._handshake.take_output())
        self._scheduler.call_later(self._timing.refusal_delay, self.wire.abort)

    def pause(self) -> None:
        """The stream's buffer is full: gossip waits in the outbox."""
        self.paused = True

    def resume(self) -> None:
        """The stream can take more bytes."""
        self.paused = False
        if self.state is ConnectionState.ACTIVE:
            self._owner.on_writable(self)

    def activate(self) -> None:
        """Enter the active state, after the owner has added the connection to the mesh."""
        self.state = ConnectionState.ACTIVE
        self.last_received_at = self._scheduler.now()
        self._cancel_timeout()

    def resume_admission(self, admit: Callable[[Connection], None]) -> None:
        """Make the owner's deferred decision, and handle the messages that have waited for it."""
        messages, self._deferred = self._deferred, []
        try:
            admit(self)
            for plaintext in messages:
                if not self.closed:
                    self._handle_message(plaintext)
        except MeshError as error:
            self.close(error)

    def _write_bytes(self, data: bytes) -> None:
        if not data or self.state is ConnectionState.CLOSED:
            return
        self.bytes_out += len(data)
        self.wire.send(data)
        if self.wire.unsent() > self._limits.unsent_bytes:
            raise SlowPeerError(f"peer does not read: {self.wire.unsent()} bytes wait to be sent")

    def _process_bytes(self, data: bytes) -> None:
        if self._codec is None:
            if self.accept_invitee and self.bytes_in == len(data) and data.startswith(_INVITEE_MARK):
                self._invitee = self.accept_invitee(self)
            if self._invitee:
                self._invitee(data)
                return
            rest = self._feed_handshake(data)
            if rest is None:
                return
            data = rest
        while self._dispatch_messages(data) and not self.closed:
            data = b""

    def _dispatch_messages(self, data: bytes) -> bool:
        """Handle the complete messages. Returns whether more may follow that use a new key."""
        codec = self._codec
        assert codec is not None
        rekeyed = False
        for plaintext in codec.feed(data):
            self.last_received_at = self._scheduler.now()
            if self._unverified is not None:
                self._verify_v1_peer(self._unverified, plaintext)
                if self.closed:
                    return False
            self._handle_message(plaintext)
            rekeyed |= bool(plaintext) and plaintext[0] == ExtensionTag.KEY
            if self.closed:
                return False
        return rekeyed

    def _handle_message(self, plaintext: bytes) -> None:
        if not plaintext:
            self._log.debug("->[%s] ignored an empty message", self.address)
        elif self.state is ConnectionState.ADMISSION:
            if self.bytes_in > self._limits.pending_bytes:
                raise MeshError(f"the peer sent {self.bytes_in} bytes before it was admitted")
            self._deferred.append(plaintext)
        elif plaintext[0] == ExtensionTag.KEY:
            self._on_rekey_message(plaintext[1:])
        elif plaintext[0] == Tag.HEARTBEAT:
            self._peer_offers_slow = plaintext[1:] == _SLOW_OFFER
            self._apply_offers()
        else:
            self._owner.on_message(self, plaintext[0], plaintext[1:])

    def renew_key(self) -> None:
        """Start rekeying, if this end dialled and the peer supports it."""
        offer = None if self.rekeying is None else self.rekeying.make_offer()
        if offer is not None:
            self.send(ExtensionTag.KEY, offer)

    def _on_rekey_message(self, message: bytes) -> None:
        codec, overlay = self._codec, self.overlay
        if self.rekeying is None or overlay is None or not isinstance(codec, FrameCodec):
            return
        step = self.rekeying.on_message(message, self._scheduler.now())
        if step.reply is not None:
            self.send(ExtensionTag.KEY, step.reply)
            codec.set_send_key(step.key, dialer=self.outbound)
        if step.peer_switched:
            codec.set_receive_key(step.key, dialer=not self.outbound)
        if not self.encrypted_overlay:
            return
        if step.reply is not None:
            overlay.accept_new_key(step.key)
        if step.peer_switched:
            overlay.send_with_new_key()

    @property
    def closed(self) -> bool:
        return self.state is ConnectionState.CLOSED

    @property
    def silent(self) -> bool:
        """Whether the peer has not sent the protocol's header yet."""
        return self._handshake is not None and not self._handshake.header_received

    def _feed_handshake(self, data: bytes) -> bytes | None:
        """Feed the handshake; returns the bytes that follow it once it is complete."""
        handshake = self._handshake
        assert handshake is not None
        header_seen = handshake.header_received
        try:
            output = handshake.receive(data, self._scheduler.now())
        finally:
            # After an error, closing the connection still sends the pending bytes.
            if handshake.header_received and not header_seen:
                self._owner.on_header_received(self)
                self._arm_timeout(self._timing.handshake_timeout, self.on_timeout)
        self._write_bytes(output)
        self._arm_dialer_wait(handshake)
        result = handshake.result
        if result is None:
            return None
        self._handshake = None
        self._codec = result.codec
        if result.version == 1 and result.session_key is not None:
            # A version 1 handshake is in cleartext, so it may be forged. Our first heartbeat repeats our highest
            # version encrypted; Weave Net ignores the content of heartbeats.
            self._unverified = result
            self.send(Tag.HEARTBEAT, bytes((MAX_PROTOCOL_VERSION,)))
        else:
            self._request_admission(result)
        return None if self.closed else result.leftover

    def _verify_v1_peer(self, result: HandshakeResult, first: bytes) -> None:
        """Admit a version 1 peer whose first message could be decrypted, unless that message reveals a downgrade."""
        self._unverified = None
        if first[:1] == bytes((Tag.HEARTBEAT,)) and first[1:] and first[1] >= MAX_PROTOCOL_VERSION:
            raise DowngradeError("the handshake was changed on the way to protocol version 1")
        self._request_admission(result)

    def _request_admission(self, result: HandshakeResult) -> None:
        self.features = result.features
        self.uid = result.connection_uid
        self.session_key, self.ephemeral_keys = result.session_key, result.ephemeral_keys
        self.password = result.password
        self.version = result.version
        self.state = ConnectionState.ADMISSION
        self._owner.on_handshake_complete(self)

    def _arm_dialer_wait(self, handshake: Handshake) -> None:
        """With several passwords the dialling side waits briefly for the accepting side's first message.

        Source: docs/protocol/handshake.md, "Several passwords".
        """
        if handshake.deadline is not None:
            self._scheduler.call_later(max(0.0, handshake.deadline - self._scheduler.now()), self._on_dialer_wait_over)

    def _on_dialer_wait_over(self) -> None:
        if self._handshake is None or self.closed:
            return
        try:
            self._write_bytes(self._handshake.tick(self._scheduler.now()))
            # The timer may have fired slightly early.
            self._arm_dialer_wait(self._handshake)
        except MeshError as error:
            self.close(error)

    def on_timeout(self) -> None:
        """Close the connection because the peer was silent for too long."""
        stage = "failed to receive remote protocol header: " if self.silent else ""
        self.close(PeerTimeoutError(f"{stage}read tcp {address_text(self.local)}->{self.address}: i/o timeout"))

    def offer_slow_heartbeats(self, offers: bool, *, needs_keepalive: bool) -> None:
        """Make or withdraw the offer, which the next heartbeat carries. With it, TCP's keep-alives may end."""
        self._offers_slow = offers
        self._apply_offers()
        if (has_keepalive := needs_keepalive or not self.has_slow_heartbeats) != self._has_keepalive:
            self._has_keepalive = has_keepalive
            self.wire.enable_keepalive(has_keepalive)

    def _apply_offers(self) -> None:
        if (slow := self._offers_slow and self._peer_offers_slow) != self.has_slow_heartbeats:
            self.has_slow_heartbeats = slow
            if isinstance(self.overlay, HeartbeatSender):
                self.overlay.set_slow_heartbeats(slow)

    def set_asleep(self, asleep: bool) -> None:
        self.is_asleep = asleep
        # The last keep-alive was at most this long ago, and the usual timeout counts from there.
        self.last_received_at = max(self.last_received_at, self._scheduler.now() - self._timing.heartbeat)
        if isinstance(self.overlay, Sleeper):
            self.overlay.set_asleep(asleep)

    def send_heartbeat(self) -> None:
        """Send a heartbeat, or close the connection if the peer was silent for too long."""
        self._enforce_read_timeout()
        if not self.active:
            return
        self.send(Tag.HEARTBEAT, _SLOW_OFFER if self._offers_slow else b"")
        if self.rekeying is not None:
            packets = 0 if self.overlay is None else self.overlay.count_encrypted_packets()
            if self.rekeying.is_due(packets, self._scheduler.now(), self._timing.key_lifetime):
                self.renew_key()

    def _enforce_read_timeout(self) -> None:
        """Close a silent connection. It gets its own timer only if the timeout precedes the next heartbeat."""
        timeout = self._timing.sleep_read_timeout if self.is_asleep else self._timing.read_timeout
        remaining = self.last_received_at + timeout - self._scheduler.now()
        if remaining <= 0:
            self.on_timeout()
        elif remaining < self._timing.heartbeat:
            self._arm_timeout(remaining, self._enforce_read_timeout)

    def _arm_timeout(self, delay: float, on_expiry: Callable[[], None]) -> None:
        self._cancel_timeout()
        self._timer = self._scheduler.call_later(delay, on_expiry)

    def _cancel_timeout(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def limit_slow_links(connections: Sequence[Connection], limit: int) -> list[Connection]:
    """Thin out the receivers of periodic gossip. Peers with slow heartbeats also compare digests with all others."""
    slow = [connection for connection in connections if connection.has_slow_heartbeats]
    return [connection for connection in connections if connection not in slow[limit:]]
