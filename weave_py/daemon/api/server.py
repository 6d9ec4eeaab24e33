"""The HTTP API: status, report, and changes of the router, on a loopback address or a unix socket.

Paths, texts and status codes are those of Weave Net. With `Accept: application/json` every status is JSON. The
read-only listener has no route that changes anything. Source: docs/api.md.
"""

import logging
import socket
from collections.abc import Callable
from typing import Any, Protocol

from weave_py.http import listeners
from weave_py.http.messages import JSON, Handler, HttpError, Request, Response, Route, Routes, boolean, refusal
from weave_py.http.request_policy import Gate
from weave_py.http.server import Connection, HttpServer
from weave_py.status import text as status_text
from weave_py.status.report import Document, to_json

# Prometheus, "Exposition formats".
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_JSON_TEXT = f"{JSON}; charset=utf-8"


class Control(Protocol):
    """The router, as the API uses it."""

    def report(self, *, lists: bool = True) -> Document:
        """The state of the router. Without `lists` those of all peers, routes and names may be missing."""

    def overview(self) -> Document:
        """The part of the report that `status_text.overview` shows."""

    async def connect(self, peers: list[str], replace: bool) -> list[str]:
        """Make peers direct targets; returns a line for each that cannot be used."""

    def forget(self, peers: list[str]) -> None: ...

    def metrics(self) -> bytes:
        """The text for Prometheus."""


class Api:
    """The handlers; `routes` selects those of a listener."""

    def __init__(self, control: Control) -> None:
        self._control = control

    def routes(self, *, read_only: bool) -> Routes:
        """All routes, or only those that change nothing."""
        routes = self.metrics_only()
        views: dict[str, Callable[[Document], str]] = {
            "": status_text.overview,
            "/connections": status_text.connections,
            "/peers": status_text.peers,
            "/targets": status_text.targets,
            "/fastdp": status_text.fastdp,
            "/agree": _agreement,
            # A service that is off gives an empty answer, not an error.
            "/dns": status_text.dns,
            "/ipam": status_text.ipam,
        }
        for path, view in views.items():
            routes.add("GET", f"/status{path}", self._status(path, view))
        routes.add("GET", "/report", self._report)
        if not read_only:
            routes.add("POST", "/connect", self._connect)
            routes.add("POST", "/forget", self._forget)
        return routes

    def metrics_only(self) -> Routes:
        """The route of `--metrics-addr`."""
        routes = Routes()
        routes.add("GET", "/metrics", self._metrics)
        return routes

    def _status(self, path: str, view: Callable[[Document], str]) -> Handler:
        part = {"/connections": "Connections", "/peers": "Peers", "/targets": "Targets", "/fastdp": "Fastdp"}.get(path)
        service = {"/ipam": "IPAM", "/dns": "DNS", "/agree": "Agreement"}.get(path)
        lists = path in ("", "/peers", "/dns", "/fastdp")

        async def handle(request: Request) -> Response:
            text = request.headers.get("accept") != JSON
            report = self._control.report(lists=lists) if path or not text else self._control.overview()
            if text:
                return Response(view(report), 200 if path or report["Ready"] else 503)
            document: Any = (report["Router"][part] or []) if part else report.get(service) if service else report
            return Response(to_json(document, indent=True), kind=_JSON_TEXT)

        return handle

    async def _report(self, request: Request) -> Response:
        report = self._control.report()
        if request.headers.get("accept") == JSON:
            return Response(to_json(report, indent=True), kind=_JSON_TEXT)
        formats = request.query().get("format", [])
        if len(formats) != 1:
            raise HttpError(400, "error: must supply one format parameter")
        # Imported late: few routers are asked for it.
        from weave_py.status.template import TemplateError
        from weave_py.status.template_fill import CostError, ExecutionError, render

        try:
            return Response(render(formats[0], report))
        except TemplateError as error:
            raise HttpError(400, str(error)) from error
        except CostError as error:
            raise HttpError(400, str(error), "templates") from error
        except ExecutionError as error:
            raise HttpError(500, "error during template execution") from error

    async def _metrics(self, request: Request) -> Response:
        return Response(self._control.metrics(), kind=METRICS_TYPE)

    async def _connect(self, request: Request) -> Response:
        form = request.form()
        replace = boolean("replace", form.get("replace", ["false"])[0])
        errors = await self._control.connect(form.get("peer", []), replace)
        if errors:
            raise HttpError(400, "\n".join(errors))
        return Response()

    async def _forget(self, request: Request) -> Response:
        self._control.forget(request.form().get("peer", []))
        return Response()


def _agreement(report: Document) -> str:
    from weave_py.status import agreement

    return agreement.text(report["Agreement"])


def serve(routes: Routes, gate: Gate[Connection], log: logging.Logger) -> HttpServer:
    """A server for these routes that accepts what the gate permits; it does not listen yet."""

    async def answer(request: Request, connection: Connection) -> Response:
        log.debug("[http] %s %s", request.method, request.path)
        try:
            if connection.transport.get_extra_info("socket").family != socket.AF_UNIX:
                gate.check_browser(request.headers)
            route = routes.find(request)
            if not request.client.source.is_root:
                _check_user(route, gate)
            connection.endless = route.endless
            return await route.handler(request)
        except HttpError as error:
            if error.reason:
                gate.counts[error.reason] += 1
            if error.status == 405:
                return Response(status=405, headers=error.headers)
            return refusal(error.status, str(error))
        except Exception:
            # An unexpected error of one request must not stop the server.
            log.exception("unexpected error while answering %s %s", request.method, request.path)
            return refusal(500, "internal error; see the router's log")

    return HttpServer(answer, gate)


def _check_user(route: Route, gate: Gate[Connection]) -> None:
    """Check the permission of a client that is not root on this host. Raises HttpError."""
    if route.changes and gate.root_only:
        raise HttpError(403, "only root may change this router (--http-users root)", "not-root")
    if route.root_only:
        raise HttpError(403, "only root on the router's host may do this: use sudo", "not-root")


async def listen(routes: Routes, address: str, log: logging.Logger, gate: Gate[Connection] | None = None) -> HttpServer:
    """Serve these routes on an address. Raises OSError, and ValueError for an invalid address."""
    server = serve(routes, gate or Gate(), log)
    await listeners.listen(server, address)
    return server
