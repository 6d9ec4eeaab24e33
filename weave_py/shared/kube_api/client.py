"""Makes requests to the API server, each with a timeout and a limit on the size of the response.

    async with KubeClient(in_cluster()) as client:
        node = await client.get(NODES, "node-1")
        await client.patch(NODES, "node-1", {…}, subresource="status")

All calls raise `ApiError` if the server rejects the request, and `KubeError` if it is unreachable or its response is
malformed. Objects are plain dictionaries. If the server rejects our token and the token file has a new one, the request
is repeated. So is a forbidden request just after an outage, since a restarted server forbids everything until it has
loaded its RBAC rules. Source: Kubernetes API concepts.
"""

import asyncio
import contextlib
import json
import math
import os
import socket
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Self
from urllib.parse import urlsplit

import aiohttp

from weave_py.shared.kube_api.config import ApiConfig, Credentials
from weave_py.shared.kube_api.errors import (
    ApiError,
    CertificateError,
    KubeError,
    LimitError,
    RequestTimeoutError,
    TransportError,
)
from weave_py.shared.kube_api.lines import LineSplitter
from weave_py.shared.kube_api.resource import Object, Resource
from weave_py.shared.kube_api.timing import TIMING

# The default `limit` of a list request.
PAGE_OBJECTS = 500
# The status with which the proxy at `ApiConfig.proxy_socket` reports that it got no response.
PROXY_FAILURE = 599

_JSON = "application/json"
_MERGE_PATCH = "application/merge-patch+json"
_STRATEGIC_MERGE_PATCH = "application/strategic-merge-patch+json"
_MAX_RESPONSE_BYTES = 256 << 20
_MAX_LINE_BYTES = 16 << 20
_MAX_ERROR_BYTES = 1 << 20
_CHUNK_BYTES = 64 << 10
# TCP keepalive: idle seconds, seconds between probes, probes.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 15), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 3))


class KubeClient:
    """A client of one API server, used as an asynchronous context manager. `clock` returns monotonic seconds.

    The tasks of a process share one. Each watch occupies one of the 100 connections in aiohttp's pool.
    """

    def __init__(
        self, config: ApiConfig, *, agent: str = "weave-kube", clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.config = config
        self._proxy_socket = config.proxy_socket
        self._url = "http://localhost" if config.proxy_socket else config.url.rstrip("/")
        # The host and port, for messages.
        self._server = config.url.partition("//")[2].partition("/")[0].rpartition("@")[2] or config.url
        # If set, requests go to this `host:port` behind the URL's Service. Its certificate must still name the Service.
        self.endpoint = ""
        self._credentials = Credentials(config, clock)
        self._agent = agent
        self._clock = clock
        self._may_be_starting_until = -math.inf
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(self._proxy_socket) if self._proxy_socket else None,
            headers={"User-Agent": self._agent, "Accept": _JSON},
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=TIMING.request_timeout, sock_connect=TIMING.connect_timeout),
            read_bufsize=_CHUNK_BYTES,
        )
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._session is not None:
            await self._session.close()

    # --- objects ---

    async def get(self, resource: Resource, name: str, namespace: str = "") -> Object:
        return await self._request_object("GET", resource.path(namespace, name))

    async def get_path(self, path: str) -> Object:
        """Request a document that is no object of a resource, such as a discovery document."""
        return await self._request_object("GET", path)

    async def list(
        self,
        resource: Resource,
        namespace: str = "",
        *,
        query: Mapping[str, str] | None = None,
        limit: int = PAGE_OBJECTS,
        token: str = "",
    ) -> Object:
        """Request one page: `items` (without `kind`), and `metadata` with `resourceVersion` and perhaps `continue`.

        A `limit` of 0 means none. `token` is the previous page's `continue`. `query` may have label and field
        selectors.
        """
        parameters = {**(query or {}), "limit": str(limit)} | ({"continue": token} if token else {})
        page = await self._request_object("GET", resource.path(namespace), query=parameters)
        if not isinstance(page.get("items", []), list | None) or not isinstance(page.get("metadata"), dict):
            raise KubeError(f"{resource.path(namespace)} did not return a list")
        return page

    async def list_all(self, resource: Resource, namespace: str = "") -> Sequence[Object]:
        """List all objects as one consistent snapshot. Use this for resources with few objects.

        If a continue token expires, all objects are requested in one response, as client-go's pager does.
        """
        items: list[Object] = []
        token = ""
        while True:
            try:
                page = await self.list(resource, namespace, token=token)
            except ApiError as error:
                if not (token and error.gone):
                    raise
                items.clear()
                page = await self.list(resource, namespace, limit=0)
            items += page.get("items") or []
            token = page["metadata"].get("continue") or ""
            if not token:
                return items

    async def create(self, resource: Resource, document: Object, namespace: str = "", *, manager: str = "") -> Object:
        """Create an object with this field manager. Raises ApiError 409 (AlreadyExists) if it exists."""
        return await self._request_object("POST", resource.path(namespace), document, query=_manager_query(manager))

    async def update(self, resource: Resource, document: Object, *, manager: str = "") -> Object:
        """Replace an object. Raises ApiError 409 if it changed since the `resourceVersion` in the document."""
        meta = document["metadata"]
        path = resource.path(meta.get("namespace", ""), meta["name"])
        return await self._request_object("PUT", path, document, query=_manager_query(manager))

    async def patch(
        self, resource: Resource, name: str, patch: Object, *, namespace: str = "", subresource: str = ""
    ) -> Object:
        """Apply a strategic merge patch to an object."""
        path = resource.path(namespace, name, subresource)
        return await self._request_object("PATCH", path, patch, content_type=_STRATEGIC_MERGE_PATCH)

    async def merge(
        self, resource: Resource, name: str, patch: Object, *, namespace: str = "", subresource: str = ""
    ) -> Object:
        """Apply a JSON merge patch (RFC 7386), which replaces whole lists. Custom resources accept it, too."""
        path = resource.path(namespace, name, subresource)
        return await self._request_object("PATCH", path, patch, content_type=_MERGE_PATCH)

    async def patch_unowned(self, resource: Resource, name: str, patch: Object, *, namespace: str = "") -> None:
        """Patch, then give up the fields: server-side apply, as by Helm 4, changes no other manager's fields."""
        entries = (await self.patch(resource, name, patch, namespace=namespace))["metadata"].get("managedFields", [])
        if (others := [entry for entry in entries if entry.get("manager") != self._agent]) != entries:
            await self.merge(resource, name, {"metadata": {"managedFields": others}}, namespace=namespace)

    async def delete(self, resource: Resource, name: str, namespace: str = "", *, uid: str = "") -> None:
        """Delete an object. Raises ApiError 404 if it does not exist, and 409 if it has another `uid`."""
        options = {"preconditions": {"uid": uid}} if uid else None
        await self._request_object("DELETE", resource.path(namespace, name), options)

    # --- streams ---

    async def stream(
        self, resource: Resource, namespace: str, query: Mapping[str, str], *, limit: float
    ) -> AsyncGenerator[Sequence[bytes]]:
        """Yield batches of lines until the server ends the stream. Raises KubeError after `limit` seconds.

        Close the iterator (`contextlib.aclosing`), or the connection stays open until it is garbage-collected.
        """
        path = resource.path(namespace)
        timeout = aiohttp.ClientTimeout(total=limit, sock_connect=TIMING.connect_timeout)
        splitter = LineSplitter(_MAX_LINE_BYTES)
        with _translate_errors(self._server, path):
            async with self._send_request("GET", path, None, query, timeout) as response:
                _enable_keepalive(response)
                # An empty batch signals that the stream is open.
                yield []
                async for chunk in response.content.iter_any():
                    lines = splitter.feed(chunk)
                    if lines:
                        yield lines

    @contextlib.asynccontextmanager
    async def forward(
        self, method: str, path: str, query: Mapping[str, str], body: bytes, content_type: str
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Make another client's request, and yield the chunks of the response. That client limits time and size."""
        timeout = aiohttp.ClientTimeout(sock_connect=TIMING.connect_timeout)
        with _translate_errors(self._server, path):
            async with self._send_request(method, path, body or None, query, timeout, content_type) as response:
                _enable_keepalive(response)
                yield response.content.iter_any()

    # --- requests ---

    async def _request_object(
        self,
        method: str,
        path: str,
        document: Any = None,
        *,
        query: Mapping[str, str] | None = None,
        content_type: str = _JSON,
    ) -> Object:
        body = None if document is None else json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()
        with _translate_errors(self._server, path):
            async with self._send_request(method, path, body, query or {}, None, content_type) as response:
                parsed = json.loads(await _read_body(response, _MAX_RESPONSE_BYTES))
        if not isinstance(parsed, dict):
            raise KubeError(f"{path} did not return an object")
        return parsed

    @contextlib.asynccontextmanager
    async def _send_request(
        self,
        method: str,
        path: str,
        body: bytes | None,
        query: Mapping[str, str],
        timeout: aiohttp.ClientTimeout | None,
        content_type: str = _JSON,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield a successful response with its body unread. Raises ApiError."""
        has_reloaded_token = False
        while True:
            async with await self._fetch_response(method, path, body, query, timeout, content_type) as response:
                if 200 <= response.status < 300:
                    yield response
                    return
                error = _parse_api_error(response, await _read_body(response, _MAX_ERROR_BYTES))
            may_be_expired = error.status == HTTPStatus.UNAUTHORIZED and not has_reloaded_token
            if may_be_expired and await self._credentials.reload_token(response.request_info.headers):
                has_reloaded_token = True
            elif error.status == HTTPStatus.FORBIDDEN and self._clock() < self._may_be_starting_until:
                await asyncio.sleep(TIMING.server_start_retry)
            elif error.status == PROXY_FAILURE and self._proxy_socket:
                raise TransportError(error.message)
            else:
                raise error

    async def _fetch_response(
        self,
        method: str,
        path: str,
        body: bytes | None,
        query: Mapping[str, str],
        timeout: aiohttp.ClientTimeout | None,
        content_type: str,
    ) -> aiohttp.ClientResponse:
        """Make one attempt, and note when a server that was unreachable answers again."""
        assert self._session is not None, "the client is not open"
        headers, tls_context = await self._credentials.load()
        headers |= {"Content-Type": content_type} if body is not None else {}
        options: dict[str, Any] = {} if timeout is None else {"timeout": timeout}
        url = self._url
        if self.endpoint:
            parts = urlsplit(url)
            url = parts._replace(netloc=self.endpoint).geturl()
            options["server_hostname"] = parts.hostname if parts.scheme == "https" else None
        try:
            response = await self._session.request(
                method,
                url + path,
                params=query,
                data=body,
                headers=headers,
                ssl=tls_context,
                allow_redirects=False,
                **options,
            )
        except aiohttp.ClientConnectionError:
            self._may_be_starting_until = math.inf
            raise
        self._may_be_starting_until = min(self._may_be_starting_until, self._clock() + TIMING.server_start)
        return response


@contextlib.contextmanager
def _translate_errors(server: str, path: str) -> Iterator[None]:
    """Translate transport and JSON errors into a KubeError with a one-line message."""
    try:
        yield
    except KubeError:
        raise
    except aiohttp.ConnectionTimeoutError as error:
        raise TransportError(f"{server}: connection timed out") from error
    except TimeoutError as error:
        raise RequestTimeoutError(f"{path}: the request timed out") from error
    except (aiohttp.ClientError, OSError) as error:
        kind = CertificateError if isinstance(error, ssl.SSLError) else TransportError
        raise kind(f"{server}: {_describe_transport_error(error)}") from error
    except ValueError as error:
        raise KubeError(f"{path}: the response is not valid JSON: {error}") from error


def _describe_transport_error(error: BaseException) -> str:
    """The cause in a few words. aiohttp's own texts quote Python objects, and IPv6 addresses without brackets."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        error = error.certificate_error
    elif isinstance(error, aiohttp.ClientConnectorError):
        error = error.os_error
    match error:
        case ssl.SSLCertVerificationError():
            return f"certificate verify failed: {error.verify_message}"
        case ssl.SSLError():
            return f"TLS failed: {(error.reason or 'unknown error').lower().replace('_', ' ')}"
        case socket.gaierror():
            return f"the name cannot be resolved: {error.strerror}"
        case OSError(errno=int(number)):
            return os.strerror(number).lower()
        case aiohttp.InvalidURL():
            return "this is no valid URL"
        case aiohttp.ClientResponseError():
            return "the response is not valid HTTP"
        case aiohttp.ClientPayloadError():
            return "the response was cut off"
        case aiohttp.ServerDisconnectedError() | ConnectionError():
            return "the server closed the connection"
    return "the connection failed"


async def _read_body(response: aiohttp.ClientResponse, limit: int) -> bytes:
    chunks: list[bytes] = []
    async for chunk in response.content.iter_any():
        chunks.append(chunk)
        limit -= len(chunk)
        if limit < 0:
            raise LimitError("the response is too large")
    return b"".join(chunks)


def _parse_api_error(response: aiohttp.ClientResponse, raw: bytes) -> ApiError:
    """Build the error from the Status object in a response, or from the raw body if a proxy answered."""
    try:
        status = json.loads(raw)
    except ValueError:
        status = None
    if not isinstance(status, dict):
        status = {"message": raw[:200].decode("utf-8", "replace").strip()}
    retry_after = response.headers.get("Retry-After", "")
    message, reason = str(status.get("message") or ""), str(status.get("reason") or "")
    return ApiError(response.status, reason, message, float(retry_after) if retry_after.isdecimal() else None)


def _manager_query(manager: str) -> dict[str, str]:
    return {"fieldManager": manager} if manager else {}


def _enable_keepalive(response: aiohttp.ClientResponse) -> None:
    """Enable TCP keepalive, so that the kernel detects a dead connection: a watch may be silent for minutes."""
    connection = response.connection
    sock = connection.transport.get_extra_info("socket") if connection and connection.transport else None
    if sock is None:
        return
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
