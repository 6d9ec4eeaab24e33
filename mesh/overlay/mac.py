"""The MAC table (FDB): the peer, possibly ourselves, behind each Ethernet address.

A frame from a link always moves its source address to the sending peer. A frame from the local bridge moves it to us,
unless a frame with this address came from another peer less than half a second before. Then the frame is a reflection
by a loop behind some container, and is dropped, unless the caller knows better (`mesh.overlay.forwarding`). Weave
Net 2.8 drops such frames until the entry expires, up to eleven minutes.

Each peer has a limited number of addresses, and all remote peers together have another limit, so that MAC flooding
displaces neither local addresses nor the addresses of peers with few. Entries that were not seen again after they were
learned are evicted first. The kernel and sleeve's C extension get the table through `changed`, and report through
`seen` when they last saw an address. Source: docs/protocol/sleeve.md, "Forwarding".
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice

from mesh.base.names import PeerName
from mesh.overlay.frames import ETHERTYPE_IPV6

# Announcements are compared by this many bytes: a whole ARP frame, without the padding that a reflector may add.
KEY_BYTES = 42
_ARP, _RARP = b"\x08\x06", b"\x80\x35"
_ALL_NODES = b"\x33\x33\0\0\0\1"
_ICMPV6, _ADVERTISEMENT = b"\x3a", b"\x88"
_MAX_ENTRIES = 4096

MAX_AGE_S = 600.0
REFLECTION_WINDOW_S = 0.5
MAX_PER_PEER = 8192
MAX_REMOTE = 65536
# The addresses that are looked up in the kernel at a time. After a restart, all of them are due together.
EXPIRY_BATCH = 1000


class LearnResult(Enum):
    """The result of learning a source address."""

    KNOWN = auto()
    NEW = auto()
    MOVED = auto()
    REFUSED = auto()


@dataclass(slots=True, eq=False, repr=False)
class _MacEntry:
    owner: PeerName
    last_seen: float


class MacTable:
    """MAC addresses (6 bytes) and their peers. `now` is monotonic, in seconds.

    `per_peer` limits the addresses of each peer, including ourselves, and `remote` the addresses of all other peers
    together. `changed` is called with an address and its new owner, or with None when the address is removed.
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
        self._addresses: dict[bytes, _MacEntry] = {}
        # Each peer's addresses in the order of eviction, with the time when each was queued.
        self._by_peer: dict[PeerName, dict[bytes, float]] = {}
        self.evicted = 0

    def __len__(self) -> int:
        return len(self._addresses)

    def owner(self, mac: bytes) -> PeerName | None:
        """Return the peer behind an address, or None if it is unknown."""
        entry = self._addresses.get(mac)
        return None if entry is None else entry.owner

    def list_macs(self, peer: PeerName) -> list[bytes]:
        return list(self._by_peer.get(peer, ()))

    def learn_local(self, mac: bytes, now: float, *, is_genuine: bool = False) -> LearnResult:
        """Learn the source of a frame from the local bridge. REFUSED means that it is a reflection to be dropped.

        With `is_genuine`, the frame is known to be none.
        """
        entry = self._addresses.get(mac)
        if entry is not None and entry.owner == self._ourself:
            entry.last_seen = now
            return LearnResult.KNOWN
        if entry is not None and not is_genuine and now - self._last_seen(mac, entry) < REFLECTION_WINDOW_S:
            return LearnResult.REFUSED
        return self._set_owner(mac, self._ourself, now)

    def learn_remote(self, mac: bytes, peer: PeerName, now: float) -> LearnResult:
        """Learn the source of a frame from a peer."""
        entry = self._addresses.get(mac)
        if entry is not None and entry.owner == peer:
            entry.last_seen = now
            return LearnResult.KNOWN
        return self._set_owner(mac, peer, now)

    def _set_owner(self, mac: bytes, peer: PeerName, now: float) -> LearnResult:
        old = self._addresses.pop(mac, None)
        if old is not None:
            del self._by_peer[old.owner][mac]
        self._make_room(peer)
        self._addresses[mac] = _MacEntry(peer, now)
        self._by_peer.setdefault(peer, {})[mac] = now
        self._changed(mac, peer)
        return LearnResult.NEW if old is None else LearnResult.MOVED

    def _last_seen(self, mac: bytes, entry: _MacEntry) -> float:
        entry.last_seen = max(entry.last_seen, self._seen(mac))
        return entry.last_seen

    def _make_room(self, peer: PeerName) -> None:
        if len(self._by_peer.get(peer, ())) >= self._per_peer:
            self._evict_address(peer)
        elif peer != self._ourself:
            local = len(self._by_peer.get(self._ourself, ()))
            if len(self._addresses) - local >= self._max_remote:
                # The peer with the most addresses loses one, so that forged addresses displace only the forger's.
                remote = (name for name in self._by_peer if name != self._ourself)
                self._evict_address(max(remote, key=lambda name: len(self._by_peer[name])))

    def _evict_address(self, peer: PeerName) -> None:
        """Evict one of a peer's addresses. One that was seen since it was queued gets a second chance, once."""
        owned = self._by_peer[peer]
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
        for mac in self._by_peer.pop(peer, {}):
            del self._addresses[mac]
            self._changed(mac, None)

    def expire(self, now: float) -> bool:
        """Age out addresses that were not seen for `MAX_AGE_S` seconds. Return whether another call has more to do."""
        due = (item for item in self._addresses.items() if now - item[1].last_seen > MAX_AGE_S)
        batch = list(islice(due, EXPIRY_BATCH))
        for mac, entry in batch:
            if now - self._last_seen(mac, entry) > MAX_AGE_S:
                del self._addresses[mac], self._by_peer[entry.owner][mac]
                self._changed(mac, None)
        return len(batch) == EXPIRY_BATCH

    def list_entries(self) -> Iterator[tuple[bytes, PeerName, float]]:
        """Yield each address with its peer and the time when it was last seen."""
        for mac, entry in sorted(self._addresses.items()):
            yield mac, entry.owner, self._last_seen(mac, entry)


def is_announcement(frame: bytes) -> bool:
    if len(frame) < KEY_BYTES or not frame[0] & 1:
        return False
    ethertype = frame[12:14]
    if ethertype == ETHERTYPE_IPV6:
        return frame.startswith(_ALL_NODES) and frame[20:21] == _ICMPV6 and frame[54:55] == _ADVERTISEMENT
    return ethertype == _RARP or (ethertype == _ARP and frame[28:32] == frame[38:42])


class DeliveredAnnouncements:
    """Distinguishes the announcement of a MAC address that has moved here from the reflection of one that we delivered.

    Announcements are gratuitous ARP, RARP (which hypervisors send after a migration), and neighbour advertisements to
    all nodes. They are rare, so each one that arrives from a link is remembered for a moment, here or by the eBPF
    programs. sleeve/core/rx.c and fastdp/fastdp.bpf.c recognise at least the same frames. Source: RFC 5227, section 3;
    RFC 903; RFC 4861, section 7.2.6. Times are monotonic, in seconds.
    """

    def __init__(self) -> None:
        self._times: dict[bytes, float] = {}
        # This returns when the kernel last delivered an announcement with this key, or None.
        self.read_kernel_time: Callable[[bytes], float | None] = lambda key: None

    def record(self, frame: bytes, now: float) -> None:
        self._times.pop(frame[:KEY_BYTES], None)
        self._times[frame[:KEY_BYTES]] = now
        while len(self._times) > _MAX_ENTRIES or now - next(iter(self._times.values())) >= REFLECTION_WINDOW_S:
            del self._times[next(iter(self._times))]

    def is_reflection(self, frame: bytes, now: float) -> bool:
        """Return whether an announcement from the local bridge equals one that was just delivered to it."""
        times = self._times.get(frame[:KEY_BYTES]), self.read_kernel_time(frame[:KEY_BYTES])
        return any(time is not None and now - time < REFLECTION_WINDOW_S for time in times)
