"""Operations for the allocator, and the effects that its caller carries out.

An operation gets one `Answer`, at once or much later. Effects are carried out in order, after the changes that caused
them are durable.
"""

from dataclasses import dataclass
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.ipam.interfaces import Cidr, IpamError
from weave_py.ipam.ranges import Range, Subnet
from weave_py.ipam.wire import Kind


class Prime:
    """Wait until there is a ring."""

    def cancelled(self) -> str:
        return "Waiting for the ring cancelled"


@dataclass(eq=False, slots=True)
class Claim:
    """Hold this very address. `lenient`: if its owner cannot be asked, answer with success and go on trying.

    `found`: the address is already in use on this host. `evicts`: a stale holder that loses it. `attempts`: how often
    the owner could not be asked. `asked`: the peer that was asked since the last tick.
    """

    ident: str
    cidr: Cidr
    is_container: bool = False
    lenient: bool = False
    found: bool = False
    evicts: str | None = None
    answered: bool = False
    attempts: int = 0
    asked: PeerName | None = None

    def cancelled(self) -> str:
        return f"Claim request for {self.ident} cancelled"


@dataclass(eq=False, slots=True)
class Allocate:
    """Hold any free address of a subnet."""

    ident: str
    subnet: Subnet
    is_container: bool = False

    def cancelled(self) -> str:
        return f"Allocate request for {self.ident} cancelled"


class Order:
    """A change that is made at once in memory, and answered when it is durable."""

    def cancelled(self) -> str:
        return "The order was cancelled"


Operation = Prime | Claim | Allocate | Order


class Answer(NamedTuple):
    """The result of an operation: an address (`Allocate` only), or an error."""

    operation: Operation
    value: Cidr | None = None
    error: IpamError | None = None


class Send(NamedTuple):
    """Send a message to one peer.

    `wanted` is the range of a request or denial; ring updates contain the committed state.
    """

    peer: PeerName
    kind: Kind
    wanted: Range | None = None


class Broadcast(NamedTuple):
    """Broadcast our state."""


Effect = Answer | Send | Broadcast
