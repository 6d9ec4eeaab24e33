"""The active gateway applies the chart's values to its Secret."""

import asyncio
import base64
import logging
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.weave_py.kubernetes.clusters.gateway.test_publication import POD, await_condition
from tests.weave_py.kubernetes.clusters.test_cluster_commands import PODS, TOKEN
from tests.weave_py.kubernetes.clusters.test_stored_secret import SETTINGS
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from weave_py.kubernetes.clusters.gateway.context import ReplicaContext
from weave_py.kubernetes.clusters.gateway.declaration import Declaration
from weave_py.kubernetes.clusters.gateway.process import _run_active, run_gateway
from weave_py.kubernetes.clusters.names import LABEL, NAMESPACE, OBJECT_NAME
from weave_py.kubernetes.clusters.secret import ClusterSettings, encode_settings, read_settings
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

METADATA = {"name": OBJECT_NAME, "namespace": NAMESPACE}


async def test_gateway_waits_for_its_token_and_needs_it_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.kubernetes.clusters.gateway.declaration._INTERVAL_S", 0.02)
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client, asyncio.TaskGroup() as tasks:
        objects, values = server.objects, {"name": "east", "tokenSecret": "token"}
        context = ReplicaContext(client, NAMESPACE, logging.getLogger(__name__), POD._replace(ranges=PODS))

        def read_stored() -> ClusterSettings:
            return read_settings(objects.get("secrets", OBJECT_NAME, NAMESPACE))

        for plural in ("secrets", "configmaps"):
            objects.put(plural, {"metadata": METADATA})
        declaration = Declaration(context, values)
        following = tasks.create_task(declaration.follow_values())
        await await_condition(lambda: "no Secret kube-system/token" in str(objects.all("configmaps")))
        objects.put(
            "secrets",
            {"metadata": METADATA | {"name": "token"}, "data": {"token": base64.b64encode(TOKEN.encode()).decode()}},
        )
        await following
        await declaration.store_identity()
        joined = read_stored()
        assert (joined.name, joined.inviter, declaration.problem) == ("east", "west", None)

        objects.remove("secrets", "token", NAMESPACE)
        successor = Declaration(context, values | {"accept": ["10.64.0.0/12"]})
        following = tasks.create_task(successor.follow_values())
        await await_condition(lambda: read_stored().accepted)
        assert replace(read_stored(), accepted=()) == replace(joined, revision=2)
        following.cancel()


async def test_udp_port_follows_a_change_that_reached_only_the_tcp_port() -> None:
    tcp = {"name": "mesh-tcp", "protocol": "TCP", "port": 7783, "nodePort": 30783}
    spec = {"type": "NodePort", "ports": [tcp, tcp | {"name": "mesh-udp", "protocol": "UDP", "nodePort": 30999}]}
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("secrets", {"metadata": METADATA})
        server.objects.put("services", {"metadata": METADATA | {"name": "weave-gateway"}, "spec": spec})
        context = ReplicaContext(client, NAMESPACE, logging.getLogger(__name__), POD._replace(ranges=PODS))
        await Declaration(context, {"name": "west"}).follow_values()
        ports = server.objects.get("services", "weave-gateway", NAMESPACE)["spec"]["ports"]
    assert [(port["protocol"], port["nodePort"]) for port in ports] == [("TCP", 30783), ("UDP", 30783)]


def test_hook_creates_the_secret_and_never_changes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.kubernetes.clusters.gateway.process.configure_logging", logging.getLogger)
    with serving() as server:
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        assert run_gateway(["create-secret"]) == 0
        created = server.objects.get("secrets", OBJECT_NAME, NAMESPACE)
        assert created["metadata"]["labels"] == LABEL
        server.objects.put("secrets", created | {"data": {"settings": "eA=="}})
        filled = server.objects.get("secrets", OBJECT_NAME, NAMESPACE)
        assert run_gateway(["create-secret"]) == 0
        assert server.objects.get("secrets", OBJECT_NAME, NAMESPACE) == filled


async def test_gateway_that_waits_for_a_token_starts_with_a_restored_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.kubernetes.clusters.gateway.declaration._INTERVAL_S", 0.02)
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for plural in ("secrets", "configmaps"):
            server.objects.put(plural, {"metadata": METADATA})
        context = ReplicaContext(client, NAMESPACE, logging.getLogger(__name__), POD._replace(ranges=PODS))
        declaration = Declaration(context, {"name": SETTINGS.name, "tokenSecret": "token"})
        replica = Mock(declaration=declaration, assemble_active=Mock(side_effect=RuntimeError("started")))
        running = asyncio.create_task(_run_active(replica, context))
        await await_condition(lambda: declaration.problem)
        server.objects.put("secrets", {"metadata": METADATA, "data": {"settings": encode_settings(SETTINGS)}})
        with pytest.raises(RuntimeError, match="started"):
            await asyncio.wait_for(running, 10)
