"""The operations of the allocator, and the effects that its caller carries out.

Each operation gets one `Completion`, at once or much later. Effects are carried out in order, after the changes that
caused them are durable.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.shared.ipam.interfaces import Address, Cidr, IpamError
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.wire import MessageKind


class AwaitRing:
    """Wait until there is a ring."""

    def cancel_message(self) -> str:
        return "Waiting for the ring cancelled"


@dataclass(slots=True, eq=False, repr=False)
class Claim:
    """Lease a specific address."""

    ident: str
    cidr: Cidr
    is_container: bool = False
    lenient: bool = False  # if its owner is unreachable, report success and keep trying
    in_use: bool = False  # the address is already in use on this host
    evicts: str | None = None  # a stale holder that loses it
    answered: bool = False
    attempts: int = 0  # how often the owner was unreachable
    asked: PeerName | None = None  # the peer that got a request since the last tick

    def cancel_message(self) -> str:
        return f"Claim request for {self.ident} cancelled"


@dataclass(slots=True, eq=False, repr=False)
class Allocate:
    """Lease any free address of a subnet; one in the ranges `avoid` only if this peer has no other.

    It is the lowest, as in Weave Net, or with `longest_free` the one that has been free for longest.
    A lease that the identifier already has in the subnet is returned instead, unless its address is `ignored`.
    """

    ident: str
    subnet: Subnet
    is_container: bool = False
    avoid: tuple[Range, ...] = ()
    longest_free: bool = False
    ignored: Collection[Address] = ()

    def cancel_message(self) -> str:
        return f"Allocate request for {self.ident} cancelled"


class AllocatorCommand:
    """A change that is made at once in memory, and answered when it is durable."""

    def cancel_message(self) -> str:
        return "The order was cancelled"


Operation = AwaitRing | Claim | Allocate | AllocatorCommand


class Completion(NamedTuple):
    """The result of an operation: an address (`Allocate` only), or an error."""

    operation: Operation
    value: Cidr | None = None
    error: IpamError | None = None


class Unicast(NamedTuple):
    """Send a message to one peer: a request or denial for the range `requested`, or else our committed state."""

    peer: PeerName
    kind: MessageKind
    requested: Range | None = None


class Broadcast(NamedTuple):
    """Broadcast our state."""


Effect = Completion | Unicast | Broadcast
