"""The pod range fits the cluster: its choice, the routers' agreement on it, and conflicts."""

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import replace
from ipaddress import IPv4Network
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import test_utils, web

from tests.kube_nodes import read_rbac_rules
from tests.namespaces import namespace, run, within
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import until
from tests.weave_py.shared.kube_api.resources import SERVICE_CIDRS
from weave_py.kubernetes.node import ranges
from weave_py.kubernetes.node.environment import KubeEnvironment, parse_environment
from weave_py.kubernetes.node.kube_proxy import may_have_proxy_rules, open_proxy_clients
from weave_py.kubernetes.node.networks import RangeMonitor, read_networks
from weave_py.kubernetes.node.registry import RegistryEntry
from weave_py.policy.settings import parse_settings
from weave_py.shared.config.settings import SettingsError
from weave_py.shared.kube_api import DEFAULT_RANGE
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.pod_subnet import PEERS_ANNOTATION, RANGE_ANNOTATION, read_mesh_range
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, Object
from weave_py.shared.runtime import problems

LOG = logging.getLogger(__name__)
OLD_PEERS = {PEERS_ANNOTATION: '{"Peers":[{"PeerName":"02:00:00:00:00:09","NodeName":"n9"}]}'}


class Cluster:
    """An API server with the manifest's rights, and a kube-proxy whose configuration is `proxy`."""

    def __init__(self, server: ApiServer) -> None:
        self.server, self.config = server, ApiConfig(server.url, token="t")
        self.proxy: Object | None = {}
        self.proxy_url = self.api_host = ""
        self.proxy_requests: list[object] = []
        server.allow("t", "weave-net", read_rbac_rules())

    async def serve_proxy(self, request: web.Request) -> web.Response:
        assert "Authorization" not in request.headers
        self.proxy_requests.append(request.transport)
        return web.json_response({"kubeproxy.config.k8s.io": self.proxy})

    def add_services(self, *cidrs: str) -> None:
        self.server.objects.install(SERVICE_CIDRS)
        self.server.objects.put("servicecidrs", {"metadata": {"name": "a"}, "spec": {"cidrs": list(cidrs)}})

    def put_config_map(self, name: str, annotations: dict[str, str], **content: str) -> None:
        metadata = {"name": name, "namespace": "kube-system", "annotations": annotations}
        self.server.objects.put("configmaps", {"metadata": metadata, "data": content})

    def build_environment(self, **variables: str) -> KubeEnvironment:
        environment = parse_environment({"HOSTNAME": "n1", "KUBERNETES_SERVICE_HOST": self.api_host, **variables})
        return replace(environment, proxy_urls=(self.proxy_url,))

    async def start_node(self, ring: Any = None, **variables: str) -> str:
        """Return the range with which a router starts. `ring` stands for its store."""
        environment, own = self.build_environment(**variables), RegistryEntry("02:00:00:00:00:01", "n1")
        return (await ranges.settle_range(environment, self.config, own, ring, LOG)).range

    async def list_problems(self) -> list[str]:
        environment = self.build_environment()
        async with KubeClient(self.config) as api, open_proxy_clients(environment.proxy_urls) as proxies:
            networks = await read_networks(api, proxies, environment, ())
        RangeMonitor(environment, LOG).update_problems(networks, (IPv4Network(DEFAULT_RANGE),))
        return [record.type.code for record in problems.list_problems()]


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(ranges, "_read_ring_range", lambda ring: ring)
    monkeypatch.setattr(ranges, "find_route_overlap", lambda cidr, bridge: None)
    monkeypatch.setattr("weave_py.kubernetes.node.networks.may_have_proxy_rules", lambda: True)
    monkeypatch.setattr(problems, "_REGISTRY", {})
    async with ApiServer() as server:
        cluster, application = Cluster(server), web.Application()
        application.router.add_get("/configz", cluster.serve_proxy)
        async with test_utils.TestServer(application) as proxy:
            cluster.proxy_url = f"http://127.0.0.1:{proxy.port}"
            yield cluster


@pytest.mark.parametrize("has_service_cidrs", [False, True])
@pytest.mark.parametrize(
    ("cluster_cidr", "services", "expected"),
    [
        pytest.param("", "10.96.0.0/12", DEFAULT_RANGE, id="kubeadm without a pod network"),
        pytest.param("10.244.0.0/16", "10.96.0.0/12", "10.244.0.0/16", id="kubeadm, k0s, Talos"),
        pytest.param("fd00::/108,10.244.0.0/16", "10.96.0.0/12", "10.244.0.0/16", id="k0s with dual stack"),
        pytest.param("10.42.0.0/16", "10.43.0.0/16", "10.42.0.0/16", id="k3s, RKE2"),
        pytest.param("10.1.0.0/16", "10.152.183.0/24", "10.1.0.0/16", id="MicroK8s"),
        pytest.param("", "10.43.0.0/16", "10.244.0.0/16", id="Services in the default range"),
    ],
)
async def test_new_installation_takes_a_range_that_fits(
    cluster: Cluster, cluster_cidr: str, services: str, expected: str, has_service_cidrs: bool
) -> None:
    cluster.proxy = {"ClusterCIDR": cluster_cidr}
    if has_service_cidrs:
        cluster.add_services(services)
    else:
        cluster.api_host = str(IPv4Network(services)[1])
    assert await cluster.start_node() == expected
    assert cluster.server.refused == []


async def test_pod_subnet_is_taken_without_kube_proxy_and_despite_a_passing_error(cluster: Cluster) -> None:
    cluster.proxy = None
    cluster.put_config_map("kubeadm-config", {}, ClusterConfiguration="podSubnet: 10.7.0.0/16")
    cluster.server.fail(503, path="/api/v1/namespaces/kube-system/configmaps/kubeadm-config", times=2)
    assert await cluster.start_node() == "10.7.0.0/16"


async def test_nodes_with_different_proposals_agree_and_the_policy_controller_follows(cluster: Cluster) -> None:
    assert parse_settings(["--unknown=drop"], {"HOSTNAME": "n1"}).closes_mesh_range
    cluster.proxy = {"ClusterCIDR": "10.42.0.0/16"}
    cluster.put_config_map("weave-net", {})
    cluster.server.delay(0.3, method="PUT", times=2)
    async with KubeClient(cluster.config) as api:
        with pytest.raises(KubeError, match="no router has chosen"):
            await read_mesh_range(api)
        chosen = await asyncio.gather(cluster.start_node(), cluster.start_node(KUBE_PEERS="192.0.2.1"))
        assert set(chosen) == {str(await read_mesh_range(api))}


@pytest.mark.parametrize(
    ("annotations", "expected"),
    [(OLD_PEERS, DEFAULT_RANGE), (OLD_PEERS | {RANGE_ANNOTATION: "10.40.0.0/13"}, "10.40.0.0/13")],
)
async def test_new_node_takes_the_range_of_an_earlier_mesh_despite_conflicts(
    cluster: Cluster, annotations: dict[str, str], expected: str
) -> None:
    cluster.proxy, cluster.api_host = {"ClusterCIDR": "10.42.0.0/16"}, "10.43.0.1"
    cluster.put_config_map("weave-net", annotations)
    assert await cluster.start_node() == expected


async def test_new_node_finds_the_range_of_a_mesh_whose_config_map_was_deleted(cluster: Cluster) -> None:
    cluster.proxy = {"ClusterCIDR": "10.244.0.0/16"}
    cluster.server.objects.put("nodes", {"metadata": {"name": "n9", "annotations": {BRIDGE_ADDRESSES: "10.40.0.0"}}})
    assert await cluster.start_node() == DEFAULT_RANGE


async def test_stored_ring_needs_no_api_server_and_a_given_range_wins(cluster: Cluster) -> None:
    cluster.proxy, ring = {"ClusterCIDR": "10.42.0.0/16"}, IPv4Network("10.7.0.0/16")
    assert await cluster.start_node(ring) == str(ring)
    assert cluster.server.requests == []
    for stored in (ring, None):
        assert await cluster.start_node(stored, IPALLOC_RANGE="10.8.0.0/16") == "10.8.0.0/16"


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"IPALLOC_RANGE": DEFAULT_RANGE}, r"Service range 10.43.0.0/16: .*ipam.range\)"),
        ({"IPALLOC_RANGE": "10.8.0.0/16", "IPALLOC_RANGE6": "fd96::/64"}, "Service range fd96::/108: .*ipam.range6"),
        ({}, r"192.168.7.9 of the node n9: .*ipam.range\)"),
    ],
)
async def test_conflict_is_refused_and_not_recorded(cluster: Cluster, variables: dict[str, str], message: str) -> None:
    cluster.proxy = {"ClusterCIDR": "192.168.0.0/16"}
    cluster.add_services("10.43.0.0/16", "fd96::/108")
    status = {"addresses": [{"type": "InternalIP", "address": "192.168.7.9"}]}
    cluster.server.objects.put("nodes", {"metadata": {"name": "n9"}, "status": status})
    with pytest.raises(SettingsError, match=message):
        await cluster.start_node(**variables)
    cluster.proxy = {"ClusterCIDR": "10.42.0.0/16"}
    assert await cluster.start_node() == "10.42.0.0/16"


@pytest.mark.parametrize(
    ("proxy", "code"),
    [
        ({"ClusterCIDR": "10.244.0.0/16"}, "pods-masqueraded"),
        ({"clusterCIDR": "10.32.0.0/16"}, "pods-masqueraded"),
        ({"DetectLocal": {"ClusterCIDRs": ["fd00::/64", "10.244.0.0/16"]}}, "pods-masqueraded"),
        ({"Linux": {"MasqueradeAll": True}}, "pods-masqueraded"),
        ({"DetectLocalMode": "NodeCIDR"}, "pods-masqueraded"),
        ({"DetectLocalMode": "BridgeInterface", "DetectLocal": {"BridgeInterface": "weave"}}, ""),
        ({"ClusterCIDR": 7}, "kube-proxy-unseen"),
    ],
)
async def test_kube_proxy_is_a_problem_until_it_is_corrected(cluster: Cluster, proxy: Object, code: str) -> None:
    cluster.proxy = proxy
    assert await cluster.list_problems() == code.split()
    cluster.proxy = {"ClusterCIDR": "10.0.0.0/8,fd00::/64", "IPTables": {"MasqueradeAll": False}}
    assert await cluster.list_problems() == []


@pytest.mark.parametrize(
    "command",
    ["nft add table ip kube-proxy", "iptables -t nat -N KUBE-SERVICES", "iptables-legacy -t nat -N KUBE-SERVICES"],
)
async def test_silent_kube_proxy_is_a_gap_only_where_it_has_rules(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    cluster.proxy = None
    with namespace() as node:
        target = "weave_py.kubernetes.node.networks.may_have_proxy_rules"
        monkeypatch.setattr(target, lambda: within(node, may_have_proxy_rules))
        assert await cluster.list_problems() == []
        run("ip", "netns", "exec", node, *command.split())
        assert await cluster.list_problems() == ["kube-proxy-unseen"]


@pytest.mark.release
async def test_added_service_range_is_a_problem_and_so_is_the_missing_right_to_see_it(cluster: Cluster) -> None:
    cluster.add_services("10.43.0.0/16")
    assert await cluster.list_problems() == ["pod-range-overlap"]
    cluster.server.allow("t", "old", [rule for rule in read_rbac_rules() if rule["resources"] != ["servicecidrs"]])
    assert await cluster.list_problems() == ["service-ranges-unseen"]
    assert await cluster.start_node() == DEFAULT_RANGE


async def test_passing_error_does_not_hide_the_service_range(cluster: Cluster) -> None:
    cluster.put_config_map("kubeadm-config", {}, ClusterConfiguration="serviceSubnet: 10.96.0.0/12")
    cluster.server.fail(503, path="/api/v1/namespaces/kube-system/configmaps/kubeadm-config", times=1)
    with pytest.raises(SettingsError, match="overlaps the Service range"):
        await cluster.start_node(IPALLOC_RANGE="10.100.0.0/16")


async def test_addresses_in_use_outweigh_reserved_ones_without_the_config_map(cluster: Cluster) -> None:
    cluster.server.objects.put("nodes", {"metadata": {"name": "n9", "annotations": {BRIDGE_ADDRESSES: "10.244.0.1"}}})
    assert await cluster.start_node(WEAVE_RESERVED_ADDRESSES='{"db": ["10.244.9.0/24"]}') == "10.244.0.0/16"


async def test_monitor_follows_kube_proxy_on_one_connection_and_spares_the_api_server(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, seconds in (("_NODES_POLL_S", 0.01), ("_PROXY_INTERVAL_S", 0.01), ("_API_INTERVAL_S", 3600)):
        monkeypatch.setattr(f"weave_py.kubernetes.node.networks.{name}", seconds)
    cluster.add_services("10.96.0.0/12")
    monitor, nodes = RangeMonitor(cluster.build_environment(), LOG), list[Object]()
    async with KubeClient(cluster.config) as api:
        running = asyncio.create_task(monitor.run(api, lambda: (IPv4Network(DEFAULT_RANGE),), lambda: nodes))
        try:
            await asyncio.sleep(0)
            nodes.append({"metadata": {"name": "n1"}})
            await until(lambda: len(cluster.proxy_requests) > 3)
            assert (monitor.service_ranges, len(cluster.server.requests)) == (["10.96.0.0/12"], 1)
            cluster.proxy = {"masqueradeAll": True}
            await until(lambda: [record.type.code for record in problems.list_problems()] == ["pods-masqueraded"])
            cluster.proxy = {}
            await until(lambda: not problems.list_problems())
        finally:
            running.cancel()
            await asyncio.wait([running])
    assert len(set(cluster.proxy_requests)) == 1


async def test_monitor_reports_a_host_error_until_it_recovers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_rules, cluster.proxy = Mock(side_effect=OSError("no buffer space"), return_value=False), None
    monkeypatch.setattr("weave_py.kubernetes.node.networks._PROXY_INTERVAL_S", 0.01)
    monkeypatch.setattr("weave_py.kubernetes.node.networks.may_have_proxy_rules", read_rules)
    cluster.add_services("10.96.0.0/12")
    monitor = RangeMonitor(cluster.build_environment(), LOG)
    async with KubeClient(cluster.config) as api:
        running = asyncio.create_task(monitor.run(api, tuple, lambda: [{"metadata": {"name": "n1"}}]))
        try:
            await until(lambda: running.done() or read_rules.call_count > 3)
            assert [record.type.code for record in problems.list_problems()] == ["step-failing"]
            read_rules.side_effect = None
            await until(lambda: not problems.list_problems())
            assert monitor.service_ranges == ["10.96.0.0/12"]
        finally:
            running.cancel()
            await asyncio.wait([running])
