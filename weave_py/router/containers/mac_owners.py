"""Finds the hosts that have a MAC address, from the mesh's bindings. Times are seconds of a monotonic clock."""

from collections.abc import Iterable, Mapping
from functools import lru_cache

from mesh.base.names import PeerName

_FDB_MEMORY_S = 330.0  # a bridge remembers a MAC address for 300 s after its last frame
_MAX_WITHDRAWN = 1 << 16


@lru_cache(4096)
def _share_counts(*counts: tuple[PeerName, int]) -> Mapping[PeerName, int]:
    """Return a shared dict. Nearly all MAC addresses have the same counts, and a dict for each would take megabytes."""
    return {host: count for host, count in counts if count}


class MacOwners:
    """An index of bindings by MAC address. One thread changes it; others may look up hosts and withdrawals."""

    def __init__(self) -> None:
        self._bindings: dict[bytes, tuple[tuple[PeerName, bytes], ...]] = {}
        # For each MAC address, the number of IP addresses that each host has bound to it.
        self._hosts: dict[bytes, Mapping[PeerName, int]] = {}
        # When each MAC address's last binding was withdrawn, and by which host; the oldest first.
        self._withdrawn: dict[bytes, tuple[float, PeerName]] = {}
        self._local_duplicates: frozenset[bytes] = frozenset()
        # Since when each MAC address has been a duplicate.
        self._duplicates: dict[bytes, float] = {}

    def update(self, address: bytes, bindings: Iterable[tuple[PeerName, bytes]], now: float) -> None:
        """Replace the (host, MAC address) pairs of an IP address."""
        new, old = tuple(bindings), self._bindings.pop(address, ())
        if new:
            self._bindings[address] = new
        for change, pairs in ((1, new), (-1, old)):
            for host, mac in pairs:
                counts = dict(self._hosts.get(mac, {}))
                counts[host] = counts.get(host, 0) + change
                self._hosts[mac] = _share_counts(*counts.items())
        for mac, host in {mac: host for host, mac in (*new, *old)}.items():
            self._withdrawn.pop(mac, None)
            if not self._hosts[mac]:
                del self._hosts[mac]
                self._record_withdrawal(mac, host, now)
            self._check_duplicate(mac, now)

    def set_local_duplicates(self, macs: Iterable[bytes], now: float) -> None:
        """Replace the MAC addresses that several interfaces of this host have."""
        previous, self._local_duplicates = self._local_duplicates, frozenset(macs)
        for mac in previous ^ self._local_duplicates:
            self._check_duplicate(mac, now)

    def find_hosts(self, mac: bytes) -> list[PeerName]:
        """Return the hosts that advertise a MAC address."""
        return sorted(self._hosts.get(mac, ()))

    def was_withdrawn(self, mac: bytes, now: float) -> bool:
        """Return whether a MAC address was withdrawn so recently that it may still be in a bridge's FDB."""
        return self.find_last_host(mac, now) is not None

    def find_last_host(self, mac: bytes, now: float) -> PeerName | None:
        """Return the host that had a MAC address that `was_withdrawn`; None for any other address."""
        withdrawal = self._withdrawn.get(mac)
        return withdrawal[1] if withdrawal is not None and now - withdrawal[0] < _FDB_MEMORY_S else None

    def list_duplicates(self, before: float) -> list[bytes]:
        """Return the MAC addresses that several interfaces have had since this time or longer."""
        return [mac for mac, since in self._duplicates.items() if since <= before]

    def _check_duplicate(self, mac: bytes, now: float) -> None:
        if len(self._hosts.get(mac, ())) > 1 or mac in self._local_duplicates:
            self._duplicates.setdefault(mac, now)
        else:
            self._duplicates.pop(mac, None)

    def _record_withdrawal(self, mac: bytes, host: PeerName, now: float) -> None:
        self._withdrawn[mac] = now, host
        while len(self._withdrawn) > _MAX_WITHDRAWN or not self.was_withdrawn(next(iter(self._withdrawn)), now):
            del self._withdrawn[next(iter(self._withdrawn))]
