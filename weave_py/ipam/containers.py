"""Delays the release of a container's addresses after it ended, since the container may be restarted."""

from collections.abc import Iterable, Mapping

from weave_py.ipam.interfaces import Address
from weave_py.ipam.leases import Leases

# The addresses of a container that ended stay reserved this long, since it may be restarted.
RELEASE_DELAY_S = 30.0


class DeadContainers:
    """Tracks when containers ended, in seconds of a monotonic clock."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._died_at: dict[str, float] = {}
        self._missed_scans: dict[str, int] = {}

    def mark_dead(self, ident: str, now: float) -> None:
        if self._leases.is_container(ident):
            self._died_at[ident] = now

    def mark_alive(self, ident: str) -> None:
        """Cancel the release, since the container runs or has made a request."""
        self._died_at.pop(ident, None)
        self._missed_scans.pop(ident, None)

    def is_dead(self, ident: str) -> bool:
        return ident in self._died_at

    def pop_expired(self, now: float) -> list[str]:
        """Remove and return the containers whose delay has passed."""
        expired_idents = [ident for ident, died_at in self._died_at.items() if now - died_at > RELEASE_DELAY_S]
        for ident in expired_idents:
            del self._died_at[ident]
        return expired_idents

    def reconcile(self, live: Mapping[str, Iterable[Address]], now: float) -> list[str]:
        """The holders that do not exist on this host. Containers among them are treated as ended now.

        A holder may also be an identifier that belongs to no container; such a holder is only reported.
        """
        missing = self.confirm_holders(live)
        self._missed_scans = {ident: self._missed_scans.get(ident, 0) + 1 for ident in missing}
        for ident in filter(self._leases.is_container, missing):
            self._died_at.setdefault(ident, now)
        return missing

    def list_orphans(self) -> list[str]:
        """Return the holders that the last two scans have not found.

        An address is allocated before its interface exists, so one scan may miss a container that is starting.
        """
        return [ident for ident, scans in self._missed_scans.items() if scans > 1 and ident in self._leases.owned]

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
