"""Requests to the API server, each with a time limit and a limit on what is read.

    async with Client(in_cluster()) as client:
        node = await client.get(NODES, "node-1")
        await client.patch(NODES, "node-1", {…}, subresource="status")

All calls raise `ApiError` (the server refuses: status, reason, message) or `KubeError` (it cannot be reached, or its
answer is malformed). Objects are plain dictionaries. If the server refuses our token and the file contains a new one,
the request is repeated. Source: Kubernetes API concepts.
"""

import contextlib
import json
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

import aiohttp

from weave_py.kube.config import Config, Credentials
from weave_py.kube.errors import ApiError, KubeError, LimitError
from weave_py.kube.lines import Lines
from weave_py.kube.resource import Object, Resource

MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"
JSON_PATCH = "application/json-patch+json"
# Most objects on one page of a list.
PAGE_OBJECTS = 500

_JSON = "application/json"
_CONNECT_LIMIT_S = 10.0
_REQUEST_LIMIT_S = 30.0
_MAX_ANSWER_BYTES = 256 << 20
_MAX_LINE_BYTES = 16 << 20
_MAX_ERROR_BYTES = 1 << 20
_CHUNK_BYTES = 64 << 10
# TCP keepalive: idle seconds, seconds between probes, probes.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 15), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 3))


class Client:
    """One API server; an asynchronous context manager. `clock`: monotonic seconds."""

    def __init__(
        self, config: Config, *, agent: str = "weave-kube", clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._url = config.url.rstrip("/")
        self._credentials = Credentials(config, clock)
        self._agent = agent
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            headers={"User-Agent": self._agent, "Accept": _JSON},
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=_REQUEST_LIMIT_S, sock_connect=_CONNECT_LIMIT_S),
            read_bufsize=_CHUNK_BYTES,
        )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    # --- objects ---

    async def get(self, resource: Resource, name: str, namespace: str = "") -> Object:
        return await self._object("GET", resource.path(namespace, name))

    async def list(
        self,
        resource: Resource,
        namespace: str = "",
        *,
        query: Mapping[str, str] | None = None,
        limit: int = PAGE_OBJECTS,
        token: str = "",
    ) -> Object:
        """One page: `items` (without kind) and `metadata` with `resourceVersion` and, if more follow, `continue`.

        `limit` 0: no limit. `token`: the previous page's `continue`; `query`: labelSelector, fieldSelector.
        """
        asked = {**(query or {}), "limit": str(limit)} | ({"continue": token} if token else {})
        page = await self._object("GET", resource.path(namespace), query=asked)
        if not isinstance(page.get("items", []), list | None) or not isinstance(page.get("metadata"), dict):
            raise KubeError(f"{resource.path(namespace)} answers with no list")
        return page

    async def list_all(
        self, resource: Resource, namespace: str = "", *, query: Mapping[str, str] | None = None
    ) -> Sequence[Object]:
        """All objects at one moment; for resources with few objects.

        If a continue token expires, all objects are requested in one response, as by client-go's pager.
        """
        items: list[Object] = []
        token = ""
        while True:
            try:
                page = await self.list(resource, namespace, query=query, token=token)
            except ApiError as error:
                if not (token and error.gone):
                    raise
                items.clear()
                page = await self.list(resource, namespace, query=query, limit=0)
            items += page.get("items") or []
            token = page["metadata"].get("continue") or ""
            if not token:
                return items

    async def create(self, resource: Resource, document: Object, namespace: str = "", *, manager: str = "") -> Object:
        """Create an object; `manager` owns its fields. Raises ApiError 409, reason AlreadyExists, if it exists."""
        return await self._object("POST", resource.path(namespace), document, query=_managed(manager))

    async def update(self, resource: Resource, document: Object, *, manager: str = "") -> Object:
        """Replace an object. Raises ApiError 409 if it changed since the `resourceVersion` in the document."""
        meta = document["metadata"]
        path = resource.path(meta.get("namespace", ""), meta["name"])
        return await self._object("PUT", path, document, query=_managed(manager))

    async def patch(
        self,
        resource: Resource,
        name: str,
        patch: Any,
        namespace: str = "",
        *,
        subresource: str = "",
        kind: str = STRATEGIC,
        manager: str = "",
    ) -> Object:
        path = resource.path(namespace, name, subresource)
        return await self._object("PATCH", path, patch, query=_managed(manager), kind=kind)

    async def delete(self, resource: Resource, name: str, namespace: str = "") -> Object:
        return await self._object("DELETE", resource.path(namespace, name))

    # --- streams ---

    async def stream(
        self, resource: Resource, namespace: str, query: Mapping[str, str], *, limit: float
    ) -> AsyncGenerator[Sequence[bytes], None]:
        """Yield lines, a few at a time, until the server ends the stream. Raises KubeError after `limit` seconds.

        Close the iterator (`contextlib.aclosing`), or the connection stays open until it is garbage-collected.
        """
        path = resource.path(namespace)
        timeout = aiohttp.ClientTimeout(total=limit, sock_connect=_CONNECT_LIMIT_S)
        cutter = Lines(_MAX_LINE_BYTES)
        with _as_ours(path):
            async with self._answer("GET", path, None, query, timeout) as answer:
                _probe(answer)
                # The caller also waits for the stream to open.
                yield []
                async for chunk in answer.content.iter_any():
                    lines = cutter.feed(chunk)
                    if lines:
                        yield lines

    # --- requests ---

    async def _object(
        self, method: str, path: str, document: Any = None, *, query: Mapping[str, str] | None = None, kind: str = _JSON
    ) -> Object:
        body = None if document is None else json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()
        with _as_ours(path):
            async with self._answer(method, path, body, query or {}, None, kind) as answer:
                parsed = json.loads(await _read(answer, _MAX_ANSWER_BYTES))
        if not isinstance(parsed, dict):
            raise KubeError(f"{path} answers with no object")
        return parsed

    @contextlib.asynccontextmanager
    async def _answer(
        self,
        method: str,
        path: str,
        body: bytes | None,
        query: Mapping[str, str],
        timeout: aiohttp.ClientTimeout | None,
        kind: str = _JSON,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """A successful response, its body unread. Raises ApiError."""
        assert self._session is not None, "the client is not open"
        for last in (False, True):
            headers = self._credentials.headers() | ({"Content-Type": kind} if body is not None else {})
            limits: dict[str, Any] = {} if timeout is None else {"timeout": timeout}
            async with self._session.request(
                method,
                self._url + path,
                params=query,
                data=body,
                headers=headers,
                ssl=self._credentials.tls(),
                allow_redirects=False,
                **limits,
            ) as answer:
                if answer.status == 401 and not last and self._credentials.refused():
                    continue
                if not 200 <= answer.status < 300:
                    raise _refusal(answer, await _read(answer, _MAX_ERROR_BYTES))
                yield answer
                return


@contextlib.contextmanager
def _as_ours(path: str) -> Iterator[None]:
    """Turn errors of transport and JSON into a KubeError with one line."""
    try:
        yield
    except KubeError:
        raise
    except TimeoutError as error:
        raise LimitError(f"{path}: no answer in time") from error
    except (aiohttp.ClientError, OSError) as error:
        raise KubeError(f"{path}: {error or type(error).__name__}") from error
    except ValueError as error:
        raise KubeError(f"{path}: the answer is no JSON: {error}") from error


async def _read(answer: aiohttp.ClientResponse, limit: int) -> bytes:
    chunks: list[bytes] = []
    async for chunk in answer.content.iter_any():
        chunks.append(chunk)
        limit -= len(chunk)
        if limit < 0:
            raise LimitError("an answer is too large")
    return b"".join(chunks)


def _refusal(answer: aiohttp.ClientResponse, raw: bytes) -> ApiError:
    """The text of a Status object, or the body itself if a proxy answered."""
    try:
        status = json.loads(raw)
    except ValueError:
        status = None
    if not isinstance(status, dict):
        status = {"message": raw[:200].decode("utf-8", "replace").strip()}
    after = answer.headers.get("Retry-After", "")
    message, reason = str(status.get("message") or ""), str(status.get("reason") or "")
    return ApiError(answer.status, reason, message, float(after) if after.isdecimal() else None)


def _managed(manager: str) -> dict[str, str]:
    return {"fieldManager": manager} if manager else {}


def _probe(answer: aiohttp.ClientResponse) -> None:
    """Make the kernel detect a dead connection: a stream may be silent for minutes."""
    connection = answer.connection
    sock = connection.transport.get_extra_info("socket") if connection and connection.transport else None
    if sock is None:
        return
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
