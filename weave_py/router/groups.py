"""Advertises to routers of earlier releases that this host wants the frames of all multicast groups.

Those routers send a group only to hosts that have joined it, and remember a host's list across its restarts. We flood
every group to every host. Source: docs/protocol/extensions.md, "Groups".
"""

import asyncio

from mesh.interfaces import Gossip
from mesh.names import PeerName, format_peer_name
from mesh.tcp import MeshService

CHANNEL = "groups"
# Format 1 with the flag "all groups".
ALL_GROUPS = b"\1\1"
_INTERVAL_S = 5.0


class GroupGossip:
    """The user of the channel (`mesh.interfaces.Gossiper`)."""

    def __init__(self, service: MeshService) -> None:
        self._service = service
        self._channel: Gossip | None = None

    def start(self, channel: Gossip) -> None:
        """Use this channel."""
        self._channel = channel

    def document(self) -> dict[str, object]:
        """The report's object `Multicast`: this host and all others receive every group."""
        others = self._service.topology.names() - {self._service.router.ourself}
        return {"Groups": None, "Unpruned": sorted(map(format_peer_name, others))}

    async def follow(self) -> None:
        """Advertise again after each change of the topology, until cancelled."""
        advertised = None
        while True:
            await asyncio.sleep(_INTERVAL_S)
            if self._channel is not None and advertised != self._service.topology.digest:
                advertised = self._service.topology.digest
                self._channel.broadcast(ALL_GROUPS)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """The groups of other hosts are not needed."""

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Relay another host's groups."""
        return message

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """None: each host advertises its own groups."""
