"""Fuzz targets for the connections, requests and templates of the HTTP API."""

from tests.fuzz.target import Target
from weave_py.shared.http.messages import HttpError, HttpRoutes, Request, Response
from weave_py.shared.http.parser import ParsedRequest, RequestParser
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.runtime.template import TemplateError
from weave_py.shared.runtime.template_exec import ExecutionError, render_template

_REPORT = {"Version": "1", "Router": {"Peers": [{"Name": "a", "UID": 5, "Connections": None}] * 3, "Name": "a"}}


async def _empty_handler(request: Request) -> Response:
    return Response()


def _parse_request(data: bytes) -> None:
    """Three lines: a target, a host, a type; then a body."""
    target, host, kind, body = (data.split(b"\n", 3) + [b""] * 3)[:4]
    headers = {"host": host.decode("latin-1"), "origin": host.decode("latin-1"), "content-type": kind.decode("latin-1")}
    request = Request("POST", target.decode("latin-1"), headers, body)
    request.query()
    Request("GET", "/", {"accept-encoding": headers["content-type"]}).accepts_gzip()
    request.form("surrogateescape")
    request.form()
    gate: RequestPolicy[int] = RequestPolicy()
    routes = HttpRoutes()
    routes.add("POST", "/ip/{ident}/{ip}", _empty_handler)
    for check in (lambda: gate.check_browser(headers), lambda: routes.find(request)):
        try:
            check()
        except HttpError as error:
            Response(str(error), error.status).encode(version="1.1", keep=True, bodiless=False)


def _parse_connection(data: bytes, size: int, max_bytes: int) -> list[object]:
    """The requests of a connection whose bytes arrive in pieces of this size."""
    parser = RequestParser(max_bytes, max_bytes)
    events: list[object] = []
    for at in range(0, len(data), size):
        parser.feed(data[at : at + size])
        events += iter(parser.next_event, None)
    assert not parser.pending
    assert not any(isinstance(event, HttpError) for event in events[:-1]), "nothing follows a refusal"
    for request in (event.request for event in events if isinstance(event, ParsedRequest)):
        assert len(request.body) <= max_bytes and request.target.startswith(("/", "*"))
        assert not {"\r", "\n"} & set("".join([request.target, *request.headers, *request.headers.values()]))
    return [event for event in events if isinstance(event, ParsedRequest)]


def _check_fragmentation(data: bytes) -> None:
    """The first byte gives the size of the pieces, on which the requests must not depend."""
    size, stream = 1 + sum(data[:1]), data[1:]
    _parse_connection(stream, size, 64)
    assert _parse_connection(stream, size, 1 << 20) == _parse_connection(stream, 1 << 20, 1 << 20)


def _render_template(data: bytes) -> None:
    assert len(render_template(data.decode(errors="replace"), _REPORT)) < 2 << 20


_PART = b'--b\r\nContent-Disposition: form-data; name="peer"\r\n\r\n10.0.0.7\r\n--b--\r\n'
_REQUESTS = [
    b"/ip/c/10.32.0.1?a=1\nlocalhost:6784\napplication/x-www-form-urlencoded\npeer=10.0.0.1",
    b"/connect\n[::1]\nmultipart/form-data; boundary=b\n" + _PART,
]
_CONNECTIONS = [
    b"\7POST /a?b HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: h2c\r\nContent-Length: 2\r\n\r\nab",
    b"\0PUT http://a/ HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
    b"1;a=b\r\nx\r\n0\r\nA: b\r\n\r\nHEAD * HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
]
_TEMPLATE = (
    b'{{$x := .Router}}{{range $i, $p := $x.Peers}}{{printf "%5s" $p.Name}}{{if eq $i 1}}{{json .}}{{end}}{{end}}'
)

TARGETS = {
    "connection": Target(_check_fragmentation, seeds=_CONNECTIONS),
    "request": Target(_parse_request, (HttpError,), _REQUESTS),
    # A template is a program with loops. The interpreter's own limit bounds its cost, not its size.
    "template": Target(_render_template, (TemplateError, ExecutionError), [_TEMPLATE], fixed_steps=50_000_000),
}
