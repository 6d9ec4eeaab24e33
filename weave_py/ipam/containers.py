"""Frees the addresses of containers that ended, half a minute later, since a container may start again."""

from collections.abc import Iterable, Mapping

from weave_py.ipam.interfaces import Address
from weave_py.ipam.leases import Leases

_RELEASE_DELAY_S = 30.0


class Containers:
    """When containers ended, in seconds of a monotonic clock."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._dead: dict[str, float] = {}

    def died(self, ident: str, now: float) -> None:
        if self._leases.is_container(ident):
            self._dead[ident] = now

    def lives(self, ident: str) -> None:
        """The container runs, or asks for something."""
        self._dead.pop(ident, None)

    def is_dead(self, ident: str) -> bool:
        return ident in self._dead

    def expired(self, now: float) -> list[str]:
        """The containers that ended long ago; they are removed from this list."""
        gone = [ident for ident, died in self._dead.items() if now - died > _RELEASE_DELAY_S]
        for ident in gone:
            del self._dead[ident]
        return gone

    def reconcile(self, live: Mapping[str, Iterable[Address]], now: float) -> list[str]:
        """The holders that do not exist on this host. Containers among them are treated as ended now.

        Holders may also be identifiers that belong to no container, so those are only reported.
        """
        there = {address for addresses in live.values() for address in addresses}
        orphans = []
        for ident, each in self._leases.owned.items():
            if ident in live:
                self.lives(ident)
                continue
            special = ident.startswith("weave:") or any(str(cidr.addr) == ident for cidr in each.cidrs)
            if special:
                continue
            if any(cidr.addr in there for cidr in each.cidrs):
                # In use under another identifier, as Docker's endpoints have: its container may have started again.
                self.lives(ident)
                continue
            orphans.append(ident)
            if each.is_container:
                self._dead.setdefault(ident, now)
        return orphans
