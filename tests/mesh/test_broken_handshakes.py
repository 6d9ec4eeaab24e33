"""Real sockets whose other end resets, closes or stalls at each byte of the handshake."""

import asyncio
import contextlib
import logging
import socket
import struct
from collections import Counter
from functools import partial
from random import Random

import pytest
import uvloop

from mesh.base.config import LIMITS, MeshConfig
from mesh.base.timers import Backoff
from mesh.base.timing import TIMING
from mesh.tcp import MeshService
from tests.mesh.sim import Clock, SimOverlay

PATIENCE_S = 120
# A dial that hangs must fail the test, so its own deadline comes late.
SHORT = TIMING._replace(
    attempt_timeout=999, header_timeout=0.5, handshake_timeout=0.5, retry=Backoff(0.5, 0.5), retry_spacing=0
)
ENDINGS = pytest.mark.parametrize("ending", ["reset", "close", "stall"])


@contextlib.asynccontextmanager
async def run_service(number, timing=SHORT):
    config = MeshConfig(name=number, nickname="n", host="127.0.0.1", port=0, conn_limit=0)
    limits = LIMITS._replace(outbound_handshakes=200)
    log = logging.getLogger("test")
    service = MeshService(config, uid=number, rng=Random(1), log=log, timing=timing, limits=limits)
    service.attach_overlay(SimOverlay(Clock(), 0.0))
    await service.start()
    try:
        yield service
    finally:
        await service.stop()


async def record_greeting():
    """Return the header and the features of a router without a password. Both ends send the same."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with run_service(2, TIMING._replace(header_timeout=PATIENCE_S)) as service:
            await service.connect([f"127.0.0.1:{listener.getsockname()[1]}"])
            accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
            reader, writer = await asyncio.open_connection(sock=accepted)
            writer.write(header := await reader.readexactly(7))
            writer.write(no_key := await reader.readexactly(1))
            size = await reader.readexactly(4)
            features = await reader.readexactly(int.from_bytes(size))
            writer.close()
    return header + no_key + size + features


def break_off(sock, prefix, ending, stalled):
    with contextlib.suppress(ConnectionError):
        sock.send(prefix)
        if ending == "close":
            sock.shutdown(socket.SHUT_WR)
    if ending == "reset":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
        sock.close()
    else:
        stalled.enter_context(sock)


async def await_condition(holds):
    async with asyncio.timeout(PATIENCE_S):
        while not holds():
            await asyncio.sleep(0.05)


async def dial_broken_listeners(prefixes, ending):
    loop, calls = asyncio.get_running_loop(), Counter()

    def answer(listener, prefix):
        sock, _ = listener.accept()
        calls[listener] += 1
        if calls[listener] == 2:
            loop.remove_reader(listener)
        break_off(sock, prefix, ending, sockets)

    with contextlib.ExitStack() as sockets:
        listeners = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in prefixes]
        addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
        for listener, prefix in zip(listeners, prefixes, strict=True):
            loop.add_reader(listener, partial(answer, listener, prefix))
        async with run_service(1) as service:
            await service.connect(addresses)
            await await_condition(lambda: all(calls[listener] == 2 for listener in listeners))
            assert set(service.router.connection_maker.list_errors()) == set(addresses)


async def call_listener(prefixes, ending):
    async with run_service(1) as service:
        with contextlib.ExitStack() as sockets:
            for number, prefix in enumerate(prefixes):
                source = f"127.1.0.{number + 1}", 0
                break_off(
                    socket.create_connection(service._listener.getsockname(), None, source), prefix, ending, sockets
                )
            # The listener serves in order, so the end of this silent call shows that it has accepted all others.
            reader, writer = await asyncio.open_connection(*service._listener.getsockname())
            with contextlib.suppress(ConnectionResetError):
                await reader.read()
            writer.close()
            await await_condition(lambda: not list(service.router.all_connections()))


@ENDINGS
@pytest.mark.parametrize("play", [dial_broken_listeners, call_listener])
def test_handshake_that_breaks_off_at_any_byte_ends_and_is_repeated(play, ending):
    greeting = uvloop.run(record_greeting())
    prefixes = [greeting[:size] for size in range(len(greeting))]
    # Each prefix takes up to five descriptors.
    for start in range(0, len(prefixes), 100):
        uvloop.run(play(prefixes[start : start + 100], ending))
