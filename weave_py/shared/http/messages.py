"""HTTP requests, responses and routes, as handlers see them.

Source: RFC 7578, RFC 9110, RFC 9112; "application/x-www-form-urlencoded" of the URL standard.
"""

import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from http import HTTPStatus
from types import MappingProxyType
from typing import NamedTuple, Protocol
from urllib.parse import parse_qsl, unquote

JSON = "application/json"
NOT_FOUND = "404 page not found"
_TEXT = "text/plain; charset=utf-8"
_FORM, _MULTIPART = "application/x-www-form-urlencoded", "multipart/form-data"
# Responses with these statuses have no body.
_BODILESS = frozenset((204, 304))
_READ_METHODS = frozenset(("GET", "HEAD"))
_TRUE = ("1", "t", "T", "TRUE", "true", "True")
# This is more than any request needs, and bounds the parsing time: a field takes a few microseconds.
_MAX_FIELDS = 10_000
_MAX_PART_HEAD_BYTES = 1024
_TOO_MANY_FIELDS = f"a form has {_MAX_FIELDS} fields at most"
_BOUNDARY = r'(?i);\s*boundary="?([^\s";]{1,70})'
_FIELD = rb'(?im)^content-disposition:[ \t]*form-data;[ \t]*name=("[^"\n]*"|[^\s";]*)[ \t]*(;.*)?$'
_NO_HEADERS: Mapping[str, str] = MappingProxyType({})


class HttpError(Exception):
    """An error response with a status and one line of text. `reason` names the refusal counter to increment, if any."""

    def __init__(self, status: int, text: str, reason: str = "", headers: Mapping[str, str] = _NO_HEADERS) -> None:
        super().__init__(text)
        self.status = status
        self.reason = reason
        self.headers = headers


class ClientClass(Enum):
    """The classes of clients. Each has its own limits, so that one class cannot starve another."""

    # Root on a unix socket: the container runtime, and the command line.
    ROOT_SOCKET = auto()
    ROOT = auto()
    USER = auto()
    REMOTE = auto()


class ClientSource(NamedTuple):
    """The unit to which limits apply."""

    origin: ClientClass
    name: str = ""  # a user ID, an IPv4 address, or an IPv6 /64 network

    @property
    def is_root(self) -> bool:
        return self.origin in (ClientClass.ROOT_SOCKET, ClientClass.ROOT)


class Client(Protocol):
    """The sender of a request."""

    @property
    def source(self) -> ClientSource: ...

    async def run_in_thread[T](self, compute: Callable[[], T]) -> T:
        """Run a long computation outside of the event loop, and charge the source for it."""


@dataclass(slots=True)
class Request:
    """One request. Header names are in lower case."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""
    path_variables: Mapping[str, str] = field(default_factory=dict)
    # The server sets this before it calls a handler.
    client: Client = field(init=False, repr=False, compare=False)

    @property
    def path(self) -> str:
        """The target's path, still percent-encoded."""
        return self.target.partition("?")[0]

    def query(self, errors: str = "replace") -> dict[str, list[str]]:
        """The query's values by name."""
        return _group_values(_parse_urlencoded(self.target.partition("?")[2], errors))

    def form(self, errors: str = "replace") -> dict[str, list[str]]:
        """The values of a form, in the body and then in the query. Raises HttpError.

        `errors` is the codec's handler for bytes that are not UTF-8.
        """
        content_type = self.headers.get("content-type", "").partition(";")[0].strip().lower()
        pairs: list[tuple[str, str]] = []
        if self.method not in _READ_METHODS and content_type == _FORM:
            pairs = _parse_urlencoded(self.body.decode(errors=errors), errors)
        elif self.method not in _READ_METHODS and content_type == _MULTIPART:
            pairs = _parse_multipart(self.headers["content-type"], self.body, errors)
        return _group_values([*pairs, *_parse_urlencoded(self.target.partition("?")[2], errors)])

    def flag(self, name: str) -> bool:
        """Parse a boolean of the form as Go's strconv.ParseBool does; false if it is missing. Raises HttpError."""
        text = self.form().get(name, [""])[0]
        if text not in (*_TRUE, "0", "f", "F", "FALSE", "false", "False", ""):
            raise HttpError(400, f'unable to parse {name} option: strconv.ParseBool: parsing "{text}": invalid syntax')
        return text in _TRUE

    def accepts_gzip(self) -> bool:
        """Whether the response may be compressed (RFC 9110 12.5.3)."""
        codings = self.headers.get("accept-encoding", "").lower().replace(" ", "").split(",")
        return any(re.fullmatch(r"gzip(;q=(1|0\.0*[1-9])[.0-9]{0,4})?", coding) for coding in codings)


def _group_values(pairs: Sequence[tuple[str, str]]) -> dict[str, list[str]]:
    values: dict[str, list[str]] = {}
    for name, value in pairs:
        values.setdefault(name, []).append(value)
    return values


def _parse_multipart(content_type: str, body: bytes, errors: str) -> list[tuple[str, str]]:
    """Parse the fields of `curl -F name=value`, ignoring files. The email package takes seconds on some inputs."""
    boundary = re.search(_BOUNDARY, content_type)
    delimiter = b"" if boundary is None else b"\r\n--" + boundary[1].encode()
    parts = (b"\r\n" + body).split(delimiter, _MAX_FIELDS + 1) if delimiter else []
    if len(parts) < 2:
        raise HttpError(400, "the body is no form", "bad-requests")
    if len(parts) > _MAX_FIELDS + 1:
        raise HttpError(413, _TOO_MANY_FIELDS, "bad-requests")
    fields = []
    for part in parts[1:]:
        head, _, value = part.partition(b"\r\n\r\n")
        disposition = re.search(_FIELD, head[:_MAX_PART_HEAD_BYTES].replace(b"\r\n", b"\n"))
        if disposition is not None and disposition[2] is None:
            fields.append((disposition[1].strip(b'"').decode(errors=errors), value.decode(errors=errors)))
    return fields


def _parse_urlencoded(text: str, errors: str) -> list[tuple[str, str]]:
    """Parse URL-encoded fields. Raises HttpError."""
    try:
        return parse_qsl(text, keep_blank_values=True, errors=errors, max_num_fields=_MAX_FIELDS)
    except ValueError:
        raise HttpError(413, _TOO_MANY_FIELDS, "bad-requests") from None


class Response(NamedTuple):
    """A response."""

    body: str | bytes = ""  # text is sent as UTF-8
    status: int = 200
    kind: str = _TEXT  # the media type
    headers: Mapping[str, str] = _NO_HEADERS
    # Sent after the body, chunk by chunk, until it ends or the client closes the connection.
    stream: AsyncGenerator[bytes] | None = None
    finished: Callable[[], None] = lambda: None  # called when the response has been sent or abandoned

    def encode(self, *, version: str, keep: bool, bodiless: bool) -> bytes:
        """Encode the response. `keep` keeps the connection alive; `bodiless` is for a HEAD request."""
        # The report may contain names of peers that are not valid text.
        body = self.body.encode(errors="replace") if isinstance(self.body, str) else self.body
        lines = [f"HTTP/{version} {self.status} {HTTPStatus(self.status).phrase}"]
        lines += [f"{name}: {value}" for name, value in self.headers.items()]
        if body or self.stream is not None:
            lines.append(f"Content-Type: {self.kind}")
        if self.status not in _BODILESS and self.stream is None:
            lines.append(f"Content-Length: {len(body)}")
        lines.append(time.strftime("Date: %a, %d %b %Y %H:%M:%S GMT", time.gmtime()))
        if keep != (version == "1.1"):
            lines.append(f"Connection: {'keep-alive' if keep else 'close'}")
        return "\r\n".join([*lines, "", ""]).encode() + (b"" if bodiless else body)


def error_response(status: int, text: str) -> Response:
    """An error response as Go's net/http writes it."""
    return Response(f"{text}\n", status, headers={"X-Content-Type-Options": "nosniff"})


Handler = Callable[[Request], Awaitable[Response]]


class HttpRoute(NamedTuple):
    """The handler of a path, and its permissions."""

    handler: Handler
    changes: bool  # only clients that may change the router can call it
    root_only: bool  # only root can call it, regardless of `--http-users`
    endless: bool  # the handler may block indefinitely


class HttpRoutes:
    """The routing table: handlers by method and path. In a path, `{name}` matches any one segment."""

    def __init__(self) -> None:
        self._paths: dict[tuple[str, ...], dict[str, HttpRoute]] = {}

    def add(
        self,
        method: str,
        path: str,
        handler: Handler,
        *,
        changes: bool | None = None,
        root_only: bool = False,
        endless: bool = False,
    ) -> None:
        """Add a handler. A GET handler also serves HEAD. Other methods count as changes, unless `changes` is given."""
        route = HttpRoute(handler, method not in _READ_METHODS if changes is None else changes, root_only, endless)
        self._paths.setdefault(tuple(path.split("/")[1:]), {})[method] = route

    def select_read_only(self) -> HttpRoutes:
        """Return a table with only the GET routes that change nothing."""
        selected = HttpRoutes()
        for path, methods in self._paths.items():
            if "GET" in methods and not methods["GET"].changes:
                selected._paths[path] = {"GET": methods["GET"]}
        return selected

    def find(self, request: Request) -> HttpRoute:
        """Find the request's route, and store the path's variables in the request. Raises HttpError."""
        segments = [unquote(segment) for segment in request.path.split("/")[1:]]
        method = "GET" if request.method == "HEAD" else request.method
        allowed: set[str] = set()
        for path, methods in self._paths.items():
            parts = _match_path(path, segments)
            if parts is None:
                continue
            allowed.update(methods, _READ_METHODS if "GET" in methods else ())
            if method in methods:
                request.path_variables = parts
                return methods[method]
        if not allowed:
            raise HttpError(404, NOT_FOUND)
        raise HttpError(405, "", headers={"Allow": ", ".join(sorted(allowed))})


def _match_path(path: Sequence[str], segments: Sequence[str]) -> dict[str, str] | None:
    if len(path) != len(segments):
        return None
    parts = {}
    for pattern, segment in zip(path, segments, strict=True):
        if pattern.startswith("{") and segment:
            parts[pattern[1:-1]] = segment
        elif pattern != segment:
            return None
    return parts
