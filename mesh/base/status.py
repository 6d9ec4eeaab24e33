"""The status of the mesh, as records from which `/status`, `/report` and `weave status` are rendered."""

from collections.abc import Mapping
from typing import NamedTuple

from mesh.base.interfaces import AttrValue
from mesh.base.names import PeerName

# This begins the only error of a target whose words are not Weave Net's.
NOT_DIALLED = "not dialled"


class PeerLinkRow(NamedTuple):
    """One connection, as a peer lists it in gossip."""

    name: PeerName
    nickname: str
    address: str
    outbound: bool
    established: bool


class PeerRow(NamedTuple):
    """One peer of the topology, or this router."""

    name: PeerName
    nickname: str
    uid: int
    short_id: int
    version: int
    connections: tuple[PeerLinkRow, ...]


class PeerCounts(NamedTuple):
    """How many peers there are, and how many links they list in all."""

    peers: int
    established: int
    pending: int


class ConnectionRow(NamedTuple):
    """One of our connections, or one target without a connection."""

    address: str
    outbound: bool
    state: str  # established, pending, connecting, retrying, failed or waiting
    info: str
    attrs: Mapping[str, AttrValue] | None  # this and `peer` are None for a target
    peer: PeerName | None = None
    bytes_in: int = 0  # both count the bytes of the TCP connection
    bytes_out: int = 0
    key_renewals: int = 0  # how often the connection was rekeyed
    dial_failed: bool = False  # the error in `info` is that no TCP connection could be made
    is_unlisted: bool = False


class MeshStatus(NamedTuple):
    """The mesh's part of a report. All orders are stable: ourselves first, then by name or address."""

    protocol_min_version: int
    protocol_max_version: int
    encryption: bool
    peer_discovery: bool
    name: PeerName
    nickname: str
    port: int
    peers: tuple[PeerRow, ...]
    unicast_routes: tuple[tuple[PeerName, PeerName], ...]
    broadcast_routes: tuple[tuple[PeerName, tuple[PeerName, ...]], ...]
    connections: tuple[ConnectionRow, ...]
    termination_count: int
    targets: tuple[str, ...]
    overlay_diagnostics: Mapping[str, object]
    trusted_subnets: tuple[str, ...]
    # This is set in an overview, whose lists of peers and routes are empty.
    counts: PeerCounts | None = None
