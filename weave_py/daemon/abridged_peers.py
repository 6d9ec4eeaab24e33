"""An abridged list of peers for the router's own checks. The report's list has every link of the mesh, up to N²."""

from functools import lru_cache
from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from mesh.topology.peers import Topology

if TYPE_CHECKING:
    from weave_py.runtime.report_types import PeerReport


def list_abridged_peers(topology: Topology) -> "list[PeerReport]":
    """The report's `Peers` without the links that both ends list. Values that no check reads are zero or empty."""
    one_sided = _one_sided_links(topology, topology.digest)
    return [
        {
            "Name": format_peer_name(entry.name),
            "NickName": entry.nickname,
            "UID": entry.uid,
            "ShortID": 0,
            "Version": 0,
            "Connections": [
                {
                    "Name": format_peer_name(other),
                    "NickName": "",
                    "Address": "",
                    "Outbound": False,
                    "Established": False,
                }
                for other in one_sided.get(entry.name, ())
            ],
        }
        for entry in topology.entries()
    ]


@lru_cache(maxsize=1)
def _one_sided_links(topology: Topology, digest: int) -> dict[PeerName, list[PeerName]]:
    """The links that only one end lists, by that end. The result is cached while the topology has this `digest`."""
    listed = {entry.name: set(entry.links) for entry in topology.entries()}
    return {
        entry.name: others
        for entry in topology.entries()
        if (others := [other for other in entry.links if entry.name not in listed.get(other, ())])
    }
