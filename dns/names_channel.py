"""Gossip of one table of names: merges received entries, and sends our changes once a turn of the event loop.

Peers with equal tables send equal messages again and again, except for the time. Entries without news are therefore
recognised undecoded as long as the table does not change. The table is encoded once after each change.
Source: docs/protocol/dns.md.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import islice
from typing import Any

from dns.entries import MAX_SKEW_S, Entry, merged
from dns.gossip_wire import Family, Message, decode, encode, encode_entries, seal, unseal
from dns.table import MAX_NAMES, NameTable, Received
from mesh.base.interfaces import Gossip, GossipError
from mesh.base.names import PeerName, format_peer_name
from mesh.gob import GobError

# Entries of one message. Decoded they take a megabyte, which the process keeps.
_MAX_ENTRIES = 1024
_MOST_HEARD = 2 * MAX_NAMES // _MAX_ENTRIES
# A peer with a wrong clock gossips every 30 s, so its skew has ended after two rounds without a message that shows it.
_SKEW_MEMORY_S = 65


class NameChannel:
    """The user of one gossip channel (`mesh.base.interfaces.Gossiper`). `soon(call)` makes a call at the end of the
    turn.
    """

    def __init__(
        self,
        family: Family,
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
        self._gossip: Gossip | None = None
        self._pending: list[Entry] = []
        # The table's encoded entries, and digests of entries without news, both valid for this generation of the table.
        self._generation = -1
        self._whole: list[bytes] | None = None
        self._heard: set[bytes] = set()
        # For each peer whose messages were refused: its clock skew in seconds, and when a message last showed it.
        self._skews: dict[PeerName, tuple[int, int]] = {}

    @property
    def skews(self) -> dict[PeerName, int]:
        """Peers whose messages are refused because of their clocks, with the difference in seconds."""
        # Setting our own clock ends them, too.
        now = self._now()
        return {name: skew for name, (skew, seen) in self._skews.items() if abs(now - seen) <= _SKEW_MEMORY_S}

    def speak(self, gossip: Gossip) -> None:
        """Set the channel to send on."""
        self._gossip = gossip

    def say(self, entries: list[Entry]) -> None:
        """Broadcast entries of ours at the end of this turn, together with others."""
        if entries and not self._pending:
            self._soon(self._flush)
        self._pending += entries

    def _flush(self) -> None:
        entries, self._pending = merged(self._pending), []
        if self._gossip is not None:
            for part in _parts(entries):
                self._gossip.broadcast(encode(self._family, Message(self._now(), part)))

    # --- received messages ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """This channel has no unicasts."""

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        theirs = self._read(message, source)
        if theirs is None:
            return None
        received = self._receive(theirs)
        if not received.kept:
            return None
        if received.kept == theirs.entries:
            return message
        return encode(self._family, Message(theirs.timestamp, merged(received.kept)))

    def on_gossip(self, message: bytes) -> bytes | None:
        cut = unseal(message) if self._family is Family.V4 else None
        digest = b"" if cut is None else blake2b(cut[1], digest_size=16).digest()
        self._follow()
        if cut is not None and digest in self._heard and abs(cut[0] - self._now()) <= MAX_SKEW_S:
            return None
        theirs = self._read(message, None)
        if theirs is None:
            return None
        received = self._receive(theirs)
        if cut is not None and not (received.news or received.ours or received.strangers):
            if len(self._heard) >= _MOST_HEARD:
                self._heard.pop()
            self._heard.add(digest)
        return encode(self._family, Message(self._now(), received.news)) if received.news else None

    def gossip(self) -> bytes | list[bytes] | None:
        """The whole table. An empty one is sent, too, as Weave Net does."""
        if self._family is Family.V6:
            encoded = [encode(self._family, Message(self._now(), part)) for part in _parts(self._table)]
            return encoded[0] if len(encoded) == 1 else encoded or None
        self._follow()
        if self._whole is None:
            self._whole = list(map(encode_entries, _parts(self._table))) or [encode_entries([])]
        sealed = [seal(self._now(), part) for part in self._whole]
        return sealed[0] if len(sealed) == 1 else sealed

    def _follow(self) -> None:
        """Drop cached data if the table has changed."""
        if self._generation != self._table.generation:
            self._generation = self._table.generation
            self._whole = None
            self._heard.clear()

    def peer_gone(self, name: PeerName) -> None:
        """A peer left the mesh."""
        self._skews.pop(name, None)
        self._table.peer_gone(name)

    def _read(self, data: bytes, source: PeerName | None) -> Message | None:
        """Decode a message; None if the peer's clock differs too much. Raises GossipError if it is malformed."""
        try:
            message = decode(self._family, data)
        except GobError as error:
            raise GossipError(f"names: {error}") from error
        skew = message.timestamp - self._now()
        if abs(skew) <= MAX_SKEW_S:
            if source is not None:
                self._skews.pop(source, None)
            return message
        # Weave Net closes connections that bring such a message, so it must not be passed on.
        if source is not None and not self._table.knows(source):
            source = None
        if source is not None and source not in self.skews:
            self._log.warning(
                "names of %s ignored: host clock skew of %ds exceeds %ds limit; set the clocks right",
                format_peer_name(source), skew, MAX_SKEW_S,
            )  # fmt: skip
        if source is not None:
            self._skews[source] = skew, self._now()
        else:
            # Gossip does not name its sender, but the skew identifies it.
            for name, (known, _) in self._skews.items():
                if abs(known - skew) <= _SKEW_MEMORY_S:
                    self._skews[name] = skew, self._now()
            self._log.debug("names ignored: host clock skew of %ds exceeds %ds limit", skew, MAX_SKEW_S)
        return None

    def _receive(self, message: Message) -> Received:
        received = self._table.receive(message.entries, self._now())
        self.say(received.ours)
        return received


def _parts(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """The entries of one message after another, each list in the order that Weave Net demands."""
    left = iter(entries)
    while part := sorted(islice(left, _MAX_ENTRIES)):
        yield part
