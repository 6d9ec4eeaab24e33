"""Groups this node's address leases by pod or container, and finds the names of Kubernetes pods."""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping

from weave_py.router.bridge.ports.owners import HolderKind, classify_holder
from weave_py.router.bridge.ports.pod_names import PortNames
from weave_py.router.bridge.ports.pod_port import extract_container_id
from weave_py.shared.ipam.interfaces import Cidr, Lease

_MAX_NAME_RETRY_S = 60.0


def group_leases(owned: Mapping[str, Lease]) -> tuple[list[Cidr], dict[str, list[Cidr]]]:
    """Return the host's own addresses, and those of each container. Anonymous reservations are neither.

    `Lease.is_container` does not decide: it means that the lease ends with the container, and a pod's ends by DEL.
    """
    host: list[Cidr] = []
    containers: dict[str, list[Cidr]] = {}
    # The leases are sorted, so that a pod's first interface comes first.
    for ident, lease in sorted(owned.items()):
        kinds = {classify_holder(ident, cidr.addr) for cidr in lease.cidrs}
        if HolderKind.HOST in kinds:
            host += lease.cidrs
        elif lease.is_container or HolderKind.ANONYMOUS not in kinds:
            containers.setdefault(extract_container_id(ident), []).extend(lease.cidrs)
    return host, containers


class PodNameCache:
    """The names of pods by container ID. `read_names` blocks, so it is called only for unnamed ones."""

    def __init__(self, read_names: Callable[[], PortNames]) -> None:
        self._read_names = read_names
        # Empty for a container that has no name.
        self.names: Mapping[str, str] = {}
        self._changed_at, self._read_at = 0.0, -math.inf

    async def update_names(self, containers: Collection[str], now: float) -> None:
        """Keep the names of exactly these containers."""
        if not self.names.keys() >= set(containers):
            self._changed_at = now
        self.names = {container: self.names.get(container, "") for container in containers}
        # A port gets its name shortly after the lease begins, or never, so the attempts back off.
        interval = min(self._read_at - self._changed_at, _MAX_NAME_RETRY_S)
        if not all(self.names.values()) and abs(now - self._read_at) >= interval:
            ports, self._read_at = await asyncio.to_thread(self._read_names), now
            self.names = {container: name or ports.find(container) for container, name in self.names.items()}
