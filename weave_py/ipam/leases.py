"""The holder of each address. Changes can be undone until they are durable."""

from collections.abc import Mapping

from weave_py.ipam.interfaces import Address, Cidr, Owned


class Leases:
    """Identifiers with their addresses, in the order of their first address. An address has one holder."""

    def __init__(self, owned: Mapping[str, Owned]) -> None:
        self._owned = dict(owned)
        self._by_address = {cidr.addr: ident for ident, each in owned.items() for cidr in each.cidrs}
        self._unsaved: set[str] = set()
        # The journal's entry for each identifier that changed since the last commit.
        self._saved: dict[str, Owned | None] = {}

    @property
    def owned(self) -> Mapping[str, Owned]:
        return self._owned

    def holder(self, address: Address) -> str | None:
        return self._by_address.get(address)

    def of(self, ident: str) -> tuple[Cidr, ...]:
        """The addresses of an identifier; none if it is unknown."""
        each = self._owned.get(ident)
        return () if each is None else each.cidrs

    def is_container(self, ident: str) -> bool:
        each = self._owned.get(ident)
        return each is not None and each.is_container

    def add(self, ident: str, cidr: Cidr, *, is_container: bool) -> None:
        """Give a free address to an identifier. `is_container` stays true once it was."""
        self._set(ident, Owned(is_container or self.is_container(ident), (*self.of(ident), cidr)))
        self._by_address[cidr.addr] = ident

    def mark_container(self, ident: str) -> None:
        if not self.is_container(ident):
            self._set(ident, Owned(True, self.of(ident)))

    def remove(self, ident: str, address: Address) -> bool:
        """Take an address from its holder; False if `ident` does not hold it."""
        if self._by_address.get(address) != ident:
            return False
        del self._by_address[address]
        left = tuple(cidr for cidr in self.of(ident) if cidr.addr != address)
        self._set(ident, Owned(self.is_container(ident), left) if left else None)
        return True

    def drop(self, ident: str) -> tuple[Cidr, ...]:
        """Take all addresses from an identifier."""
        held = self.of(ident)
        for cidr in held:
            del self._by_address[cidr.addr]
        if held:
            self._set(ident, None)
        return held

    # --- synchronisation with the journal ---

    def released(self) -> frozenset[Address]:
        """The addresses that have left the holder that the journal has for them."""
        stored = ((ident, cidr.addr) for ident, each in self._saved.items() if each is not None for cidr in each.cidrs)
        return frozenset(address for ident, address in stored if self.holder(address) != ident)

    def unsaved(self) -> dict[str, Owned | None]:
        """The changes since the last call."""
        changed = {ident: self._owned.get(ident) for ident in self._unsaved}
        self._unsaved.clear()
        return changed

    def saved(self, written: Mapping[str, Owned | None]) -> None:
        """The journal has stored these changes."""
        for ident, each in written.items():
            if ident in self._unsaved:
                self._saved[ident] = each
            else:
                self._saved.pop(ident, None)

    def restore(self) -> set[str]:
        """Go back to the journal's state. Returns the identifiers that had changed."""
        for ident, each in self._saved.items():
            if each is None:
                self._owned.pop(ident, None)
            else:
                self._owned[ident] = each
        self._by_address = {cidr.addr: ident for ident, each in self._owned.items() for cidr in each.cidrs}
        changed = set(self._saved)
        self._unsaved.clear()
        self._saved.clear()
        return changed

    def _set(self, ident: str, each: Owned | None) -> None:
        self._saved.setdefault(ident, self._owned.get(ident))
        self._unsaved.add(ident)
        if each is None:
            del self._owned[ident]
        else:
            self._owned[ident] = each
