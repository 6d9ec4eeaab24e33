"""The HTTP server of all listeners against RFC 9110 and RFC 9112, with raw bytes and with curl."""

import asyncio
import contextlib
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop

from mesh.base.timers import Backoff
from tests.steps import count_steps
from tests.weave_py.router.daemon.control import raw
from tests.weave_py.shared.http.site import list_statuses, serve_site, wait_for
from weave_py.shared.http import request_policy as gate
from weave_py.shared.http import server as http_server
from weave_py.shared.http.messages import ClientClass, ClientSource, HttpError, Request
from weave_py.shared.http.parser import ParsedRequest, RequestParser

HOST = b"Host: localhost\r\n"
POST = b"POST /echo HTTP/1.1\r\n" + HOST
UPGRADE = b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
LAST = b"GET /echo HTTP/1.0\r\n\r\n"
REMOTE = ClientSource(ClientClass.REMOTE, "192.0.2.1")


@pytest.mark.parametrize(
    "options",
    [
        [],
        ["--http2"],
        ["--http1.0"],
        ["-H", "Transfer-Encoding: chunked"],
        ["--http2", "-H", "Transfer-Encoding: chunked"],
        ["-H", "Expect: 100-continue", "--expect100-timeout", "600"],
        ["--http2", "-H", "Expect: 100-continue", "--expect100-timeout", "600"],
        ["--request-target", "http://localhost/echo", "-H", "Host: ignored.example"],
    ],
    ids=" ".join,
)
async def test_body_of_curl_arrives(options: list[str]) -> None:
    async with serve_site() as site:
        urls = [f"http://{site.address}/echo"] * 2
        command = ["curl", "-qsSf", "--noproxy", "*", "-d", "peer=10.0.0.1", *options, *urls]
        curl = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        assert (await curl.communicate())[0] == b"<peer=10.0.0.1>" * 2


@pytest.mark.parametrize(
    ("sent", "statuses"),
    [
        (POST + UPGRADE + b"Content-Length: %d\r\n\r\n" % len(LAST) + LAST + LAST, [200, 200]),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n1;a=b\r\nx\r\n0\r\nOrigin: http://x\r\n\r\n" + LAST, [200, 200]),
        (POST + b"Content-Length: " + b"0" * 5000 + b"1\r\n\r\nx" + LAST, [200, 200]),
        (b"\r\n" + LAST + LAST, [200]),
        (b"GET /echo HTTP/1.1\r\n" + HOST + b"\r\nnonsense\r\n\r\n" + LAST, [200, 400]),
        (b"GET /\xff%ff?\xfe HTTP/1.0\r\n\r\n", [400, 404]),
        (b"GET /echo?%ff HTTP/1.0\r\nX: \xff\r\n\r\n", [200]),
        (b"GET /echo HTTP/1.0\r\nHost: localhost \t\r\n\r\n", [200]),
        (b"GET http://evil.example/echo HTTP/1.0\r\n" + HOST + b"\r\n", [403]),
        (b"GET http://localhost@evil.example/echo HTTP/1.0\r\n\r\n", [400]),
        (b"GET ftp://localhost/echo HTTP/1.0\r\n\r\n", [400]),
        (b"CONNECT localhost:80 HTTP/1.1\r\n" + HOST + b"\r\n" + LAST, [501]),
        (b"GET /echo HTTP/2.0\r\n" + HOST + b"\r\n", [505]),
        (POST + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", [501]),
        (b"POST /echo HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", [400]),
        (POST + b"Content-Encoding: gzip\r\nContent-Length: 1\r\n\r\nx", [415]),
        (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nxx", [400]),
        (POST + b"Expect: more\r\n\r\n", [417]),
        (POST + b"Expect: 100-continue\r\nContent-Length: 9999999\r\n\r\n", [413]),
        (b"POST /echo HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx", [200]),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n0\r\nX: " + b"x" * 50_000, [431]),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n50000\r\n" + b"x" * 0x50000, [413]),
    ],
    ids=lambda value: repr(value)[:90],
)
async def test_unusual_request_gets_the_status_of_the_rfc(
    sent: bytes, statuses: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    async with serve_site() as site:
        found = list_statuses((await raw(site.address, sent)).replace(LAST, b""))
    # Releases of llhttp differ in whether a target may have bytes beyond ASCII.
    assert found in ([400], [404]) if statuses == [400, 404] else found == statuses
    assert [record for record in caplog.records if record.levelname != "DEBUG"] == []


async def test_head_has_the_headers_of_get_and_405_lists_the_methods() -> None:
    async with serve_site() as site:
        head = await raw(site.address, b"HEAD /echo HTTP/1.0\r\n\r\n")
        refused = await raw(site.address, b"PUT /echo HTTP/1.0\r\n\r\n")
    assert list_statuses(head) == [200] and b"Content-Length: 2\r\n" in head and head.endswith(b"\r\n\r\n")
    assert list_statuses(refused) == [405] and b"Allow: GET, HEAD, POST\r\n" in refused


async def test_continue_follows_the_response_to_an_earlier_request() -> None:
    async with serve_site() as site:
        expecting = POST + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\n"
        reader, writer = await site.connect(b"GET /wait HTTP/1.1\r\n" + HOST + b"\r\n" + expecting)
        await wait_for(lambda: site.waiting)
        site.release.set()
        assert list_statuses(await reader.readuntil(b"Continue\r\n\r\n")) == [200, 100]
        writer.write(b"x")
        await reader.readuntil(b"<x>")
        writer.close()


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("kind", ["tcp", "unix", "remote"])
def test_half_close_gets_its_responses_and_close_cancels(
    kind: str, factory: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        async with serve_site(str(tmp_path / "s") if kind == "unix" else "") as site:
            path = b"/wait" if kind == "remote" else b"/endless"
            reader, half_closed = await site.connect(b"GET %s HTTP/1.1\r\n%s\r\n" % (path, HOST) * 2)
            half_closed.write_eof()
            _, closed = await site.connect(b"GET /endless HTTP/1.0\r\n\r\n")
            closed.write_eof()
            await wait_for(lambda: site.waiting == 2)
            closed.close()
            await wait_for(lambda: site.cancelled)
            site.release.set()
            assert (await reader.read()).count(b"<released>") == 2
            half_closed.close()

    monkeypatch.setattr(http_server, "TIMING", http_server.TIMING._replace(half_close=Backoff(0.01, 0.05)))
    if kind == "remote":
        monkeypatch.setattr(http_server, "identify_source", lambda transport: REMOTE)
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(run())


async def test_pipelined_requests_let_other_work_run() -> None:
    async with serve_site() as site:
        reader, writer = await site.connect((b"GET /echo HTTP/1.1\r\n" + HOST + b"\r\n") * 2000 + LAST)
        responses, longest = asyncio.ensure_future(reader.read()), 0
        while not responses.done():
            before = site.echoed
            await asyncio.sleep(0)
            longest = max(longest, site.echoed - before)
        writer.close()
    assert (len(list_statuses(responses.result())), longest) == (2001, 1)


async def test_unread_responses_are_limited_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "identify_source", lambda transport: REMOTE)
    monkeypatch.setattr(gate, "MAX_BUFFERED_BYTES", 1 << 20)
    async with serve_site() as site:
        with contextlib.ExitStack() as stack:
            for _ in range(5):
                client = stack.enter_context(socket.create_connection(("127.0.0.1", int(site.address[10:]))))
                client.sendall(b"GET /large HTTP/1.0\r\n\r\n")
            await wait_for(lambda: site.gate.counts["connections"] == 4)
            assert site.gate.report()["Connections"] == 1


def test_parser_reads_only_a_few_pipelined_requests_ahead() -> None:
    parser = RequestParser(1000, 1000)
    parser.feed((POST + b"\r\n") * 10_000)
    assert count_steps(parser.next_event) < 5000


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_requests_do_not_depend_on_how_the_bytes_are_split(size: int) -> None:
    sent = (POST + UPGRADE + b"Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n") * 100
    parser, events = RequestParser(200, 200), []
    for at in range(0, len(sent), size):
        parser.feed(sent[at : at + size])
        events += iter(parser.next_event, None)
    assert [event.request.body if isinstance(event, ParsedRequest) else event for event in events] == [b"ab"] * 100


@pytest.mark.parametrize(
    ("field", "accepted"),
    [("gzip", True), ("br, GZIP; q=0.5", True), ("gzip;q=0", False), ("gzip;q=0.000", False), ("", False)],
)
def test_gzip_is_used_only_if_accepted(field: str, accepted: bool) -> None:
    assert Request("GET", "/", {"accept-encoding": field}).accepts_gzip() is accepted


def test_query_has_a_limit_of_fields() -> None:
    with pytest.raises(HttpError, match="fields at most"):
        Request("GET", "/?" + "&" * 10_001, {}).query()
