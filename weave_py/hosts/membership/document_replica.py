"""Spreads the authority's newest document. Sans-IO.

The signer sends it to all its neighbours. The others only announce its rank, and send it to those who answer with a
lower one. Passing it on whole would cost a full mesh the square of its hosts in copies.
Source: docs/protocol/host-keys.md, "The document".
"""

import struct
from collections.abc import Callable
from typing import Protocol

from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName
from weave_py.hosts.membership.document import Document, verify_document

# A serial number and a hash. Every document is longer.
_RANK = struct.Struct(">Q32s")
# One neighbour may fail to answer.
_MAX_REQUESTS = 2


class Neighbours(Protocol):
    """The links on which documents travel."""

    def send_to_all(self, document: bytes, rank: bytes) -> None:
        """Send a document to each neighbour. If there is a rank, those who understand it get that instead."""

    def send_to(self, peer: PeerName, message: bytes) -> None: ...


class DocumentReplica(Gossiper):
    """The newest document that a router has seen."""

    def __init__(self, authority: bytes, neighbours: Neighbours) -> None:
        self._authority, self._neighbours = authority, neighbours
        self.newest = Document()
        self._rank = _RANK.pack(*self.newest.rank)
        # The rank that was last asked for, and the neighbours that were asked.
        self._wanted, self._asked = b"", set[PeerName]()
        # Called after two documents were compared, with the older one.
        self.on_merged: Callable[[Document], None] = lambda superseded: None

    def on_gossip(self, message: bytes) -> None:
        self.merge(message)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        if len(message) != _RANK.size:
            self.merge(message)
        elif message < self._rank:
            self._neighbours.send_to(sender, self.newest.encoded)
        elif message > self._rank:
            if message != self._wanted:
                self._wanted, self._asked = message, set()
            if len(self._asked) < _MAX_REQUESTS and sender not in self._asked:
                self._asked.add(sender)
                self._neighbours.send_to(sender, self._rank)

    def merge(self, encoded: bytes) -> None:
        """Adopt a document, unless it is invalid or of another authority."""
        if encoded != self.newest.encoded and (document := verify_document(self._authority, encoded)):
            self._adopt(document, is_ours=False)

    def publish(self, document: Document) -> None:
        """Adopt a document that this router has signed."""
        if document is not self.newest:
            self._adopt(document, is_ours=True)

    def _adopt(self, document: Document, *, is_ours: bool) -> None:
        if (rank := _RANK.pack(*document.rank)) > self._rank:
            self.newest, self._rank, document = document, rank, self.newest
            self._neighbours.send_to_all(self.newest.encoded, b"" if is_ours else rank)
        self.on_merged(document)
