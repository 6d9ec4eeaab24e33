"""A node's watch of the gateway, against an API server that grants the manifest's rights."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from lab.net import load_factor
from tests.kube_nodes import read_rbac_rules
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.clusters.state import STATUS_KEY, ClusterSetStatus, ClusterStatus, State, encode_status
from weave_py.kubernetes.clusters.watch import GatewayWatch
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

STATUS = ClusterSetStatus(ClusterStatus("west", State.WAITING))
READ_STATUS = {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["weave-clusters"], "verbs": ["*"]}


@contextlib.asynccontextmanager
async def run_watch(directory: Path, *, was_joined: bool = False) -> AsyncIterator[tuple[ApiServer, GatewayWatch]]:
    (directory / "token").write_text("secret")
    log = logging.getLogger("clusters")
    watch = GatewayWatch(lambda: None, log, was_joined=was_joined, sleep=lambda seconds: asyncio.sleep(0.01))
    async with ApiServer() as server, KubeClient(ApiConfig(server.url, token_file=directory / "token")) as client:
        server.allow("secret", "weave-net", read_rbac_rules())
        metadata = {"name": "weave-clusters", "namespace": "kube-system"}
        server.objects.put("configmaps", {"metadata": metadata, "data": {STATUS_KEY: encode_status(STATUS)}})
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(watch.run(client))
            yield server, watch
            task.cancel()


async def wait_for(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30 * load_factor()):
        while not condition():
            await asyncio.sleep(0.01)


def put_pod(
    server: ApiServer, name: str, namespace: str = "kube-system", phase: str = "Pending", **spec: object
) -> None:
    metadata = {"name": name, "namespace": namespace, "labels": {"name": "weave-gateway"}}
    spec = {"serviceAccountName": "weave-gateway", **spec}
    server.objects.put("pods", {"metadata": metadata, "spec": spec, "status": {"phase": phase}})


async def test_only_a_gateway_pod_starts_the_watch_which_ends_when_the_cluster_has_left(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with run_watch(tmp_path) as (server, watch):
        put_pod(server, "tenant", namespace="shop")
        put_pod(server, "other-account", serviceAccountName="default")
        put_pod(server, "on-host", hostNetwork=True)
        put_pod(server, "evicted", phase="Failed")
        await wait_for(lambda: watch.is_synced and server.watching)
        assert [(asked.verb, asked.resource) for asked in server.requests] == [("list", "pods"), ("watch", "pods")]
        assert not caplog.messages

        put_pod(server, "gateway")
        await wait_for(lambda: len(server.refused) > 3)
        assert [pod.name for pod in watch.pods] == ["gateway"]
        assert "may not be read" in watch.last_error and "cluster invite" in watch.remedy
        assert len(caplog.messages) == 1
        server.allow("secret", "weave-net", [*read_rbac_rules(), READ_STATUS])
        await wait_for(lambda: watch.status == STATUS and not watch.last_error)

        server.objects.remove("pods", "gateway", "kube-system")
        await wait_for(lambda: not watch.pods and server.watching == 2)
        assert watch.status == STATUS
        server.allow("secret", "weave-net", read_rbac_rules())
        server.end_watches()
        await wait_for(lambda: watch.status is None and not watch.last_error)


async def test_node_that_missed_the_leave_asks_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with run_watch(tmp_path, was_joined=True) as (server, watch):
        await wait_for(lambda: watch.is_synced)
        assert (watch.status, server.refused, caplog.messages) == (None, ["list configmaps"], [])
