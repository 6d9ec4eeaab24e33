"""Gossips one table of names: merges received entries, and broadcasts our changes once per turn of the event loop.

In anti-entropy, peers with equal tables keep sending messages that differ only in their timestamp. A payload that
brought no update is therefore recognised by its hash and not decoded again, as long as the table does not change. The
table is encoded once after each change. Source: docs/protocol/dns.md. Sans-IO.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import islice
from typing import Any

from dns.entries import MAX_SKEW_S, NameEntry, is_valid_text, merge_entries
from dns.gossip_wire import NameFamily, NamesMessage, decode, encode, encode_entries, unwrap_entries, wrap_entries
from dns.table import MAX_NAMES, MergeResult, NameTable
from mesh.base.interfaces import Gossip, Gossiper, GossipError
from mesh.base.names import PeerName, format_peer_name
from mesh.gob import GobError

# A peer gossips every 30 s, so its clock skew counts as resolved after two rounds that do not show it.
_SKEW_MEMORY_S = 65.0
# The limit of entries in one message. Decoded, they take a megabyte, which the process never returns to the system.
_MAX_ENTRIES = 1024
_MAX_SEEN = 2 * MAX_NAMES // _MAX_ENTRIES
# Topology updates are batched, so names can overtake their origin. Such entries are retried this often, if few enough.
_EARLY_RETRIES = 20
_MAX_EARLY = 4 * _MAX_ENTRIES


class NameChannel(Gossiper):
    """The `Gossiper` of one table. `soon(call)` schedules a call for the end of the event loop's turn."""

    def __init__(
        self,
        family: NameFamily,
        table: NameTable,
        now: Callable[[], int],
        soon: Callable[[Callable[[], None]], Any],
        log: logging.Logger,
    ) -> None:
        self._family = family
        self._table = table
        self._now = now
        self._soon = soon
        self._log = log
        self.sender: Gossip | None = None
        self._pending: list[NameEntry] = []
        self._has_received_table = False
        # The entries that wait for their origin, with the retries left. `on_early` must schedule `retry_early`.
        self._early: dict[NameEntry, int] = {}
        self.on_early: Callable[[], None] = lambda: None
        # The table's encoded entries, and hashes of payloads without updates, both valid for this generation of it.
        self._generation = -1
        self._encoded: list[bytes] | None = None
        self._seen: set[bytes] = set()
        # For each peer whose messages were refused: its clock skew in seconds, and when a message last showed it.
        self._skews: dict[PeerName, tuple[int, int]] = {}

    @property
    def has_gossip(self) -> bool:
        """Whether a peer has sent its table, and no entry still waits for its origin."""
        return self._has_received_table and not self._early

    @property
    def skews(self) -> dict[PeerName, int]:
        """Peers whose messages are refused because of their clocks, with the difference in seconds."""
        # The absolute value makes skews expire when our own clock is set back, too.
        now = self._now()
        return {name: skew for name, (skew, seen) in self._skews.items() if abs(now - seen) <= _SKEW_MEMORY_S}

    def announce(self, entries: list[NameEntry]) -> None:
        """Broadcast entries of our own at the end of this turn, together with others."""
        if entries and not self._pending:
            self._soon(self._broadcast_pending)
        self._pending += entries

    def _broadcast_pending(self) -> None:
        entries, self._pending = merge_entries(self._pending), []
        if self.sender is not None:
            for part in _split_entries(entries):
                self.sender.broadcast(encode(self._family, NamesMessage(self._now(), part)))

    # --- received messages ---

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        theirs = self._decode_message(message, source)
        if theirs is None:
            return None
        received = self._merge_message(theirs)
        if not received.accepted:
            return None
        if received.accepted == theirs.entries:
            return message
        return encode(self._family, NamesMessage(theirs.timestamp, merge_entries(received.accepted)))

    def on_gossip(self, message: bytes) -> bytes | None:
        envelope = unwrap_entries(message) if self._family is NameFamily.V4 else None
        digest = b"" if envelope is None else blake2b(envelope[1], digest_size=16).digest()
        self._invalidate_caches()
        if envelope is not None and digest in self._seen and abs(envelope[0] - self._now()) <= MAX_SKEW_S:
            return None
        theirs = self._decode_message(message, None)
        if theirs is None:
            return None
        received = self._merge_message(theirs)
        self._has_received_table = True
        if envelope is not None and not (received.updates or received.ours or received.unknown_origins):
            if len(self._seen) >= _MAX_SEEN:
                self._seen.pop()
            self._seen.add(digest)
        return encode(self._family, NamesMessage(self._now(), received.updates)) if received.updates else None

    def gossip(self) -> bytes | list[bytes] | None:
        """The whole table, for anti-entropy. An empty IPv4 table is sent, too, as Weave Net does."""
        if self._family is NameFamily.V6:
            encoded = [encode(self._family, NamesMessage(self._now(), part)) for part in _split_entries(self._table)]
            return encoded[0] if len(encoded) == 1 else encoded or None
        self._invalidate_caches()
        if self._encoded is None:
            self._encoded = list(map(encode_entries, _split_entries(self._table))) or [encode_entries([])]
        messages = [wrap_entries(self._now(), part) for part in self._encoded]
        return messages[0] if len(messages) == 1 else messages

    def _invalidate_caches(self) -> None:
        """Drop the cached encoding and hashes if the table has changed."""
        if self._generation != self._table.generation:
            self._generation = self._table.generation
            self._encoded = None
            self._seen.clear()

    def peer_gone(self, name: PeerName) -> None:
        """Drop the names and the clock skew of a peer that left the mesh."""
        self._skews.pop(name, None)
        self._table.peer_gone(name)

    def _decode_message(self, payload: bytes, source: PeerName | None) -> NamesMessage | None:
        """Decode a message; None if the peer's clock differs too much. Raises GossipError if it is malformed."""
        try:
            message = decode(self._family, payload)
        except GobError as error:
            raise GossipError(f"names: {error}") from error
        skew = message.timestamp - self._now()
        if abs(skew) <= MAX_SKEW_S:
            if source is not None:
                self._skews.pop(source, None)
            return message
        # Weave Net closes a connection that delivers such a message, so it must not be relayed.
        if source is not None and self._table.knows(source):
            if source not in self.skews:
                self._log.warning(
                    "names of %s ignored: host clock skew of %ds exceeds %ds limit; set the clocks right",
                    format_peer_name(source), skew, MAX_SKEW_S,
                )  # fmt: skip
            self._skews[source] = skew, self._now()
        else:
            # Gossip does not name its sender, but the skew identifies it.
            for name, (known, _) in self._skews.items():
                if abs(known - skew) <= _SKEW_MEMORY_S:
                    self._skews[name] = skew, self._now()
            self._log.debug("names ignored: host clock skew of %ds exceeds %ds limit", skew, MAX_SKEW_S)
        return None

    def _merge_message(self, message: NamesMessage) -> MergeResult:
        received = self._table.receive(message.entries, self._now())
        self.announce(received.ours)
        for entry in received.unknown_origins[: _MAX_EARLY - len(self._early)]:
            if is_valid_text(entry.hostname) and is_valid_text(entry.container):
                self._early.setdefault(entry, _EARLY_RETRIES)
        if self._early:
            self.on_early()
        return received

    def retry_early(self) -> None:
        """Merge and pass on the entries whose origin has become known."""
        ready = {entry for entry in self._early if self._table.knows(entry.origin)}
        self._early = {entry: left - 1 for entry, left in self._early.items() if left > 1 and entry not in ready}
        received = self._merge_message(NamesMessage(self._now(), list(ready)))
        if self.sender is not None:
            for part in _split_entries(received.updates):
                self.sender.send_to_neighbours(encode(self._family, NamesMessage(self._now(), part)))


def _split_entries(entries: Iterable[NameEntry]) -> Iterator[list[NameEntry]]:
    """Split entries into lists for one message each, sorted as Weave Net requires."""
    remaining = iter(entries)
    while part := sorted(islice(remaining, _MAX_ENTRIES)):
        yield part
