"""Repeats the checks of `weave doctor` inside the router, and provides the report's `Findings`."""

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from mesh.base.names import format_peer_name
from mesh.router import Router
from mesh.topology.peers import Topology
from mesh.topology.routes import Routes
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.daemon.doctor_watch import DoctorWatch
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.component import Component, Detail, Report, Tasks
from weave_py.shared.runtime.daemon import Daemon

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import PeerReport


def list_abridged_peers(topology: Topology, routes: Routes) -> list[PeerReport]:
    """The report's `Peers` without the links that both ends list. Values that no check reads are zero or empty."""
    return [
        {
            "Name": format_peer_name(entry.name),
            "NickName": entry.nickname,
            "UID": entry.uid,
            "ShortID": 0,
            "Version": 0,
            "Connections": [
                {
                    "Name": format_peer_name(other),
                    "NickName": "",
                    "Address": "",
                    "Outbound": False,
                    "Established": False,
                }
                for other in routes.list_one_sided_links(entry.name)
            ],
        }
        for entry in topology.entries()
    ]


class Doctor(Component):
    """Runs the checks in the router.

    `host` lacks only the report. Each of `symptoms` cheaply returns a value that changes with some fault.
    """

    name = "doctor"

    def __init__(
        self,
        host: CheckedHost,
        model: HostModel,
        router: Router,
        daemon: Daemon,
        symptoms: Sequence[Callable[[], object]],
        log: logging.Logger,
    ) -> None:
        self._model = model
        topology = router.topology

        async def describe_host() -> CheckedHost:
            await daemon.prepare_report(Detail.BRIEF)
            report = daemon.report(Detail.BRIEF)
            report["Router"]["Peers"] = list_abridged_peers(topology, router.fresh_routes())
            return host._replace(report=report)

        def read_symptoms() -> object:
            own = router.termination_count, router.connection_maker.direct_peers, dict(router.refusals)
            return own, router.states.list_away(), [read() for read in symptoms]

        self.watch = DoctorWatch(describe_host, lambda: (topology.digest, len(topology)), read_symptoms, log)

    async def run(self) -> None:
        await self.watch.run(self._model.read_whole_version)

    def list_tasks(self) -> Tasks:
        return {**super().list_tasks(), "doctor-links": self.watch.run_link_checks}

    def report(self, detail: Detail) -> Report:
        return {"Findings": self.watch.report()}
