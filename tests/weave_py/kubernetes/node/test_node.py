"""The start of a node, with and without a usable API server."""

import asyncio
import contextlib
import logging
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mesh.base.names import PeerName
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.certificate import self_signed, signed_by
from weave_py.kubernetes.node import node as module
from weave_py.kubernetes.node import ranges
from weave_py.kubernetes.node.environment import parse_environment
from weave_py.kubernetes.node.registry import listed_peers
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.store.store import Store


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed: apt-get install openssl")
async def test_refused_certificate_is_reported_as_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "TIMING", module.TIMING._replace(kube_api_timeout_with_ring=1.0, kube_api_timeout=1.0))
    _, context = self_signed(tmp_path)
    other, _ = signed_by(tmp_path, "plain")
    ring: list[object] = []
    store: Any = SimpleNamespace(
        set_running=lambda running: None, ring=lambda: ring or None, flag=lambda name: None, direct_peers=lambda: ["h2"]
    )
    environment: Any = SimpleNamespace(node="n1", peers=None)
    async with ApiServer(tls=context) as server:
        node = module.LocalNode(
            environment, ApiConfig(server.url, ca_file=other), PeerName(1), logging.getLogger("node")
        )
        with pytest.raises(KubeError, match="certificate verify failed"):
            await node.join(store)
        ring.append(object())
        assert await node.join(store) == (["h2"], None)
    (line,) = [line for line in caplog.messages if "continuing with the stored peers: h2" in line]
    assert "certificate verify failed" in line


async def test_node_with_a_ring_does_not_retry_before_it_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TIMING", module.TIMING._replace(kube_api_timeout_with_ring=10.0))
    store: Any = SimpleNamespace(
        set_running=lambda running: None, ring=lambda: b"ring", flag=lambda name: None, direct_peers=lambda: ["h2"]
    )
    environment: Any = SimpleNamespace(node="n1", peers=None)
    async with ApiServer() as server:
        server.fail(503, times=1)
        node = module.LocalNode(environment, ApiConfig(server.url), PeerName(1), logging.getLogger("node"))
        assert await node.join(store) == (["h2"], None)


@pytest.mark.parametrize(
    ("order", "expected"), [("reused new", "10.7.0.0/16"), ("new reused", "10.32.0.0/12"), ("", None)]
)
async def test_node_of_a_former_cluster_and_a_new_node_agree_on_the_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, order: str, expected: str | None
) -> None:
    monkeypatch.setattr(module, "TIMING", module.TIMING._replace(kube_api_timeout_with_ring=30.0))
    monkeypatch.setattr(ranges, "find_route_overlap", lambda cidr, bridge: None)

    async def start_node(name: str) -> str:
        peer, environment = PeerName(len(name)), parse_environment({"HOSTNAME": name})
        node = module.LocalNode(environment, ApiConfig(server.url), peer, logging.getLogger("node"))
        with contextlib.closing(Store(f"{tmp_path}/{name}")) as store:
            if name == "reused":
                store.commit_addresses(wire.encode_ring(Ring(Subnet.parse("10.7.0.0/16")).seeded([peer]), peer), {})
                store.set_flag("peer-reclaim", "ok")
            await node.join(store)
            return (await node.settle_range(store)).range

    async with ApiServer() as server:
        if order:
            assert [await start_node(name) for name in order.split()] == [expected] * 2
            # A ring that stays is listed before its router runs, or the new node could found another.
            listed = listed_peers(server.objects.get("configmaps", "weave-net", "kube-system"))
            assert [entry.node for entry in listed] == (["reused"] if order == "reused new" else [])
        else:
            server.delay(0.3, method="PUT", times=2)
            assert len(set(await asyncio.gather(start_node("new"), start_node("reused")))) == 1
