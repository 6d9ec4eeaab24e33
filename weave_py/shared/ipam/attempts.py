"""Tries an operation on the ledger; the outcome is its result, or what is missing.

An attempt changes only the ledger. The allocator obtains what is missing from other peers, then retries.
"""

from enum import Enum, auto
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.shared.ipam.interfaces import Cidr, IpamError
from weave_py.shared.ipam.ledger import ANONYMOUS, Ledger
from weave_py.shared.ipam.operations import Allocate, AwaitRing, Claim
from weave_py.shared.ipam.ranges import Subnet

FROZEN = (
    "this host's state comes from another machine: if this machine replaces that one, run 'weave confirm-move'; "
    "if it is a copy, run 'weave reset'"
)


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

    def __init__(self, ourself: PeerName, universe: Subnet, ledger: Ledger) -> None:
        self._ourself = ourself
        self._universe = universe
        self._ledger = ledger

    def try_operation(self, operation: AwaitRing | Claim | Allocate) -> Outcome:
        if isinstance(operation, Allocate):
            return self._try_allocate(operation)
        if isinstance(operation, Claim):
            return self._try_claim(operation)
        return Missing.RING if self._lacks_ring() else Done()

    def _lacks_ring(self) -> bool:
        return not self._ledger.ring or self._ledger.is_outdated

    def _try_allocate(self, operation: Allocate) -> Outcome:
        ident, subnet, ledger = operation.ident, operation.subnet, self._ledger
        for cidr in ledger.leases.get(ident):
            # A lease of a wider subnet may be this one's network or broadcast address.
            is_usable = cidr.prefix_len >= subnet.prefix_len or subnet.hosts.contains(int(cidr.addr))
            if subnet.contains(cidr.addr) and is_usable and cidr.addr not in operation.ignored:
                return Done(Cidr(cidr.addr, subnet.prefix_len))
        if not subnet.overlaps(self._universe):
            return Done(error=IpamError(f"range {subnet} out of bounds: {self._universe}"))
        if ledger.is_frozen:
            return Done(error=IpamError(FROZEN))
        if self._lacks_ring():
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
            if self._lacks_ring():
                return Missing.RING
            number = int(cidr.addr)
            if ledger.ring.owner(number) != self._ourself:
                return Missing.ADDRESS
            if not ledger.space.claim(number, withheld=operation.in_use):
                return Done(error=IpamError(f"address {cidr} is disputed: 'weave report' says by whom and what to do"))
        ledger.add_lease(ident, cidr, is_container=operation.is_container)
        return Done()

    def _claim_held_address(self, operation: Claim, holder: str, inside: bool) -> IpamError | None:
        """Claim an address that has a holder, which only that holder or an anonymous client may do."""
        ident, cidr = operation.ident, operation.cidr
        if ident == holder:
            if operation.is_container:
                self._ledger.leases.mark_container(ident)
        elif ident != ANONYMOUS:
            if inside:
                detail = "already in use" if holder == str(cidr.addr) else f"is already owned by {holder}"
                return IpamError(f"address {cidr} {detail}")
            return IpamError(f"address {cidr} already in use by {holder}")
        return None
