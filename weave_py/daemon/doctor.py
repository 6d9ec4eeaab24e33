"""Repeats the checks of `weave doctor` inside the router, and provides the report's `Findings`."""

import logging
from collections.abc import Callable, Sequence

from mesh.router import Router
from weave_py.daemon.abridged_peers import list_abridged_peers
from weave_py.daemon.doctor_watch import DoctorWatch
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.component import Component, Detail, Report


class Doctor(Component):
    """`host` lacks only the report. Each of `symptoms` cheaply returns a value that changes with some fault."""

    name = "doctor"

    def __init__(
        self,
        host: CheckedHost,
        router: Router,
        build_report: Callable[[Detail], Report],
        symptoms: Sequence[Callable[[], object]],
        log: logging.Logger,
    ) -> None:
        topology = router.topology

        def describe_host() -> CheckedHost:
            report = build_report(Detail.BRIEF)
            report["Router"]["Peers"] = list_abridged_peers(topology)
            return host._replace(report=report)

        def read_symptoms() -> object:
            own = router.termination_count, router.connection_maker.direct_peers, dict(router.refusals)
            return own, [read() for read in symptoms]

        self.watch = DoctorWatch(describe_host, lambda: (topology.digest, len(topology)), read_symptoms, log)

    async def run(self) -> None:
        await self.watch.run()

    def report(self, detail: Detail) -> Report:
        return {"Findings": self.watch.report()}
