"""An association is the authenticated exchange of datagrams with one peer, which an offer and its answer have keyed.

It begins with connectivity checks. If they find a path, it carries the stream of a punched connection, for which it is
the `Wire`. The offerer selects the path by starting the stream on it. Source: docs/protocol/nat.md, "Datagrams".
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from mesh.base.errors import MeshError, PeerTimeoutError, ProtocolError
from mesh.base.names import PeerName, address_text
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.nat import timing, wire
from mesh.nat.checks import ConnectivityChecks
from mesh.nat.destinations import UnverifiedDestinations
from mesh.nat.interfaces import Address, DatagramPort
from mesh.nat.stream import ReliableStream
from mesh.nat.wire import DatagramKind, Description, Segment
from mesh.session.connection import Connection
from mesh.session.crypto import KEY_SIZE, KeyPair

_MAX_UNANSWERED = round(timing.CONSENT_TIMEOUT_S / timing.CONSENT_RETRY_S)
# The connection is paused above the first number of unsent bytes, and resumed below the second, as on TCP.
_HIGH_WATER_BYTES, _LOW_WATER_BYTES = 256 << 10, 64 << 10
# A reset is not acknowledged. If all copies are lost, the peer's consent expires.
_RESET_COPIES = 2


class AssociationOwner(Protocol):
    """An association's calls to `mesh.nat.hole_punching.HolePunching`."""

    def on_verified(self, association: Association, address: Address, mapped: Address) -> None:
        """The peer receives at `address`, and sees our datagrams come from `mapped`."""

    def on_stream_requested(self, association: Association, address: Address) -> None:
        """The offerer has begun the stream on this verified path."""

    def on_closed(self, association: Association) -> None:
        """The association has ended; called once."""

    def request_review(self) -> None:
        """The state of a link has changed."""


class Endpoint(NamedTuple):
    """What the associations of one router share."""

    name: PeerName
    port: DatagramPort
    port_number: int
    destinations: UnverifiedDestinations
    scheduler: Scheduler
    entropy: Callable[[int], bytes]
    is_dormant: Callable[[PeerName], bool]


class Association:
    """One association (`mesh.session.connection.Wire`, `CheckEffects`). `theirs` is the peer's offer or answer."""

    def __init__(
        self, owner: AssociationOwner, endpoint: Endpoint, peer: PeerName, theirs: Description, key: bytes
    ) -> None:
        self._owner = owner
        self._endpoint = endpoint
        self.peer = peer
        self._token, self._key = theirs.token, key
        self.host_candidates = {address for address, is_host in theirs.candidates if is_host}
        candidates = (candidate.address for candidate in theirs.candidates)
        self.checks = ConnectivityChecks(self, candidates, endpoint.destinations, endpoint.scheduler, endpoint.entropy)
        self._stream = ReliableStream(endpoint.scheduler, self._send_segment, self._deliver_bytes)
        self.connection: Connection | None = None
        self._closed = False

    def on_datagram(self, datagram: bytes, source: Address) -> bool:
        """Handle a datagram with the peer's name. Returns False if it does not belong to this association."""
        opened = wire.open_datagram(self._key, datagram)
        if opened is None:
            return False
        kind, body = opened
        try:
            if kind == DatagramKind.CHECK:
                self.checks.on_check(body, source)
            elif kind == DatagramKind.RESPONSE:
                self._on_response(body, source)
            elif kind == DatagramKind.SEGMENT:
                self._on_segment(wire.decode_segment(body), source)
            elif kind == DatagramKind.RESET:
                self._on_reset()
        except ProtocolError as error:
            self.close(error)
        return True

    def is_untranslated(self, address: Address, mapped: Address) -> bool:
        """Whether no NAT is on a verified path. The peer sees our datagrams come from `mapped`."""
        source = self._endpoint.port.find_source(address), self._endpoint.port_number
        return address in self.host_candidates and mapped == source

    def close(self, error: MeshError) -> None:
        """End the association and its connection."""
        if self.connection is not None:
            self.connection.close(error)
        self.abort()

    def _on_response(self, body: bytes, source: Address) -> None:
        mapped = self.checks.mapped
        self.checks.on_response(body, source)
        if self.checks.mapped != mapped:
            self._owner.request_review()

    def _on_reset(self) -> None:
        self._end()
        if self.connection is not None:
            self.connection.on_stream_lost(f"read udp {self.connection.address}: connection reset by peer")

    def _end(self) -> None:
        if not self._closed:
            self._closed = True
            self.checks.stop()
            self._stream.close()
            self._owner.on_closed(self)

    # --- the stream ---

    def _on_segment(self, segment: Segment, source: Address) -> None:
        if self.connection is None and source in self.checks.verified:
            self._owner.on_stream_requested(self, source)
        if self.connection is not None:
            self._stream.on_segment(segment)
            if self.connection.paused and self._stream.unsent < _LOW_WATER_BYTES:
                self.connection.resume()

    def _send_segment(self, segment: Segment) -> None:
        assert self.checks.selected is not None, "the stream begins after a path is selected"
        self.send_datagram(DatagramKind.SEGMENT, wire.encode_segment(segment), self.checks.selected)

    def _deliver_bytes(self, data: bytes) -> None:
        connection = self.connection
        assert connection is not None
        connection.receive(data)
        if connection.active and connection.name != self.peer:
            raise ProtocolError("the handshake names another peer than the offer or answer did")

    # --- `Wire` ---

    def send(self, data: bytes) -> None:
        self._stream.write(data)
        if self.connection is not None and self._stream.unsent > _HIGH_WATER_BYTES:
            self.connection.pause()

    def abort(self) -> None:
        if self._closed:
            return
        self._stream.flush()
        for address in sorted(self.checks.verified) * _RESET_COPIES:
            self.send_datagram(DatagramKind.RESET, b"", address)
        self._end()

    def unsent(self) -> int:
        return self._stream.unsent

    def unacknowledged(self) -> int:
        return self._stream.unacknowledged

    def extend_timeout(self) -> None:
        """Nothing to change: connectivity checks watch an association from its start."""

    def enable_keepalive(self, enabled: bool) -> None:
        self.checks.set_paused(not enabled)

    def relax_keepalive(self, relaxed: bool) -> None:
        """Nothing to change: the stream has no keep-alives."""

    # --- `CheckEffects` ---

    def send_datagram(self, kind: DatagramKind, body: bytes, destination: Address, ttl: int | None = None) -> None:
        datagram = wire.seal_datagram(self._key, self._token, self._endpoint.name, kind, body)
        self._endpoint.port.send_datagram(datagram, destination, ttl)

    def on_verified(self, address: Address, mapped: Address) -> None:
        self._owner.on_verified(self, address, mapped)

    def is_dormant(self) -> bool:
        return self._endpoint.is_dormant(self.peer)

    def on_unanswered(self) -> None:
        if self.checks.unanswered >= _MAX_UNANSWERED:
            self.close(PeerTimeoutError("the hole-punched path does not answer"))
        else:
            self._owner.request_review()

    def on_path_restored(self, address: Address) -> None:
        connection = self.connection
        assert connection is not None
        if address != connection.remote:
            connection.log(f"the peer's NAT mapping has changed to {address_text(address)}")
            connection.remote, connection.address = address, address_text(address)
            self._endpoint.port.move_link(self.peer, address)
        self._stream.on_path_restored()


class Attempt:
    """One exchange of candidates with a peer, and its checks. The offerer has no association before the answer."""

    def __init__(
        self, attempt_id: int, endpoint: Endpoint, on_timeout: Callable[[], None], *, is_offerer: bool
    ) -> None:
        self.id = attempt_id
        self.is_offerer = is_offerer
        self.association: Association | None = None
        self.keys = KeyPair(endpoint.entropy(KEY_SIZE))
        self._endpoint = endpoint
        self._timeout = CoalescedCall(endpoint.scheduler, timing.ATTEMPT_TIMEOUT_S, on_timeout)

    def restart_timeout(self) -> None:
        self._timeout.cancel()
        self._timeout.request()

    def expects_answer(self, answer: Description) -> bool:
        return self.id == answer.attempt_id and self.association is None

    def associate(self, owner: AssociationOwner, peer: PeerName, theirs: Description) -> Association:
        """Create the association from the peer's offer or answer. Raises ProtocolError."""
        self.association = Association(owner, self._endpoint, peer, theirs, wire.derive_key(self.keys, theirs))
        return self.association

    def on_datagram(self, datagram: bytes, source: Address) -> None:
        if self.association is not None:
            self.association.on_datagram(datagram, source)

    def end(self, link: Association | None = None) -> None:
        """Stop the timeout, and abort the association unless it has become `link`."""
        self._timeout.cancel()
        if self.association is not None and self.association is not link:
            self.association.abort()
