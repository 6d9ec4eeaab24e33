"""Parses the bytes of one HTTP/1.1 connection into requests, with httptools (llhttp). Sans-IO.

Bytes are parsed only when the next request is needed, so pipelined requests cost nothing until then. After an error,
parsing stops, since the end of the faulty request is unknown. Source: RFC 9110, RFC 9112.
"""

import re
from collections import deque
from typing import NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from weave_py.shared.http.messages import HttpError, Request

# The parser is fed this much at a time, which limits the number of requests that are parsed ahead.
_SLICE_BYTES = 1024
# With chunks of one byte, a message is six times as large as its body.
_MAX_FRAMING_FACTOR = 8
_ABSOLUTE_TARGET = re.compile(r"https?://([^/?#@]+)([/?].*)?", re.IGNORECASE)


class ParsedRequest(NamedTuple):
    """A complete request."""

    request: Request
    version: str  # 1.0 or 1.1
    keep_alive: bool  # the client may send another request


class Continue:
    """The client waits for the status 100 before it sends the body (RFC 9110 10.1.1)."""


class RequestParser:
    """Parses the requests of one connection. The `on_…` methods are the callbacks of httptools."""

    def __init__(self, max_head_bytes: int, max_body_bytes: int) -> None:
        self._max_head = max_head_bytes
        self._max_body = max_body_bytes
        self._parser = HttpRequestParser(self)
        self._unparsed = bytearray()
        self._events: deque[ParsedRequest | Continue | HttpError] = deque()
        self._ended = False
        self._begin_request()

    def _begin_request(self) -> None:
        self._target = b""
        self._headers: dict[str, str] = {}
        self._body = bytearray()
        self._in_body = False
        # Byte counts: of the target and headers, of the whole message, and since the head or the last body byte.
        self._head_bytes = self._message_bytes = self._framing_bytes = 0

    @property
    def unparsed_bytes(self) -> int:
        return len(self._unparsed)

    @property
    def held_bytes(self) -> int:
        """The size of the unparsed input and of the incomplete request."""
        return len(self._unparsed) + self._head_bytes + len(self._body)

    @property
    def pending(self) -> bool:
        """Whether `next_event` has work to do."""
        return bool(self._events) or (bool(self._unparsed) and not self._ended)

    def feed(self, received: bytes) -> None:
        self._unparsed += received

    def next_event(self) -> ParsedRequest | Continue | HttpError | None:
        """The next event, or None if more bytes are needed."""
        while self._unparsed and not self._events and not self._ended:
            self._parse_slice()
        return self._events.popleft() if self._events else None

    def _parse_slice(self) -> None:
        chunk = bytes(self._unparsed[:_SLICE_BYTES])
        del self._unparsed[:_SLICE_BYTES]
        self._message_bytes += len(chunk)
        self._framing_bytes += len(chunk)
        try:
            self._parser.feed_data(chunk)
        except HttpParserUpgrade as upgrade:
            self._ignore_upgrade(chunk[upgrade.args[0] :])
        except HttpParserError:
            self._refuse_request(400, "400 Bad Request")
        # httptools buffers a field until it ends. Trailers and chunk extensions have the same limit as the head.
        if self._framing_bytes > self._max_head + _SLICE_BYTES:
            self._refuse_request(431, "the request's headers are too large")
        elif self._message_bytes > _MAX_FRAMING_FACTOR * (self._max_head + self._max_body):
            self._refuse_request(413, "the request is too large")

    def _ignore_upgrade(self, rest: bytes) -> None:
        """Parse the request again without `Upgrade` (RFC 9110 7.8), because httptools has skipped its body."""
        start = f"{self._parser.get_method().decode()} {self._target.decode('latin-1')} HTTP/{self._http_version}"
        fields = [f"{name}:{value}" for name, value in self._headers.items() if name != "upgrade"]
        self._unparsed[:0] = "\r\n".join([start, *fields, "", ""]).encode("latin-1") + rest
        self._parser = HttpRequestParser(self)
        self._begin_request()

    def _refuse_request(self, status: int, text: str) -> None:
        if not self._ended:
            self._ended = True
            self._events.append(HttpError(status, text, "bad-requests"))

    @property
    def _http_version(self) -> str:
        return self._parser.get_http_version()

    def on_url(self, part: bytes) -> None:
        self._target += part
        self._head_bytes += len(part)

    def on_header(self, name: bytes, value: bytes | None) -> None:
        if self._in_body:
            # A trailer must not be merged with the header fields (RFC 9110 6.5.1).
            return
        key, text = name.decode("latin-1").lower(), (value or b"").decode("latin-1").strip(" \t")
        if key == "host" and key in self._headers:
            self._refuse_request(400, "400 Bad Request: too many Host headers")
        self._head_bytes += len(name) + len(text)
        self._headers[key] = f"{self._headers[key]}, {text}" if key in self._headers else text

    def on_headers_complete(self) -> None:
        self._in_body, self._framing_bytes = True, 0
        if problem := self._check_head():
            self._refuse_request(*problem)
        elif "expect" in self._headers and self._http_version == "1.1" and self._is_final:
            self._events.append(Continue())

    @property
    def _is_final(self) -> bool:
        """Whether the current request is neither refused nor going to be parsed again."""
        return not self._ended and not self._parser.should_upgrade()

    def _check_head(self) -> tuple[int, str] | None:
        """The status and text with which the request is refused, if it is."""
        headers, version = self._headers, self._http_version
        if self._head_bytes > self._max_head:
            return 431, "the request's headers are too large"
        if version not in ("1.0", "1.1"):
            return (400, "400 Bad Request") if version == "0.9" else (505, "use HTTP/1.1")
        if "host" not in headers and version == "1.1":
            return 400, "400 Bad Request: missing required Host header"
        if self._parser.get_method() == b"CONNECT":
            return 501, "this server is not a proxy"
        if self._target[:1] not in b"/*" and not _ABSOLUTE_TARGET.fullmatch(self._target.decode("latin-1")):
            return 400, "the target is neither a path nor an http URL with a host"
        if "transfer-encoding" in headers and version == "1.0":
            return 400, "HTTP/1.0 has no Transfer-Encoding: send Content-Length"
        if headers.get("transfer-encoding", "chunked").lower() != "chunked":
            return 501, "the only supported Transfer-Encoding is chunked"
        if headers.get("content-encoding", "").lower() not in ("", "identity"):
            return 415, "Content-Encoding is not supported: send the body uncompressed"
        if version == "1.1" and headers.get("expect", "100-continue").lower() != "100-continue":
            return 417, "the only supported expectation is 100-continue"
        # llhttp has checked that this is a number of 64 bits, but it may have any number of leading zeros.
        if int(headers.get("content-length", "").lstrip("0") or 0) > self._max_body:
            return 413, "the request's body is too large"
        return None

    def on_body(self, part: bytes) -> None:
        self._framing_bytes = 0
        if len(self._body) + len(part) > self._max_body:
            self._refuse_request(413, "the request's body is too large")
        else:
            self._body += part

    def on_message_complete(self) -> None:
        if not self._is_final:
            return
        target = self._target.decode(errors="replace")
        if absolute := _ABSOLUTE_TARGET.fullmatch(target):
            # RFC 9112 3.2.2: the target's host replaces the field.
            self._headers["host"], target = absolute[1], "/" + (absolute[2] or "").removeprefix("/")
        request = Request(self._parser.get_method().decode(), target, self._headers, bytes(self._body))
        keep_alive = self._parser.should_keep_alive()
        self._events.append(ParsedRequest(request, self._http_version, keep_alive))
        self._ended = not keep_alive
        self._begin_request()
