"""An HTTP API over a captured report, whose targets can be changed."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator
from typing import Any

from mesh.tcp import split_peer
from tests.prometheus import render_metrics
from tests.weave_py.shared.runtime import captures
from weave_py.router.daemon import routes as server
from weave_py.shared.runtime.report import VersionCheck

LOG = logging.getLogger("test")


class Captured:
    """What the API controls: its report is a capture."""

    def __init__(self, name: str = "3-nodes-ready") -> None:
        self.document = captures.report(name)
        self.document["VersionCheck"] = VersionCheck(self.document["VersionCheck"])
        self.targets: list[str] = list(self.document["Router"]["Targets"] or ())

    async def overview(self) -> dict[str, Any]:
        return await self.report()

    async def report(self, *, lists: bool = True) -> dict[str, Any]:
        return {**self.document, "Router": {**self.document["Router"], "Targets": self.targets or None}}

    async def connect(self, peers: list[str], replace: bool) -> list[str]:
        if replace:
            self.targets.clear()
        errors = []
        for peer in peers:
            problem = split_peer(peer)
            if isinstance(problem, str):
                errors.append(problem)
            elif peer == "nonexistent..name":
                errors.append(f"lookup {peer}: no such host")
            else:
                self.targets.append(peer)
        return errors

    async def forget(self, peers: list[str]) -> None:
        self.targets = [target for target in self.targets if target not in peers]

    async def metrics(self) -> bytes:
        return render_metrics(await self.report())


def free_port() -> int:
    """A port of loopback that nobody has now."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


@contextlib.asynccontextmanager
async def served(control: server.Control, *, read_only: bool = False) -> AsyncIterator[str]:
    """The API over this router; yields its address."""
    address = f"127.0.0.1:{free_port()}"
    runner = await server.listen(server.StatusApi(control).build_routes(read_only=read_only), address, LOG)
    try:
        yield address
    finally:
        await runner.cleanup()


async def raw(address: str, request: bytes) -> bytes:
    """The bytes that answer these bytes."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(request)
    answer = await reader.read()
    writer.close()
    return answer


def parts(answer: str, *, head: bool) -> tuple[str, dict[str, str], str]:
    """Status line, headers except Date, Connection and Allow, body."""
    top, _, body = answer.replace("\r\n", "\n").partition("\n\n")
    line, *rest = top.splitlines()
    headers = dict(header.split(": ", 1) for header in rest)
    for name in ("Date", "Connection", "Allow"):
        headers.pop(name, None)
    if head:
        # A Content-Length of zero may be omitted.
        headers.pop("Content-Length", None)
    length = int(headers.get("Content-Length", 0))
    return line, headers, body[:length]


async def ask(address: str, method: str, target: str, *, body: str = "", accept: str = "*/*") -> tuple[str, str]:
    """(status line, body)."""
    form = f"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {len(body)}\r\n" if body else ""
    top = f"{method} {target} HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: {accept}\r\nConnection: close\r\n"
    request = f"{top}{form}\r\n{body}"
    top, _, text = (await raw(address, request.encode())).decode().partition("\r\n\r\n")
    return top.splitlines()[0].partition(" ")[2], text
