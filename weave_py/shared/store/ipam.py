"""Stores the IPAM ring and the owners of addresses (`weave_py.shared.ipam.interfaces.Journal`).

Each change is one transaction, so the ring, the owners and the DNS names of their addresses always match.
"""

import struct
from collections.abc import Callable, Iterable

from weave_py.shared.ipam.interfaces import (
    REMEMBERED_RELEASES,
    Address,
    Cidr,
    IpamError,
    JournalChange,
    JournalError,
    Lease,
    StoredState,
)
from weave_py.shared.store.schema import OwnedCidrs
from weave_py.shared.store.store import Store, StoreError

_IPV4 = struct.Struct(">I")


class IpamJournal:
    """The journal of address allocation. Both methods raise JournalError.

    `with_derived` returns addresses as text, together with the IPv6 addresses that are derived from them.
    """

    def __init__(
        self, store: Store, with_derived: Callable[[Iterable[Address]], Iterable[str]] = lambda batch: map(str, batch)
    ) -> None:
        self._with_derived = with_derived
        self._store = store

    def load(self) -> StoredState | None:
        """The last committed state; None if there is none."""
        try:
            ring, allocations = self._store.ring(), self._store.owned()
            releases = self._store.last_releases()
        except StoreError as error:
            raise JournalError(str(error)) from error
        if ring is None and not allocations:
            return None
        try:
            owned = {
                ident: Lease(allocation.is_container, tuple(Cidr.parse(cidr) for cidr in allocation.cidrs))
                for ident, allocation in allocations.items()
            }
        except IpamError as error:
            raise JournalError(f"unable to read {self._store.path}: {error}") from error
        return StoredState(ring, owned, tuple(number for (number,) in _IPV4.iter_unpack(releases)))

    def commit(self, change: JournalChange) -> None:
        """Store a change, all or nothing; it is durable on return."""
        allocations = {
            ident: None if owned is None else OwnedCidrs(owned.is_container, tuple(map(str, owned.cidrs)))
            for ident, owned in change.owned.items()
        }
        released = self._with_derived(change.released)
        packed = b"".join(sorted(address.packed for address in change.released if address.version == 4))
        try:
            allocations |= dict.fromkeys(self._select_foreign(change))
            releases = (self._store.last_releases() + packed)[-REMEMBERED_RELEASES * _IPV4.size :] if packed else None
            self._store.commit_addresses(
                change.ring, allocations, rejoins=change.rejoins, released=released, last_releases=releases
            )
        except StoreError as error:
            raise JournalError(str(error)) from error

    def _select_foreign(self, change: JournalChange) -> set[str]:
        """Return the holders of other programs' addresses on the bridge. Raises StoreError.

        Each start claims these again, so they are not stored.
        """
        leases = ((ident, lease.cidrs) for ident, lease in change.owned.items() if lease is not None)
        anonymous = {ident for ident, cidrs in leases if [str(cidr.addr) for cidr in cidrs] == [ident]}
        return anonymous and anonymous.intersection(self._store.endpoints.map_adopted().values())
