"""Forwards a port of this machine to a port on a host's loopback address, like `kubectl port-forward`.

This process opens the listening socket and passes it to a process in the host's namespace, which connects there.
"""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import Sequence

_CHUNK_BYTES = 1 << 16


def open_listener(preferred_port: int = 0) -> socket.socket:
    """Listen on this machine's loopback address, on a free port unless the preferred one is available."""
    try:
        return socket.create_server(("127.0.0.1", preferred_port))
    except OSError:
        return socket.create_server(("127.0.0.1", 0))


def start(
    enter: Sequence[str], port: int, listener: socket.socket | None = None
) -> tuple[subprocess.Popen[bytes], int]:
    """Start forwarding from a listener, which this closes, or from a free port. Returns the process and the local port.

    `enter` makes a command run in the host's namespace. Raises OSError.
    """
    with listener or open_listener() as listener:
        command = [*enter, sys.executable, "-m", "lab.forward", str(listener.fileno()), str(port)]
        process = subprocess.Popen(
            command,
            pass_fds=[listener.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        return process, int(listener.getsockname()[1])


async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
    writer.close()


async def _serve_connections(listener: socket.socket, port: int) -> None:
    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            writer.close()
            return
        await asyncio.gather(_copy_stream(reader, inner_writer), _copy_stream(inner_reader, writer))

    server = await asyncio.start_server(forward, sock=listener)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve_connections(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])))
