"""`IPALLOC_RANGE=cluster`: the ranges come from kubeadm's podSubnet, and a stored ring survives the API server."""

import logging
from ipaddress import IPv4Network
from types import SimpleNamespace
from typing import Any

import pytest

from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.node import ranges
from weave_py.kubernetes.node.environment import parse_environment
from weave_py.policy.settings import parse_settings
from weave_py.shared.config.settings import Settings
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import ApiConfigError
from weave_py.shared.kube_api.pod_subnet import find_pod_subnets

DUAL = "10.244.0.0/16,fd00:10:244::/56"


@pytest.mark.parametrize(
    "text",
    [
        f"networking:\n  dnsDomain: a\n  podSubnet: {DUAL}\n  serviceSubnet: 10.96.0.0/12\n",
        f'networking:\r\n  # podSubnet: 10.1.0.0/16\r\n  podSubnet:\t"{DUAL}"  # both\r\n',
        f"networking: {{podSubnet: '{DUAL.replace(',', ', ')}', serviceSubnet: 10.96.0.0/12}}",
        f'{{"networking":{{"podSubnet":"{DUAL}","serviceSubnet":"10.96.0.0/12"}}}}',
    ],
)
def test_pod_subnet_is_found_in_every_spelling(text: str) -> None:
    assert ",".join(map(str, find_pod_subnets(text))) == DUAL


@pytest.mark.parametrize(
    "text", ["", "podSubnet:\nserviceSubnet: 10.96.0.0/12", 'podSubnet: ""', "podSubnet: x", "podSubnet: ::/8,::/9"]
)
def test_missing_or_invalid_pod_subnet_is_one_line_with_a_remedy(text: str) -> None:
    with pytest.raises(ApiConfigError, match=r"^.*podSubnet.*set IPALLOC_RANGE to a network.*$"):
        find_pod_subnets(text)


class Node:
    """A node's stored state across its starts."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.ring: IPv4Network | None = None
        self._flags: dict[str, str] = {}
        monkeypatch.setattr(ranges, "_read_ring_range", lambda store: self.ring)
        monkeypatch.setattr(ranges, "check_ranges", lambda environment: None)

    async def start(self, pod_subnet: str | None, *, server_fails: bool = False, **variables: str) -> str:
        """Return the router's ranges and families."""
        environment = parse_environment({"HOSTNAME": "n1", "IPALLOC_RANGE": "cluster", **variables})
        Settings(environment.build_arguments((), 1), {})
        store: Any = SimpleNamespace(flag=self._flags.get, set_flag=self._flags.__setitem__)
        async with ApiServer() as server:
            if pod_subnet is not None:
                metadata = {"name": "kubeadm-config", "namespace": "kube-system"}
                content = {"ClusterConfiguration": f"networking:\n  podSubnet: {pod_subnet}\n"}
                server.objects.put("configmaps", {"metadata": metadata, "data": content})
            if server_fails:
                server.fail(503, times=100)
            environment = await ranges.resolve_ranges(environment, ApiConfig(server.url), store, logging.getLogger())
        settings = Settings(environment.build_arguments((), 1), {})
        self.ring = IPv4Network(str(settings.ipalloc_range))
        return f"{self.ring} {environment.range6} {environment.families}".strip()


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(monkeypatch)


@pytest.mark.parametrize(
    ("pod_subnet", "variables", "expected"),
    [
        ("10.244.0.0/16", {}, "10.244.0.0/16"),
        (DUAL, {}, "10.244.0.0/16 fd00:10:244::/56 4,6"),
        ("fd00::/56,10.244.0.0/16", {}, "10.244.0.0/16 fd00::/56 6,4"),
        ("fd00::/56", {}, "10.32.0.0/12 fd00::/56 6"),
        (DUAL, {"IPALLOC_RANGE6": "auto"}, "10.244.0.0/16 auto"),
        (DUAL, {"WEAVE_IP_FAMILIES": "6"}, "10.244.0.0/16 fd00:10:244::/56 6"),
        (DUAL, {"IPALLOC_RANGE": "10.9.0.0/16", "IPALLOC_RANGE6": "cluster"}, "10.9.0.0/16 fd00:10:244::/56 4,6"),
        (DUAL, {"IPALLOC_RANGE": "", "IPALLOC_RANGE6": "cluster"}, "10.32.0.0/12 fd00:10:244::/56 4,6"),
        ("10.244.0.0/16", {"EXTRA_ARGS": "--ipalloc-default-subnet=10.244.1.0/24"}, "10.244.0.0/16"),
    ],
)
async def test_ranges_come_from_the_cluster_and_outlast_its_api_server(
    node: Node, pod_subnet: str, variables: dict[str, Any], expected: str
) -> None:
    assert await node.start(pod_subnet, **variables) == expected
    assert await node.start(pod_subnet, server_fails=True, **variables) == expected
    assert await node.start(None, **variables) == expected


async def test_ring_changes_when_the_variable_does_but_not_with_an_edited_pod_subnet(node: Node) -> None:
    node.ring = IPv4Network("10.40.0.0/16")
    assert await node.start("10.244.0.0/16", server_fails=True) == "10.40.0.0/16"
    assert await node.start("10.244.0.0/16") == "10.244.0.0/16"
    assert await node.start("10.1.0.0/16") == "10.244.0.0/16"
    assert await node.start(DUAL) == "10.244.0.0/16 fd00:10:244::/56 4,6"


async def test_cluster_that_does_not_state_the_range_is_an_error(node: Node) -> None:
    with pytest.raises(ApiConfigError, match="there is no ConfigMap kube-system/kubeadm-config"):
        await node.start(None)
    with pytest.raises(ApiConfigError, match="has no IPv6 network"):
        await node.start("10.244.0.0/16", IPALLOC_RANGE6="cluster")


def test_policy_controller_leaves_the_cluster_range_to_be_read() -> None:
    variables = {"HOSTNAME": "n1", "IPALLOC_RANGE": "cluster"}
    settings = parse_settings(["--unknown=drop"], variables)
    assert (settings.closes_pod_subnet, settings.closed_networks) == (True, ())
    assert not parse_settings([], variables).closes_pod_subnet
