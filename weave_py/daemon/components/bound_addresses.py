"""Tells the allocator which free addresses containers are using, according to the bindings of the mesh.

A floating address has no lease for a while after it has appeared, and after its first holder's lease has ended.
A binding outlasts a detached container by a moment. So one of this host counts only if its port has another address
with a lease: a container that has lost all its leases is on its way out, and its address can be used again at once.
"""

from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, ip_address
from typing import Protocol

from mesh.overlay.bindings import BindingTable
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Address
from weave_py.ipam.service import Ipam


class _Bindings(Protocol):
    """The part of `weave_py.daemon.components.bindings.Bindings` that is used here."""

    table: BindingTable
    ports: dict[bytes, int]
    observers: list[Callable[[bytes], None]]


class BoundAddresses:
    """Connects the allocator to the bindings."""

    def __init__(self, ipam: Ipam, families: Callable[[], Families], bindings: _Bindings) -> None:
        self._ipam = ipam
        self._families = families
        self._bindings = bindings
        ipam.is_bound = self._is_bound
        bindings.observers.append(self._on_binding_changed)

    def _is_bound(self, address: Address, requester: str | None) -> bool:
        table, ports, prefix = self._bindings.table, self._bindings.ports, self._families().prefix
        forms = [address.packed]
        if prefix is not None and isinstance(address, IPv4Address):
            forms.append((prefix.network_address + int(address)).packed)
        if any(host != table.ourself for packed in forms for host in table.claims(packed)):
            return True
        # Port 0 is the bridge, which is no container.
        return any(self._list_holders(ports, ports[packed]) - {requester} for packed in forms if ports.get(packed))

    def _list_holders(self, ports: Mapping[bytes, int], port: int) -> set[str]:
        """Return the identifiers that hold the leases of a port's addresses."""
        families = self._families()
        addresses = (families.ring_address(ip_address(packed)) for packed, index in ports.items() if index == port)
        return {holder for holder in map(self._ipam.find_holder, addresses) if holder is not None}

    def _on_binding_changed(self, packed: bytes) -> None:
        if self._ipam.has_pending_allocations and not self._bindings.table.claims(packed):
            address = self._families().ring_address(ip_address(packed))
            if self._ipam.universe.contains(address) and self._ipam.is_free(int(address)):
                self._ipam.retry_pending()
