"""A sans-IO HTTP/1.1 client for local sockets: one request at a time. Source: RFC 9112.

The command line drives it with a blocking socket, and the Docker client with asyncio. It imports nothing, because
importing `http.client` or httptools would be a large part of the run time of `weave status`.
"""

# The limit for the head of a response, and for the size line of a chunk.
_MAX_HEAD_BYTES = 1 << 16
_STATUSES_WITHOUT_BODY = (204, 304)


class ResponseError(ValueError):
    """The response is malformed."""


class TruncatedError(ResponseError):
    """The connection was closed before the response was complete."""


def encode_request(method: str, target: str, headers: dict[str, str], body: bytes = b"") -> bytes:
    """A request that ends its connection, unless `headers` has `Connection`. `target` must be quoted."""
    all_headers = {**headers, "Connection": headers.get("Connection", "close"), "Content-Length": str(len(body))}
    header_lines = "".join(f"{name}: {value}\r\n" for name, value in all_headers.items())
    return f"{method} {target} HTTP/1.1\r\n{header_lines}\r\n".encode() + body


class ResponseParser:
    """Parses one response incrementally. `status` is 0 until the head has arrived; header names are in lower case."""

    def __init__(self) -> None:
        self.status, self.reason, self.complete = 0, "", False
        self.headers: dict[str, str] = {}
        self.body = bytearray()
        self._buffer = bytearray()
        self._chunked = False
        # The bytes still to come of the body or of the current chunk; None if closing the connection ends the body.
        self._remaining: int | None = 0

    def feed(self, received: bytes) -> None:
        """Parse the next bytes; empty bytes mean that the server closed the connection. Raises ResponseError."""
        self._buffer += received
        while not self.complete and self._parse_next_part():
            pass
        if not received and not self.complete:
            if self._remaining is not None:
                raise TruncatedError("the response is truncated")
            self.complete = True

    @property
    def is_connection_reusable(self) -> bool:
        """Whether exactly this response has been received, and the server awaits another request."""
        stays_open = self._remaining == 0 or self.status in _STATUSES_WITHOUT_BODY
        is_consumed = self.complete and bytes(self._buffer) == (b"\r\n" if self._chunked else b"")
        return is_consumed and stays_open and "close" not in self.headers.get("connection", "").lower()

    def take_body(self) -> bytes:
        """Remove and return the part of the body that has arrived since the last call."""
        body, self.body = bytes(self.body), bytearray()
        return body

    def _parse_next_part(self) -> bool:
        """Consume the head, a chunk's size line, or bytes of the body. Returns False if more input is needed."""
        if self._remaining != 0:
            data = self._buffer[: self._remaining]
            del self._buffer[: len(data)]
            self.body += data
            if self._remaining is not None:
                self._remaining -= len(data)
                self.complete = not self._remaining and not self._chunked
            return bool(data)
        terminator = b"\r\n" if self.status else b"\r\n\r\n"
        end = self._buffer.find(terminator, 0, _MAX_HEAD_BYTES)
        if end < 0:
            if len(self._buffer) >= _MAX_HEAD_BYTES:
                raise ResponseError("the response is not HTTP")
            return False
        text = self._buffer[:end].decode("latin-1")
        del self._buffer[: end + len(terminator)]
        if not self.status:
            self._parse_head(text)
        elif text:
            # An empty line ends the previous chunk. Trailers after the last chunk are ignored.
            self._remaining = _parse_number(text.partition(";")[0], 16)
            self.complete = not self._remaining
        return True

    def _parse_head(self, head: str) -> None:
        status_line, *header_lines = head.split("\r\n")
        version, _, status_and_reason = status_line.partition(" ")
        status, _, self.reason = status_and_reason.partition(" ")
        if not version.startswith("HTTP/1.") or not 100 <= _parse_number(status, 10) <= 999:
            raise ResponseError("the response is not HTTP")
        if int(status) < 200:
            # An interim response precedes the real one.
            return
        self.status = int(status)
        for line in header_lines:
            name, _, value = line.partition(":")
            self.headers[name.lower()] = value.strip()
        self._chunked = self.headers.get("transfer-encoding", "").lower() == "chunked"
        if not self._chunked:
            length = self.headers.get("content-length")
            self._remaining = None if length is None else _parse_number(length, 10)
        self.complete = self.status in _STATUSES_WITHOUT_BODY or (self._remaining == 0 and not self._chunked)


def _parse_number(text: str, base: int) -> int:
    digits = text.strip().lower()
    if not 0 < len(digits) <= 15 or digits.strip("0123456789abcdef"[:base]):
        raise ResponseError(f"the response has the invalid number {text[:20]!r}")
    return int(digits, base)
