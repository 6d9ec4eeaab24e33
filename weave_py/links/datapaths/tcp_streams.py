"""The mesh's TCP streams, as the data path `tcp` uses them."""

import socket

from mesh.base.names import PeerName
from mesh.overlay.tcp_path import has_room
from mesh.tcp import MeshService

# Without this limit the kernel would queue megabytes of frames ahead of gossip and heartbeats.
_KERNEL_BACKLOG = 32 << 10


class TcpStreams:
    """`mesh.overlay.tcp_path.Streams` on real sockets."""

    def __init__(self, service: MeshService) -> None:
        self._service = service

    def has_room(self, peer: PeerName) -> bool:
        return has_room(self._service.router.connections.get(peer))

    def prepare_for_frames(self, peer: PeerName) -> None:
        connection = self._service.router.connections.get(peer)
        if connection is not None:
            self._service.set_tcp_option(connection, socket.TCP_NOTSENT_LOWAT, _KERNEL_BACKLOG)
            # Loss makes both the outer and the inner TCP back off, unless the outer one ignores it as BBR does.
            self._service.set_tcp_option(connection, socket.TCP_CONGESTION, b"bbr")
