"""The gateway's HTTP listener: the kubelet's probes, metrics, and the router's report."""

import logging
from collections.abc import Sequence

from weave_py.clusters.gateway.ports import STATUS_PORT
from weave_py.daemon import routes as server
from weave_py.http.messages import JSON, HttpRoutes, Request, Response
from weave_py.http.server import HttpServer
from weave_py.runtime.component import Component, Detail
from weave_py.runtime.daemon import Daemon
from weave_py.runtime.errors import StartError
from weave_py.runtime.problems import list_problems
from weave_py.runtime.report import build_finding_row, to_json


class StatusListener(Component):
    """Serves the sum of these daemons. The list grows when the replica becomes active."""

    def __init__(self, daemons: Sequence[Daemon], log: logging.Logger) -> None:
        self._daemons = daemons
        self._log = log
        self._server: HttpServer | None = None

    async def start(self) -> None:
        routes = HttpRoutes()
        routes.add("GET", "/healthz", self._show_liveness)
        routes.add("GET", "/ready", self._show_readiness)
        routes.add("GET", "/metrics", self._show_metrics)
        routes.add("GET", "/report", self._show_report)
        try:
            self._server = await server.listen(routes, f":{STATUS_PORT}", self._log)
        except OSError as error:
            raise StartError(f"unable to listen for probes on port {STATUS_PORT}: {error}") from error

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.cleanup()

    async def _show_liveness(self, request: Request) -> Response:
        return Response("alive\n")

    async def _show_readiness(self, request: Request) -> Response:
        """The links to other clusters do not count, since no other replica could do better."""
        failures = dict.fromkeys(failure for daemon in self._daemons for failure in daemon.list_failures())
        return Response("".join(f"{line}\n" for line in failures or ["ready"]), 503 if failures else 200)

    async def _show_metrics(self, request: Request) -> Response:
        # Imported late: prometheus_client is slow to load.
        from weave_py.runtime.exposition import render_families

        families = [family for daemon in self._daemons for family in daemon.metrics()]
        return Response(render_families(families), kind=server.METRICS_TYPE)

    async def _show_report(self, request: Request) -> Response:
        report = {key: section for daemon in self._daemons for key, section in daemon.report(Detail.FULL).items()}
        report["Findings"] = [build_finding_row(record.finding, record.since) for record in list_problems()]
        return Response(to_json(report, indent=True), kind=JSON)
