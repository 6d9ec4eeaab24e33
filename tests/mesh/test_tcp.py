"""A busy router accepts many connections in few iterations of its event loop."""

import asyncio
import contextlib
import logging
import socket
from random import Random

import uvloop

from mesh.base.config import MeshConfig
from mesh.tcp import MeshService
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
