"""A client for the API of Docker's engine on its unix socket: the few queries that the router needs, and events.

Engines refuse API versions that are too old or too new for them. Requests without a version are deprecated. So the
client uses the version that the engine reports. Each request has its own connection, which ends with the answer.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any
from urllib.parse import quote, urlencode

from httptools import HttpParserError, HttpResponseParser

from weave_py.docker.events import Event, EventDecoder, ListDecoder

SOCKET = "/var/run/docker.sock"
_REQUEST_LIMIT_S = 30.0
_CHUNK_BYTES = 1 << 16
_REASON_CHARACTERS = 500
# Parsing this much takes the event loop tens of milliseconds. A container's description has some kilobytes.
_LARGEST_ANSWER_MIB = 8


class EngineError(Exception):
    """The engine does not answer, or refuses the request. The text is one line."""


class NotThereError(EngineError):
    """The engine does not know the requested object."""


class TooLargeError(EngineError):
    """The description of an object exceeds the limit; a retry does not help."""


class Engine:
    """A connected engine; call `connect` first."""

    def __init__(self, path: str = SOCKET) -> None:
        self._path = path
        self._prefix = ""

    async def connect(self) -> None:
        """Ask the engine for its API version. Raises EngineError if no engine answers."""
        answer = await self._ask("GET", "/_ping")
        version = answer.headers.get("api-version", "")
        if not version:
            raise EngineError(f"the program at {self._path} is no Docker engine: its answer has no API version")
        self._prefix = f"/v{version}"

    async def info(self) -> Mapping[str, Any]:
        """The engine's version and settings, as `docker info` shows them."""
        found: Mapping[str, Any] = await self._get("/info")
        return found

    async def containers(self) -> list[str]:
        """Identifiers of the running containers."""
        return await self._list_containers({})

    async def stopped(self) -> list[str]:
        """Identifiers of the containers that exited or never started."""
        return await self._list_containers({"all": "true", "filters": json.dumps({"status": ["exited", "created"]})})

    async def members(self, network: str) -> list[str]:
        """Identifiers of the containers of a network, including those that do not run."""
        return await self._list_containers({"all": "true", "filters": json.dumps({"network": [network]})})

    async def container(self, ident: str) -> Mapping[str, Any]:
        """The engine's description of a container. Raises NotThereError."""
        found: Mapping[str, Any] = await self._get(f"/containers/{quote(ident, safe='')}/json")
        return found

    async def image_of(self, container: Mapping[str, Any]) -> Mapping[str, Any]:
        """The engine's description of a container's image. Raises NotThereError."""
        # With containerd's image store, one identifier stands for the images of all platforms.
        platform = (container.get("ImageManifestDescriptor") or {}).get("platform")
        query = f"?{urlencode({'platform': json.dumps(platform)})}" if platform else ""
        found: Mapping[str, Any] = await self._get(f"/images/{quote(str(container.get('Image')))}/json{query}")
        return found

    async def networks(self) -> list[Mapping[str, Any]]:
        """The engine's descriptions of all networks."""
        return list(await self._get("/networks") or ())

    async def remove_network(self, ident: str) -> None:
        """Remove a network; refused while it has endpoints."""
        await self._ask("DELETE", f"{self._prefix}/networks/{quote(ident, safe='')}")

    async def network(self, ident: str) -> Mapping[str, Any]:
        """The engine's description of a network. Raises NotThereError."""
        found: Mapping[str, Any] = await self._get(f"/networks/{quote(ident, safe='')}")
        return found

    async def create_network(self, document: Mapping[str, Any]) -> None:
        """Create a network; the engine calls the plugin before it answers."""
        await self._ask("POST", f"{self._prefix}/networks/create", document)

    async def start(self, ident: str) -> None:
        """Start a container; has no effect on a running one."""
        await self._ask("POST", f"{self._prefix}/containers/{quote(ident, safe='')}/start")

    @contextlib.asynccontextmanager
    async def events(self, filters: Mapping[str, list[str]], since: float) -> AsyncIterator[AsyncIterator[Event]]:
        """Subscribe to the events after `since` (seconds since 1970). `filters` are those of `docker events`.

        The context is entered once the engine has accepted the subscription. The events end with the engine.
        """
        query = urlencode({"filters": json.dumps(filters), "since": f"{since:.9f}"})
        path = f"{self._prefix}/events?{query}"
        async with self._request("GET", path) as (reader, answer):
            async with _time_limit(path):
                while not answer.complete and not 0 < answer.status < 400:
                    await answer.more(reader)
            _check(answer, path)
            yield _read_events(reader, answer)

    async def _list_containers(self, query: Mapping[str, str]) -> list[str]:
        decoder = ListDecoder()
        await self._ask("GET", f"{self._prefix}/containers/json?{urlencode(query)}", consume=decoder.feed)
        return decoder.identifiers

    async def _get(self, path: str) -> Any:
        return _decoded((await self._ask("GET", self._prefix + path)).take())

    async def _ask(
        self,
        method: str,
        path: str,
        document: Mapping[str, Any] | None = None,
        *,
        consume: Callable[[bytes], None] | None = None,
    ) -> "_Answer":
        """`consume` gets the body of a successful answer in parts, whatever its size."""
        async with _time_limit(path), self._request(method, path, document) as (reader, answer):
            while not answer.complete:
                await answer.more(reader)
                if consume is not None and answer.status < 400:
                    consume(answer.take())
        _check(answer, path)
        return answer

    @contextlib.asynccontextmanager
    async def _request(
        self, method: str, path: str, document: Mapping[str, Any] | None = None
    ) -> AsyncIterator[tuple[asyncio.StreamReader, "_Answer"]]:
        body = b"" if document is None else json.dumps(document).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n"
        kind = "Content-Type: application/json\r\n" if body else ""
        writer = None
        try:
            reader, writer = await asyncio.open_unix_connection(self._path)
            writer.write(f"{head}{kind}Content-Length: {len(body)}\r\n\r\n".encode() + body)
            yield reader, _Answer()
        except OSError as error:
            raise EngineError(f"no Docker engine answers at {self._path}: {error.strerror or error}") from error
        finally:
            if writer is not None:
                writer.close()


class _Answer:
    """An HTTP answer while it is received. The parser calls the methods `on_...`."""

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.complete = False
        self._body = bytearray()
        self._parser = HttpResponseParser(self)

    @property
    def status(self) -> int:
        """0 until the status line has arrived."""
        return int(self._parser.get_status_code())

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_body(self, part: bytes) -> None:
        self._body += part

    def on_message_complete(self) -> None:
        self.complete = True

    async def more(self, reader: asyncio.StreamReader) -> None:
        """Read more of the answer. Raises EngineError, OSError."""
        data = await reader.read(_CHUNK_BYTES)
        if not data and not self.complete:
            raise EngineError("the Docker engine ended")
        try:
            self._parser.feed_data(data)
        except HttpParserError as error:
            raise EngineError(f"the Docker engine's answer is no HTTP: {error}") from error
        if len(self._body) > _LARGEST_ANSWER_MIB << 20:
            raise TooLargeError(f"the Docker engine's description is larger than {_LARGEST_ANSWER_MIB} MiB")

    def take(self) -> bytes:
        """The body's bytes that arrived since the last call."""
        taken = bytes(self._body)
        self._body.clear()
        return taken


@contextlib.asynccontextmanager
async def _time_limit(path: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_REQUEST_LIMIT_S):
            yield
    except TimeoutError as error:
        raise EngineError(f"the Docker engine does not answer {path.partition('?')[0]}") from error


async def _read_events(reader: asyncio.StreamReader, answer: _Answer) -> AsyncIterator[Event]:
    decoder = EventDecoder()
    while True:
        for event in decoder.feed(answer.take()):
            yield event
        if answer.complete:
            return
        await answer.more(reader)


def _check(answer: _Answer, path: str) -> None:
    """Raises NotThereError or EngineError if the engine refused the request."""
    if answer.status < 400:
        return
    try:
        reason = " ".join(str(json.loads(answer.take())["message"])[:_REASON_CHARACTERS].split())
    except (ValueError, KeyError, TypeError):
        reason = f"status {answer.status}"
    raise (NotThereError if answer.status == 404 else EngineError)(f"Docker: {path.partition('?')[0]}: {reason}")


def _decoded(body: bytes) -> Any:
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise EngineError("the Docker engine's answer is no JSON") from error
