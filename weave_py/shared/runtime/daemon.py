"""Runs a list of components, and merges what they contribute. `assemble` makes the list."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import cast

from linux.background import BackgroundJob
from mesh.base.names import PeerName
from weave_py.shared.http.messages import HttpRoutes
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report, SubjectDigest
from weave_py.shared.runtime.metrics import MetricFamily
from weave_py.shared.runtime.problems import list_problems
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.timing import TIMING

# The report's established order, which differs from the start order. Sections that are not listed come last.
SECTION_ORDER = (
    *("Ready", "Version", "VersionCheck", "Router", "IPAM", "DNS", "Exposure", "Agreement", "Multicast", "Bindings"),
    *("State", "HTTP", "Problems", "Log", "FailedTasks", "Findings"),
    *("Bridge", "Remarks", "Listener", "HostKeys", "RawSocketGuard", "CNI"),
    *("Plugin", "Cluster", "ClusterSet", "FlowCache", "RouteExport", "Routes", "Silent", "Absent"),
    *("FailedTargets", "Excused", "Converging", "CutOff"),
)
# While the kernel or the disk hangs, a report shows their last readings after this time.
_READING_TIMEOUT_S = 2.0


def _order_sections(parts: Iterable[Mapping[str, object]]) -> Report:
    sections = {key: value for part in parts for key, value in part.items()}
    return cast(Report, {key: sections[key] for key in SECTION_ORDER if key in sections} | sections)


class Daemon:
    """The router's components, in start order. `open_channel` is None if they run without a mesh."""

    def __init__(self, open_channel: OpenChannel | None, supervisor: Supervisor) -> None:
        self._open_channel = open_channel
        self._supervisor = supervisor
        self._components: list[Component] = []
        self._readings: dict[Component, BackgroundJob] = {}
        # The peers that have left while the components were starting; None once all have started.
        self._held_departures: list[PeerName] | None = []

    def add(self, *components: Component | None) -> None:
        """Append components. None stands for a feature that is switched off."""
        for component in filter(None, components):
            self._components.append(component)
            if type(component).prepare_report is not Component.prepare_report:
                self._readings[component] = BackgroundJob(partial(self._prepare_part, component))

    def get_component[T](self, kind: type[T]) -> T:
        """Return the component of an earlier feature, on which a later one builds."""
        (found,) = (component for component in self._components if isinstance(component, kind))
        return found

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the components and their tasks, and stop them when the context ends. Raises StartError."""
        async with contextlib.AsyncExitStack() as cleanup:
            for component in self._components:
                cleanup.push_async_callback(self._stop_component, component)
                if self._open_channel is not None:
                    component.open_channels(self._open_channel)
            cleanup.push_async_callback(self._supervisor.cancel_tasks)
            # The components load concurrently, because containers on other hosts are unreachable until the mesh has
            # started.
            await asyncio.gather(*(component.load() for component in self._components))
            for component in self._components:
                await component.start()
            departures, self._held_departures = self._held_departures, None
            for name in departures or ():
                self.on_peer_gone(name)
            for component in self._components:
                self._supervisor.start_tasks(component.list_tasks())
            yield

    async def _stop_component(self, component: Component) -> None:
        with self._supervisor.isolate_failure("stop", component):
            async with asyncio.timeout(TIMING.component_stop_timeout):
                await component.stop()

    def _collect_parts[T](self, step: str, read: Callable[[Component], T]) -> Iterator[T]:
        """Yield each component's part. One that raises is left out, so that the rest can report its failure."""
        for component in self._components:
            with self._supervisor.isolate_failure(step, component):
                yield read(component)

    def add_routes(self, routes: HttpRoutes, read_only: bool) -> None:
        """Add the routes of all components to one HTTP listener."""
        for component in self._components:
            component.add_status_routes(routes)
            if not read_only:
                component.add_routes(routes)

    async def prepare_report(self, detail: Detail) -> None:
        """Let the components read the kernel and the disk for the next report."""
        jobs = (job for part, job in self._readings.items() if part.in_overview or detail is not Detail.OVERVIEW)
        await asyncio.gather(*(job.run(_READING_TIMEOUT_S) for job in jobs))

    async def _prepare_part(self, component: Component) -> None:
        with self._supervisor.isolate_failure("report", component):
            await component.prepare_report()

    def report(self, detail: Detail) -> Report:
        return _order_sections(self._collect_parts("report", lambda component: component.report(detail)))

    def report_overview(self) -> Report:
        shown = (component for component in self._components if component.in_overview)
        return _order_sections(component.report(Detail.OVERVIEW) for component in shown)

    def metrics(self) -> list[MetricFamily]:
        parts = self._collect_parts("metrics", lambda component: list(component.metrics()))
        return [family for part in parts for family in part]

    def digests(self) -> dict[str, SubjectDigest]:
        return {subject: digest for component in self._components for subject, digest in component.digests().items()}

    def list_failures(self) -> list[str]:
        failures = [failure for component in self._components for failure in component.list_failures()]
        problems = [record.finding.what for record in list_problems() if record.type.fails_ready]
        return failures + [problem for problem in problems if problem not in failures]

    def on_peer_gone(self, name: PeerName) -> None:
        """Notify all components, but only once all have started: a component's `load` or `start` may remove a peer."""
        if self._held_departures is not None:
            self._held_departures.append(name)
            return
        for component in self._components:
            component.on_peer_gone(name)
