"""A small HTTP server for the tests, and helpers to read its responses."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable

from tests.weave_py.router.daemon.control import LOG, free_port
from weave_py.router.daemon import routes as server
from weave_py.shared.http import request_policy as gate
from weave_py.shared.http.messages import HttpRoutes, Request, Response


class Site:
    """Routes that echo a request, or wait until `release` is set."""

    def __init__(self) -> None:
        self.address = ""
        self.gate: gate.RequestPolicy = gate.RequestPolicy()
        self.release = asyncio.Event()
        self.waiting = self.cancelled = self.echoed = 0
        self.routes = HttpRoutes()
        for method in ("GET", "POST"):
            self.routes.add(method, "/echo", self._echo_body)
        self.routes.add("GET", "/wait", self._wait_for_release)
        self.routes.add("GET", "/endless", self._wait_for_release, endless=True)
        self.routes.add("GET", "/large", self._send_large)

    async def _echo_body(self, request: Request) -> Response:
        self.echoed += 1
        return Response(b"<" + request.body + b">")

    async def _send_large(self, request: Request) -> Response:
        return Response(bytes(8 << 20))

    async def _wait_for_release(self, request: Request) -> Response:
        self.waiting += 1
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return Response("<released>")

    async def connect(self, request: bytes = b"") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, _, port = self.address.rpartition(":")
        opening = asyncio.open_connection(host, int(port)) if host else asyncio.open_unix_connection(self.address)
        reader, writer = await opening
        writer.write(request)
        return reader, writer


@contextlib.asynccontextmanager
async def serve_site(address: str = "") -> AsyncIterator[Site]:
    site = Site()
    site.address = address or f"127.0.0.1:{free_port()}"
    listener = await server.listen(site.routes, site.address, LOG, site.gate)
    try:
        async with asyncio.timeout(60):
            yield site
    finally:
        site.release.set()
        await listener.cleanup()


async def wait_for(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


def list_statuses(responses: bytes) -> list[int]:
    return [int(status) for status in re.findall(rb"HTTP/1\.[01] (\d{3}) ", responses)]
