"""The sections of the report's `Router` that show how peers are reached: `Paths`, `NAT` and `Failover`."""

from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from mesh.overlay.peer_paths import PeerPath, list_peer_paths
from mesh.router import Router

if TYPE_CHECKING:
    from weave_py.runtime.report_types import ForwardingReport, PathReport


def build_sections(router: Router) -> "ForwardingReport":
    nat = router.nat.status()
    return {
        "Paths": [_describe_path(router, path) for path in list_peer_paths(router)] or None,
        "NAT": {
            "Traversal": nat.enabled,
            "BehindNAT": nat.behind_nat,
            "LocalAddresses": list(nat.local_addresses),
            "PublicAddresses": list(nat.public_hosts),
            "ReflexiveAddresses": list(nat.reflexive_addresses),
            "Mapping": nat.mapping.value,
            "PreservesPort": nat.preserves_port,
            "AcceptsConnections": nat.accepts_connections,
        },
        "Failover": dict(sorted(router.failover.counts.items())),
    }


def _describe_path(router: Router, path: PeerPath) -> "PathReport":
    def format_label(name: PeerName | None) -> str:
        return "" if name is None else router.nickname(name) or format_peer_name(name)

    connection = router.connections.get(path.peer)
    status = None if connection is None else router.describe_link(connection)
    return {
        "Peer": format_peer_name(path.peer),
        "NickName": router.nickname(path.peer),
        "Kind": path.kind.value,
        "Via": format_label(path.via),
        "InsteadOf": format_label(path.instead_of),
        "Reason": path.reason,
        "Address": path.address,
        "Connected": connection is not None,
        "AcrossNAT": path.across_nat,
        "RoundTripSeconds": None if status is None else status.round_trip,
        "Loss": None if status is None else status.loss,
    }
