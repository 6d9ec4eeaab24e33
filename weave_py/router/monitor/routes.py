"""The HTTP routes of the mesh monitor: `/status/mesh`, `/events`, `/flows`, `/ping`, and the web UI under `/ui`.

A Content Security Policy lets the web UI load only its own files, and keeps other pages from embedding it. The modules
that render responses are imported at the first request, to save start-up time.
"""

import asyncio
import contextlib
import json
import math
import time
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mesh.base.names import PeerName, format_peer_name
from weave_py.router.monitor.wording import FOR_HOSTS, FOR_KUBERNETES, FOR_SCRIPTS, Wording
from weave_py.shared.features import Hook
from weave_py.shared.http.messages import JSON, NOT_FOUND, Client, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.report import to_json

if TYPE_CHECKING:
    from weave_py.router.monitor.history import PastMesh
    from weave_py.router.monitor.paths import NamedNode
    from weave_py.router.monitor.service import MeshMonitor

# The shortest and the longest time between two messages to the web UI, which takes a longer silence for a fault.
_UI_UPDATE_S, _UI_KEEPALIVE_S = 0.5, 2.0
# Returns the document of the route `/flows`.
LIST_FLOWS: Hook[Callable[[MeshMonitor, Request], Awaitable[dict[str, Any]]]] = Hook("monitor")

_STATIC = Path(__file__).with_name("static")
_CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_INDEX = "index.html"
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
_JSON_TEXT = f"{JSON}; charset=utf-8"
_GZIP_WINDOW = 31
_GZIP = {"Content-Encoding": "gzip", "Vary": "Accept-Encoding"}
_DAY_S = 86400.0
# The limits on open event streams, for each class of clients and for one source other than root. Each stream costs
# CPU time at every change.
_MAX_STREAMS, MAX_STREAMS_PER_SOURCE = 32, 8
# The number of events that all nodes together send for one request, and the minimum for one node.
_MAX_TOTAL_EVENTS, _MIN_EVENTS = 20_000, 100
_MAX_REFUSED_ROWS = 1000
_DROP_COLUMNS = ("time", "sourceName", "source", "destinationName", "destination", "protocol", "direction", "policies")


def add_routes(routes: HttpRoutes, monitor: MeshMonitor, *, read_only: bool) -> None:
    """Add the routes to one listener."""
    routes.add("GET", "/status/mesh", partial(_show_mesh, monitor))
    routes.add("GET", "/status/mesh/{one}/{other}", partial(_show_path, monitor))
    routes.add("GET", "/events", partial(_list_events, monitor))
    routes.add("GET", "/ui", _serve_file)
    routes.add("GET", "/ui/live", partial(_stream_mesh, monitor))
    routes.add("GET", "/ui/past", partial(_show_past, monitor))
    routes.add("GET", "/ui/find", partial(_search_mesh, monitor))
    routes.add("GET", "/ui/pods/{node}", partial(_list_pods, monitor))
    routes.add("GET", "/ui/refused", partial(_list_refused, monitor))
    routes.add("GET", "/ui/clusters", partial(_list_clusters, monitor))
    routes.add("GET", "/ui/{file}", _serve_file)
    routes.add("GET", "/ui/", _redirect_to_ui)
    if not read_only:
        # Flows show who talks to whom, which is not for the unauthenticated status port.
        routes.add("GET", "/flows", partial(_list_flows, monitor))
        routes.add("POST", "/ping/{target}", partial(_ping_target, monitor), changes=False)
        routes.add("POST", "/ping/{namespace}/{pod}", partial(_ping_target, monitor), changes=False)


def _choose_wording(monitor: MeshMonitor, request: Request) -> Wording:
    if not request.flag("terminal"):
        return FOR_SCRIPTS
    return FOR_KUBERNETES if monitor.on_kubernetes else FOR_HOSTS


async def _show_mesh(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import diagnosis, text

    def render() -> Response:
        mesh = diagnosis.diagnose_mesh(nodes, monitor.ourself)
        if _wants_json(request) and request.flag("totals"):
            return _json_response(text.count_totals(mesh) | {"Encryption": monitor.collector.describe_encryption()})
        if _wants_json(request) and request.flag("no-links"):
            return _json_response({"Nodes": text.describe_nodes(mesh.nodes, now)})
        if _wants_json(request):
            return _json_response(text.build_document(mesh, monitor.ourself, now))
        return Response(text.format_overview(mesh, now, _choose_wording(monitor, request)))

    nodes, now = monitor.list_shown_nodes(), time.time()
    return await request.client.run_in_thread(render)


async def _show_path(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import paths

    nodes = monitor.list_nodes()
    one, other = (_find_node(nodes, request.path_variables[end]) for end in ("one", "other"))
    route = monitor.trace_route(nodes, one, other)
    if _wants_json(request):
        return _json_response([format_peer_name(name) for name in route])
    return Response(paths.describe_route(nodes, route, other))


async def _stream_mesh(monitor: MeshMonitor, request: Request) -> Response:
    source, streams = request.client.source, monitor.readers.streams
    if not source.is_root and streams[source] >= MAX_STREAMS_PER_SOURCE:
        raise HttpError(503, f"{streams[source]} pages of this client follow the mesh already: close one", "pages")
    if sum(count for other, count in streams.items() if other.origin is source.origin) >= _MAX_STREAMS:
        raise HttpError(503, f"{_MAX_STREAMS} pages follow the mesh already: close one, or ask another host", "pages")
    streams[source] += 1
    finished = partial(monitor.readers.remove_stream, source)
    events, headers = _generate_events(monitor, request.client), _HEADERS
    if request.accepts_gzip():
        events, headers = _compress_stream(events), _HEADERS | _GZIP
    return Response(kind="text/event-stream", headers=headers, stream=events, finished=finished)


async def _show_past(monitor: MeshMonitor, request: Request) -> Response:
    """The mesh at the time `at`, as the first message of the stream would have had it; null if it was not recorded."""
    from weave_py.router.monitor.live import UpdateFeed

    def render() -> Response:
        feed = UpdateFeed(monitor.ourself, on_kubernetes=monitor.on_kubernetes)
        return _json_response(past and feed.update(past.build_nodes(), past.ring, at), request)

    at = _parse_seconds("at", request.query().get("at", [""])[0])
    past = monitor.history.read_mesh(at)
    return await request.client.run_in_thread(render)


def _find_past(monitor: MeshMonitor, request: Request) -> PastMesh | None:
    """The record of the time `at`; None if the request is for the present."""
    if (texts := request.query().get("at")) is None:
        return None
    if (past := monitor.history.read_mesh(_parse_seconds("at", texts[0]))) is None:
        raise HttpError(404, f"nothing was recorded for at={texts[0][:80]!r}")
    return past


async def _list_events(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import journal

    query, nodes = request.query(), monitor.list_nodes()
    seconds = _parse_seconds("seconds", query.get("seconds", [str(_DAY_S)])[0])
    selected = {_find_node(nodes, name_or_nickname) for name_or_nickname in set(query.get("node", ()))}
    wanted = selected or {node.name for node in nodes.values() if node.fields is not None}
    # A query to a silent node would hold the answers of all others back until its timeout.
    queried = sorted(wanted - {name for name, node in monitor.list_shown_nodes().items() if node.is_absent})
    arguments = {"seconds": seconds, "most": max(_MIN_EVENTS, _MAX_TOTAL_EVENTS // max(1, len(queried)))}
    start = partial(journal.query_nodes, partial(monitor.query, kind="events", arguments=arguments), queried)
    answers = await monitor.readers.run_query(
        request.client.source, (round(seconds, -1), *queried), len(queried), start
    )

    def render() -> Response:
        rows, failed = journal.merge_events(monitor.find_nickname, *answers)
        silent = [*map(format_peer_name, sorted(wanted.difference(queried))), *failed]
        return _json_response({"Events": rows, "Silent": silent}, request)

    return await request.client.run_in_thread(render)


async def _list_flows(monitor: MeshMonitor, request: Request) -> Response:
    [list_flows] = LIST_FLOWS.load()
    document = await list_flows(monitor, request)
    return await request.client.run_in_thread(partial(_json_response, document, request))


async def _ping_target(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import paths, ping

    source, target = request.client.source, "/".join(request.path_variables.values())
    wording = _choose_wording(monitor, request)
    try:
        async with contextlib.nullcontext() if source.is_root else monitor.readers.take_turn(source):
            works, output = await ping.ping_target(monitor, target, wording, for_root=source.is_root)
    except paths.UnknownTargetError as error:
        raise HttpError(400, str(error)) from error
    return _json_response({"Works": works, "Said": output}) if _wants_json(request) else Response(output)


async def _search_mesh(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import search

    def render() -> Response:
        nodes = past.build_nodes() if past else present
        rows = [
            {
                "kind": hit.kind,
                "text": hit.text,
                "address": hit.address,
                "node": format_peer_name(hit.node),
                # Only the first results show their route.
                "way": [*map(format_peer_name, monitor.trace_route(nodes, monitor.ourself, hit.node))]
                if rank < 3
                else [],
            }
            for rank, hit in enumerate(search.search_mesh(request.query().get("for", [""])[0], nodes, names, ring))
        ]
        return _json_response(rows, request)

    past, present = _find_past(monitor, request), monitor.list_shown_nodes()
    names, ring = ([], past.ring) if past else (monitor.list_dns_records(), monitor.list_ranges())
    return await request.client.run_in_thread(render)


async def _list_pods(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import search

    def render() -> Response:
        name = _find_node(past.nodes if past else present, request.path_variables["node"])
        node = past.build_node(name) if past else present[name]
        return _json_response(search.list_pods(node, names), request)

    past, present = _find_past(monitor, request), monitor.list_nodes()
    names = [] if past else monitor.list_dns_records()
    return await request.client.run_in_thread(render)


async def _list_clusters(monitor: MeshMonitor, request: Request) -> Response:
    return _json_response(monitor.report_cluster_set(), request)


async def _list_refused(monitor: MeshMonitor, request: Request) -> Response:
    from weave_py.router.monitor import journal, wire

    def render() -> Response:
        rows = [
            {"node": format_peer_name(name), **{key: wire.read_text(row.get(key, "")) for key in _DROP_COLUMNS}}
            for name, drops, _ in answers
            for row in (drops[-_MAX_REFUSED_ROWS:] if isinstance(drops, list) else ())
            if isinstance(row, dict)
        ]
        rows.sort(key=lambda row: row["time"], reverse=True)
        return _json_response({"expected": bool(queried), "rows": rows[:_MAX_REFUSED_ROWS], "silent": silent}, request)

    queried = [name for name, node in monitor.list_nodes().items() if node.read_field("policy", "")[0]]
    start = partial(journal.query_nodes, partial(monitor.query, kind="refused", arguments={}), queried)
    answers, silent = await monitor.readers.run_query(request.client.source, "refused", len(queried), start)
    return await request.client.run_in_thread(render)


def _find_node(nodes: Mapping[PeerName, NamedNode], name_or_nickname: str) -> PeerName:
    from weave_py.router.monitor import paths

    try:
        return paths.resolve_node(nodes, name_or_nickname)
    except paths.UnknownTargetError as error:
        raise HttpError(400, str(error)) from error


def _parse_seconds(name: str, text: str) -> float:
    with contextlib.suppress(ValueError):
        if math.isfinite(seconds := float(text)):
            return seconds
    raise HttpError(400, f"{name}={text[:80]!r} is not a finite number")


def _wants_json(request: Request) -> bool:
    return request.headers.get("accept") == JSON


def _json_response(document: object, request: Request | None = None) -> Response:
    """A JSON response. Given the `request`, it is compact, and compressed if the client accepts gzip."""
    body = to_json(document, indent=request is None)
    if request is None or not request.accepts_gzip():
        return Response(body, kind=_JSON_TEXT)
    return Response(zlib.compress(body.encode("utf-8", "replace"), wbits=_GZIP_WINDOW), kind=_JSON_TEXT, headers=_GZIP)


async def _serve_file(request: Request) -> Response:
    """Serve a file of the web UI. Only names in its directory match, so there is no path traversal."""
    name = request.path_variables.get("file", _INDEX)
    if name not in _list_files():
        raise HttpError(404, NOT_FOUND)
    zipped = request.accepts_gzip()
    headers = {**_HEADERS, **_GZIP} if zipped else _HEADERS
    return Response(_read_file(name, zipped), kind=_CONTENT_TYPES[Path(name).suffix], headers=headers)


async def _redirect_to_ui(request: Request) -> Response:
    """Redirect `/ui/` to `/ui`, against which the relative links of the web UI resolve."""
    return Response(status=308, headers={"Location": "../ui"})


@lru_cache(maxsize=1)
def _list_files() -> frozenset[str]:
    return frozenset(path.name for path in _STATIC.iterdir() if path.suffix in _CONTENT_TYPES)


@lru_cache(maxsize=64)
def _read_file(name: str, zipped: bool) -> bytes:
    content = (_STATIC / name).read_bytes()
    return zlib.compress(content, wbits=_GZIP_WINDOW) if zipped else content


async def _compress_stream(chunks: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Compress with gzip chunk by chunk, so that each reaches the client at once."""
    compressor = zlib.compressobj(wbits=_GZIP_WINDOW)
    async with contextlib.aclosing(chunks):
        async for chunk in chunks:
            yield compressor.compress(chunk) + compressor.flush(zlib.Z_SYNC_FLUSH)


async def _generate_events(monitor: MeshMonitor, client: Client) -> AsyncGenerator[bytes]:
    """Server-sent events: the whole mesh, then its changes. When the stream ends, the browser reconnects."""
    from weave_py.router.monitor.live import UpdateFeed

    feed = UpdateFeed(monitor.ourself, on_kubernetes=monitor.on_kubernetes)
    serial, sent_at = -1, 0.0
    while not feed.is_full:
        update = None
        if await monitor.wait_for_change(serial, _UI_KEEPALIVE_S):
            serial, nodes = monitor.serial, monitor.list_shown_nodes()
            update = await client.run_in_thread(partial(feed.update, nodes, monitor.list_ranges(), time.time()))
        if update or time.monotonic() - sent_at >= _UI_KEEPALIVE_S - _UI_UPDATE_S:
            sent_at, times = time.monotonic(), {"now": round(time.time(), 1), "since": monitor.history.begins_at}
            text = json.dumps((update or {}) | times, separators=(",", ":"), ensure_ascii=False)
            yield b"data: " + text.encode("utf-8", "replace") + b"\n\n"
            # Changes come in bursts, so wait for the rest of this one.
            await asyncio.sleep(_UI_UPDATE_S)
