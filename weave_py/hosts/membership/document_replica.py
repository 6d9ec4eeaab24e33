"""Spreads the authority's newest document. Sans-IO.

The signer sends it to all its neighbours. The others only announce its rank, and send it to those who answer with a
lower one. Passing it on whole would cost a full mesh the square of its hosts in copies.

An authority from a backup can sign a higher serial number with older decisions. A router therefore keeps and passes on
each losing document that has a later one, and acts on their merger, until the authority has signed that.
Source: docs/protocol/host-keys.md, "The document".
"""

import struct
from collections.abc import Callable, Container
from typing import Protocol

from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName
from weave_py.hosts.membership.document import Document, merge_members, verify_document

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
    """The newest document that a router has seen, and those with decisions that it lacks."""

    def __init__(self, authority: bytes, neighbours: Neighbours, revoked: Container[bytes]) -> None:
        self._authority, self._neighbours, self._revoked = authority, neighbours, revoked
        self.newest = Document()
        self._losers: list[Document] = []
        # The newest document with the members and sections of the losers merged in.
        self.merged = self.newest
        # For each section of a feature, how two versions of it merge.
        self.mergers: dict[str, Callable[[object, object], object]] = {}
        self._rank = _RANK.pack(*self.newest.rank)
        # The rank that was last asked for, and the neighbours that were asked.
        self._wanted, self._asked = b"", set[PeerName]()
        # Called after two documents were compared, with the older one.
        self.on_merged: Callable[[Document], None] = lambda superseded: None

    def list_kept(self) -> list[Document]:
        """Return the documents to store, and to send on a new link. A receiver needs the losers first."""
        return [*self._losers, self.newest]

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
        if is_newer := (rank := _RANK.pack(*document.rank)) > self._rank:
            self.newest, self._rank, document = document, rank, self.newest
        candidates, self._losers, self.merged = [*self._losers, document], [], self.newest
        for loser in candidates:
            if (merged := self._add_decisions(loser)) != self.merged:
                self.merged = merged
                self._losers.append(loser)
        if self._losers and self._losers[-1] is document:
            self._neighbours.send_to_all(document.encoded, b"")
        if is_newer:
            self._neighbours.send_to_all(self.newest.encoded, b"" if is_ours else rank)
        self.on_merged(document)

    def _add_decisions(self, loser: Document) -> Document:
        members, sections = dict(self.merged.members), dict(self.merged.sections)
        # The authority drops unused invitations and revoked keys on purpose.
        entries = loser.members.values()
        merge_members(
            members, (each for each in entries if each.id in members or (each.joined and each.key not in self._revoked))
        )
        for key, merge in self.mergers.items():
            ours = sections.get(key)
            # A merger may spell the same content differently.
            if key in loser.sections and (section := merge(ours, loser.sections[key])) != merge(ours, ours):
                sections[key] = section
        return self.merged._replace(members=members, sections=sections)
