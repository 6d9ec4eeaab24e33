"""The IP-to-MAC bindings of all hosts (`mesh.gossip.replication.ReplicaStore`).

Routers use bindings to detect duplicate addresses, and addresses that have moved. Weave Net 2.8 advertises none.
Addresses are packed, 4 or 16 bytes.
Source: docs/protocol/extensions.md, "Bindings".
"""

from collections.abc import Callable, Collection, Mapping, Set
from itertools import islice
from typing import NamedTuple

from mesh.base.names import PeerName
from mesh.gossip.replication import Update
from mesh.overlay.bindings_wire import MAX_BINDINGS, MAX_PER_HOST, WITHDRAWN, Macs

# The limit for other hosts' bindings, which leaves room for our own.
MAX_REMOTE_BINDINGS = MAX_BINDINGS - MAX_PER_HOST


class Binding(NamedTuple):
    """The MAC address and the host of an IP address."""

    mac: bytes
    host: PeerName


class BindingTable:
    """The bindings of all hosts. `changed(address)` is called after a host has claimed, changed or withdrawn one."""

    def __init__(self, ourself: PeerName, changed: Callable[[bytes], None] = lambda address: None) -> None:
        self.ourself = ourself
        self._changed = changed
        self._hosts: dict[PeerName, dict[bytes, bytes]] = {}
        self._claims: dict[bytes, tuple[PeerName, ...]] = {}
        self._claimed = 0
        self._ignored: Set[PeerName] = frozenset()
        # The hosts of which a binding has exceeded a limit, since their last full state.
        self.truncated: set[PeerName] = set()

    def __len__(self) -> int:
        """The number of addresses that hosts claim."""
        return len(self._claims)

    @property
    def hosts(self) -> Collection[PeerName]:
        """The hosts whose bindings are known, even if they have withdrawn all."""
        return self._hosts.keys()

    def claims(self, address: bytes) -> tuple[PeerName, ...]:
        """Return the hosts that claim an address."""
        hosts = self._claims.get(address, ())
        return tuple(host for host in hosts if host not in self._ignored) if self._ignored else hosts

    def ignore_hosts(self, hosts: Set[PeerName]) -> None:
        """Let the bindings of these hosts, and of no others, count as no claims. They are still replicated."""
        changed, self._ignored = self._ignored ^ hosts, hosts
        for address in {address for host in changed for address in self.full_state(host)}:
            self._changed(address)

    def get(self, address: bytes) -> Binding | None:
        """Return the binding of an address if exactly one host claims it."""
        hosts = self.claims(address)
        return Binding(self._hosts[hosts[0]][address], hosts[0]) if len(hosts) == 1 else None

    def own(self) -> Macs:
        """Return the MAC addresses of this host, by IP address."""
        return self.full_state(self.ourself)

    def set_own(self, macs: Macs) -> Macs:
        """Replace this host's bindings. Return the changes, which the caller publishes if there are any."""
        changes = _diff_bindings(self.own(), dict(islice(macs.items(), MAX_PER_HOST)))
        self._apply_changes(self.ourself, changes)
        (self.truncated.add if len(macs) > MAX_PER_HOST else self.truncated.discard)(self.ourself)
        return changes

    # --- the store ---

    def apply(self, update: Update[Macs]) -> None:
        host = update.version.origin
        if not update.base:
            self.truncated.discard(host)
        self._apply_changes(
            host, update.content if update.base else _diff_bindings(self.full_state(host), update.content)
        )

    def full_state(self, origin: PeerName) -> Macs:
        return self._hosts.get(origin, {})

    def empty_update(self) -> Macs:
        return {}

    def drop(self, origin: PeerName) -> None:
        self._apply_changes(origin, _diff_bindings(self.full_state(origin), {}))
        del self._hosts[origin]
        self.truncated.discard(origin)

    def _apply_changes(self, host: PeerName, changes: Macs) -> None:
        macs = self._hosts.setdefault(host, {})
        for address, mac in changes.items():
            if macs.get(address, WITHDRAWN) == mac:
                continue
            if mac == WITHDRAWN:
                del macs[address]
                self._claimed -= 1
                claims = self._claims.pop(address)
                position = claims.index(host)
                if others := claims[:position] + claims[position + 1 :]:
                    self._claims[address] = others
            elif address in macs:
                macs[address] = mac
            elif host == self.ourself or (len(macs) < MAX_PER_HOST and self._claimed < MAX_REMOTE_BINDINGS):
                macs[address] = mac
                self._claims[address] = (*self._claims.get(address, ()), host)
                self._claimed += 1
            else:
                self.truncated.add(host)
                continue
            if host not in self._ignored:
                self._changed(address)


def _diff_bindings(old: Mapping[bytes, bytes], new: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the changes from `old` to `new`. Withdrawals come first, since they make room."""
    withdrawn = {address: WITHDRAWN for address in old if address not in new}
    return withdrawn | {address: mac for address, mac in new.items() if old.get(address) != mac}
