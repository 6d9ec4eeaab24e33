"""`Component`, the shape of every feature of the router. `weave_py.shared.features` explains how to add one."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

from mesh.base.names import PeerName
from weave_py.shared.http.messages import HttpRoutes
from weave_py.shared.runtime.metrics import MetricFamily

if TYPE_CHECKING:
    # weave-npc has components too, and needs none of the mesh.
    from mesh.gossip.channels import GossipChannel
    from weave_py.shared.runtime.report_types import Report as Report
else:
    # Creating the report's types would add milliseconds to every start.
    Report = dict
# `mesh.router.Router.open_channel`: registers the receiver of a gossip channel, and returns the sending side.
OpenChannel = Callable[..., "GossipChannel"]
# Long-running coroutine functions, by their names in the log and in `weave_task_failures_total`.
Tasks = Mapping[str, Callable[[], Awaitable[object]]]


class SubjectDigest(NamedTuple):
    """A hash of a router's state in one subject, and the number of its entries."""

    value: int
    count: int  # type: ignore[assignment]  # a tuple's method, unused


class Detail(IntEnum):
    """How much of the report a reader needs. Each level includes the previous one."""

    OVERVIEW = 0  # what `weave status` prints
    BRIEF = 1  # all sections
    COUNTERS = 2  # the traffic of every connection, which is slow to read
    FULL = 3  # all links and DNS records of the mesh, which may take megabytes


class Component:
    """A feature of the router. Every method does nothing by default. The life cycle calls the first five in order."""

    # The name of the task that calls `run`.
    name = "unnamed"
    # Whether `weave status` needs its sections of the report.
    in_overview = False

    def open_channels(self, open_channel: OpenChannel) -> None:
        """Open the component's gossip channels. They deliver nothing until all components have started."""

    async def load(self) -> None:
        """Restore stored state. All components load concurrently, before the mesh listens. Raises StartError."""

    async def start(self) -> None:
        """Open sockets and start timers, after the components that are earlier in the list. Raises StartError."""

    async def run(self) -> None:
        """Do background work once all components have started. After an exception it is called again."""

    async def stop(self) -> None:
        """Release resources, in reverse list order. It is also called if `start` failed or was never reached."""

    def list_tasks(self) -> Tasks:
        """Return the tasks to supervise. A component with several overrides this method instead of `run`."""
        return {} if type(self).run is Component.run else {self.name: self.run}

    def add_routes(self, routes: HttpRoutes) -> None:
        """Add the HTTP routes that only the control listeners serve."""

    def add_status_routes(self, routes: HttpRoutes) -> None:
        """Add read-only HTTP routes. The status listener, which other hosts may reach, serves them too."""

    async def prepare_report(self) -> None:
        """Read what `report` needs from the kernel or the disk, in a thread. `report` itself reads only memory."""

    def report(self, detail: Detail) -> Mapping[str, object]:
        """Return the component's top-level sections of the report."""
        return {}

    def metrics(self) -> Iterable[MetricFamily]:
        """Return the metrics that are not derived from the report."""
        return ()

    def digests(self) -> Mapping[str, SubjectDigest]:
        """Return digests of replicated state by subject, for comparison with the peers' digests (anti-entropy)."""
        return {}

    def list_failures(self) -> Iterable[str]:
        """Return the faults that make `/ready` fail."""
        return ()

    def on_peer_gone(self, name: PeerName) -> None:
        """Forget a peer that has left the topology. It is not called until all components have started."""
