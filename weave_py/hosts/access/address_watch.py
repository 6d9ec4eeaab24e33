"""Follows the bindings and DNS records of the mesh, and keeps the owner of each address.

The owners are stored for the next router, which would else end allowed connections until all hosts have reported.
"""

import json
import time
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address

from mesh.base.names import PeerName, peer_name_to_bytes
from mesh.gossip.incarnations import Incarnations
from weave_py.hosts.access.addresses import Owner, choose_owner, decode_owner
from weave_py.router.daemon.core import Core
from weave_py.shared.runtime.timing import TIMING


class AddressWatch:
    """The owners of the mesh's addresses. `wake` requests a call of `update`, after a delay in seconds."""

    def __init__(self, core: Core, incarnations: Incarnations, wake: Callable[[float], None]) -> None:
        self._core, self._incarnations, self._wake = core, incarnations, wake
        self._table, self._ourself = core.bindings.table, core.router.ourself
        self.owners: dict[bytes, Owner] = {}
        self._stale = {address for host in self._table.hosts for address in self._table.full_state(host)}
        self._guests: Mapping[PeerName, Collection[str]] = {}
        self._guest_addresses: dict[bytes, PeerName] = {}
        # The monotonic time at which each new router is settled, and then its incarnation.
        self._settles_at = {self._ourself: time.monotonic() + TIMING.bindings_converge}
        self._settled: dict[PeerName, int | None] = {}
        core.bindings.observers.append(self._on_address_changed)
        if core.dns is not None:
            core.dns.observers.append(self._on_address_changed)
        incarnations.subscribe("access", self)

    def restore(self, text: str) -> None:
        self.owners = {bytes.fromhex(key): decode_owner(owner) for key, owner in json.loads(text or "{}").items()}

    def forget_owners(self) -> None:
        """Forget the restored owners. After a boot they may be outdated, and no connection depends on them."""
        self.owners.clear()

    def encode(self) -> str:
        return json.dumps({address.hex(): owner for address, owner in self.owners.items()})

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """Begin the time in which new routers settle (`mesh.gossip.incarnations.Subscriber`)."""
        delay = max(TIMING.bindings_converge, self._incarnations.convergence_time)
        self._settles_at |= dict.fromkeys(appeared, time.monotonic() + delay)
        self._wake(delay)

    def on_heartbeat(self) -> None:
        pass

    def _on_address_changed(self, address: bytes) -> None:
        self._stale.add(address)
        self._wake(0.0)

    def set_guests(self, guests: Mapping[PeerName, Collection[str]]) -> None:
        """Give each guest exactly these addresses, whatever anybody claims."""
        if guests != self._guests:
            self._mark_stale(guests.keys() ^ self._guests.keys())
            self._stale.update(self._guest_addresses)
            self._guests = dict(guests)
            self._guest_addresses = {ip_address(text).packed: peer for peer in guests for text in guests[peer]}
            self._stale.update(self._guest_addresses)

    def update(self) -> dict[bytes, Owner | None]:
        """Update `owners`, and return the changes."""
        self._settle_hosts(time.monotonic())
        stale, self._stale = self._stale, set()
        changes = {each: owner for each in stale if (owner := self._find_owner(each)) != self.owners.get(each)}
        for address, owner in changes.items():
            if owner is None:
                del self.owners[address]
            else:
                self.owners[address] = owner
        return changes

    def _settle_hosts(self, now: float) -> None:
        if due := {host for host, at in self._settles_at.items() if at <= now}:
            self._settles_at = {host: at for host, at in self._settles_at.items() if at > now}
            self._settled |= {host: self._incarnations.incarnation_of(host) for host in due}
            self._mark_stale(due)
        if self._settles_at:
            self._wake(min(self._settles_at.values()) - now)

    def _mark_stale(self, hosts: Collection[PeerName]) -> None:
        self._stale.update(address for address, owner in self.owners.items() if owner.host in hosts)
        self._stale.update(*map(self._table.full_state, hosts))

    def _is_settled(self, host: PeerName) -> bool:
        incarnation = self._incarnations.incarnation_of(host)
        is_present = incarnation is not None and incarnation == self._settled.get(host) and host in self._table.hosts
        return is_present or host in self._guests

    def _find_owner(self, address: bytes) -> Owner | None:
        if ip_address(address).is_link_local:
            return None
        if (guest := self._guest_addresses.get(address)) is not None:
            return Owner(guest)
        claims = {host: describe_claim(self._core, address, host) for host in self._table.claims(address)}
        return choose_owner(self.owners.get(address), claims, self._ourself, self._is_settled)


def describe_claim(core: Core, address: bytes, host: PeerName) -> Owner:
    """Return the interface for which a host advertises an address."""
    # A host's bridge has its peer name as the MAC address.
    if (mac := core.bindings.table.full_state(host)[address]) == peer_name_to_bytes(host):
        return Owner(host)
    # Only a container's own host can name it.
    names = core.dns.list_labels(address, host) if core.dns else ()
    return Owner(host, mac.hex(), names, core.bindings.ports.get(address, 0) if host == core.router.ourself else 0)
