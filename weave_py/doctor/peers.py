"""The list of peers for the router's own checks. The report's list has every link of the mesh, up to N²."""

from functools import lru_cache
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from mesh.topology.peers import Topology


def abridged_peers(topology: Topology) -> list[dict[str, Any]]:
    """What the checks read of the report's `Peers`, without the links that both ends list."""
    one_sided = _one_sided_links(topology, topology.digest)
    return [
        {
            "Name": format_peer_name(entry.name),
            "NickName": entry.nickname,
            "UID": entry.uid,
            "Connections": [{"Name": format_peer_name(other)} for other in one_sided.get(entry.name, ())],
        }
        for entry in topology.entries()
    ]


@lru_cache(maxsize=1)
def _one_sided_links(topology: Topology, digest: int) -> dict[PeerName, list[PeerName]]:
    """By the peer that lists them. The result is kept while the topology has this `digest`."""
    listed = {entry.name: set(entry.links) for entry in topology.entries()}
    return {
        entry.name: others
        for entry in topology.entries()
        if (others := [other for other in entry.links if entry.name not in listed.get(other, ())])
    }
