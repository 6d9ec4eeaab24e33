"""Repeats the checks of `weave doctor` inside the router, and provides the report's `Findings`."""

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from mesh.router import Router
from mesh.topology.peers import Topology
from weave_py.bridge.host_model import HostModel
from weave_py.daemon.doctor_watch import DoctorWatch
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.component import Component, Detail, Report

if TYPE_CHECKING:
    from weave_py.runtime.report_types import PeerReport


def list_abridged_peers(topology: Topology) -> "list[PeerReport]":
    """The report's `Peers` without the links that both ends list. Values that no check reads are zero or empty."""
    one_sided = _one_sided_links(topology, topology.digest)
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
                for other in one_sided.get(entry.name, ())
            ],
        }
        for entry in topology.entries()
    ]


@lru_cache(maxsize=1)
def _one_sided_links(topology: Topology, digest: int) -> dict[PeerName, list[PeerName]]:
    """The links that only one end lists, by that end. The result is cached while the topology has this `digest`."""
    listed = {entry.name: set(entry.links) for entry in topology.entries()}
    return {
        entry.name: others
        for entry in topology.entries()
        if (others := [other for other in entry.links if entry.name not in listed.get(other, ())])
    }


class Doctor(Component):
    """`host` lacks only the report. Each of `symptoms` cheaply returns a value that changes with some fault."""

    name = "doctor"

    def __init__(
        self,
        host: CheckedHost,
        model: HostModel,
        router: Router,
        build_report: Callable[[Detail], Report],
        symptoms: Sequence[Callable[[], object]],
        log: logging.Logger,
    ) -> None:
        self._model = model
        topology = router.topology

        def describe_host() -> CheckedHost:
            report = build_report(Detail.BRIEF)
            report["Router"]["Peers"] = list_abridged_peers(topology)
            return host._replace(report=report)

        def read_symptoms() -> object:
            own = router.termination_count, router.connection_maker.direct_peers, dict(router.refusals)
            return own, router.states.list_away(), [read() for read in symptoms]

        self.watch = DoctorWatch(describe_host, lambda: (topology.digest, len(topology)), read_symptoms, log)

    async def run(self) -> None:
        await self.watch.run(partial(self._model.read_version, routes=True, rules=True))

    def report(self, detail: Detail) -> Report:
        return {"Findings": self.watch.report()}
