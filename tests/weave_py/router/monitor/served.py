"""Serves a synthetic mesh from a thread, for a browser."""

import asyncio
import socket
import threading
import zlib
from typing import Any

from tests.weave_py.router.monitor.synthetic import SyntheticMesh, serve


class Served:
    """A synthetic mesh whose server runs in a thread. `do` changes it there, and notifies the web UI."""

    def __init__(self, count: int, **troubles: int) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.mesh: SyntheticMesh
        self.address = str(self._in_loop(self._start_server(count, troubles)))

    def _in_loop(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(60)

    async def _start_server(self, count: int, troubles: dict[str, int]) -> str:
        self.mesh = SyntheticMesh(count, **troubles)
        self._server = await serve(self.mesh, "127.0.0.1:0")
        port = self._server._listeners[0].sockets[0].getsockname()[1]
        return f"http://127.0.0.1:{port}/ui"

    def do(self, change: Any, *arguments: Any) -> None:
        async def work() -> None:
            change(*arguments)
            self.mesh.notify()

        self._in_loop(work())

    def stop(self) -> None:
        self._in_loop(self._server.cleanup())
        self.loop.call_soon_threadsafe(self.loop.stop)


def first_message(address: str, nodes: int = 300) -> int:
    """Bytes on the wire until the whole mesh is there: the browser counts none of a stream that goes on."""
    host, _, port = address.removeprefix("http://").partition("/")[0].partition(":")
    with socket.create_connection((host, int(port)), 60) as client:
        client.sendall(f"GET /ui/live HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: gzip\r\n\r\n".encode())
        received = b""
        while b"\r\n\r\n" not in received:
            received += client.recv(1 << 16)
        unpacked, text, count = zlib.decompressobj(wbits=31), b"", len(received)
        text += unpacked.decompress(received.partition(b"\r\n\r\n")[2])
        while not text.endswith(b"\n\n"):
            part = client.recv(1 << 16)
            text, count = text + unpacked.decompress(part), count + len(part)
    assert text.count(b'"ways":"') == nodes
    return count
