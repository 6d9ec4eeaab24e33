"""Which IP address belongs to which MAC address on which host, so that ARP and neighbour discovery stay at home.

Each host speaks for its own containers only, and numbers its changes. An address that several hosts claim has no
binding, nor has one behind a host that tells nothing, such as one with Weave Net 2.8: questions for it cross the
network. Addresses are packed, 4 or 16 octets. Source: docs/protocol/extensions.md, "Bindings"; RFC 9161.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

from mesh.names import PeerName
from overlay.bindings_wire import WITHDRAWN, Update, Version

# Further addresses get no binding. The second limit is that of the kernel's map, and applies to other hosts.
MAX_PER_HOST, MAX_IN_ALL = 4096, 65536 - 4096
_MASK = (1 << 64) - 1


class Binding(NamedTuple):
    """Where an IP address is."""

    mac: bytes
    host: PeerName


@dataclass(slots=True)
class _Host:
    version: Version
    macs: dict[bytes, bytes] = field(default_factory=dict)


class BindingTable:
    """The bindings of all hosts. `changed(address, binding)` is called after each change, with None for no binding.

    `uid_of(host)`: the UID of a router's present run; None if the host is not in the mesh.
    """

    def __init__(
        self,
        ourself: PeerName,
        uid_of: Callable[[PeerName], int | None],
        changed: Callable[[bytes, Binding | None], None],
    ) -> None:
        self.ourself = ourself
        self._uid_of = uid_of
        self._changed = changed
        self._hosts: dict[PeerName, _Host] = {}
        self._claims: dict[bytes, tuple[PeerName, ...]] = {}
        self._claimed = 0
        # The sum of the hashes of all versions; 0 while there are none.
        self.digest = 0

    def __len__(self) -> int:
        """The number of addresses that hosts claim."""
        return len(self._claims)

    def get(self, address: bytes) -> Binding | None:
        hosts = self._claims.get(address, ())
        return Binding(self._hosts[hosts[0]].macs[address], hosts[0]) if len(hosts) == 1 else None

    def own(self) -> Mapping[bytes, bytes]:
        """The MAC addresses of this host, by IP address."""
        return self._hosts[self.ourself].macs if self.ourself in self._hosts else {}

    def contested(self) -> dict[bytes, tuple[PeerName, ...]]:
        """The addresses that several hosts claim."""
        return {address: hosts for address, hosts in self._claims.items() if len(hosts) > 1}

    def versions(self) -> list[Version]:
        return [host.version for host in self._hosts.values()]

    def newer_than(self, versions: Iterable[Version]) -> list[Update]:
        """All bindings of the hosts of which somebody with these versions has older ones, or none."""
        theirs = {(host, uid): number for host, uid, number in versions}
        newer = (host for host in self._hosts.values() if host.version.number > theirs.get(host.version[:2], 0))
        return [Update(host.version, 0, host.macs) for host in newer]

    def lacks(self, version: Version) -> bool:
        """Whether this version of another host's present run is newer than ours."""
        name, uid, number = version
        return name != self.ourself and uid == self._uid_of(name) and number > self._number(name, uid)

    def _number(self, name: PeerName, uid: int) -> int:
        known = self._hosts.get(name)
        return known.version.number if known is not None and known.version.uid == uid else 0

    # --- changes ---

    def set_own(self, macs: Mapping[bytes, bytes]) -> Update | None:
        """This host has these bindings now. Returns the change, if there is one."""
        changes = _difference(self.own(), dict(islice(macs.items(), MAX_PER_HOST)))
        if not changes:
            return None
        uid = self._uid_of(self.ourself) or 0
        base = self._number(self.ourself, uid)
        update = Update(Version(self.ourself, uid, base + 1), base, changes)
        self._apply(update.version, changes)
        return update

    def merge(self, update: Update) -> bool:
        """Take another host's update if it is news. Returns False if one before it is missing."""
        if not self.lacks(update.version):
            return True
        name, uid, _ = update.version
        if not update.base:
            known = self._hosts.get(name)
            self._apply(update.version, _difference({} if known is None else known.macs, update.macs))
        elif update.base == self._number(name, uid):
            self._apply(update.version, update.macs)
        else:
            # No answer is better than a wrong one.
            self.forget(name)
            return False
        return True

    def forget(self, name: PeerName) -> None:
        """Forget a host's bindings."""
        if name in self._hosts:
            host = self._hosts[name]
            self._apply(host.version, dict.fromkeys(host.macs, WITHDRAWN))
            self.digest = (self.digest - _hash(host.version)) & _MASK
            del self._hosts[name]

    def expire(self) -> None:
        """Forget what earlier runs of routers told: a new run without containers says nothing that replaces it."""
        for name, uid, _ in self.versions():
            if uid != self._uid_of(name):
                self.forget(name)

    def _apply(self, version: Version, changes: Mapping[bytes, bytes]) -> None:
        name = version.host
        if name in self._hosts:
            self.digest -= _hash(self._hosts[name].version)
        host = self._hosts.setdefault(name, _Host(version))
        host.version = version
        self.digest = (self.digest + _hash(version)) & _MASK
        for address, mac in changes.items():
            before = self.get(address)
            if mac == WITHDRAWN:
                self._withdraw(host, address)
            else:
                self._claim(host, address, mac)
            if (after := self.get(address)) != before:
                self._changed(address, after)

    def _claim(self, host: _Host, address: bytes, mac: bytes) -> None:
        name = host.version.host
        if address not in host.macs:
            if name != self.ourself and (len(host.macs) >= MAX_PER_HOST or self._claimed >= MAX_IN_ALL):
                return
            self._claims[address] = (*self._claims.get(address, ()), name)
            self._claimed += 1
        host.macs[address] = mac

    def _withdraw(self, host: _Host, address: bytes) -> None:
        if host.macs.pop(address, None) is not None:
            self._claimed -= 1
            if others := tuple(name for name in self._claims.pop(address) if name != host.version.host):
                self._claims[address] = others


def _difference(old: Mapping[bytes, bytes], new: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """The changes from `old` to `new`. Withdrawals come first: they make room."""
    gone = {address: WITHDRAWN for address in old if address not in new}
    return gone | {address: mac for address, mac in new.items() if old.get(address) != mac}


def _hash(version: Version) -> int:
    return int.from_bytes(blake2b(version.pack(), digest_size=8).digest(), "big")
