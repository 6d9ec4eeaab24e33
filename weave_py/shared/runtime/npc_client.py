"""The client of weave-npc's control socket, blocking and for asyncio. `weave_py.policy.server` has the messages."""

import json
import os
import socket
from collections.abc import Iterator, Mapping
from typing import Any

SOCKET = "/run/weave/npc.sock"
# The router sends this line to begin the exchange of `weave_py.router.cni.owner_relay`, and weave-npc repeats it.
RELAY_GREETING = b'{"relay": "owners"}\n'

_MAX_LINE_BYTES = 16 << 20


def find_socket() -> str:
    return os.environ.get("WEAVE_NPC_SOCKET") or SOCKET


def stream_responses(path: str, request: Mapping[str, object], timeout: float | None) -> Iterator[dict[str, Any]]:
    """Yield responses until weave-npc closes the connection. Raises OSError, ValueError."""
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as lines:
        sock.settimeout(timeout)
        sock.connect(path)
        sock.sendall(json.dumps(request).encode() + b"\n")
        yield from map(_parse_response, lines)


async def send_request(
    path: str, request: Mapping[str, object], timeout: float, limit: int = _MAX_LINE_BYTES
) -> dict[str, Any]:
    """Return the response to one request, of at most `limit` bytes. Raises OSError, ValueError."""
    import asyncio  # late, since the command line does not need it

    async with asyncio.timeout(timeout):
        reader, writer = await asyncio.open_unix_connection(path, limit=limit)
        try:
            writer.write(json.dumps(request).encode() + b"\n")
            return _parse_response(await reader.readline())
        finally:
            writer.close()


def _parse_response(line: bytes) -> dict[str, Any]:
    if not isinstance(response := json.loads(line), dict):
        raise ValueError(f"expected a JSON object, got {response!r}")
    return response
