"""The sans-IO HTTP client: requests, and responses in every framing and every fragmentation."""

import pytest

from weave_py.shared.http.client import ResponseError, ResponseParser, TruncatedError, encode_request

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
DELIMITED = {
    "length": (OK + b"Content-Length: 6\r\n\r\nab\r\ncd", 200, b"ab\r\ncd"),
    "empty": (OK + b"content-length:0\r\n\r\n", 200, b""),
    "chunks": (CHUNKED + b"2;x=y\r\n\r\n\r\nA\r\n0123456789\r\n0\r\n", 200, b"\r\n0123456789"),
    "no content": (b"HTTP/1.1 204 No Content\r\n\r\n", 204, b""),
    "not modified": (b"HTTP/1.1 304 Not Modified\r\nContent-Length: 5\r\n\r\n", 304, b""),
    "interim": (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 404 No\r\nContent-Length: 1\r\n\r\nx", 404, b"x"),
}


def test_request_has_a_length_and_asks_to_close() -> None:
    assert encode_request("POST", "/a?b", {"Host": "h"}, b"body") == (
        b"POST /a?b HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 4\r\n\r\nbody"
    )


@pytest.mark.parametrize("size", [1, 2, 7, 1000])
@pytest.mark.parametrize(("stream", "status", "body"), DELIMITED.values(), ids=DELIMITED)
def test_response_is_complete_with_its_last_byte(stream: bytes, status: int, body: bytes, size: int) -> None:
    response, received = ResponseParser(), b""
    for start in range(0, len(stream), size):
        assert not response.complete
        response.feed(stream[start : start + size])
        received += response.take_body()
    assert (response.complete, response.status, received) == (True, status, body)


@pytest.mark.parametrize("stream", [stream for stream, _, _ in DELIMITED.values()], ids=DELIMITED)
def test_connection_closed_early_is_an_error(stream: bytes) -> None:
    for length in range(1, len(stream)):
        response = ResponseParser()
        response.feed(stream[:length])
        with pytest.raises(TruncatedError):
            response.feed(b"")


def test_response_without_a_length_ends_with_the_connection() -> None:
    response = ResponseParser()
    response.feed(b"HTTP/1.0 200 Very Well\r\nApi-Version: 1.41\r\n\r\nabc")
    assert not response.complete
    response.feed(b"")
    assert (response.complete, response.reason, response.body) == (True, "Very Well", b"abc")
    assert response.headers == {"api-version": "1.41"}


@pytest.mark.parametrize(
    "stream",
    [
        b"SSH-2.0-OpenSSH\r\n\r\n",
        b"HTTP/1.1 0 Zero\r\n\r\n",
        OK + b"Content-Length: -1\r\n\r\n",
        OK + b"Content-Length: 1_0\r\n\r\n",
        OK + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n",
        OK + b"x" * (1 << 16),
        CHUNKED + b"0x2\r\n",
        CHUNKED + b"1" * (1 << 16),
    ],
    ids=range(8),
)
def test_malformed_response_is_refused(stream: bytes) -> None:
    with pytest.raises(ResponseError):
        ResponseParser().feed(stream)
