"""Advertises to routers of 0.1.0 that this host wants the frames of all multicast groups.

Those routers do IGMP/MLD snooping: they send a group only to hosts that have joined it, and remember a host's list
across its restarts. We flood every group to every host. In a mixed mesh, each peer gets the advertisement when it or we
start a new incarnation, and all get it every 30 s. Source: docs/protocol/extensions.md, "Groups".
"""

from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName, format_peer_name
from mesh.gossip.replication import Advertiser
from mesh.router import Router
from weave_py.runtime.component import Component, Detail, OpenChannel, Report

CHANNEL = "groups"
# Format 1 with the flag "all groups".
ALL_GROUPS = b"\1\1"


class GroupGossip(Component, Gossiper):
    """The component is also the receiver of its channel. It does not need the groups of other hosts."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def open_channels(self, open_channel: OpenChannel) -> None:
        Advertiser(open_channel(CHANNEL, self), full_state=lambda: ALL_GROUPS, beacon=lambda: ALL_GROUPS)

    def report(self, detail: Detail) -> Report:
        others = self._router.topology.names() - {self._router.ourself}
        return {"Multicast": {"Groups": None, "Unpruned": sorted(map(format_peer_name, others))}}

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Relay another host's groups."""
        return message
