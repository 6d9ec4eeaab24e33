"""What the router offers to optional features."""

import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from mesh.router import Router
from mesh.tcp import MeshService
from weave_py.addresses.component import IpamComponent
from weave_py.bridge.exposure import Exposure
from weave_py.config.settings import Settings
from weave_py.containers.bindings import Bindings
from weave_py.daemon.doctor import Doctor
from weave_py.daemon.ready import ReadinessProbe
from weave_py.http.request_policy import RequestPolicy
from weave_py.http.server import HttpConnection
from weave_py.ipam.service import Ipam
from weave_py.links.datapaths.assembly import DataPaths
from weave_py.links.datapaths.setup import HostDatapath
from weave_py.links.direct_peers import DirectPeers
from weave_py.links.passwords import Passwords
from weave_py.runtime.component import Component
from weave_py.runtime.daemon import Daemon
from weave_py.store.store import Store

if TYPE_CHECKING:
    from dns.service import NameService


class Core(NamedTuple):
    """The parts of the router from which optional features make their components. `is_node` means Kubernetes."""

    settings: Settings
    is_node: bool
    log: logging.Logger
    daemon: Daemon
    store: Store
    mesh: MeshService
    peers: DirectPeers
    passwords: Passwords
    host: HostDatapath
    datapaths: DataPaths
    exposure: Exposure
    bindings: Bindings
    addresses: IpamComponent | None
    dns: "NameService | None"
    doctor: Doctor
    readiness: ReadinessProbe
    request_policy: RequestPolicy[HttpConnection]

    @property
    def router(self) -> Router:
        return self.mesh.router

    @property
    def ipam(self) -> Ipam | None:
        return None if self.addresses is None else self.addresses.service


ComponentFactory = Callable[[Core], Iterable[Component]]
