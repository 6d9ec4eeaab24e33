"""The HTTP API's listeners for status, metrics and control, and the routes that concern the router as a whole."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from weave_py.router.daemon import ready
from weave_py.router.daemon import routes as server
from weave_py.router.links.direct_peers import DirectPeers
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.listeners import is_local
from weave_py.shared.http.messages import HttpRoutes, Request, Response
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.http.server import HttpConnection, HttpServer
from weave_py.shared.runtime.component import Component, Detail, Report
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.metrics import MetricFamily, list_families
from weave_py.shared.runtime.waiting import await_start

_HTTP_STOP_TIMEOUT_S = 2.0
# After a pause of zero, a scrape would go on before the tasks that peers' messages have woken.
_SCRAPE_PAUSE_S = 0.01
# A large mesh has thousands of series. With one thread, the counters get their readings in order.
_RENDERER = ThreadPoolExecutor(1)


def _render_families(families: Iterable[MetricFamily]) -> bytes:
    # Imported late: prometheus_client is slow to load, and few routers are scraped.
    from weave_py.shared.runtime.exposition import render_families

    return render_families(families)


class ApiBackend(NamedTuple):
    """The router, as the API uses it (`weave_py.router.daemon.routes.Control`)."""

    peers: DirectPeers
    prepare_report: Callable[[Detail], Awaitable[None]]
    build_overview: Callable[[], Report]
    build_report: Callable[[Detail], Report]
    list_metrics: Callable[[], Iterable[MetricFamily]]

    async def overview(self) -> Report:
        await self.prepare_report(Detail.OVERVIEW)
        return self.build_overview()

    async def report(self, *, lists: bool = True) -> Report:
        await self.prepare_report(detail := Detail.FULL if lists else Detail.COUNTERS)
        return self.build_report(detail)

    async def metrics(self) -> bytes:
        report = await self.report(lists=False)
        # Both steps take time for each link, so peers are served in between.
        await asyncio.sleep(_SCRAPE_PAUSE_S)
        families = list(list_families(report, self.list_metrics()))
        # The rendering can reuse its megabytes.
        del report
        return await asyncio.get_running_loop().run_in_executor(_RENDERER, _render_families, families)

    async def connect(self, peers: list[str], replace: bool) -> list[str]:
        # Scripts repeat their whole list with `replace`, which must not disturb the links.
        if not replace:
            self.peers.recheck(peers)
        return await self.peers.connect(peers, replace)

    async def forget(self, peers: list[str]) -> None:
        self.peers.forget(peers)
        await self.peers.storing.run()


class HttpApi(Component):
    """Listens on the addresses that are not empty. `add_routes` adds the routes of all components to a listener."""

    def __init__(
        self,
        backend: ApiBackend,
        add_routes: Callable[[HttpRoutes, bool], None],
        readiness: ready.ReadinessProbe,
        policy: RequestPolicy[HttpConnection],
        settings: Settings,
        log: logging.Logger,
    ) -> None:
        self._api = server.StatusApi(backend)
        self._add_component_routes = add_routes
        self._readiness = readiness
        self._policy = policy
        self._log = log
        self._settings = settings
        self._servers: list[HttpServer] = []
        self._started_at = 0.0
        self._ui_address = ""
        self._opening_ui = asyncio.Lock()

    async def start(self) -> None:
        status, metrics = self._settings.status_address, self._settings.metrics_address
        await self._open_listener(status, self._build_routes(read_only=True), "status+metrics requests")
        await self._open_listener(metrics, self._api.build_metrics_routes(), "metrics requests")
        # This comes last, because `weave launch` and scripts take the first response here to mean that every socket
        # listens.
        address = self._settings.http_address
        self._started_at = time.monotonic()
        # The kubelet probes a pod during a takeover too. On a host, a refusal tells commands that no router runs.
        routes, is_probed = self._build_routes(read_only=False), self._readiness.stays_ready
        await self._open_listener(address, routes, "HTTP control messages", is_kept=is_probed)
        if address and not is_local(address):
            self._log.warning("everybody who reaches %s can control this router: it has no password", address)

    async def stop(self) -> None:
        for listener in self._servers:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_HTTP_STOP_TIMEOUT_S):
                    await listener.cleanup()

    def add_status_routes(self, routes: HttpRoutes) -> None:
        routes.add("GET", "/ready", self._readiness.show_readiness)
        routes.add("GET", "/status", self._show_status)

    async def _show_status(self, request: Request) -> Response:
        # A pod's readiness probe asks in this form, which Weave Net answers too while it still has the port.
        if request.target.endswith("?ready"):
            await await_start(lambda: not self._readiness.find_unready_reason(time.monotonic()), self._started_at)
            return await self._readiness.show_readiness(request)
        return await self._api.show_status("", request)

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("POST", "/ui-listener", self._open_ui_listener)

    async def _open_ui_listener(self, request: Request) -> Response:
        """Return a loopback address at which not even root changes anything. Unlike the status port, it has flows."""
        async with self._opening_ui:
            if not self._ui_address:
                routes = self._build_routes(read_only=False).select_read_only()
                self._servers.append(listener := await server.listen(routes, "127.0.0.1:0", self._log, self._policy))
                self._ui_address = f"127.0.0.1:{listener.port}"
        return Response(self._ui_address)

    def report(self, detail: Detail) -> Report:
        return {"HTTP": {**self._policy.report(), "Address": self._settings.http_address}}

    def create_control_server(self) -> HttpServer:
        """Return a server of the control API for connections that the caller accepts."""
        return server.create_server(self._build_routes(read_only=False), self._policy, self._log)

    def _build_routes(self, *, read_only: bool) -> HttpRoutes:
        routes = self._api.build_routes(read_only=read_only)
        self._add_component_routes(routes, read_only)
        return routes

    async def _open_listener(self, address: str, routes: HttpRoutes, purpose: str, *, is_kept: bool = False) -> None:
        if not address:
            return
        try:
            self._servers.append(await server.listen(routes, address, self._log, self._policy, is_kept=is_kept))
        except (OSError, ValueError) as error:
            raise StartError(f"unable to listen for {purpose} on {address}: {error}") from error
        self._log.info("Listening for %s on %s", purpose, address)
