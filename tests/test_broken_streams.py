"""Every client and server outside the mesh, against a peer that resets, closes or stalls at each byte of its message.

tests/mesh/test_broken_handshakes.py does the same for the mesh.
"""

import asyncio
import contextlib
import logging
import socket
from functools import partial

import pytest
import uvloop

from dns import tcp as dns_tcp
from dns.resolv_conf import UpstreamServer
from dns.upstream import UpstreamSockets
from tests.dns.messages import make_query
from tests.dns.names import serving
from tests.mesh.test_broken_handshakes import ENDINGS, PATIENCE_S, break_off
from weave_py.hosts.docker import engine
from weave_py.policy import server as npc
from weave_py.router.cni import server as cni
from weave_py.router.cni import wire
from weave_py.shared.console import client as cli
from weave_py.shared.http import server as http
from weave_py.shared.http.messages import Response
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.kube_api import client as kube
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.runtime import npc_client

SHORT_S = 0.3
LOG = logging.getLogger("test")
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"
QUERY = make_query("nobody.weave.local")


def shorten(monkeypatch, module, seconds, *names):
    monkeypatch.setattr(module, "TIMING", module.TIMING._replace(**dict.fromkeys(names, seconds)))


def listen(family, path):
    return socket.create_server(str(path) if family == socket.AF_UNIX else ("127.0.0.1", 0), family=family)


# --- clients ---


async def ask_docker(address, timeout, monkeypatch):
    monkeypatch.setattr(engine, "_REQUEST_TIMEOUT_S", timeout)
    await engine.Engine(address).fetch_info()


async def subscribe_to_docker(address, timeout, monkeypatch):
    monkeypatch.setattr(engine, "_REQUEST_TIMEOUT_S", timeout)
    async with engine.Engine(address).subscribe_to_events({}, 0):
        pass


async def ask_npc(address, timeout, monkeypatch):
    await npc_client.send_request(address, {"ask": "status"}, timeout)


async def ask_router(address, timeout, monkeypatch):
    await asyncio.to_thread(partial(cli.call_router, "GET", "/", timeout=timeout, address=address))


async def ask_kubernetes(address, timeout, monkeypatch):
    shorten(monkeypatch, kube, timeout, "request_timeout")
    async with kube.KubeClient(ApiConfig(f"http://127.0.0.1:{address[1]}")) as client:
        await client.get_path("/version")


async def ask_upstream(address, timeout, monkeypatch):
    loop = asyncio.get_running_loop()
    response = loop.create_future()
    with contextlib.closing(UpstreamSockets(loop, timeout)) as upstream:
        upstream.query_over_tcp(UpstreamServer(*address), QUERY, response.set_result)
        if await response is None:
            raise LookupError


CLIENTS = {
    ask_docker: (socket.AF_UNIX, HEAD + b"{}", engine.EngineError),
    subscribe_to_docker: (socket.AF_UNIX, HEAD, engine.EngineError),
    ask_npc: (socket.AF_UNIX, b'{"ok": true}', (OSError, ValueError)),
    ask_router: (socket.AF_UNIX, HEAD + b"{}", cli.CliError),
    ask_kubernetes: (socket.AF_INET, HEAD + b"{}", KubeError),
    ask_upstream: (socket.AF_INET, b"\0\2ok", LookupError),
}


@ENDINGS
@pytest.mark.parametrize("ask", CLIENTS, ids=lambda ask: ask.__name__)
def test_client_fails_with_its_own_error_wherever_the_response_breaks_off(ask, ending, tmp_path_factory, monkeypatch):
    family, response, expected = CLIENTS[ask]
    directory = tmp_path_factory.mktemp("s")

    async def ask_once(size, ending, timeout):
        loop = asyncio.get_running_loop()

        async def answer():
            while True:
                sock, _ = await loop.sock_accept(listener)
                with contextlib.suppress(ConnectionError):
                    await loop.sock_recv(sock, 4096)
                break_off(sock, response[:size], ending, sockets)

        with contextlib.ExitStack() as sockets:
            listener = sockets.enter_context(listen(family, directory / str(size)))
            listener.setblocking(False)
            server = loop.create_task(answer())
            try:
                await ask(listener.getsockname(), timeout, monkeypatch)
            finally:
                server.cancel()
                await asyncio.gather(server, return_exceptions=True)

    async def scenario():
        await ask_once(len(response), "close", PATIENCE_S)
        calls = [asyncio.create_task(ask_once(size, ending, SHORT_S)) for size in range(len(response))]
        _, hanging = await asyncio.wait(calls, timeout=PATIENCE_S)
        assert not hanging
        assert [(size, call) for size, call in enumerate(calls) if not isinstance(call.exception(), expected)] == []

    uvloop.run(scenario())


# --- servers ---


@contextlib.asynccontextmanager
async def serve_http(path, timeout, monkeypatch):
    async def answer(request, connection):
        return Response("ok")

    shorten(monkeypatch, http, timeout, "first_request", "keep_alive", "linger")
    server, listener = http.HttpServer(answer, RequestPolicy()), listen(socket.AF_UNIX, path)
    server.add_listener(await asyncio.get_running_loop().create_server(server, sock=listener))
    yield socket.AF_UNIX, str(path), b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}"
    await server.cleanup()


@contextlib.asynccontextmanager
async def serve_cni(path, timeout, monkeypatch):
    async def respond(request):
        return wire.ShimResponse()

    async def refuse_http(connection):
        connection.close()

    for name in ("_IDLE_TIMEOUT_S", "_TRANSFER_TIMEOUT_S"):
        monkeypatch.setattr(cni, name, timeout)
    server = cni.CniServer(listen(socket.AF_UNIX, path), respond, refuse_http, LOG)
    accepting = asyncio.create_task(server.accept_connections())
    yield socket.AF_UNIX, str(path), wire.encode_request(wire.ShimRequest(wire.ShimRole.NET, {"CNI_A": "b"}, b"{}"))
    accepting.cancel()
    await server.stop()


@contextlib.asynccontextmanager
async def serve_npc(path, timeout, monkeypatch):
    async def answer(request):
        return {}

    shorten(monkeypatch, npc, timeout, "client_timeout")
    server = npc.ControlServer(npc.bind_control_socket(path), answer, None, LOG)
    await server.start()
    yield socket.AF_UNIX, str(path), b'{"ask": "status"}\n'
    await server.stop()


@contextlib.asynccontextmanager
async def serve_dns(path, timeout, monkeypatch):
    monkeypatch.setattr(dns_tcp, "_IDLE_S", timeout)
    async with serving() as node:
        yield socket.AF_INET, node.service.address, len(QUERY).to_bytes(2) + QUERY


@ENDINGS
@pytest.mark.parametrize("serve", [serve_http, serve_cni, serve_npc, serve_dns], ids=lambda serve: serve.__name__)
def test_server_ends_a_request_that_breaks_off_at_any_byte(serve, ending, tmp_path_factory, monkeypatch, caplog):
    directory = tmp_path_factory.mktemp("s")

    async def call(family, address, message, ending):
        """Return the first bytes of the response, or none at the end of the connection."""
        with contextlib.ExitStack() as sockets:
            sock = socket.socket(family)
            sock.connect(address)
            sock.setblocking(False)
            break_off(sock, message, ending, sockets)
            with contextlib.suppress(ConnectionResetError):
                return b"" if ending == "reset" else await asyncio.get_running_loop().sock_recv(sock, 4096)

    async def scenario():
        async with asyncio.timeout(PATIENCE_S):
            async with serve(directory / "a", PATIENCE_S, monkeypatch) as (family, address, request):
                assert await call(family, address, request, "stall")
            async with serve(directory / "b", SHORT_S, monkeypatch) as (family, address, request):
                await asyncio.gather(*(call(family, address, request[:size], ending) for size in range(len(request))))
                # The server accepts in order, so it has then seen the resets too.
                assert not await call(family, address, b"", "stall")

    uvloop.run(scenario())
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []
