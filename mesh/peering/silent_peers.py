"""Remembers discovered peers whose connection this router gave up, so that a partition can heal without a direct peer.

Discovery cannot do that: such a peer soon leaves the topology, and its address with it. Only the same run of its router
is accepted again, since an operator who restarts a router may have given it to another mesh. Sans-IO.
"""

from collections.abc import Container
from typing import NamedTuple

from mesh.base.context import Context
from mesh.base.names import PeerName, host_of
from mesh.session.connection import Connection


class _SilentPeer(NamedTuple):
    name: PeerName
    uid: int
    expires_at: float


class SilentPeers:
    """The most recent ones, by the address (`ip:port`) at which this router had dialled them."""

    def __init__(self, context: Context) -> None:
        self._scheduler, self._timing, self._limits = context.scheduler, context.timing, context.limits
        self._peers: dict[str, _SilentPeer] = {}

    def remember_peer(self, connection: Connection) -> None:
        assert connection.features is not None
        expires_at = self._scheduler.now() + self._timing.silent_peer_memory
        self._peers[connection.address] = _SilentPeer(connection.name, connection.features.uid, expires_at)
        if len(self._peers) > self._limits.silent_peers:
            del self._peers[next(iter(self._peers))]

    def list_addresses(self, known: Container[PeerName]) -> set[str]:
        """Those to dial. Discovery has the peers that are `known` to the topology."""
        self._peers = {address: peer for address, peer in self._peers.items() if not self.has_expired(address)}
        return {address for address, peer in self._peers.items() if peer.name not in known}

    def is_returning(self, connection: Connection) -> bool:
        """Whether the router that fell silent at the dialled address has answered."""
        peer, features = self._peers.get(connection.address), connection.features
        return peer is not None and features is not None and (peer.name, peer.uid) == (features.name, features.uid)

    def on_identified(self, connection: Connection) -> None:
        """Give up an address at which another router answers."""
        if connection.outbound and not self.is_returning(connection):
            self._peers.pop(connection.address, None)

    def forget_peer(self, name: PeerName) -> None:
        self._peers = {address: peer for address, peer in self._peers.items() if peer.name != name}

    def forget_address(self, text: str) -> None:
        """`text` is an IP address, with or without a port."""
        self._peers = {
            address: peer for address, peer in self._peers.items() if text not in (address, host_of(address))
        }

    def has_expired(self, address: str) -> bool:
        return address in self._peers and self._peers[address].expires_at <= self._scheduler.now()
