"""Gossip of bindings: broadcasts our changes, and fetches what this router has missed.

Periodic gossip is a digest. A router whose own differs sends its versions to the digest's sender, and gets the bindings
that are newer. A mesh without containers says nothing. Source: docs/protocol/extensions.md, "Bindings".
"""

import contextlib
from collections.abc import Callable, Mapping

from mesh.errors import ProtocolError
from mesh.interfaces import Gossip, GossipError
from mesh.names import PeerName
from overlay.bindings import BindingTable
from overlay.bindings_wire import Digest, Message, Request, Updates, decode, encode

CHANNEL = "bindings"
# A request waits this long: most differences are broadcasts on their way, and one answer ends many. It lists all peers.
_REQUEST_DELAY_S, _REQUEST_DELAY_S_PER_PEER = 0.5, 0.03


class BindingChannel:
    """The user of the channel (`mesh.interfaces.Gossiper`).

    `later` calls a function after some seconds; `peers` gives the size of the mesh.
    """

    def __init__(
        self, table: BindingTable, later: Callable[[float, Callable[[], None]], object], peers: Callable[[], int] = int
    ) -> None:
        self._peers = peers
        self._table = table
        self._later = later
        self._gossip: Gossip | None = None
        # Whom the waiting request is for, and its digest if it told one.
        self._differing: tuple[PeerName, int | None] | None = None

    def speak(self, gossip: Gossip) -> None:
        """Set the channel to send on."""
        self._gossip = gossip

    def tell(self, macs: Mapping[bytes, bytes]) -> None:
        """This host has these bindings now."""
        update = self._table.set_own(macs)
        if update is not None and self._gossip is not None:
            self._gossip.broadcast(encode(Updates([update])))

    def gossip(self) -> bytes | None:
        return self._digest() if self._table.digest else None

    def _digest(self) -> bytes:
        return encode(Digest(self._table.ourself, self._table.digest))

    def on_gossip(self, message: bytes) -> None:
        digest = _read(message)
        # Weave Net passes a digest on to anybody, also back to its sender.
        if isinstance(digest, Digest) and digest.sender != self._table.ourself and digest.value != self._table.digest:
            self._request_soon(digest.sender, digest.value)

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        match _read(message):
            case Updates([update]) if update.version.host == source:
                if not self._table.merge(update):
                    self._request_soon(source, None)
        return message

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        match _read(message):
            case Request(versions):
                if updates := self._table.newer_than(versions):
                    self._send(sender, Updates(updates))
                if any(map(self._table.lacks, versions)):
                    self._request_soon(sender, None)
            case Updates(updates):
                before = self._table.digest
                for update in updates:
                    self._table.merge(update)
                if self._table.digest != before and self._gossip is not None:
                    # Who missed a broadcast is seldom alone in that.
                    self._gossip.neighbours(self._digest())

    def _request_soon(self, peer: PeerName, digest: int | None) -> None:
        if self._differing is None:
            self._later(_REQUEST_DELAY_S + self._peers() * _REQUEST_DELAY_S_PER_PEER, self._request)
        self._differing = peer, digest

    def _request(self) -> None:
        assert self._differing is not None, "set with the timer"
        (peer, digest), self._differing = self._differing, None
        if digest != self._table.digest:
            self._send(peer, Request(self._table.versions()))

    def _send(self, peer: PeerName, message: Message) -> None:
        # Without a route the next digest leads to another attempt.
        with contextlib.suppress(GossipError):
            if self._gossip is not None:
                self._gossip.unicast(peer, encode(message))


def _read(message: bytes) -> Message | None:
    try:
        return decode(message)
    except ProtocolError as error:
        raise GossipError(f"bindings: {error}") from error
