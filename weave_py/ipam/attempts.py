"""Tries an operation on the ledger: the result is its answer, or what is missing.

An attempt changes only the ledger. The allocator obtains what is missing from other peers, then tries again.
"""

from enum import Enum, auto
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.ipam.containers import Containers
from weave_py.ipam.interfaces import Cidr, IpamError
from weave_py.ipam.ledger import ANONYMOUS, Ledger
from weave_py.ipam.operations import Allocate, Claim, Prime
from weave_py.ipam.ranges import Subnet


class Lack(Enum):
    """What is missing: a ring, free addresses in the subnet, or an address that a peer owns."""

    RING = auto()
    SPACE = auto()
    ADDRESS = auto()


class Over(NamedTuple):
    """The operation is answered: with an address (`Allocate` only), or with an error."""

    value: Cidr | None = None
    error: IpamError | None = None


Outcome = Over | Lack


class Attempts:
    """Tries operations on this peer's ledger."""

    def __init__(self, ourself: PeerName, universe: Subnet, ledger: Ledger, containers: Containers) -> None:
        self._ourself = ourself
        self._universe = universe
        self._ledger = ledger
        self._containers = containers

    def at(self, operation: Prime | Claim | Allocate) -> Outcome:
        """Try an operation now."""
        if isinstance(operation, Allocate):
            return self._allocate(operation)
        if isinstance(operation, Claim):
            return self._claim(operation)
        return Over() if self._ledger.ring else Lack.RING

    def _allocate(self, operation: Allocate) -> Outcome:
        ident, subnet, ledger = operation.ident, operation.subnet, self._ledger
        for cidr in ledger.leases.of(ident):
            if subnet.holds(cidr.addr):
                self._containers.lives(ident)
                return Over(Cidr(cidr.addr, subnet.prefix_len))
        if not subnet.overlaps(self._universe):
            return Over(error=IpamError(f"range {subnet} out of bounds: {self._universe}"))
        if not ledger.ring:
            return Lack.RING
        taken = ledger.take(ident, subnet, is_container=operation.is_container)
        if taken is None:
            return Lack.SPACE
        self._containers.lives(ident)
        return Over(taken)

    def _claim(self, operation: Claim) -> Outcome:
        ident, cidr, ledger = operation.ident, operation.cidr, self._ledger
        inside = self._universe.holds(cidr.addr)
        holder = ledger.leases.holder(cidr.addr)
        if holder is not None:
            return Over(error=self._claim_held(operation, holder, inside))
        if inside:
            if not ledger.ring:
                return Lack.RING
            number = int(cidr.addr)
            if ledger.ring.owner(number) != self._ourself:
                return Lack.ADDRESS
            if not ledger.space.claim(number, withheld=operation.found):
                return Over(error=IpamError(f"address {cidr} is disputed: 'weave report' says by whom and what to do"))
            self._containers.lives(ident)
        ledger.record(ident, cidr, is_container=operation.is_container)
        return Over()

    def _claim_held(self, operation: Claim, holder: str, inside: bool) -> IpamError | None:
        """The address has a holder. It may be the same one or an anonymous one; another one is an error."""
        ident, cidr = operation.ident, operation.cidr
        if ident == holder:
            self._containers.lives(ident)
            if operation.is_container:
                self._ledger.leases.mark_container(ident)
        elif ident != ANONYMOUS:
            if inside:
                by = "already in use" if holder == str(cidr.addr) else f"is already owned by {holder}"
                return IpamError(f"address {cidr} {by}")
            if not self._containers.is_dead(holder):
                return IpamError(f"address {cidr} already in use by {holder}")
            self._ledger.release(holder, cidr.addr)
            self._ledger.record(ident, cidr, is_container=operation.is_container)
        return None
