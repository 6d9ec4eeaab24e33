"""A busy router accepts many connections in few iterations of its event loop."""

import asyncio
import contextlib
import logging
import socket
from random import Random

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
