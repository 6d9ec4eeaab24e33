"""The mesh monitor as a component. `weave_py.daemon.monitor` implements it."""

from weave_py.http.messages import Routes
from weave_py.monitor import routes as monitor_routes
from weave_py.monitor.journal import Journal
from weave_py.monitor.service import MeshMonitor
from weave_py.runtime.component import Component, Detail, Report, SubjectDigest, Tasks


class MonitorComponent(Component):
    """The monitor opens its gossip channel in its first task, so that it does not delay the router's start."""

    def __init__(self, monitor: MeshMonitor, journal: Journal) -> None:
        self._monitor = monitor
        self._journal = journal

    async def stop(self) -> None:
        await self._journal.write_waiting(force=True)

    def list_tasks(self) -> Tasks:
        return self._monitor.tasks()

    def add_routes(self, routes: Routes) -> None:
        monitor_routes.add_routes(routes, self._monitor, read_only=False)

    def add_status_routes(self, routes: Routes) -> None:
        monitor_routes.add_routes(routes, self._monitor, read_only=True)

    def report(self, detail: Detail) -> Report:
        report: Report = {}
        if silent := self._monitor.report_silent_peers():
            report["Silent"] = silent
        if self._monitor.check_cut_off():
            report["CutOff"] = True
        return report

    def digests(self) -> dict[str, SubjectDigest]:
        replica = self._monitor.replica
        return {} if replica is None else {"view": SubjectDigest(*replica.summary())}
