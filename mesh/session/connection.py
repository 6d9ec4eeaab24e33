"""One mesh connection, from the open TCP stream to its end: handshake, messages, heartbeats, deadlines.

A connection knows no other connection: its owner (`mesh/router.py`) admits peers and handles messages. Bytes come in
through `receive` and go out through a `Wire`. Every error of a peer ends in `close(error)`.
Source: docs/protocol/handshake.md; docs/protocol/gossip.md, "Messages".
"""

import logging
from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol

from mesh.base.config import MAX_PROTOCOL_VERSION, Limits, Timing
from mesh.base.errors import LoweredError, MeshError, NamesakeError, SilenceError, UnreadError
from mesh.base.interfaces import OverlayConnection
from mesh.base.names import PeerName, peer_label
from mesh.base.timers import Scheduler, Timer
from mesh.session.features import Features
from mesh.session.handshake import (
    HEADER_TIMEOUT_S,
    INTRODUCTION_TIMEOUT_S,
    FrameCodec,
    Handshake,
    HandshakeResult,
    MessageCodec,
)
from mesh.session.messages import ExtensionTag, Tag
from mesh.session.outbox import Outbox
from mesh.session.rekeying import KeyRenewal


class Wire(Protocol):
    """The byte stream under a connection. It never blocks: bytes that cannot be sent yet are kept and counted."""

    def send(self, data: bytes) -> None: ...

    def abort(self) -> None:
        """End the stream at once, unsent bytes discarded."""

    def unsent(self) -> int:
        """Bytes accepted by `send` that have not left yet."""


class State(Enum):
    """The stages of a connection, in order; it never goes back."""

    INTRODUCING = auto()
    REFUSABLE = auto()
    ACTIVE = auto()
    CLOSED = auto()


class ConnectionOwner(Protocol):
    """The connection's calls to the router."""

    def introduced(self, connection: "Connection") -> None:
        """The peer has introduced itself. Raises MeshError to refuse it."""

    def message(self, connection: "Connection", tag: int, payload: bytes) -> None:
        """A message from the peer. Raises MeshError if the connection must end."""

    def refused(self, connection: "Connection", error: Exception) -> None:
        """A caller is refused before its handshake was complete; `closed` follows."""

    def closed(self, connection: "Connection", error: Exception) -> None:
        """The connection ended with this error; called once."""

    def flush(self, connection: "Connection") -> None:
        """The stream can take more bytes."""


class Connection:
    """A connection to one peer. `address` is the peer's, as text (`ip:port`, IPv6 in brackets)."""

    __slots__ = (
        "_codec",
        "_handshake",
        "_limits",
        "_log",
        "_owner",
        "_scheduler",
        "_timer",
        "_timing",
        "_unproved",
        "_wire",
        "address",
        "bytes_in",
        "bytes_out",
        "encrypted_overlay",
        "ended_by_peer",
        "error",
        "established",
        "features",
        "last_heard",
        "local",
        "opened_at",
        "outbound",
        "outbox",
        "overlay",
        "password",
        "paused",
        "remote",
        "renewal",
        "session_key",
        "speaks_early_entries",
        "speaks_summaries",
        "state",
        "uid",
        "version",
    )

    def __init__(
        self,
        owner: ConnectionOwner,
        wire: Wire,
        handshake: Handshake,
        *,
        scheduler: Scheduler,
        timing: Timing,
        limits: Limits,
        log: logging.Logger,
        local: tuple[str, int],
        remote: tuple[str, int],
        outbound: bool,
    ) -> None:
        self._owner = owner
        self._wire = wire
        self._handshake: Handshake | None = handshake
        self._codec: MessageCodec | None = None
        # The result of a version 1 handshake until the peer's first sealed message proves its password.
        self._unproved: HandshakeResult | None = None
        self._scheduler = scheduler
        self._timing = timing
        self._limits = limits
        self._log = log
        self._timer: Timer | None = None
        self.local = local
        self.remote = remote
        self.outbound = outbound
        self.address = address_text(remote)
        self.state = State.INTRODUCING
        self.features: Features | None = None
        self.uid = 0
        self.session_key: bytes | None = None
        # Renews the session key, if the peer can.
        self.renewal: KeyRenewal | None = None
        # The password that the peer proved.
        self.password = b""
        self.version = 0
        self.established = False
        self.encrypted_overlay = False
        # Whether the peer supports topology digests and notices, and early entries (docs/protocol/extensions.md).
        self.speaks_summaries = False
        self.speaks_early_entries = False
        self.overlay: OverlayConnection | None = None
        self.outbox = Outbox(limits)
        self.paused = False
        self.opened_at = self.last_heard = scheduler.now()
        # Unless the peer ended the stream, it may still hold the connection after we have closed it.
        self.ended_by_peer = False
        self.error: Exception | None = None
        self.bytes_in = 0
        self.bytes_out = 0

    @property
    def wire(self) -> Wire:
        """The stream under it."""
        return self._wire

    @property
    def name(self) -> PeerName:
        """The peer's name; only after the introduction."""
        assert self.features is not None, "a connection has no name before its introduction"
        return self.features.name

    @property
    def label(self) -> str:
        """`NAME(NICK)` of the peer, as logs show it."""
        assert self.features is not None, "a connection has no name before its introduction"
        return peer_label(self.features.name, self.features.nickname)

    @property
    def active(self) -> bool:
        """Whether the connection is part of the mesh."""
        return self.state is State.ACTIVE

    def log(self, text: str, level: int = logging.INFO) -> None:
        """Log with the prefix that scripts look for."""
        if self.features is None:
            self._log.log(level, "->[%s] %s", self.address, text)
        else:
            self._log.log(level, "->[%s|%s]: %s", self.address, self.label, text)

    def start(self) -> None:
        """Begin the handshake."""
        assert self._handshake is not None
        self._arm(HEADER_TIMEOUT_S, self.timed_out)
        self._put(self._handshake.start(self._scheduler.now()))

    def receive(self, data: bytes) -> None:
        """Take bytes from the peer, in portions of any size."""
        if self.state is State.CLOSED:
            return
        self.bytes_in += len(data)
        try:
            self._receive(data)
        except MeshError as error:
            self.close(error)

    def send(self, tag: int, payload: bytes = b"") -> None:
        """Send one message now. An error ends the connection and is not raised to the caller."""
        if self._codec is None or self.state is State.CLOSED:
            return
        try:
            self._put(self._codec.encode(bytes((tag,)) + payload))
        except MeshError as error:
            self.close(error)

    def close(self, error: Exception) -> None:
        """End the connection for this reason; a second call changes nothing."""
        if self.state is State.CLOSED:
            return
        introduced = self.state is not State.INTRODUCING
        self.state = State.CLOSED
        self.error = error
        if introduced or self.outbound:
            during = "" if introduced else " during handshake"
            self.log(f"connection shutting down due to error{during}: {error}")
        else:
            self._owner.refused(self, error)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if (introduced and not isinstance(error, NamesakeError)) or self.silent:
            self._wire.abort()
        else:
            self._part()
        self._owner.closed(self, error)

    def lost(self, reason: str, *, by_peer: bool = True) -> None:
        """The peer closed the stream, or the network failed."""
        self.ended_by_peer = by_peer
        handshake = self._handshake
        self.close(MeshError(reason) if handshake is None else handshake.closed_early(reason))

    def _part(self) -> None:
        """Close during the handshake: send what is due first, so that the peer learns the reason."""
        if self._handshake is not None:
            self._wire.send(self._handshake.take_output())
        self._scheduler.call_later(self._timing.refusal_delay, self._wire.abort)

    def pause(self) -> None:
        """The stream's buffer is full: gossip waits in the outbox."""
        self.paused = True

    def resume(self) -> None:
        """The stream can take more bytes."""
        self.paused = False
        if self.state is State.ACTIVE:
            self._owner.flush(self)

    def activate(self) -> None:
        """The owner added the connection to the mesh, and has it send heartbeats from now on."""
        self.state = State.ACTIVE
        self.last_heard = self._scheduler.now()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _guarded(self, step: Callable[[], None]) -> None:
        """Run a step that processes the peer's bytes; a protocol error or time-out closes the connection."""
        try:
            step()
        except MeshError as error:
            self.close(error)

    def _put(self, data: bytes) -> None:
        if not data or self.state is State.CLOSED:
            return
        self.bytes_out += len(data)
        self._wire.send(data)
        if self._wire.unsent() > self._limits.unsent_bytes:
            raise UnreadError(f"peer does not read: {self._wire.unsent()} bytes wait to be sent")

    def _receive(self, data: bytes) -> None:
        if self._codec is None:
            rest = self._introduce(data)
            if rest is None:
                return
            data = rest
        while self._messages(data) and not self.closed:
            data = b""

    def _messages(self, data: bytes) -> bool:
        """Handle the complete messages. Returns whether more may follow that use a new key."""
        codec = self._codec
        assert codec is not None
        key_came = False
        for plaintext in codec.feed(data):
            self.last_heard = self._scheduler.now()
            if self._unproved is not None:
                self._prove(self._unproved, plaintext)
                if self.closed:
                    return False
            if not plaintext:
                self._log.debug("->[%s] ignored an empty message", self.address)
            elif plaintext[0] == ExtensionTag.KEY:
                self._on_key(plaintext[1:])
                key_came = True
            elif plaintext[0] != Tag.HEARTBEAT:
                self._owner.message(self, plaintext[0], plaintext[1:])
            if self.closed:
                return False
        return key_came

    def renew_key(self) -> None:
        """Start to renew the session key, if this end dialled and the peer supports it."""
        offer = None if self.renewal is None else self.renewal.offer()
        if offer is not None:
            self.send(ExtensionTag.KEY, offer)

    def _on_key(self, message: bytes) -> None:
        codec, overlay = self._codec, self.overlay
        if self.renewal is None or overlay is None or not isinstance(codec, FrameCodec):
            return
        step = self.renewal.received(message, self._scheduler.now())
        if step.answer is not None:
            self.send(ExtensionTag.KEY, step.answer)
            codec.seal_by(step.key, dialer=self.outbound)
        if step.settled:
            codec.open_by(step.key, dialer=not self.outbound)
        if not self.encrypted_overlay:
            return
        if step.answer is not None:
            overlay.new_key(step.key)
        if step.settled:
            overlay.use_key()

    @property
    def closed(self) -> bool:
        return self.state is State.CLOSED

    @property
    def silent(self) -> bool:
        """Whether the peer has not sent the protocol's header yet."""
        return self._handshake is not None and not self._handshake.header_received

    def _introduce(self, data: bytes) -> bytes | None:
        """Feed the handshake; returns the bytes that follow it once it is complete."""
        handshake = self._handshake
        assert handshake is not None
        header_seen = handshake.header_received
        self._put(handshake.receive(data, self._scheduler.now()))
        if handshake.header_received and not header_seen:
            self._arm(INTRODUCTION_TIMEOUT_S, self.timed_out)
        self._watch_dialer(handshake)
        result = handshake.result
        if result is None:
            return None
        self._handshake = None
        self._codec = result.codec
        if result.version == 1 and result.session_key is not None:
            # A version 1 handshake sends features in clear, so they may be forged. Our first heartbeat repeats them
            # sealed; Weave Net ignores the content of heartbeats.
            self._unproved = result
            self.send(Tag.HEARTBEAT, bytes((MAX_PROTOCOL_VERSION,)))
        else:
            self._admit(result)
        return None if self.closed else result.leftover

    def _prove(self, result: HandshakeResult, first: bytes) -> None:
        """The first sealed message of a version 1 peer could be opened: the peer has the password."""
        self._unproved = None
        if first[:1] == bytes((Tag.HEARTBEAT,)) and first[1:] and first[1] >= MAX_PROTOCOL_VERSION:
            raise LoweredError("the handshake was changed on the way to protocol version 1")
        self._admit(result)

    def _admit(self, result: HandshakeResult) -> None:
        self.features = result.features
        self.uid = result.connection_uid
        self.session_key = result.session_key
        self.password = result.password
        self.version = result.version
        self.state = State.REFUSABLE
        self._owner.introduced(self)

    def _watch_dialer(self, handshake: Handshake) -> None:
        """With several passwords the dialling side waits briefly for the accepting side's first message.

        Source: docs/protocol/handshake.md, "Several passwords".
        """
        deadline = handshake.deadline
        if deadline is None:
            return
        delay = max(0.0, deadline - self._scheduler.now())
        self._scheduler.call_later(delay, lambda: self._guarded(self._dialer_waited))

    def _dialer_waited(self) -> None:
        if self._handshake is not None and not self.closed:
            self._put(self._handshake.tick(self._scheduler.now()))
            # Timers may fire slightly early.
            self._watch_dialer(self._handshake)

    def timed_out(self) -> None:
        """Nothing came from the peer for too long."""
        what = "failed to receive remote protocol header: " if self.silent else ""
        self.close(SilenceError(f"{what}read tcp {address_text(self.local)}->{self.address}: i/o timeout"))

    def heartbeat(self) -> None:
        """Send a heartbeat, or close the connection if the peer was silent for too long."""
        if self._scheduler.now() - self.last_heard >= self._timing.read_timeout:
            self.timed_out()
            return
        self.send(Tag.HEARTBEAT)
        sealed = 0 if self.overlay is None or self.renewal is None else self.overlay.sealed()
        if self.renewal is not None and self.renewal.due(sealed, self._scheduler.now()):
            self.renew_key()

    def _arm(self, delay: float, call: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._scheduler.call_later(delay, call)


def address_text(address: tuple[str, int]) -> str:
    """`ip:port`, with brackets around IPv6."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
