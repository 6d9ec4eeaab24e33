"""The process that holds the pod's token for weave-npc, and forwards only the requests that weave-npc needs.

A pod has one service account, and the router's may read the mesh's password. So the token's file is readable only by
root, and weave-npc forks this process before it becomes another user. The proxy stays root, without capabilities. It
composes each request anew, and copies successful responses without parsing them. Each process ends with the other.
"""

import asyncio
import gc
import logging
import os
import re
import signal
import socket
import tempfile
from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import NoReturn

import uvloop
from aiohttp import web

from linux.privileges import limit_capabilities
from weave_py.policy.extension import ALLOWS_REQUEST
from weave_py.policy.kinds import FOREIGN_POLICIES
from weave_py.shared.kube_api.client import PROXY_FAILURE, KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import NODES

# No name can be "..", or have a character that means something in a URL.
_NAME = "[a-z0-9][a-z0-9.-]*"
_ALLOWED_REQUESTS = (
    "GET /api/v1/(pods|namespaces|nodes|services)",
    f"GET /api/v1/namespaces/{_NAME}/pods(/{_NAME})?",
    rf"GET /apis/networking\.k8s\.io/v1(/namespaces/{_NAME})?/networkpolicies",
    rf"GET /apis/policy\.networking\.k8s\.io(/{_NAME}(/clusternetworkpolicies)?)?",
    "GET /api/v1/namespaces/kube-system/(services/kube-dns|services/weave-dns|configmaps/(kubeadm-config|weave-net))",
    *(f"GET /apis/{re.escape(kind.group)}(/{_NAME}(/{kind.plural})?)?" for kind in FOREIGN_POLICIES.values()),
    f"GET /apis/apps/v1/namespaces/{_NAME}/(deployments|statefulsets|daemonsets)",
    rf"GET /apis/discovery\.k8s\.io/v1/namespaces/{_NAME}/endpointslices",
    f"POST /api/v1/namespaces/{_NAME}/events",
    f"PATCH /api/v1/namespaces/{_NAME}/events/{_NAME}",
)
_FEATURES_REQUESTS = ALLOWS_REQUEST.load()


def is_request_allowed(method: str, path: str, query: Mapping[str, str], node: str) -> bool:
    """Whether the weave-npc of this node needs a request. `path` is decoded."""
    if path == NODES.path(name=node, subresource="status"):
        return method == "PATCH"
    if any(allows(method, path, query) for allows in _FEATURES_REQUESTS):
        return True
    return any(re.fullmatch(pattern, f"{method} {path}") for pattern in _ALLOWED_REQUESTS)


class ApiProxy:
    """The process that proxies requests to the API server."""

    def __init__(self, upstream: ApiConfig, node: str, agent: str, directory: Path, log: logging.Logger) -> None:
        """Fork the process, which must precede any thread or event loop. Raises OSError."""
        self._lifeline, other_end = socket.socketpair()
        with other_end, socket.socket(socket.AF_UNIX) as listener:
            path = _listen_privately(listener, directory)
            # Objects that are never collected stay in pages that both processes share.
            gc.freeze()
            if os.fork() == 0:
                self._lifeline.close()
                _run_process(KubeClient(upstream, agent=agent), node, listener, other_end, log)
        # Leads to the proxy, and has no credentials.
        self.config = ApiConfig(upstream.url, proxy_socket=path)

    async def supervise(self) -> None:
        """Raise KubeError when the process has ended."""
        await _wait_until_closed(self._lifeline)
        raise KubeError("the proxy for the API server has ended")


def _listen_privately(listener: socket.socket, directory: Path) -> str:
    """Listen on a file that is deleted at once. Returns a path to it that works only in this process."""
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as private:
        listener.bind(path := f"{private}/api")
        listener.listen()
        os.chmod(path, 0o660)
        return f"/proc/self/fd/{os.open(path, os.O_PATH)}"


async def _wait_until_closed(lifeline: socket.socket) -> None:
    lifeline.setblocking(False)
    await asyncio.get_running_loop().sock_recv(lifeline, 1)


def _run_process(
    client: KubeClient, node: str, listener: socket.socket, lifeline: socket.socket, log: logging.Logger
) -> NoReturn:
    async def serve_requests() -> None:
        async with client:
            server = web.Server(partial(_forward_request, client, node), handler_cancellation=True, access_log=None)
            await asyncio.get_running_loop().create_unix_server(server, sock=listener)
            await _wait_until_closed(lifeline)
            os._exit(0)

    try:
        # A signal to the whole process group is for weave-npc.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        limit_capabilities()
        uvloop.run(serve_requests())
    except Exception:
        log.exception("the proxy for the API server failed")
    finally:
        os._exit(1)


async def _forward_request(client: KubeClient, node: str, request: web.BaseRequest) -> web.StreamResponse:
    method, path, query = request.method, request.path, dict(request.query)
    if not is_request_allowed(method, path, query, node):
        return _render_error(ApiError(HTTPStatus.FORBIDDEN, "Forbidden", f"weave-npc may not {method} {path}"))
    response = web.StreamResponse()
    try:
        async with client.forward(method, path, query, await request.read(), request.content_type) as chunks:
            await response.prepare(request)
            async for chunk in chunks:
                await response.write(chunk)
    except ApiError as error:
        return _render_error(error)
    except KubeError as error:
        if not response.prepared:
            return _render_error(ApiError(PROXY_FAILURE, "", str(error)))
        # A response that was cut off must not look complete.
        if request.transport is not None:
            request.transport.abort()
    return response


def _render_error(error: ApiError) -> web.Response:
    headers = {} if error.retry_after is None else {"Retry-After": f"{error.retry_after:.0f}"}
    return web.json_response({"reason": error.reason, "message": error.message}, status=error.status, headers=headers)
