"""The proxy forwards what weave-npc needs with the token, and nothing else."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import until
from tests.weave_py.shared.kube_api.test_rights import granted
from weave_py.kubernetes.clusters.names import OBJECT_NAME
from weave_py.policy.api_proxy import _forward_request, is_request_allowed
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import NODES, SECRETS

SYSTEM = "/api/v1/namespaces/kube-system"


@pytest.mark.parametrize(
    ("method", "path", "is_allowed"),
    [
        ("GET", "/api/v1/namespaces/shop/pods/db-0", True),
        ("GET", "/apis/policy.networking.k8s.io/v1beta1/clusternetworkpolicies", True),
        ("GET", f"{SYSTEM}/configmaps/kubeadm-config", True),
        ("GET", f"{SYSTEM}/configmaps/weave-net", True),
        ("PATCH", "/api/v1/namespaces/shop/events/deny.17ab", True),
        ("GET", "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies", True),
        ("GET", "/apis/cilium.io/v2/ciliumnetworkpolicies", True),
        ("GET", "/apis/crd.projectcalico.org", True),
        ("GET", "/api/v1/services", True),
        ("GET", "/apis/apps/v1/namespaces/shop/statefulsets", True),
        ("GET", "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices", True),
        ("GET", "/apis/crd.projectcalico.org/v1/bgppeers", False),
        ("PATCH", "/api/v1/nodes/n2/status", False),
        ("GET", f"{SYSTEM}/secrets", False),
        ("GET", f"{SYSTEM}/pods/../secrets", False),
        ("GET", f"{SYSTEM}/pods/a%2f..%2f..%2fsecrets", False),
        ("GET", f"{SYSTEM}/configmaps", False),
        ("POST", f"{SYSTEM}/configmaps", False),
        ("PUT", f"{SYSTEM}/configmaps/weave-net", False),
    ],
)
def test_only_needed_requests_are_allowed(method: str, path: str, is_allowed: bool) -> None:
    assert is_request_allowed(method, path, {}, "n1") == is_allowed


def test_config_map_of_the_gateway_can_be_watched() -> None:
    assert is_request_allowed("GET", f"{SYSTEM}/configmaps", {"fieldSelector": f"metadata.name={OBJECT_NAME}"}, "n1")


@contextlib.asynccontextmanager
async def connect_through_proxy(url: str, path: Path) -> AsyncIterator[KubeClient]:
    config = ApiConfig(url, token="t")
    async with KubeClient(config) as upstream, KubeClient(replace(config, token="", proxy_socket=str(path))) as client:
        server = web.Server(partial(_forward_request, upstream, "n1"), handler_cancellation=True)
        with contextlib.closing(await asyncio.get_running_loop().create_unix_server(server, path)):
            yield client


async def test_client_without_a_token_gets_its_node_but_not_the_password(tmp_path: Path) -> None:
    async with ApiServer() as server, connect_through_proxy(server.url, tmp_path / "s") as client:
        server.allow("t", "system:serviceaccount:kube-system:weave-net", granted())
        patch = partial(client.patch, NODES, "n1", {"metadata": {"annotations": {"a": "b"}}}, subresource="status")
        with pytest.raises(ApiError, match="404 NotFound"):
            await patch()
        server.objects.put("nodes", {"metadata": {"name": "n1"}})
        assert (await patch())["metadata"]["annotations"] == {"a": "b"}
        with pytest.raises(ApiError, match="weave-npc may not GET"):
            await client.get(SECRETS, "weave-passwd", "kube-system")
        async with contextlib.aclosing(client.stream(NODES, "", {"watch": "true"}, limit=60)) as lines:
            await anext(lines)
            await until(lambda: server.watching == 1)


@pytest.mark.parametrize(
    ("response", "text"),
    [(b"", "closed the connection"), (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}", "cut off")],
)
async def test_broken_connection_is_neither_a_response_nor_a_refusal(
    tmp_path: Path, response: bytes, text: str
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with connect_through_proxy(url, tmp_path / "s") as client:
            with pytest.raises(KubeError, match=text) as raised:
                await client.get_path(NODES.path())
    assert not isinstance(raised.value, ApiError)
