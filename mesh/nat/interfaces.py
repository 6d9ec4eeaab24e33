"""What NAT traversal needs from its router, and from the data path whose UDP port it shares."""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from mesh.base.names import PeerName
from mesh.failover.links import Failover
from mesh.peering.connection_maker import ConnectionMaker
from mesh.session.connection import Connection, Wire
from mesh.topology.local_router import LocalRouter

Address = tuple[str, int]


@runtime_checkable
class DatagramPort(Protocol):
    """Sleeve's UDP port. Checks must use it, since a NAT mapping serves only the port that created it."""

    def share_port(
        self,
        token: bytes,
        on_datagram: Callable[[bytes, Address], None],
        on_link_moved: Callable[[PeerName, Address], None],
    ) -> None:
        """Report datagrams that begin with `token` in place of a peer's name, and new addresses of neighbours."""

    def send_datagram(self, datagram: bytes, destination: Address, ttl: int | None) -> None:
        """Send a datagram as it is. An error is the same as a loss."""

    def find_source(self, destination: Address) -> str | None:
        """Return the local address from which a destination is reached; None without a route."""

    def find_link_address(self, peer: PeerName) -> Address | None:
        """Return the address from which a neighbour's datagrams come, if it is known."""

    def move_link(self, peer: PeerName, address: Address) -> None:
        """Send the frames of a punched link to this address, which has been verified."""


class TraversingRouter(LocalRouter, Protocol):
    """What NAT traversal needs of `mesh.router.Router`, where the members are documented."""

    passwords: tuple[bytes, ...]
    connection_maker: ConnectionMaker

    @property
    def failover(self) -> Failover: ...

    def add_stream(
        self, wire: Wire, *, local: Address, remote: Address, attempt: int = 0, punched: bool = False
    ) -> Connection: ...
