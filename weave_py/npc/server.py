"""Answers questions on a unix socket: each is a line of JSON, and so is each answer.

    {"wait": ["10.32.0.5"], "namespace": "shop", "name": "db-0", "uid": "..."}   -> {"ok": true}
    {"release": true, "namespace": "shop", "name": "db-0", "uid": "..."}         -> {"ok": true}
    {"ask": "status"}                                                            -> {"answer": {...}}
    {"follow": "drops"}                                                          -> {"answer": {...}} again and again

The router sends the first when a pod starts and the second when it has ended; `weave npc` sends the others.
"""

import asyncio
import contextlib
import json
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

Request = Mapping[str, Any]
Answer = Mapping[str, object]
_MAX_LINE_BYTES = 1 << 20
_SOCKET_MODE = 0o600


class AskError(Exception):
    """The question is malformed or names something unknown."""


class Server:
    """Serves the socket.

    `answer` handles a question; `follow` yields answers until the client closes the connection.
    """

    def __init__(
        self,
        path: str,
        answer: Callable[[Request], Awaitable[Answer]],
        follow: Callable[[Request], AsyncIterator[Answer]],
        log: logging.Logger,
    ) -> None:
        self._path = Path(path)
        self._answer = answer
        self._follow = follow
        self._log = log
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen; a socket left by an earlier run is replaced. Raises OSError."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            self._path.unlink()
        self._server = await asyncio.start_unix_server(self._serve, self._path, limit=_MAX_LINE_BYTES)
        os.chmod(self._path, _SOCKET_MODE)

    async def stop(self) -> None:
        """Stop listening."""
        if self._server is not None:
            self._server.close()
            with contextlib.suppress(FileNotFoundError):
                self._path.unlink()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                async for answer in self._answers(line):
                    writer.write(json.dumps(answer).encode() + b"\n")
                    await writer.drain()
        except (ConnectionError, ValueError):
            # The client closed the connection, or sends an endless line.
            pass
        finally:
            writer.close()

    async def _answers(self, line: bytes) -> AsyncIterator[Answer]:
        try:
            request = json.loads(line)
            if not isinstance(request, dict):
                raise AskError("a question is a JSON object")
            if "follow" in request:
                async for answer in self._follow(request):
                    yield answer
            else:
                yield await self._answer(request)
        except (AskError, json.JSONDecodeError, UnicodeDecodeError) as error:
            yield {"error": str(error)}
        except Exception as error:
            self._log.exception("unable to answer %.200r", line)
            yield {"error": f"{type(error).__name__}: {error}"}
