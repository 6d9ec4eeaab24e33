"""HTTP routes of the view: `/status/mesh`, and the page `/ui` with its data. All of them are read-only.

The page runs only its own scripts and loads only its own files, and other pages cannot embed it. Its modules are
imported at the first request.
"""

import asyncio
import contextlib
import math
import time
import zlib
from collections.abc import AsyncGenerator, Callable, Mapping
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from weave_py.http.messages import JSON, NOT_FOUND, Client, HttpError, Request, Response, Routes
from weave_py.status.report import to_json

if TYPE_CHECKING:
    from weave_py.daemon.monitor.service import View
    from weave_py.monitor.mesh import Node

_STATIC = Path(__file__).parent / "static"
_KINDS = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_PAGE = "index.html"
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
_JSON_TEXT = f"{JSON}; charset=utf-8"
# Seconds between two updates, and between signs of life to a browser without updates.
_UPDATE_S, _ALIVE_S = 0.5, 15.0
_GZIP_WINDOW = 31
_GZIP = {"Content-Encoding": "gzip", "Vary": "Accept-Encoding"}
_DAY_S = 86400.0
# The pages that can follow the mesh at once, for each class of clients and for one source other than root. Each one
# needs processor time with every change.
_MAX_FOLLOWERS, MAX_FOLLOWERS_PER_SOURCE = 32, 8
# The number of events that all nodes together send for one request, and the least number of one node.
_EVENTS_OF_ALL, _LEAST_EVENTS = 20_000, 100
_MAX_REFUSED_ROWS = 1000
_REFUSED = ("time", "sourceName", "source", "destinationName", "destination", "protocol", "direction", "policies")


def add_routes(routes: Routes, view: "View", *, read_only: bool) -> None:
    """Add the routes to one listener."""
    routes.add("GET", "/status/mesh", partial(_show_mesh, view))
    routes.add("GET", "/status/mesh/{one}/{other}", partial(_show_path, view))
    routes.add("GET", "/events", partial(_list_events, view))
    routes.add("GET", "/ui", _page)
    routes.add("GET", "/ui/live", partial(_follow_mesh, view))
    routes.add("GET", "/ui/find", partial(_search_mesh, view))
    routes.add("GET", "/ui/pods/{node}", partial(_list_pods, view))
    routes.add("GET", "/ui/refused", partial(_list_refused, view))
    routes.add("GET", "/ui/{file}", _page)
    routes.add("GET", "/ui/", _redirect)
    if not read_only:
        routes.add("POST", "/ping/{target}", partial(_ping_target, view))


async def _show_mesh(view: "View", request: Request) -> Response:
    from weave_py.monitor import text

    def render() -> Response:
        if _wants_json(request):
            return _document(text.document(nodes, view.ourself, now))
        return Response(text.overview(nodes, now))

    nodes, now = view.nodes(), time.time()
    return await request.client.run_in_thread(render)


async def _show_path(view: "View", request: Request) -> Response:
    from weave_py.monitor import paths

    nodes = view.nodes()
    one, other = (_find_node(nodes, request.parts[end]) for end in ("one", "other"))
    passed = paths.way(nodes, one, other)
    if _wants_json(request):
        return _document([format_peer_name(name) for name in passed])
    return Response(paths.describe(nodes, passed, other))


async def _follow_mesh(view: "View", request: Request) -> Response:
    source, pages = request.client.source, view.readers.pages
    if not source.is_root and pages[source] >= MAX_FOLLOWERS_PER_SOURCE:
        raise HttpError(503, f"{pages[source]} pages of this client follow the mesh already: close one", "pages")
    if sum(count for other, count in pages.items() if other.origin is source.origin) >= _MAX_FOLLOWERS:
        raise HttpError(503, f"{_MAX_FOLLOWERS} pages follow the mesh already: close one, or ask another node", "pages")
    pages[source] += 1
    finished = partial(view.readers.remove_page, source)
    return _compressed(request, "text/event-stream", _events(view, request.client), finished)


async def _list_events(view: "View", request: Request) -> Response:
    from weave_py.daemon.monitor import journal

    query, nodes = request.query(), view.nodes()
    seconds = _parse_seconds(query.get("seconds", [str(_DAY_S)])[0])
    wanted = {_find_node(nodes, word) for word in set(query.get("node", ()))}
    asked = sorted(wanted or (node.name for node in nodes.values() if node.parts is not None))
    arguments = {"seconds": seconds, "most": max(_LEAST_EVENTS, _EVENTS_OF_ALL // max(1, len(asked)))}
    start = partial(journal.everywhere, view, "events", arguments, asked)
    answers = await view.readers.query(request.client.source, (round(seconds, -1), *asked), len(asked), start)

    def render() -> Response:
        rows, silent = journal.merge_events(view, *answers)
        return _document({"Events": rows, "Silent": silent}, request)

    return await request.client.run_in_thread(render)


async def _ping_target(view: "View", request: Request) -> Response:
    from weave_py.daemon.monitor import ping
    from weave_py.monitor import paths

    source = request.client.source
    try:
        async with contextlib.nullcontext() if source.is_root else view.readers.take_turn(source):
            works, said = await ping.ping(view, request.parts["target"], for_root=source.is_root)
    except paths.UnknownTargetError as error:
        raise HttpError(400, str(error)) from error
    return _document({"Works": works, "Said": said}) if _wants_json(request) else Response(said)


async def _search_mesh(view: "View", request: Request) -> Response:
    from weave_py.monitor import paths, search

    def render() -> Response:
        rows = [
            {
                "kind": hit.kind,
                "text": hit.text,
                "address": hit.address,
                "node": format_peer_name(hit.node),
                # The path is shown for the first results only.
                "way": [*map(format_peer_name, paths.way(nodes, view.ourself, hit.node))] if place < 3 else [],
            }
            for place, hit in enumerate(search.search(request.query().get("for", [""])[0], nodes, names, ring))
        ]
        return _document(rows, request)

    nodes, names, ring = view.nodes(), view.names(), view.ring()
    return await request.client.run_in_thread(render)


async def _list_pods(view: "View", request: Request) -> Response:
    from weave_py.monitor import search

    nodes = view.nodes()
    return _document(search.pods_of(nodes[_find_node(nodes, request.parts["node"])], view.names()), request)


async def _list_refused(view: "View", request: Request) -> Response:
    from weave_py.daemon.monitor import journal
    from weave_py.monitor import wire

    def render() -> Response:
        rows = [
            {"node": format_peer_name(name), **{key: wire.read_text(row.get(key, "")) for key in _REFUSED}}
            for name, found, _ in answers
            for row in (found[-_MAX_REFUSED_ROWS:] if isinstance(found, list) else ())
            if isinstance(row, dict)
        ]
        rows.sort(key=lambda row: row["time"], reverse=True)
        return _document({"expected": bool(asked), "rows": rows[:_MAX_REFUSED_ROWS], "silent": silent}, request)

    asked = [name for name, node in view.nodes().items() if node.part("policy", "")[0]]
    start = partial(journal.everywhere, view, "refused", {}, asked)
    answers, silent = await view.readers.query(request.client.source, "refused", len(asked), start)
    return await request.client.run_in_thread(render)


def _find_node(nodes: "Mapping[PeerName, Node]", word: str) -> PeerName:
    """Raises HttpError."""
    from weave_py.monitor import paths

    try:
        return paths.called(nodes, word)
    except paths.UnknownTargetError as error:
        raise HttpError(400, str(error)) from error


def _parse_seconds(text: str) -> float:
    """Raises HttpError."""
    with contextlib.suppress(ValueError):
        if math.isfinite(seconds := float(text)):
            return seconds
    raise HttpError(400, f"seconds={text[:80]!r} is not a finite number")


def _wants_json(request: Request) -> bool:
    return request.headers.get("accept") == JSON


def _document(document: object, request: Request | None = None) -> Response:
    """A JSON document, compressed if the client accepts that."""
    body = to_json(document, indent=request is None)
    if request is None or not request.accepts_gzip():
        return Response(body, kind=_JSON_TEXT)
    return Response(
        zlib.compress(body.encode("utf-8", "replace"), wbits=_GZIP_WINDOW),
        kind=_JSON_TEXT,
        headers=_GZIP,
    )


async def _page(request: Request) -> Response:
    """A file of the page, selected by its name without directories."""
    name = request.parts.get("file", _PAGE)
    if name not in _files():
        raise HttpError(404, NOT_FOUND)
    zipped = request.accepts_gzip()
    headers = {**_HEADERS, **_GZIP} if zipped else _HEADERS
    return Response(_content(name, zipped), kind=_KINDS[Path(name).suffix], headers=headers)


async def _redirect(request: Request) -> Response:
    """The page's address must end with a slash, so that links to its files work."""
    return Response(status=308, headers={"Location": "../ui"})


@lru_cache(maxsize=1)
def _files() -> frozenset[str]:
    return frozenset(path.name for path in _STATIC.iterdir() if path.suffix in _KINDS)


@lru_cache(maxsize=64)
def _content(name: str, zipped: bool) -> bytes:
    content = (_STATIC / name).read_bytes()
    return zlib.compress(content, wbits=_GZIP_WINDOW) if zipped else content


def _compressed(
    request: Request, kind: str, parts: AsyncGenerator[bytes, None], finished: Callable[[], None]
) -> Response:
    """A stream, compressed piece by piece if the client accepts that."""
    if not request.accepts_gzip():
        return Response(kind=kind, headers=_HEADERS, stream=parts, finished=finished)

    async def zipped() -> AsyncGenerator[bytes, None]:
        packer = zlib.compressobj(wbits=_GZIP_WINDOW)
        async with contextlib.aclosing(parts):
            async for part in parts:
                yield packer.compress(part) + packer.flush(zlib.Z_SYNC_FLUSH)

    return Response(kind=kind, headers={**_HEADERS, **_GZIP}, stream=zipped(), finished=finished)


async def _events(view: "View", client: Client) -> AsyncGenerator[bytes, None]:
    """Server-sent events: the mesh, then its changes. When the stream ends, the browser opens a new one."""
    import json

    from weave_py.monitor.live import Feed

    feed = Feed(view.ourself)
    while not feed.is_full:
        serial = view.serial
        news = await client.run_in_thread(partial(feed.update, view.nodes(), view.ring(), time.time()))
        if news is not None:
            text = json.dumps(news, separators=(",", ":"), ensure_ascii=False)
            yield b"data: " + text.encode("utf-8", "replace") + b"\n\n"
            # Changes come in bursts, so wait for the others.
            await asyncio.sleep(_UPDATE_S)
        if not await view.changed(serial, _ALIVE_S):
            yield b": alive\n\n"
