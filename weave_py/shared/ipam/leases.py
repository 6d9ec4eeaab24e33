"""The leases, which record the holder of each address. Changes can be rolled back until they are durable."""

from collections.abc import Mapping

from weave_py.shared.ipam.interfaces import Address, Cidr, Lease


class Leases:
    """The addresses of each identifier, in the order of their first lease. An address has one holder."""

    def __init__(self, owned: Mapping[str, Lease]) -> None:
        self.owned = dict(owned)
        self._by_address = {cidr.addr: ident for ident, lease in owned.items() for cidr in lease.cidrs}
        self._unsaved: set[str] = set()
        # The journal's entry for each identifier that changed since the last commit.
        self._saved: dict[str, Lease | None] = {}
        # The new holder of each address whose transfer the journal lacks.
        self._transferred: dict[Address, str] = {}

    def holder(self, address: Address) -> str | None:
        return self._by_address.get(address)

    def get(self, ident: str) -> tuple[Cidr, ...]:
        """The addresses of an identifier; none if it is unknown."""
        lease = self.owned.get(ident)
        return () if lease is None else lease.cidrs

    def is_container(self, ident: str) -> bool:
        lease = self.owned.get(ident)
        return lease is not None and lease.is_container

    def add(self, ident: str, cidr: Cidr, *, is_container: bool) -> None:
        """Lease a free address to an identifier. This never clears `is_container`."""
        self._set_lease(ident, Lease(is_container or self.is_container(ident), (*self.get(ident), cidr)))
        self._by_address[cidr.addr] = ident

    def mark_container(self, ident: str) -> None:
        if not self.is_container(ident):
            self._set_lease(ident, Lease(True, self.get(ident)))

    def remove(self, ident: str, address: Address) -> bool:
        """Take an address from its holder; False if `ident` does not hold it."""
        if self._by_address.get(address) != ident:
            return False
        del self._by_address[address]
        remaining = tuple(cidr for cidr in self.get(ident) if cidr.addr != address)
        self._set_lease(ident, Lease(self.is_container(ident), remaining) if remaining else None)
        return True

    def transfer(self, ident: str, cidr: Cidr, *, is_container: bool) -> None:
        """Move a leased address to the identifier that uses it. That does not count as a release."""
        self.remove(self._by_address[cidr.addr], cidr.addr)
        self.add(ident, cidr, is_container=is_container)
        self._transferred[cidr.addr] = ident

    def drop(self, ident: str) -> tuple[Cidr, ...]:
        """Take all addresses from an identifier."""
        cidrs = self.get(ident)
        for cidr in cidrs:
            del self._by_address[cidr.addr]
        if cidrs:
            self._set_lease(ident, None)
        return cidrs

    # --- synchronisation with the journal ---

    def is_stored(self, ident: str, address: Address) -> bool:
        """Whether the journal gives an address to an identifier."""
        lease = self._saved.get(ident, self.owned.get(ident))
        return lease is not None and any(cidr.addr == address for cidr in lease.cidrs)

    def released(self) -> frozenset[Address]:
        """The addresses that have left the holder that the journal has for them."""
        stored = (
            (ident, cidr.addr) for ident, lease in self._saved.items() if lease is not None for cidr in lease.cidrs
        )
        return frozenset(ip for ident, ip in stored if self.holder(ip) != self._transferred.get(ip, ident))

    def take_unsaved(self) -> dict[str, Lease | None]:
        """Take the changes since the last call."""
        changed = {ident: self.owned.get(ident) for ident in self._unsaved}
        self._unsaved.clear()
        return changed

    def saved(self, written: Mapping[str, Lease | None]) -> None:
        """Mark these changes as stored by the journal."""
        for ident, lease in written.items():
            if ident in self._unsaved:
                self._saved[ident] = lease
            else:
                self._saved.pop(ident, None)
        self._transferred = {address: ident for address, ident in self._transferred.items() if ident in self._saved}

    def restore(self) -> set[str]:
        """Return to the journal's state. Returns the identifiers that had changed."""
        for ident, lease in self._saved.items():
            if lease is None:
                self.owned.pop(ident, None)
            else:
                self.owned[ident] = lease
        self._by_address = {cidr.addr: ident for ident, lease in self.owned.items() for cidr in lease.cidrs}
        changed = set(self._saved)
        self._unsaved.clear()
        self._saved.clear()
        self._transferred.clear()
        return changed

    def _set_lease(self, ident: str, lease: Lease | None) -> None:
        self._saved.setdefault(ident, self.owned.get(ident))
        self._unsaved.add(ident)
        if lease is None:
            del self.owned[ident]
        else:
            self.owned[ident] = lease
