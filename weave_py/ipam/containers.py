"""Delays the release of a container's addresses after it ended, since the container may be restarted."""

from collections.abc import Iterable, Mapping

from weave_py.ipam.interfaces import Address
from weave_py.ipam.leases import Leases
from weave_py.ipam.timing import TIMING


class DeadContainers:
    """Tracks when containers ended, in seconds of a monotonic clock."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._died_at: dict[str, float] = {}

    def mark_dead(self, ident: str, now: float) -> None:
        if self._leases.is_container(ident):
            self._died_at[ident] = now

    def mark_alive(self, ident: str) -> None:
        """Cancel the release, since the container runs or has made a request."""
        self._died_at.pop(ident, None)

    def is_dead(self, ident: str) -> bool:
        return ident in self._died_at

    def pop_expired(self, now: float) -> list[str]:
        """Remove and return the containers whose delay has passed."""
        expired_idents = [ident for ident, died_at in self._died_at.items() if now - died_at > TIMING.release_delay_s]
        for ident in expired_idents:
            del self._died_at[ident]
        return expired_idents

    def reconcile(self, live: Mapping[str, Iterable[Address]], now: float) -> list[str]:
        """The holders that do not exist on this host. Containers among them are treated as ended now.

        A holder may also be an identifier that belongs to no container; such a holder is only reported.
        """
        missing = self.confirm_holders(live)
        for ident in filter(self._leases.is_container, missing):
            self._died_at.setdefault(ident, now)
        return missing

    def confirm_holders(self, live: Mapping[str, Iterable[Address]]) -> list[str]:
        """Cancel the release for the holders that a scan has found, and return the others."""
        in_use = {address for addresses in live.values() for address in addresses}
        missing = []
        for ident, lease in self._leases.owned.items():
            if ident in live:
                self.mark_alive(ident)
                continue
            if ident.startswith("weave:") or any(str(cidr.addr) == ident for cidr in lease.cidrs):
                continue
            if any(cidr.addr in in_use for cidr in lease.cidrs):
                # The address is in use under another identifier, such as a Docker endpoint's, perhaps after a restart.
                self.mark_alive(ident)
                continue
            missing.append(ident)
        return missing
