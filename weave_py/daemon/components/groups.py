"""Advertises to routers of a41a6b5 that this host wants the frames of all multicast groups.

Those routers send a group only to hosts that have joined it, and remember a host's list across its restarts. We flood
every group to every host. In a mixed mesh, each peer gets the advertisement when its run or ours appears, and all get
it every 30 s. Source: docs/protocol/extensions.md, "Groups".
"""

from mesh.base.names import PeerName, format_peer_name
from mesh.gossip.replication import Advertiser
from mesh.router import Router

CHANNEL = "groups"
# Format 1 with the flag "all groups".
ALL_GROUPS = b"\1\1"


class GroupGossip:
    """The user of the channel (`mesh.base.interfaces.Gossiper`)."""

    def __init__(self, router: Router) -> None:
        self._router = router
        Advertiser(router.open_channel(CHANNEL, self), whole=lambda: ALL_GROUPS, beacon=lambda: ALL_GROUPS)

    def document(self) -> dict[str, object]:
        """The report's object `Multicast`: this host and all others receive every group."""
        others = self._router.topology.names() - {self._router.ourself}
        return {"Groups": None, "Unpruned": sorted(map(format_peer_name, others))}

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """The groups of other hosts are not needed."""

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Relay another host's groups."""
        return message

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """None: each host advertises its own groups."""
