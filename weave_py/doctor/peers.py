"""The list of peers for the router's own checks. The report's list has every link of the mesh, up to N²."""

from typing import Any

from mesh.names import format_peer_name
from mesh.topology import Topology


def abridged_peers(topology: Topology) -> list[dict[str, Any]]:
    """What the checks read of the report's `Peers`, without the links that both ends list."""
    entries = topology.entries()
    listed = {entry.name: set(entry.links) for entry in entries}
    return [
        {
            "Name": format_peer_name(entry.name),
            "NickName": entry.nickname,
            "UID": entry.uid,
            "Connections": [
                {"Name": format_peer_name(other)} for other in entry.links if entry.name not in listed.get(other, ())
            ],
        }
        for entry in entries
    ]
