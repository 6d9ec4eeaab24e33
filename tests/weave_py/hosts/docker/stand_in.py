"""A stand-in for the engine's API on a unix socket, for orders of events and failures that a real one rarely shows.

It keeps no past events, which is what a real engine amounts to once 256 others have followed.
"""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any


def identifier(number: int) -> str:
    return f"{number:064x}"


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition; the limit only ends a failing test."""
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)


class StandIn:
    """Tests change the attributes. A request whose path is in `held` waits for that event after its answer is made."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.containers: dict[str, dict[str, Any]] = {}
        self.images: dict[str, dict[str, Any]] = {"plain": {"Config": {}}}
        self.networks: list[dict[str, Any]] = []
        # Identifiers that are listed, and gone when they are inspected.
        self.vanished: list[str] = []
        self.refused: dict[str, str] = {}
        self.held: dict[str, asyncio.Event] = {}
        self.requests: Counter[str] = Counter()
        self.subscribers: list[asyncio.StreamWriter] = []

    def start(self, number: int, address: str, *, name: str = "", labels: dict[str, str] | None = None) -> None:
        """Start a container on the plugin's network."""
        ident = identifier(number)
        self.containers[ident] = {
            "Id": ident,
            "Name": f"/{name or f'c{number}'}",
            "Image": "plain",
            "State": {"Running": True, "Pid": 1000 + number},
            "Config": {"Labels": labels or {}},
            "NetworkSettings": {"Networks": {"weave": {"EndpointID": "e", "IPAddress": address, "IPPrefixLen": 12}}},
        }
        self.emit("container", "start", ident, labels)

    def emit(self, kind: str, action: str, ident: str, attributes: dict[str, str] | None = None) -> None:
        event = {"Type": kind, "Action": action, "Actor": {"ID": ident, "Attributes": attributes or {}}}
        self.send(json.dumps(event).encode() + b"\n")

    def send(self, line: bytes) -> None:
        for writer in self.subscribers:
            writer.write(b"%x\r\n%b\r\n" % (len(line), line))

    def disconnect(self) -> None:
        while self.subscribers:
            self.subscribers.pop().close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            method, target, _ = head.split(" ", 2)
            body = await reader.readexactly(int(head.rpartition("Content-Length: ")[2]))
            path = target.removeprefix("/v1.41").partition("?")[0]
            self.requests[path] += 1
            if path == "/events":
                writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                self.subscribers.append(writer)
                return
            status, document = self._handle_request(method, path, target, body)
            text = json.dumps(document).encode()
            if path in self.held:
                await self.held[path].wait()
            writer.write(b"HTTP/1.1 %d X\r\nApi-Version: 1.41\r\nConnection: close\r\n" % status)
            writer.write(b"Content-Length: %d\r\n\r\n%b" % (len(text), text))
        writer.close()

    def _handle_request(self, method: str, path: str, target: str, body: bytes) -> tuple[int, Any]:
        kind, _, rest = path.removeprefix("/").partition("/")
        ident = rest.removesuffix("/json")
        if path in self.refused:
            return 500, {"message": self.refused[path]}
        if path == "/containers/json":
            listed = {} if "exited" in target else self.containers
            rows = [{"Id": each, "Labels": found["Config"]["Labels"]} for each, found in listed.items()]
            return 200, rows + [{"Id": each} for each in self.vanished]
        if path == "/networks/create":
            self.networks.append({"Id": identifier(self.requests[path]), **json.loads(body)})
            self.emit("network", "create", self.networks[-1]["Id"])
            return 201, {}
        if method == "DELETE":
            self.networks = [network for network in self.networks if network["Id"] != ident]
            self.emit("network", "destroy", ident)
            return 200, {}
        if not rest:
            return 200, self.networks
        networks = {network["Id"]: network for network in self.networks}
        known = {"containers": self.containers, "images": self.images, "networks": networks}.get(kind, {})
        return (200, known[ident]) if ident in known else (404, {"message": f"no such object: {ident}"})


@contextlib.asynccontextmanager
async def stand_in(directory: Path) -> AsyncIterator[StandIn]:
    """An engine without containers and networks."""
    engine = StandIn(str(directory / "engine.sock"))
    server = await asyncio.start_unix_server(engine.serve, engine.path)
    try:
        yield engine
    finally:
        for event in engine.held.values():
            event.set()
        engine.disconnect()
        server.close()


@contextlib.asynccontextmanager
async def running(job) -> AsyncIterator[None]:
    """Run a coroutine beside the test."""
    task = asyncio.ensure_future(job)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
