"""Users of the host on the HTTP API: who counts as root, and that root is served whatever others do."""

import asyncio
import contextlib
import ctypes
import os
import queue
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from linux.background import StepQueue
from linux.netlink import sock_diag as socket_owner
from tests.weave_py.router.daemon.control import LOG, free_port, raw
from tests.weave_py.shared.http.site import Site, list_statuses, wait_for
from weave_py.router.daemon import routes as server
from weave_py.router.links import password_routes
from weave_py.router.links.commands import run_subcommand
from weave_py.shared.console import client as cli
from weave_py.shared.http.clients import CpuAccount, MeteredCoroutine
from weave_py.shared.http.messages import ClientClass, ClientSource, HttpRoutes, Request, Response
from weave_py.shared.http.request_policy import RequestPolicy

pytestmark = pytest.mark.root
NOBODY = 65534


def connect_as(user: int, port: int, request: bytes = b"", source: str = "127.0.0.1") -> socket.socket:
    """A connection whose socket belongs to a user. It blocks the event loop, so the server has not accepted it yet."""
    client = socket.socket()
    os.fchown(client.fileno(), user, user)
    client.bind((source, 0))
    client.connect(("127.0.0.1", port))
    client.sendall(request)
    client.setblocking(False)
    return client


async def request_as(user: int, port: int, line: str) -> int:
    with connect_as(user, port, f"{line} HTTP/1.0\r\n\r\n".encode()) as client:
        return list_statuses(await asyncio.get_running_loop().sock_recv(client, 1000))[0]


@contextlib.asynccontextmanager
async def serve_routes(routes: HttpRoutes, gate: RequestPolicy[Any]) -> AsyncIterator[int]:
    listener = await server.listen(routes, f"127.0.0.1:{(port := free_port())}", LOG, gate)
    try:
        async with asyncio.timeout(60):
            yield port
    finally:
        await listener.cleanup()


async def test_user_who_closes_the_socket_early_is_not_root() -> None:
    site, gate = Site(), RequestPolicy[Any](root_only=True)
    async with serve_routes(site.routes, gate) as port:
        with connect_as(NOBODY, port, b"POST /echo HTTP/1.0\r\n\r\n") as client:
            # With the acknowledgement of its FIN, the closed socket turns into one without a user.
            client.shutdown(socket.SHUT_WR)
            while client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != b"\5":
                time.sleep(0.01)
        await wait_for(lambda: site.echoed or gate.counts["not-root"])
    assert site.echoed == 0


def test_listener_or_new_connection_on_the_port_of_a_reset_client_is_not_its_owner() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ours = listener.getsockname()
        # On 127.0.0.1, another test's connection may have the same source port.
        with connect_as(NOBODY, ours[1], source="127.0.0.77") as client:
            accepted, theirs = listener.accept()
            assert socket_owner.find_tcp_peer_uid(accepted) == NOBODY
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with accepted:
            with socket.create_server(theirs):
                assert socket_owner.find_tcp_client_uid(theirs, ours) is None
            with socket.create_connection(ours, source_address=theirs):
                assert socket_owner.find_tcp_peer_uid(accepted) is None


class Rotation:
    """Records what the routes ask of `mesh.password_rotation.PasswordRotation`."""

    def __init__(self) -> None:
        self.passwords: list[bytes] = []
        self.queries = 0
        self.routes = HttpRoutes()
        router: Any = SimpleNamespace(passwords=[b"old"], topology=[1])
        password_routes.add_routes(self.routes, router, self, StepQueue(), lambda: "")  # type: ignore[arg-type]

    def query_peers(self) -> None:
        self.queries += 1

    def all_responded(self) -> bool:
        return True

    async def finish(self, *, force: bool) -> list[int]:
        return []

    async def rotate(self, new: bytes) -> list[int]:
        self.passwords.append(new)
        return []

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments, **options: []


@pytest.mark.parametrize("path", ["/password", "/password/give", "/password/finish"])
async def test_only_root_changes_the_password_even_if_all_users_may_change_the_router(path: str) -> None:
    async with serve_routes(Rotation().routes, RequestPolicy()) as port:
        assert [await request_as(user, port, f"POST {path}") for user in (NOBODY, 0)] == [403, 200]


@pytest.mark.parametrize("path", ["/password", "/password/give", "/password/finish"])
async def test_in_a_cluster_only_the_unix_socket_changes_the_password(path: str, tmp_path: Any) -> None:
    routes, policy = Rotation().routes, RequestPolicy[Any](distrusts_uid=True)
    unix = await server.listen(routes, str(tmp_path / "s"), LOG, policy)
    async with serve_routes(routes, policy) as port:
        assert await request_as(0, port, f"POST {path}") == 403
        assert await asyncio.to_thread(cli.call_router, "POST", path, address=str(tmp_path / "s"))
    await unix.cleanup()


@pytest.mark.parametrize("user", [NOBODY, 0])
@pytest.mark.parametrize(("host", "subcommand"), [("127.0.0.1", "rotate"), ("localhost", "rotate"), ("", "show")])
def test_password_commands_talk_only_to_a_listener_of_root(
    user: int, host: str, subcommand: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    def read_request() -> bytes:
        # Only this thread's file system user changes.
        ctypes.CDLL(None).setfsuid(user)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(60)
            ports.put(listener.getsockname()[1])
            with listener.accept()[0] as connection:
                return connection.recv(999)

    ports = queue.Queue()
    with ThreadPoolExecutor(1) as thread:
        request = thread.submit(read_request)
        monkeypatch.setenv("WEAVE_HTTP_ADDR", f"{host}:{ports.get(timeout=60)}")
        monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path))
        with pytest.raises(cli.CliError, match=f"user {NOBODY} listens" if user else "does not answer"):
            run_subcommand(subcommand)
        assert bool(request.result()) == (user == 0)


@pytest.mark.parametrize(("name", "expected"), [("ours", "/run/s"), ("another", "localhost:7000")])
def test_password_commands_keep_the_address_of_another_router(name, expected, monkeypatch) -> None:
    monkeypatch.setenv("WEAVE_HTTP_ADDR", "localhost:7000")
    monkeypatch.setattr(cli, "_find_local_socket", lambda path: "/run/s")
    monkeypatch.setattr(cli, "call_router", lambda *request, address: "ours" if address == "/run/s" else name)
    assert cli.find_password_address() == expected


async def test_users_do_not_restart_the_query_for_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(password_routes, "_ANSWER_TIMEOUT_S", 600)
    rotation = Rotation()
    async with serve_routes(rotation.routes, RequestPolicy()) as port:
        assert [await request_as(user, port, "GET /password") for user in (NOBODY, NOBODY, 0, NOBODY)] == [200] * 4
    assert rotation.queries == 2


async def test_password_arrives_byte_for_byte_or_is_refused() -> None:
    rotation = Rotation()
    async with serve_routes(rotation.routes, RequestPolicy()) as port:
        address = f"127.0.0.1:{port}"
        await asyncio.to_thread(cli.call_router, "POST", "/password", [("password", "é\udcff+")], address=address)
        for kind, body in (("json", '{"password": "x"}'), ("x-www-form-urlencoded", "pasword=x")):
            head = f"POST /password HTTP/1.0\r\nContent-Type: application/{kind}\r\nContent-Length: {len(body)}"
            assert list_statuses(await raw(address, f"{head}\r\n\r\n{body}".encode())) == [400]
    assert rotation.passwords == [b"\xc3\xa9\xff+"]


async def test_busy_connections_of_one_user_displace_neither_root_nor_other_users(tmp_path: Any) -> None:
    site, gate = Site(), RequestPolicy[Any](descriptors=64)
    site.address = str(tmp_path / "s")
    unix = await server.listen(site.routes, site.address, LOG, gate)
    async with serve_routes(site.routes, gate) as port:
        with contextlib.ExitStack() as stack:
            for count in range(1, 21):
                stack.enter_context(connect_as(NOBODY, port, b"GET /wait HTTP/1.0\r\n\r\n"))
                await wait_for(lambda count=count: site.waiting + gate.counts["connections"] >= count)
            assert [await request_as(user, port, "GET /echo") for user in (0, 1000)] == [200, 200]
            reader, writer = await site.connect(b"GET /echo HTTP/1.0\r\n\r\n")
            assert list_statuses(await reader.read()) == [200]
            writer.close()
    await unix.cleanup()


async def test_computations_of_a_user_leave_threads_for_root_and_the_router() -> None:
    release, begun = threading.Event(), []

    async def compute(request: Request) -> Response:
        begun.append(request)
        await request.client.run_in_thread(int if request.client.source.is_root else release.wait)
        return Response()

    routes = HttpRoutes()
    routes.add("GET", "/", compute)
    async with serve_routes(routes, RequestPolicy()) as port:
        with contextlib.ExitStack() as stack:
            stack.callback(release.set)
            for user in range(1000, 1040):
                stack.enter_context(connect_as(user, port, b"GET / HTTP/1.0\r\n\r\n"))
            await wait_for(lambda: len(begun) == 40)
            assert await request_as(0, port, "GET /") == 200
            assert await asyncio.to_thread(int) == 0


def use_processor(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


async def test_time_in_threads_and_streams_is_charged() -> None:
    async def parts() -> Any:
        use_processor(0.02)
        yield b"part"

    async def respond(request: Request) -> Response:
        await request.client.run_in_thread(partial(use_processor, 0.02))
        return Response(stream=parts())

    routes, gate, charged = HttpRoutes(), RequestPolicy[Any](), []
    routes.add("GET", "/", respond)
    gate.charge = lambda source, took, now: charged.append(took)  # type: ignore[method-assign]
    async with serve_routes(routes, gate) as port:
        assert await request_as(NOBODY, port, "GET /") == 200
        await wait_for(lambda: sum(charged) >= 0.04)


async def test_waiting_request_is_not_charged_for_other_tasks() -> None:
    charged: list[float] = []
    task = asyncio.create_task(MeteredCoroutine(asyncio.sleep(0.001), charged.append))
    await asyncio.sleep(0)
    use_processor(0.2)
    await task
    assert len(charged) == 2 and sum(charged) < 0.2


async def test_cancelled_computation_is_charged() -> None:
    gate, source, begun = RequestPolicy[Any](), ClientSource(ClientClass.USER, "1000"), threading.Event()
    task = asyncio.create_task(CpuAccount(source, gate).run_in_thread(lambda: (begun.set(), use_processor(0.2))))
    await wait_for(begun.is_set)
    task.cancel()
    now = asyncio.get_running_loop().time()
    await wait_for(lambda: gate.throttle_delay(source, now) > 0.5)
