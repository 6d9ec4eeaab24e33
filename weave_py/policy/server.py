"""The control socket of weave-npc: a unix socket on which each request and each response is one line of JSON.

    {"expect": ["10.32.0.5"], "namespace": "shop", "name": "db-0", "uid": "..."} -> {"ok": true}
    {"wait": ["10.32.0.5"], "namespace": "shop", "name": "db-0", "uid": "..."}   -> {"ok": true}
    {"release": true, "namespace": "shop", "name": "db-0", "uid": "..."}         -> {"ok": true}
    {"ask": "status"}                                                            -> {"answer": {...}}
    {"follow": "drops"}                                                          -> {"answer": {...}}, repeatedly

The router sends the first request while it creates a pod's interface, the second before the pod starts, and the third
when it has ended. `weave npc` sends the others.
"""

import asyncio
import contextlib
import json
import logging
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from weave_py.policy.timing import TIMING
from weave_py.shared.runtime.npc_client import RELAY_GREETING

Request = Mapping[str, Any]
Answer = Mapping[str, object]
# `weave npc try` sends a file of policies with a page of flows.
_MAX_LINE_BYTES = 16 << 20
_SOCKET_MODE = 0o600


class RequestError(Exception):
    """The request is malformed or names an unknown object."""


def bind_control_socket(path: Path) -> socket.socket:
    """Create the socket, replacing one that a previous process left. It does not listen yet. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    os.chmod(path, _SOCKET_MODE)
    return listener


class ControlServer:
    """Serves the control socket.

    `answer` handles a request. `follow` yields responses until the client closes the connection. `relay` takes
    over the connection on which the router exchanges the owners of addresses.
    """

    def __init__(
        self,
        listener: socket.socket,
        answer: Callable[[Request], Awaitable[Answer]],
        follow: Callable[[Request], AsyncIterator[Answer]],
        log: logging.Logger,
        relay: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]] | None = None,
    ) -> None:
        self._listener = listener
        self._path = Path(listener.getsockname())
        self._answer = answer
        self._follow = follow
        self._relay = relay
        self._log = log
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen. Raises OSError."""
        # `start_unix_server` would log an error for a file that it may not remove.
        self._server = await asyncio.start_server(self._serve_connection, sock=self._listener, limit=_MAX_LINE_BYTES)

    async def stop(self) -> None:
        """Stop listening. With `--user`, the file stays."""
        if self._server is not None:
            self._server.close()
            with contextlib.suppress(FileNotFoundError, PermissionError):
                self._path.unlink()

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await asyncio.wait_for(reader.readline(), TIMING.client_timeout):
                if line == RELAY_GREETING and self._relay:
                    writer.write(RELAY_GREETING)
                    await self._relay(reader, writer)
                    return
                async for answer in self._handle_line(line):
                    writer.write(json.dumps(answer).encode() + b"\n")
                    await asyncio.wait_for(writer.drain(), TIMING.client_timeout)
        except ConnectionError, TimeoutError, ValueError:
            # The client has closed the connection, stalls, or has sent a line above the size limit.
            writer.transport.abort()
        finally:
            writer.close()

    async def _handle_line(self, line: bytes) -> AsyncIterator[Answer]:
        try:
            request = json.loads(line)
            if not isinstance(request, dict):
                raise RequestError("a request must be a JSON object")
            if "follow" in request:
                async for answer in self._follow(request):
                    yield answer
            else:
                yield await self._answer(request)
        except (RequestError, json.JSONDecodeError, UnicodeDecodeError) as error:
            yield {"error": str(error)}
        except Exception as error:
            self._log.exception("unable to handle the request %.200r", line)
            yield {"error": f"{type(error).__name__}: {error}"}
