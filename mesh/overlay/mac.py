"""The MAC table: the peer, possibly ourselves, behind each Ethernet address.

A frame from a link always moves its source address to the sending peer. A frame from the local bridge moves it to us,
unless a frame with this address came from another peer less than half a second before. Then the frame is a reflection
by a loop behind some container, and is dropped. Weave Net 2.8 drops such frames until the entry expires, up to eleven
minutes.

Each peer has a limited number of addresses, and all remote peers together have another limit, so that forged addresses
displace neither local ones nor those of peers with few. The entry that is removed first is one that was not seen again
after it was learned. The kernel and sleeve's core get the table through `changed`, and tell through `seen` when they
last saw an address. Source: docs/protocol/sleeve.md, "Forwarding".
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from mesh.base.names import PeerName

MAX_AGE_S = 600.0
REFLECTION_GUARD_S = 0.5
MAX_PER_PEER = 8192
MAX_REMOTE = 65536


class Learned(Enum):
    """The result of learning a source address."""

    KNOWN = auto()
    NEW = auto()
    MOVED = auto()
    REFUSED = auto()


@dataclass(slots=True)
class _Address:
    owner: PeerName
    last_seen: float


class MacTable:
    """Addresses (6 bytes) and their peers. `now` is monotonic, in seconds.

    `per_peer` limits the addresses of each peer, ourselves included; `remote` those of all other peers together.
    `changed` is called with an address and its new owner, or None when it is forgotten.
    """

    def __init__(
        self,
        ourself: PeerName,
        *,
        per_peer: int = MAX_PER_PEER,
        remote: int = MAX_REMOTE,
        changed: Callable[[bytes, PeerName | None], None] = lambda mac, owner: None,
        seen: Callable[[bytes], float] = lambda mac: 0.0,
    ) -> None:
        self._changed = changed
        self._seen = seen
        self._ourself = ourself
        self._per_peer = per_peer
        self._max_remote = remote
        self._addresses: dict[bytes, _Address] = {}
        # Addresses in the order of removal, with the time when each was queued.
        self._of_peer: dict[PeerName, dict[bytes, float]] = {}
        self.evicted = 0

    def __len__(self) -> int:
        return len(self._addresses)

    def owner(self, mac: bytes) -> PeerName | None:
        """The peer behind an address; None if unknown."""
        known = self._addresses.get(mac)
        return None if known is None else known.owner

    def learn_local(self, mac: bytes, now: float) -> Learned:
        """A frame with this source came from the local bridge. REFUSED: it is a reflection and must be dropped."""
        known = self._addresses.get(mac)
        if known is not None and known.owner == self._ourself:
            known.last_seen = now
            return Learned.KNOWN
        if known is not None and now - self._last_seen(mac, known) < REFLECTION_GUARD_S:
            return Learned.REFUSED
        return self._set(mac, self._ourself, now)

    def learn_remote(self, mac: bytes, peer: PeerName, now: float) -> Learned:
        """A frame with this source came from a peer."""
        known = self._addresses.get(mac)
        if known is not None and known.owner == peer:
            known.last_seen = now
            return Learned.KNOWN
        return self._set(mac, peer, now)

    def _set(self, mac: bytes, peer: PeerName, now: float) -> Learned:
        old = self._addresses.pop(mac, None)
        if old is not None:
            del self._of_peer[old.owner][mac]
        self._make_room(peer)
        self._addresses[mac] = _Address(peer, now)
        self._of_peer.setdefault(peer, {})[mac] = now
        self._changed(mac, peer)
        return Learned.NEW if old is None else Learned.MOVED

    def _last_seen(self, mac: bytes, known: _Address) -> float:
        known.last_seen = max(known.last_seen, self._seen(mac))
        return known.last_seen

    def _make_room(self, peer: PeerName) -> None:
        if len(self._of_peer.get(peer, ())) >= self._per_peer:
            self._evict(peer)
        elif peer != self._ourself:
            local = len(self._of_peer.get(self._ourself, ()))
            if len(self._addresses) - local >= self._max_remote:
                # The peer with the most addresses loses one, so a peer that forges addresses cannot displace those of
                # others.
                remote = (name for name in self._of_peer if name != self._ourself)
                self._evict(max(remote, key=lambda name: len(self._of_peer[name])))

    def _evict(self, peer: PeerName) -> None:
        """Remove one address of a peer.

        An address seen since it was queued goes to the back once, so the search ends.
        """
        owned = self._of_peer[peer]
        while True:
            mac, queued = next(iter(owned.items()))
            last_seen = self._last_seen(mac, self._addresses[mac])
            del owned[mac]
            if last_seen <= queued:
                break
            owned[mac] = last_seen
        del self._addresses[mac]
        self._changed(mac, None)
        self.evicted += 1

    def forget_peer(self, peer: PeerName) -> None:
        """Forget a peer and its addresses."""
        for mac in self._of_peer.pop(peer, {}):
            del self._addresses[mac]
            self._changed(mac, None)

    def expire(self, now: float) -> None:
        """Forget addresses that were not seen for `MAX_AGE_S` seconds."""
        old = [mac for mac, known in self._addresses.items() if now - self._last_seen(mac, known) > MAX_AGE_S]
        for mac in old:
            known = self._addresses.pop(mac)
            del self._of_peer[known.owner][mac]
            self._changed(mac, None)

    def rows(self) -> Iterator[tuple[bytes, PeerName, float]]:
        """(address, peer, last seen) for status."""
        for mac, known in sorted(self._addresses.items()):
            yield mac, known.owner, self._last_seen(mac, known)
