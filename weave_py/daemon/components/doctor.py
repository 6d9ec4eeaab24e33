"""Repeats the checks of `weave doctor` inside the router, and provides the report's `Findings`."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from mesh.router import Router
from weave_py.daemon.component import Component, Detail
from weave_py.doctor.check import Host
from weave_py.doctor.peers import abridged_peers
from weave_py.doctor.watch import Watch

if TYPE_CHECKING:
    from weave_py.status.report_types import Report


class Doctor(Component):
    """`host` lacks only the report. Each of `symptoms` cheaply returns a value that changes with some fault."""

    name = "doctor"

    def __init__(
        self,
        host: Host,
        router: Router,
        build_report: Callable[[Detail], "Report"],
        symptoms: Sequence[Callable[[], object]],
        log: logging.Logger,
    ) -> None:
        topology = router.topology

        def describe_host() -> Host:
            report = build_report(Detail.BRIEF)
            report["Router"]["Peers"] = abridged_peers(topology)
            return replace(host, report=report)

        def read_symptoms() -> object:
            return router.termination_count, router.maker.targets, dict(router.guards), [read() for read in symptoms]

        self.watch = Watch(describe_host, lambda: (topology.digest, len(topology)), read_symptoms, log)

    async def run(self) -> None:
        await self.watch.follow()

    def report(self, detail: Detail) -> "Report":
        return {"Findings": self.watch.report()}
