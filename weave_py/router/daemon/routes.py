"""The status routes of the HTTP API, `/connect` and `/forget`, and the server that checks permissions for all routes.

Paths, texts and status codes match Weave Net. With `Accept: application/json`, every status is JSON. The
read-only listener has no route that changes anything. Source: docs/reference/api.md.
"""

import logging
import socket
from functools import partial
from typing import Protocol

from weave_py.shared.http import listeners
from weave_py.shared.http.messages import (
    JSON,
    ClientClass,
    HttpError,
    HttpRoute,
    HttpRoutes,
    Request,
    Response,
    error_response,
)
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.http.server import HttpConnection, HttpServer
from weave_py.shared.runtime import status_text
from weave_py.shared.runtime.component import Report
from weave_py.shared.runtime.hooks import LIST_STATUS_PAGES, StatusPages
from weave_py.shared.runtime.report import to_json

# Prometheus, "Exposition formats".
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_JSON_TEXT = f"{JSON}; charset=utf-8"


class Control(Protocol):
    """The daemon, as the API uses it."""

    async def report(self, *, lists: bool = True) -> Report:
        """The state of the router. Without `lists`, the lists of all peers, routes and names may be missing."""

    async def overview(self) -> Report:
        """The part of the report that `/status` shows."""

    async def connect(self, peers: list[str], replace: bool) -> list[str]:
        """Add peers to the dial targets. Returns an error message for each that cannot be used."""

    async def forget(self, peers: list[str]) -> None: ...

    async def metrics(self) -> bytes:
        """The body of `/metrics`."""


class StatusApi:
    """The handlers of these routes."""

    def __init__(self, control: Control) -> None:
        self._control = control

    def build_routes(self, *, read_only: bool) -> HttpRoutes:
        """All routes, or only those that change nothing."""
        routes = self.build_metrics_routes()
        for path in _STATUS_PAGES:
            routes.add("GET", f"/status{path}", partial(self.show_status, path))
        routes.add("GET", "/report", self._show_report)
        if not read_only:
            routes.add("POST", "/connect", self._connect_peers)
            routes.add("POST", "/forget", self._forget_peers)
        return routes

    def build_metrics_routes(self) -> HttpRoutes:
        """The route of `--metrics-addr`."""
        routes = HttpRoutes()
        routes.add("GET", "/metrics", self._show_metrics)
        return routes

    async def show_status(self, path: str, request: Request) -> Response:
        format_text, select_json = _STATUS_PAGES[path]
        as_json = request.headers.get("accept") == JSON
        control = self._control
        report = await (control.report(lists=path in _NEED_LISTS) if path or as_json else control.overview())
        if as_json:
            return Response(to_json(select_json(report), indent=True), kind=_JSON_TEXT)
        return Response(format_text(report), 200 if path or report["Ready"] else 503)

    async def _show_report(self, request: Request) -> Response:
        report = await self._control.report()
        if request.headers.get("accept") == JSON:
            return Response(to_json(report, indent=True), kind=_JSON_TEXT)
        formats = request.query().get("format", [])
        if len(formats) != 1:
            raise HttpError(400, "error: must supply one format parameter")
        # Imported late, since few routers are asked for a template.
        from weave_py.shared.runtime.template import TemplateError
        from weave_py.shared.runtime.template_exec import CostError, ExecutionError, render_template

        try:
            return Response(render_template(formats[0], report))
        except TemplateError as error:
            raise HttpError(400, str(error)) from error
        except CostError as error:
            raise HttpError(400, str(error), "templates") from error
        except ExecutionError as error:
            raise HttpError(500, "error during template execution") from error

    async def _show_metrics(self, request: Request) -> Response:
        return Response(await self._control.metrics(), kind=METRICS_TYPE)

    async def _connect_peers(self, request: Request) -> Response:
        errors = await self._control.connect(request.form().get("peer", []), request.flag("replace"))
        if errors:
            raise HttpError(400, "\n".join(errors))
        return Response()

    async def _forget_peers(self, request: Request) -> Response:
        await self._control.forget(request.form().get("peer", []))
        return Response()


def _format_agreement(report: Report) -> str:
    from weave_py.router.agreement import gossip

    return gossip.format_agreement(report["Agreement"])


# For each path under /status: its text, and its JSON. A service that is off gives an empty answer, not an error.
_STATUS_PAGES: StatusPages = {
    "": (status_text.format_overview, lambda report: report),
    "/connections": (status_text.format_connections, lambda report: report["Router"]["Connections"] or []),
    "/peers": (status_text.format_peers, lambda report: report["Router"]["Peers"] or []),
    "/targets": (status_text.format_targets, lambda report: report["Router"]["Targets"] or []),
    "/fastdp": (status_text.format_fastdp, lambda report: report["Router"]["Fastdp"] or []),
    "/agree": (_format_agreement, lambda report: report.get("Agreement")),
    "/dns": (status_text.format_dns, lambda report: report.get("DNS")),
    "/ipam": (status_text.format_ipam, lambda report: report.get("IPAM")),
}
for _list_pages in LIST_STATUS_PAGES.load():
    _STATUS_PAGES |= _list_pages()
_NEED_LISTS = ("", "/peers", "/dns", "/fastdp")


def create_server(routes: HttpRoutes, policy: RequestPolicy[HttpConnection], log: logging.Logger) -> HttpServer:
    """Create a server for these routes that enforces the request policy. It does not listen yet."""

    async def answer(request: Request, connection: HttpConnection) -> Response:
        log.debug("[http] %s %s", request.method, request.path)
        try:
            if connection.transport.get_extra_info("socket").family != socket.AF_UNIX:
                policy.check_browser(request.headers)
            route = routes.find(request)
            if not request.client.source.is_root:
                _check_user(route, policy)
            elif route.root_only and policy.distrusts_uid and request.client.source.origin is ClientClass.ROOT:
                text = (
                    "a pod with hostNetwork can have uid 0 too: use the router's unix socket, as 'weave password' does"
                )
                raise HttpError(403, text, "not-root")
            connection.endless = route.endless
            return await route.handler(request)
        except HttpError as error:
            if error.reason:
                policy.counts[error.reason] += 1
            if error.status == 405:
                return Response(status=405, headers=error.headers)
            return error_response(error.status, str(error))
        except Exception:
            # An unexpected error in one request must not stop the server.
            log.exception("unexpected error while answering %s %s", request.method, request.path)
            return error_response(500, "internal error; see the router's log")

    return HttpServer(answer, policy)


def _check_user(route: HttpRoute, policy: RequestPolicy[HttpConnection]) -> None:
    """Check the permission of a client that is not root on this host. Raises HttpError."""
    if route.changes and policy.root_only:
        raise HttpError(
            403, "only root may change this router: use sudo, or start it with --http-users all", "not-root"
        )
    if route.root_only:
        raise HttpError(403, "only root on the router's host may do this: use sudo", "not-root")


async def listen(
    routes: HttpRoutes,
    address: str,
    log: logging.Logger,
    policy: RequestPolicy[HttpConnection] | None = None,
    *,
    is_kept: bool = False,
) -> HttpServer:
    """Serve these routes on an address. Raises OSError, and ValueError for an invalid address."""
    server = create_server(routes, policy or RequestPolicy(), log)
    await listeners.listen(server, address, is_kept=is_kept)
    return server
