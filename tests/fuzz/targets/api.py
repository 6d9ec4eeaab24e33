"""Fuzz targets for the requests and templates of the HTTP API."""

from tests.fuzz.target import Target
from weave_py.api.gate import Gate
from weave_py.api.http import HttpError, Request, Response, Routes
from weave_py.api.template import TemplateError
from weave_py.api.template_fill import ExecutionError, render

_REPORT = {"Version": "1", "Router": {"Peers": [{"Name": "a", "UID": 5, "Connections": None}] * 3, "Name": "a"}}


async def _nothing(request: Request) -> Response:
    return Response()


def _request(data: bytes) -> None:
    """Three lines: a target, a host, a type; then a body."""
    target, host, kind, body = (data.split(b"\n", 3) + [b""] * 3)[:4]
    headers = {"host": host.decode("latin-1"), "origin": host.decode("latin-1"), "content-type": kind.decode("latin-1")}
    request = Request("POST", target.decode("latin-1"), headers, body)
    request.query()
    request.form()
    gate: Gate[int] = Gate()
    routes = Routes()
    routes.add("POST", "/ip/{ident}/{ip}", _nothing)
    for check in (lambda: gate.check_browser(headers), lambda: routes.find(request)):
        try:
            check()
        except HttpError as error:
            Response(str(error), error.status).encode(version="1.1", keep=True, bodiless=False)


def _template(data: bytes) -> None:
    assert len(render(data.decode(errors="replace"), _REPORT)) < 2 << 20


_PART = b'--b\r\nContent-Disposition: form-data; name="peer"\r\n\r\n10.0.0.7\r\n--b--\r\n'
_REQUESTS = [
    b"/ip/c/10.32.0.1?a=1\nlocalhost:6784\napplication/x-www-form-urlencoded\npeer=10.0.0.1",
    b"/connect\n[::1]\nmultipart/form-data; boundary=b\n" + _PART,
]
_TEMPLATE = (
    b'{{$x := .Router}}{{range $i, $p := $x.Peers}}{{printf "%5s" $p.Name}}{{if eq $i 1}}{{json .}}{{end}}{{end}}'
)

TARGETS = {
    "request": Target(_request, (HttpError,), _REQUESTS),
    # A template is a program with loops. The interpreter's own limit bounds its cost, not its size.
    "template": Target(_template, (TemplateError, ExecutionError), [_TEMPLATE], fixed_steps=50_000_000),
}
