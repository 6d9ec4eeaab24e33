"""`--export-routes`: keeps this host's part of the address ring in a routing table, for a BGP daemon.

The routes stay when the router stops, since the kernel keeps forwarding. Source: docs/hosts/routing.md.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from linux.errors import HostError
from mesh.base.names import PeerName
from weave_py.hosts.bgp import exported_routes
from weave_py.hosts.bgp.prefixes import compute_prefixes
from weave_py.hosts.bgp.problems import ROUTES_NOT_EXPORTED
from weave_py.router.bridge.device import Prefix
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.daemon.core import CREATE_COMPONENTS, Core
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.runtime.component import Component, Detail, Report
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.metrics import MetricFamily, gauge
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

if TYPE_CHECKING:
    from weave_py.shared.ipam.ring import Ring


@CREATE_COMPONENTS.register
def create_components(core: Core) -> Iterator[Component]:
    addresses, table = core.addresses, core.settings.export_routes
    if addresses is None or table is None:
        yield WithoutRouteExport(core.log)
    else:
        yield RouteExport(table, core.host_model, core.router.ourself, addresses.get_ring, addresses.families, core.log)


class RouteExport(Component):
    """The exported routes. `get_ring` returns the committed ring, which is empty while there is none."""

    name = "route-export"
    in_overview = True

    def __init__(
        self,
        table: int,
        host: HostModel,
        ourself: PeerName,
        get_ring: Callable[[], Ring],
        get_families: Callable[[], Families],
        log: logging.Logger,
    ) -> None:
        self._table = table
        self._host = host
        self._ourself = ourself
        self._get_ring = get_ring
        self._get_families = get_families
        self._log = log
        # The tokens and owners from which `_wanted` was computed.
        self._ownership: list[tuple[int, PeerName]] = []
        self._wanted: list[Prefix] = []
        self._exported: list[Prefix] = []
        self._conflict = Problem(ROUTES_NOT_EXPORTED, log, "conflict")
        self._failure = Problem(ROUTES_NOT_EXPORTED._replace(line="{problem}; trying again"), log, threshold=3)

    async def load(self) -> None:
        """Refuse a table that is in use. Otherwise keep the previous router's routes until the ring is known."""
        try:
            await asyncio.to_thread(exported_routes.check_table, self._table)
            self._wanted = self._exported = await asyncio.to_thread(exported_routes.list_prefixes, self._table)
        except HostError as error:
            # These routes may be dropping packets already, through a rule that was added while no router ran.
            with contextlib.suppress(HostError):
                await asyncio.to_thread(exported_routes.remove_routes)
            raise StartError(str(error)) from error

    async def run(self) -> None:
        """Write the routes whenever the ring's owners or the host's routes and rules have changed."""
        ring, written = None, None

        async def update_routes() -> None:
            nonlocal ring, written
            version = self._host.read_version(routes=True)
            if ring is not self._get_ring():
                ring = self._get_ring()
                await self._update_wanted(ring)
            if written != (version, self._wanted) or self._failure.is_set:
                await self._write_routes()
                written = version, self._wanted

        await Reconciler(self.name, update_routes, self._log, interval=TIMING.ring_poll_waiting).run()

    async def _update_wanted(self, ring: Ring) -> None:
        """Recompute the prefixes if more than the counts of free addresses has changed."""
        ownership = [(entry.token, entry.peer) for entry in ring.entries]
        if ownership != self._ownership:
            self._wanted = await asyncio.to_thread(compute_prefixes, ring, self._ourself, self._get_families())
            self._ownership = ownership

    async def _write_routes(self) -> None:
        try:
            conflict = await asyncio.to_thread(exported_routes.describe_table_conflict, self._table)
            prefixes = [] if conflict else self._wanted
            changed = await asyncio.to_thread(exported_routes.write_prefixes, self._table, prefixes)
        except HostError as error:
            self._failure.set(problem=str(error), table=self._table)
            return
        self._failure.clear()
        self._exported = prefixes
        if conflict:
            self._conflict.set(problem=conflict, table=self._table)
            return
        self._conflict.clear()
        if changed:
            self._log.info("Updated the exported routes: table %d has %d", self._table, len(prefixes))

    def report(self, detail: Detail) -> Report:
        prefixes = sorted(self._exported, key=lambda prefix: (prefix.version, prefix))
        problem = str((self._failure.values or self._conflict.values).get("problem", ""))
        return {"RouteExport": {"Table": self._table, "Prefixes": list(map(str, prefixes)), "Problem": problem}}

    def metrics(self) -> Iterable[MetricFamily]:
        versions: list[int] = [prefix.version for prefix in self._exported]
        counts = {f"ipv{version}": versions.count(version) for version in self._get_families().order}
        return [gauge("weave_exported_routes", "Number of prefixes exported for BGP.", counts, "family")]


class WithoutRouteExport(Component):
    """Removes the routes that a previous router has exported."""

    name = "route-export"

    def __init__(self, log: logging.Logger) -> None:
        self._log = log

    async def run(self) -> None:
        await asyncio.sleep(TIMING.cleanup_deferral)
        try:
            if await asyncio.to_thread(exported_routes.remove_routes):
                self._log.info("Removed the exported routes, since --export-routes is not given")
        except HostError as error:
            self._log.error("%s", error)
