"""The mesh on real sockets: accepting, stopping, and the forms of a peer's address."""

import asyncio
import contextlib
import logging
import socket
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest
import uvloop

from mesh.base.config import MeshConfig
from mesh.base.timing import TIMING
from mesh.tcp import MeshService, split_peer
from mesh.tcp_stream import TcpStream
from tests.mesh.sim import Clock, SimOverlay

CALLERS = 50


async def test_backlog_is_accepted_in_batches():
    config = MeshConfig(name=1, nickname="one", host="127.0.0.1", port=0)
    service = MeshService(config, uid=1, rng=Random(1), log=logging.getLogger("test"))
    service.attach_overlay(SimOverlay(Clock(), 0.0))
    await service.start()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(service.stop)
        for _ in range(CALLERS):
            stack.enter_context(socket.create_connection(service._listener.getsockname()))
        for _ in range(CALLERS):
            await asyncio.sleep(0)
        assert len(list(service.router.all_connections())) == CALLERS


async def test_segments_of_both_directions_fit_a_small_path_mtu():
    config = MeshConfig(name=1, nickname="one", host="127.0.0.1", port=0)
    service = MeshService(config, uid=1, rng=Random(1), log=logging.getLogger("test"))
    service.attach_overlay(SimOverlay(Clock(), 0.0))
    await service.start(accept=False)
    try:
        with socket.create_connection(service._listener.getsockname()) as caller:
            accepted, _ = await asyncio.get_running_loop().sock_accept(service._listener)
            with accepted:
                assert max(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) for end in (caller, accepted)) <= 1024
    finally:
        await service.stop()


@pytest.mark.parametrize(("host", "source"), [("", "127.0.0.1"), ("127.0.0.3", "127.0.0.3")], ids=["any", "bound"])
async def test_pending_dial_is_repeated_only_if_its_source_address_is_lost(monkeypatch, host, source):
    timing = TIMING._replace(dial_timeout=600)
    config = MeshConfig(name=1, nickname="one", host=host, port=0)
    service = MeshService(config, uid=1, rng=Random(1), log=logging.getLogger("test"), timing=timing)
    service.attach_overlay(SimOverlay(Clock(), 0.0))
    dials = asyncio.Queue()

    async def connect_without_answer(*arguments, **options):
        dials.put_nowait(asyncio.current_task())
        await asyncio.Event().wait()

    def lose_address(lost):
        monkeypatch.setattr("mesh.tcp.is_local_address", lambda address: address != lost)
        service._check_addresses()

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect_without_answer)
    await service.start(accept=False)
    try:
        await service.connect(["127.0.0.2:6783"])
        first = await asyncio.wait_for(dials.get(), 30)
        lose_address("127.0.0.9")
        for _ in range(10):
            await asyncio.sleep(0)
        assert not first.done()
        lose_address(source)
        await asyncio.wait_for(dials.get(), 30)
        assert first.cancelled()
        assert service.router.connection_maker.list_errors()["127.0.0.2:6783"].endswith(f"has the address {source}")
    finally:
        await service.stop()


async def test_dial_fails_if_the_reset_arrives_before_the_stream_is_handed_over(monkeypatch):
    config = MeshConfig(name=1, nickname="one", host="127.0.0.1", port=0)
    service = MeshService(config, uid=1, rng=Random(1), log=logging.getLogger("test"))
    failures = []

    async def connect_and_lose_peer_name(create_stream, *arguments, **options):
        create_stream().connection_made(Mock(get_extra_info={"socket": Mock(), "sockname": ("127.0.0.1", 9)}.get))

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect_and_lose_peer_name)
    monkeypatch.setattr(service.router.connection_maker, "on_dial_failed", lambda _, error: failures.append(str(error)))
    await service._dial_address("127.0.0.2:6783", 1)
    assert failures == ["dial tcp 127.0.0.1:0->127.0.0.2:6783: connect: connection reset by peer"]


@pytest.mark.parametrize("run", [uvloop.run, asyncio.run], ids=["uvloop", "asyncio"])
def test_marked_stream_that_is_closed_as_it_opens_leaves_no_socket_with_a_stale_descriptor(monkeypatch, run):
    async def dial(address):
        service = MeshService(MeshConfig(name=1, nickname="one"), uid=1, rng=Random(1), log=logging.getLogger("test"))
        service.attach_overlay(SimOverlay(Clock(), 0.0))
        monkeypatch.setattr(service.router.failover, "is_redial_obsolete", lambda address: True)
        await service._connect_marked_socket(TcpStream(service, 1), address, None)

    sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    monkeypatch.setattr("mesh.tcp.open_marked_socket", lambda family, kind: sock)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(dial(listener.getsockname()))
    assert sock.detach() == -1


async def test_name_yields_the_addresses_of_both_families(monkeypatch):
    config = MeshConfig(name=1, nickname="one")
    service = MeshService(config, uid=1, rng=Random(1), log=logging.getLogger("test"))
    answers = AsyncMock(return_value=[(0, 0, 0, "", (host, 0)) for host in ("::1", "127.0.0.2")])
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", answers)
    assert (await service._resolve_peer("hub:99")).addresses == ("127.0.0.2:99", "[::1]:99")


def test_ipv6_address_without_brackets_is_refused_with_its_correct_form():
    assert split_peer("2001:db8::2").endswith("; write an IPv6 address in brackets: [2001:db8::2]")


def test_stop_at_any_step_of_a_new_connection_raises_nothing():
    errors = []

    async def connect_and_stop(turns, order):
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
        services = []
        for number in (1, 2):
            config = MeshConfig(name=number, nickname="one", host="127.0.0.1", port=0)
            services.append(MeshService(config, uid=number, rng=Random(1), log=logging.getLogger("test")))
            services[-1].attach_overlay(SimOverlay(Clock(), 0.0))
            await services[-1].start(accept=False)
        accepting = asyncio.create_task(services[1].accept_connections())
        services[0]._start_dial(f"127.0.0.1:{services[1]._listener.getsockname()[1]}", 1)
        for _ in range(turns):
            await asyncio.sleep(0)
        # The daemon cancels its tasks before it stops the service.
        accepting.cancel()
        await asyncio.wait([accepting])
        for service in services[::order]:
            await service.stop()

    for turns in range(16):
        for order in (1, -1):
            uvloop.run(connect_and_stop(turns, order))
    assert not errors


async def test_ipv4_mapped_peer_is_dialled_at_the_address_that_its_connection_will_have():
    service = MeshService(MeshConfig(name=1, nickname="one"), uid=1, rng=Random(1), log=logging.getLogger("test"))
    assert (await service._resolve_peer("[::ffff:127.0.0.2]:7000")).addresses == ("127.0.0.2:7000",)
