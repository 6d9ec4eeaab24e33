"""Tries an operation on the ledger; the outcome is its result, or what is missing.

An attempt changes only the ledger. The allocator obtains what is missing from other peers, then retries.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.ipam.interfaces import Address, Cidr, IpamError
from weave_py.ipam.leases import Leases
from weave_py.ipam.ledger import ANONYMOUS, Ledger
from weave_py.ipam.operations import Allocate, AwaitRing, Claim
from weave_py.ipam.ranges import Subnet

# The addresses of a container that ended stay reserved this long, since it may be restarted.
RELEASE_DELAY_S = 30.0
FROZEN = (
    "this host's state comes from another machine: if this machine replaces that one, run 'weave confirm-move'; "
    "if it is a copy, run 'weave reset'"
)


class DeadContainers:
    """Delays the release of a container's addresses after it ended, since the container may be restarted.

    Times are seconds of a monotonic clock.
    """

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


class Missing(Enum):
    """What an operation lacks: a ring, the mesh's bindings, a free address, or an address that a peer owns."""

    RING = auto()
    BINDINGS = auto()
    SPACE = auto()
    ADDRESS = auto()


class Done(NamedTuple):
    """The result of a completed operation: an address (`Allocate` only), or an error."""

    value: Cidr | None = None
    error: IpamError | None = None


Outcome = Done | Missing


class Attempts:
    """Tries operations on this peer's ledger."""

    def __init__(self, ourself: PeerName, universe: Subnet, ledger: Ledger, containers: DeadContainers) -> None:
        self._ourself = ourself
        self._universe = universe
        self._ledger = ledger
        self._containers = containers

    def try_operation(self, operation: AwaitRing | Claim | Allocate) -> Outcome:
        if isinstance(operation, Allocate):
            return self._try_allocate(operation)
        if isinstance(operation, Claim):
            return self._try_claim(operation)
        return Done() if self._ledger.ring else Missing.RING

    def _try_allocate(self, operation: Allocate) -> Outcome:
        ident, subnet, ledger = operation.ident, operation.subnet, self._ledger
        for cidr in ledger.leases.get(ident):
            # A lease of a wider subnet may be this one's network or broadcast address.
            is_usable = cidr.prefix_len >= subnet.prefix_len or subnet.hosts.contains(int(cidr.addr))
            if subnet.contains(cidr.addr) and is_usable and cidr.addr not in operation.ignored:
                self._containers.mark_alive(ident)
                return Done(Cidr(cidr.addr, subnet.prefix_len))
        if not subnet.overlaps(self._universe):
            return Done(error=IpamError(f"range {subnet} out of bounds: {self._universe}"))
        if ledger.is_frozen:
            return Done(error=IpamError(FROZEN))
        if not ledger.ring:
            return Missing.RING
        if ledger.awaits_bindings:
            return Missing.BINDINGS
        allocated = ledger.allocate(
            ident,
            subnet,
            is_container=operation.is_container,
            avoid=operation.avoid,
            longest_free=operation.longest_free,
        )
        if allocated is None:
            return Missing.SPACE
        self._containers.mark_alive(ident)
        return Done(allocated)

    def _try_claim(self, operation: Claim) -> Outcome:
        ident, cidr, ledger = operation.ident, operation.cidr, self._ledger
        inside = self._universe.contains(cidr.addr)
        holder = ledger.leases.holder(cidr.addr)
        if holder is not None:
            return Done(error=self._claim_held_address(operation, holder, inside))
        if inside:
            if ledger.is_frozen and not operation.in_use:
                return Done(error=IpamError(FROZEN))
            if not ledger.ring:
                return Missing.RING
            number = int(cidr.addr)
            if ledger.ring.owner(number) != self._ourself:
                return Missing.ADDRESS
            if not ledger.space.claim(number, withheld=operation.in_use):
                return Done(error=IpamError(f"address {cidr} is disputed: 'weave report' says by whom and what to do"))
            self._containers.mark_alive(ident)
        ledger.add_lease(ident, cidr, is_container=operation.is_container)
        return Done()

    def _claim_held_address(self, operation: Claim, holder: str, inside: bool) -> IpamError | None:
        """Claim an address that has a holder, which only that holder or an anonymous client may do."""
        ident, cidr = operation.ident, operation.cidr
        if ident == holder:
            self._containers.mark_alive(ident)
            if operation.is_container:
                self._ledger.leases.mark_container(ident)
        elif ident != ANONYMOUS:
            if inside:
                detail = "already in use" if holder == str(cidr.addr) else f"is already owned by {holder}"
                return IpamError(f"address {cidr} {detail}")
            if not self._containers.is_dead(holder):
                return IpamError(f"address {cidr} already in use by {holder}")
            self._ledger.release(holder, cidr.addr)
            self._ledger.add_lease(ident, cidr, is_container=operation.is_container)
        return None
