"""A client for the Docker Engine API on its unix socket: the few requests that the router needs, and events.

An engine refuses API versions that are too old or too new for it, and requests without a version are deprecated. So
the client uses the version that the engine reports.

A connection to `docker.socket` starts the engine, even one that the operator has just stopped. So systemd is asked
before each request: a stopping engine still sends events, but accepts no more requests. The stop may begin just after
systemd's answer, so a lasting client also reuses connections that the engine has accepted, which start nothing.
"""

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any
from urllib.parse import quote, urlencode

from weave_py.hosts.docker.events import ContainerListDecoder, EngineEvent, EventDecoder
from weave_py.shared import systemd
from weave_py.shared.http.client import ResponseError, ResponseParser, TruncatedError, encode_request

SOCKET = "/var/run/docker.sock"
_REQUEST_TIMEOUT_S = 30.0
# These suffice for the events and for the jobs that begin with them. Further concurrent requests open their own.
_KEPT_CONNECTIONS = 8
_READ_BYTES = 1 << 16
_MAX_REASON_CHARACTERS = 500
# Parsing this much blocks the event loop for tens of milliseconds. A container's description has a few kilobytes.
_MAX_RESPONSE_MIB = 8


class EngineError(Exception):
    """The engine does not answer, or refuses the request. The text is one line."""


class EngineStoppedError(EngineError):
    """systemd stops the engine, or has stopped it."""


class ObjectNotFoundError(EngineError):
    """The engine does not know the requested object."""


class ResponseTooLargeError(EngineError):
    """The description of an object exceeds the limit; a retry does not help."""


class Engine:
    """A client of one Docker engine. Call `connect` first."""

    def __init__(self, path: str = SOCKET) -> None:
        self._path = path
        self._prefix = ""
        self._unit_query: asyncio.Future[bool] | None = None
        # The idle connections; None unless connections are kept.
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] | None = None

    @contextlib.asynccontextmanager
    async def keep_connections(self) -> AsyncIterator[None]:
        """Under systemd, open connections in advance, and reuse them within this context."""
        try:
            if systemd.SYSTEMD_RUN_DIR.is_dir():
                self._idle = []
                await asyncio.gather(*(self._open_spare_connection() for _ in range(_KEPT_CONNECTIONS)))
            yield
        finally:
            for _, writer in self._idle or ():
                writer.close()
            self._idle = None

    async def _open_spare_connection(self) -> None:
        """Open a connection for later, and use it once.

        One that has had no request would delay the engine's stop. The next request reports an error.
        """
        with contextlib.suppress(EngineError):
            await self._call_api("GET", "/_ping")

    async def connect(self) -> None:
        """Ask the engine for its API version. Raises EngineError if no engine answers."""
        response = await self._call_api("GET", "/_ping")
        version = response.headers.get("api-version", "")
        if not version:
            raise EngineError(f"the program at {self._path} is not a Docker engine: it reports no API version")
        self._prefix = f"/v{version}"

    async def fetch_info(self) -> Mapping[str, Any]:
        """The engine's version and settings, as `docker info` shows them."""
        return await self._get_object("/info")

    async def list_running_containers(self) -> list[str]:
        """Identifiers of the running containers."""
        return await self._list_containers({})

    async def list_stopped_containers(self) -> list[str]:
        """Identifiers of the containers that exited or never started."""
        return await self._list_containers({"all": "true", "filters": json.dumps({"status": ["exited", "created"]})})

    async def list_network_containers(self, network: str) -> list[str]:
        """Identifiers of the containers of a network, including those that do not run."""
        return await self._list_containers({"all": "true", "filters": json.dumps({"network": [network]})})

    async def inspect_container(self, identifier: str) -> Mapping[str, Any]:
        """The engine's description of a container. Raises ObjectNotFoundError."""
        return await self._get_object(f"/containers/{quote(identifier, safe='')}/json")

    async def inspect_image(self, container: Mapping[str, Any]) -> Mapping[str, Any]:
        """The engine's description of a container's image. Raises ObjectNotFoundError."""
        # With containerd's image store, one identifier stands for the images of all platforms.
        platform = (container.get("ImageManifestDescriptor") or {}).get("platform")
        query = f"?{urlencode({'platform': json.dumps(platform)})}" if platform else ""
        return await self._get_object(f"/images/{quote(str(container.get('Image')))}/json{query}")

    async def list_networks(self) -> list[Mapping[str, Any]]:
        """The engine's descriptions of all networks."""
        return list(await self._get_json("/networks") or ())

    async def remove_network(self, identifier: str) -> None:
        """Remove a network; refused while it has endpoints."""
        await self._call_api("DELETE", f"{self._prefix}/networks/{quote(identifier, safe='')}")

    async def inspect_network(self, identifier: str) -> Mapping[str, Any]:
        """The engine's description of a network. Raises ObjectNotFoundError."""
        return await self._get_object(f"/networks/{quote(identifier, safe='')}")

    async def create_network(self, document: Mapping[str, Any]) -> None:
        """Create a network. The engine calls the plugin before it responds."""
        await self._call_api("POST", f"{self._prefix}/networks/create", document)

    async def start_container(self, identifier: str) -> None:
        """Start a container; has no effect on a running one."""
        await self._call_api("POST", f"{self._prefix}/containers/{quote(identifier, safe='')}/start")

    @contextlib.asynccontextmanager
    async def subscribe_to_events(
        self, filters: Mapping[str, list[str]], since: float
    ) -> AsyncIterator[AsyncIterator[EngineEvent]]:
        """Subscribe to the events after `since` (seconds since 1970). `filters` are those of `docker events`.

        The context is entered once the engine has accepted the subscription. The events end when the engine stops.
        """
        query = urlencode({"filters": json.dumps(filters), "since": f"{since:.9f}"})
        path = f"{self._prefix}/events?{query}"
        async with contextlib.AsyncExitStack() as stack:
            async with _limit_time(path):
                reader, response = await stack.enter_async_context(self._open_request("GET", path))
                while not response.complete and not 0 < response.status < 400:
                    await _receive_more(reader, response)
            _raise_for_status(response, path)
            yield _read_events(reader, response)

    async def _list_containers(self, query: Mapping[str, str]) -> list[str]:
        decoder = ContainerListDecoder()
        await self._call_api("GET", f"{self._prefix}/containers/json?{urlencode(query)}", consume=decoder.feed)
        return decoder.identifiers

    async def _get_object(self, path: str) -> Mapping[str, Any]:
        description: Mapping[str, Any] = await self._get_json(path)
        return description

    async def _get_json(self, path: str) -> Any:
        return _decode_json((await self._call_api("GET", self._prefix + path)).take_body())

    async def _call_api(
        self,
        method: str,
        path: str,
        document: Mapping[str, Any] | None = None,
        *,
        consume: Callable[[bytes], None] | None = None,
    ) -> ResponseParser:
        """Send a request and receive its response. `consume` gets a successful body in parts, without a size limit."""
        async with _limit_time(path), self._open_request(method, path, document) as (reader, response):
            while not response.complete:
                await _receive_more(reader, response)
                if consume is not None and response.status < 400:
                    consume(response.take_body())
        _raise_for_status(response, path)
        return response

    @contextlib.asynccontextmanager
    async def _open_request(
        self, method: str, path: str, document: Mapping[str, Any] | None = None
    ) -> AsyncIterator[tuple[asyncio.StreamReader, ResponseParser]]:
        body = b"" if document is None else json.dumps(document).encode()
        headers = {"Host": "docker", "Content-Type": "application/json"} if body else {"Host": "docker"}
        if self._idle is not None:
            headers["Connection"] = "keep-alive"
        writer, response = None, ResponseParser()
        try:
            reader, writer = await self._take_connection()
            writer.write(encode_request(method, path, headers, body))
            yield reader, response
            if self._idle is not None and len(self._idle) < _KEPT_CONNECTIONS and response.is_connection_reusable:
                self._idle.append((reader, writer))
                writer = None
        except OSError as error:
            raise EngineError(f"no Docker engine answers at {self._path}: {error.strerror or error}") from error
        finally:
            if writer is not None:
                writer.close()

    async def _take_connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return an idle connection, or else a new one. Raises EngineError, OSError."""
        while True:
            await self._check_service()
            if not self._idle:
                return await asyncio.open_unix_connection(self._path)
            reader, writer = self._idle.pop()
            if not (reader.at_eof() or writer.is_closing()):
                return reader, writer
            # The engine may have begun to stop since systemd answered.
            writer.close()

    async def _check_service(self) -> None:
        """Raise EngineError if a connection would start the engine. Concurrent requests share one query."""
        if not (systemd.SYSTEMD_RUN_DIR.is_dir() and os.path.exists(self._path)):
            return
        if self._unit_query is None or self._unit_query.done():
            query = asyncio.to_thread(systemd.would_start_service, self._path, "docker.socket", "docker.service")
            self._unit_query = asyncio.create_task(query)
        if await asyncio.shield(self._unit_query):
            raise EngineStoppedError(f"no Docker engine answers at {self._path}: docker.service is stopped")


async def _receive_more(reader: asyncio.StreamReader, response: ResponseParser) -> None:
    """Read the next part of a response. Raises EngineError, OSError."""
    try:
        response.feed(await reader.read(_READ_BYTES))
    except TruncatedError as error:
        raise EngineError("the Docker engine closed the connection") from error
    except ResponseError as error:
        raise EngineError(f"invalid response from the Docker engine: {error}") from error
    if len(response.body) > _MAX_RESPONSE_MIB << 20:
        raise ResponseTooLargeError(f"the Docker engine's description is larger than {_MAX_RESPONSE_MIB} MiB")


@contextlib.asynccontextmanager
async def _limit_time(path: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_REQUEST_TIMEOUT_S):
            yield
    except TimeoutError as error:
        raise EngineError(f"the Docker engine does not answer {path.partition('?')[0]}") from error


async def _read_events(reader: asyncio.StreamReader, response: ResponseParser) -> AsyncIterator[EngineEvent]:
    decoder = EventDecoder()
    while True:
        for event in decoder.feed(response.take_body()):
            yield event
        if response.complete:
            return
        await _receive_more(reader, response)


def _raise_for_status(response: ResponseParser, path: str) -> None:
    """Raises ObjectNotFoundError or EngineError if the engine refused the request."""
    if response.status < 400:
        return
    try:
        reason = " ".join(str(json.loads(response.take_body())["message"])[:_MAX_REASON_CHARACTERS].split())
    except ValueError, KeyError, TypeError:
        reason = f"status {response.status}"
    raise (ObjectNotFoundError if response.status == 404 else EngineError)(
        f"Docker: {path.partition('?')[0]}: {reason}"
    )


def _decode_json(body: bytes) -> Any:
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise EngineError("the Docker engine's response is not JSON") from error
