"""Access by HTTP: web pages, other users of this host, silent connections, malformed requests."""

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import pytest
import uvloop

from linux.netlink import sock_diag as socket_owner
from tests.weave_py.router.daemon.control import LOG, Captured, free_port, raw
from weave_py.router.daemon import routes as server
from weave_py.shared.console.client import DEFAULT_ADDRESS, find_api_address
from weave_py.shared.http import listeners
from weave_py.shared.http import server as http_server
from weave_py.shared.http.messages import ClientClass, ClientSource, HttpRoutes, Request, Response
from weave_py.shared.http.request_policy import ConnectionLimiter, RequestPolicy, identify_remote_source

A, B, C = (ClientSource(ClientClass.REMOTE, f"192.0.2.{number}") for number in (1, 2, 3))
ROUTES = [("GET", "/status"), ("GET", "/report?format=x"), ("GET", "/metrics"), ("POST", "/connect"), ("GET", "/none")]


@contextlib.asynccontextmanager
async def served(gate: RequestPolicy, address: str = "") -> AsyncIterator[str]:
    """An HTTP API behind this gate."""
    address = address or f"127.0.0.1:{free_port()}"
    listener = await server.listen(server.StatusApi(Captured()).build_routes(read_only=False), address, LOG, gate)
    try:
        yield address
    finally:
        await listener.cleanup()


async def status(address: str, method: str, target: str, *headers: str) -> int:
    request = "\r\n".join([f"{method} {target} HTTP/1.1", *headers, "Connection: close", "", ""])
    return int((await raw(address, request.encode())).split()[1])


@pytest.mark.parametrize(
    "headers",
    [
        ["Host: evil.example"],
        ["Host: evil.example:6784"],
        ["Host: 127.0.0.1.evil.example"],
        ["Host: 127.0.0.1:6784", "Origin: https://evil.example"],
        ["Host: 127.0.0.1:6784", "Origin: null"],
        ["Host: 127.0.0.1:6784", "Origin: http://127.0.0.1:8080"],
        ["Host: 127.0.0.1:6784", "Referer: http://evil.example/127.0.0.1:6784"],
        ["Host: localhost:6784", "Sec-Fetch-Site: cross-site", "Sec-Fetch-Mode: no-cors"],
    ],
)
async def test_cross_site_requests_are_refused_on_every_route(headers: list[str]) -> None:
    gate: RequestPolicy = RequestPolicy(["node1"])
    async with served(gate) as address:
        assert [await status(address, *route, *headers) for route in ROUTES] == [403] * len(ROUTES)
    assert sum(gate.counts.values()) == len(ROUTES)


@pytest.mark.parametrize(
    "headers",
    [
        ["Host: 127.0.0.1:6784"],
        ["Host: 10.0.0.1"],
        ["Host: [fe80::1%eth0]:6784"],
        ["Host: localhost"],
        ["Host: NODE1:6782"],
        ["Host: 127.0.0.1:6784", "Origin: http://127.0.0.1:6784", "Sec-Fetch-Site: same-origin"],
    ],
)
async def test_request_with_own_address_or_name_as_host_is_served(headers: list[str]) -> None:
    async with served(RequestPolicy(["node1"])) as address:
        assert await status(address, "GET", "/status", *headers) == 200
        assert await status(address, "POST", "/connect?peer=10.0.0.1", *headers) == 200


async def test_unix_socket_accepts_any_host_header(tmp_path: Path) -> None:
    async with served(RequestPolicy(), str(tmp_path / "s")) as address:
        reader, writer = await asyncio.open_unix_connection(address)
        writer.write(b"GET /status HTTP/1.1\r\nHost: weave\r\nConnection: close\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 200 ")
        writer.close()


CLIENT = """
import os, socket, sys
os.setuid(int(sys.argv[1]))
host, port = sys.argv[2].split(":")
for line in ("GET /status", "POST /connect?peer=10.0.0.1"):
    with socket.socket() as client:
        client.connect((host, int(port)))
        client.sendall(f"{line} HTTP/1.0\\r\\n\\r\\n".encode())
        print(client.recv(100).split()[1].decode())
"""


@pytest.mark.root
@pytest.mark.parametrize(("user", "root_only", "expected"), [(0, True, 200), (65534, True, 403), (65534, False, 200)])
async def test_root_only_policy_refuses_changes_by_other_users(user: int, root_only: bool, expected: int) -> None:
    async with served(RequestPolicy(root_only=root_only)) as address:
        command = [sys.executable, "-I", "-c", CLIENT, str(user), address]
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        assert (await process.communicate())[0].split() == [b"200", str(expected).encode()]


async def test_local_connection_is_attributed_to_its_user(tmp_path: Path) -> None:
    """Both families, and a unix socket; a connection that is none has no owner."""
    for host in ("127.0.0.1", "::1"):
        listener = await asyncio.start_server(lambda reader, writer: None, host, 0)
        own = listener.sockets[0].getsockname()
        _, writer = await asyncio.open_connection(host, own[1])
        peer = writer.get_extra_info("sockname")
        assert socket_owner.find_tcp_client_uid(peer, own) == os.getuid()
        assert socket_owner.find_tcp_client_uid((host, 1), own) is None
        writer.close()
        listener.close()


# --- limits ---


def test_cli_uses_the_socket_that_identifies_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("WEAVE_HTTP_ADDR", raising=False)
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path))
    assert find_api_address() == DEFAULT_ADDRESS
    with listeners.open_unix_listener(str(tmp_path / "weaver.sock")):
        assert find_api_address() == str(tmp_path / "weaver.sock")


def test_the_limit_of_open_files_is_raised_at_the_start() -> None:
    program = "import resource as r; from weave_py.shared.runtime.limits import raise_descriptor_limit as up; "
    program += "print(up(), r.getrlimit(r.RLIMIT_NOFILE)[0])"
    command = ["prlimit", "--nofile=256:2000", sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "2000 2000\n"


def test_limiter_evicts_idle_then_newest_connection_of_the_largest_source() -> None:
    """Beyond a limit the source with the most connections loses one: a silent one first, else its newest."""
    limiter: ConnectionLimiter[str] = ConnectionLimiter(4, 3)
    assert [limiter.admit(name, A) for name in ("a1", "a2", "a3")] == [None] * 3
    limiter.set_idle("a1", idle=False)
    assert [limiter.admit(name, A) for name in ("a4", "a5")] == ["a2", "a3"]
    assert limiter.admit("b1", B) is None
    for name in ("a4", "a5"):
        limiter.set_idle(name, idle=False)
    assert limiter.admit("c1", C) == "a5"
    assert limiter.admit("a6", A) == "a6"
    assert len(limiter) == 4


def test_source_with_the_largest_buffers_loses_its_oldest() -> None:
    limiter: ConnectionLimiter[str] = ConnectionLimiter(9, 9, 100)
    for name, source, size in (("b1", B, 50), ("a1", A, 40), ("a2", A, 40)):
        limiter.admit(name, source)
        assert limiter.record_buffered(name, size) is None
    limiter.admit("c1", C)
    assert [limiter.record_buffered("c1", 1), limiter.record_buffered("c1", 1)] == ["a1", None]
    assert limiter.record_buffered("c1", 10_000) is None, "one response may be larger than the limit"


@pytest.mark.parametrize(
    ("address", "source"),
    [("127.0.0.1", None), ("::1", None), ("::ffff:10.0.0.1", "10.0.0.1"), ("2001:db8::1:2:3:4", "2001:db8::")],
)
def test_remote_source_is_ipv4_address_or_ipv6_network(address: str, source: str | None) -> None:
    assert identify_remote_source(address) == (source and ClientSource(ClientClass.REMOTE, source))


@pytest.mark.parametrize("count", [1, 2, 30])
@pytest.mark.parametrize("origin", [ClientClass.USER, ClientClass.REMOTE])
def test_all_sources_except_root_share_a_quarter_of_the_time(count: int, origin: ClientClass) -> None:
    gate: RequestPolicy[int] = RequestPolicy()
    sources, now, used = [ClientSource(origin, str(number)) for number in range(count)], 0.0, 0.0
    while now < 100:
        source = min(sources, key=lambda each: gate.throttle_delay(each, now))
        now += gate.throttle_delay(source, now) + 0.01
        used += 0.01
        gate.charge(source, 0.01, now)
    assert 24 < used < 26
    gate.charge(ClientSource(ClientClass.ROOT), 10, now)
    assert gate.throttle_delay(ClientSource(ClientClass.ROOT), now) == 0


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_idle_connections_are_evicted_for_new_ones(factory: object) -> None:
    """Idle connections keep no client out, and use a bounded number of descriptors."""

    async def crowd() -> None:
        gate: RequestPolicy = RequestPolicy(descriptors=64)
        async with served(gate) as address:
            host, _, port = address.rpartition(":")
            idle = [await asyncio.open_connection(host, int(port)) for _ in range(40)]
            assert await status(address, "GET", "/status", "Host: 127.0.0.1") == 200
            assert gate.report()["Connections"] <= 16
            assert gate.counts["connections"] >= 24
            for _, writer in idle:
                writer.close()

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(crowd())


async def test_connection_without_a_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "TIMING", http_server.TIMING._replace(first_request=0.05))
    async with served(RequestPolicy()) as address:
        assert await raw(address, b"GET /status HTTP/1.1\r\n") == b""


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (b"GET /status HTTP/1.1\r\n\r\n", 400),
        (b"GET /status HTTP/1.1\r\nHost: 127.0.0.1\r\nHost: 127.0.0.1\r\n\r\n", 400),
        (b"GET /status\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01", 400),
        (b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nX: " + b"x" * 100_000, 431),
        (b"POST /connect HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 2000000\r\n\r\n" + b"x" * 2_000_000, 413),
        (b"POST /connect HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (b"GET /status HTTP/1.0\r\n\r\n", 200),
        (b"GET /status HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade, close\r\nUpgrade: h2c\r\n\r\n", 200),
    ],
)
async def test_malformed_request_is_refused(request_: bytes, expected: int, caplog: pytest.LogCaptureFixture) -> None:
    """One answer, and no word in the log."""
    async with served(RequestPolicy()) as address:
        assert int((await raw(address, request_)).split()[1]) == expected
    assert [record for record in caplog.records if record.levelname != "DEBUG"] == []


async def test_keep_alive_connection_serves_several_requests() -> None:
    """Several at once are answered in their order, also in pieces; the body of a form may come in chunks."""
    first = b"GET /status/targets HTTP/1.1\r\nHost: localhost\r\n\r\n"
    form = b"POST /connect HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n"
    form += b"Content-Type: application/x-www-form-urlencoded\r\n\r\n4\r\npeer\r\n9\r\n=10.0.0.9\r\n0\r\n\r\n"
    last = b"GET /status/targets HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    async with served(RequestPolicy()) as address:
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        for byte in form:
            writer.write(bytes((byte,)))
            await writer.drain()
        writer.write(first * 30 + last)
        answer = await reader.read()
        writer.close()
    assert answer.count(b"HTTP/1.1 200 OK") == 32
    assert answer.count(b"10.0.0.9") == 31


async def test_half_closed_client_gets_its_response() -> None:
    async with served(RequestPolicy()) as address:
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"GET /status HTTP/1.0\r\n\r\n")
        writer.write_eof()
        assert (await reader.read()).startswith(b"HTTP/1.0 200 OK")
        writer.close()


async def test_multipart_form_yields_its_fields() -> None:
    body = b'--b\r\nContent-Disposition: form-data; name="peer"\r\n\r\n10.0.0.7\r\n--b--\r\n'
    head = f"Host: localhost\r\nContent-Type: multipart/form-data; boundary=b\r\nContent-Length: {len(body)}\r\n"
    async with served(RequestPolicy()) as address:
        request = f"POST /connect HTTP/1.1\r\nConnection: close\r\n{head}\r\n".encode() + body
        assert (await raw(address, request)).startswith(b"HTTP/1.1 200")
        answer = await raw(address, b"GET /status/targets HTTP/1.0\r\n\r\n")
    assert b"10.0.0.7" in answer


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("application/x-www-form-urlencoded", b"peer=&" * 10_001),
        ("multipart/form-data; boundary=b", b"--b\r\n" * 10_001),
    ],
)
async def test_form_with_too_many_fields_is_refused(kind: str, body: bytes) -> None:
    head = f"Host: localhost\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n\r\n"
    async with served(RequestPolicy()) as address:
        answer = await raw(address, f"POST /connect HTTP/1.1\r\nConnection: close\r\n{head}".encode() + body)
    assert answer.startswith(b"HTTP/1.1 413 ") and b"10000 fields at most" in answer


def test_nested_multipart_is_one_value() -> None:
    """As deep as a body can have them."""
    inner = b"".join(b"--b%d\r\nContent-Type: multipart/mixed; boundary=b%d\r\n\r\n" % (n, n + 1) for n in range(3000))
    request = Request("POST", "/", {"content-type": "multipart/form-data; boundary=b0"}, inner)
    assert request.form() == {}


async def test_remote_source_is_throttled_to_its_share_of_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fifty connections ask for what takes 10 ms, again and again."""
    # A process that gets less than a quarter of a core would never have to pause, so elapsed time is charged here.
    monkeypatch.setattr(time, "thread_time", time.monotonic)
    answered = 0

    async def slow(request: Request) -> Response:
        nonlocal answered
        answered += 1
        end = time.thread_time() + 0.01
        while time.thread_time() < end:
            pass
        return Response("done")

    routes = HttpRoutes()
    routes.add("GET", "/", slow)
    gate: RequestPolicy = RequestPolicy()
    listener = await server.listen(routes, address := f"127.0.0.1:{free_port()}", LOG, gate)
    monkeypatch.setattr(http_server, "identify_source", lambda transport: A)
    host, _, port = address.partition(":")
    streams = [await asyncio.open_connection(host, int(port)) for _ in range(50)]
    begun = time.monotonic()
    for _, writer in streams:
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n" * 10)
    await asyncio.sleep(1.5)
    # On a busy machine one answer takes long, and so does the pause after it.
    while answered < 2 and time.monotonic() - begun < 60:
        await asyncio.sleep(0.1)
    took = time.monotonic() - begun
    assert 2 <= answered <= 4 + took / 0.01 / 3
    assert gate.counts["delayed"] >= 40
    for _, writer in streams:
        writer.close()
    await listener.cleanup()


async def test_template_over_budget_is_refused_and_counted() -> None:
    gate: RequestPolicy = RequestPolicy()
    target = "/report?format=" + quote("{{$x := `x`}}" + "{{$x = print $x $x}}" * 40)
    async with served(gate) as address:
        answer = await raw(address, f"GET {target} HTTP/1.0\r\n\r\n".encode())
    assert answer.startswith(b"HTTP/1.0 400 ")
    assert b"steps for this report" in answer
    assert gate.counts["templates"] == 1
