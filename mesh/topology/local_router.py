"""The interface through which gossip and dialling use their router, which is in a higher layer."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Protocol

from mesh.base.config import MeshConfig
from mesh.base.counters import RefusalReason
from mesh.base.names import PeerName
from mesh.base.underlay import Underlay
from mesh.session.connection import Connection
from mesh.topology.awaited import AwaitedPeers
from mesh.topology.density import Density
from mesh.topology.peers import Topology, TopologyMerge
from mesh.topology.routes import Routes


class LocalRouter(Protocol):
    """What the topology's modules need of `mesh.router.Router`, where the members are documented."""

    config: MeshConfig
    topology: Topology
    routes: Routes
    awaited: AwaitedPeers
    density: Density
    underlay: Underlay
    refusals: Counter[RefusalReason]

    @property
    def connections(self) -> Mapping[PeerName, Connection]: ...

    @property
    def neighbours(self) -> Mapping[PeerName, Connection]: ...

    def all_connections(self) -> Iterable[Connection]: ...

    def fresh_routes(self) -> Routes: ...

    def request_routes(self) -> None: ...

    def congestion_delay(self) -> float: ...

    def on_merge(self, merge: TopologyMerge, stale_entries: set[PeerName]) -> None: ...
