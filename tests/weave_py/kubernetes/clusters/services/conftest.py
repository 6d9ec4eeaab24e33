import contextlib
from collections.abc import AsyncIterator

import pytest

from mesh.base.timers import Backoff
from tests.weave_py.kubernetes.clusters.services.clusterset import Cluster, ClusterSet
from weave_py.kubernetes.clusters.services import writer


@pytest.fixture
async def clusters(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> AsyncIterator[ClusterSet]:
    # Tests count writes, and a loaded machine may take longer than a second to confirm one.
    monkeypatch.setattr(writer, "TIMING", writer.TIMING._replace(retry=Backoff(0.02, 0.2), confirm_timeout=20.0))
    async with contextlib.AsyncExitStack() as stack:
        clusterset = ClusterSet(stack)
        yield clusterset
        assert not any(cluster.server.refused for cluster in clusterset.clusters)
    assert [record.exc_text for record in caplog.get_records("call") if record.exc_info] == []


@pytest.fixture
async def west(clusters: ClusterSet) -> Cluster:
    return await clusters.add_cluster("west")


@pytest.fixture
async def east(clusters: ClusterSet, west: Cluster) -> Cluster:
    return await clusters.add_cluster("east")
