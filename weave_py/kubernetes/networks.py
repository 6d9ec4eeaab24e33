"""Reads the networks that a cluster uses, and compares the pod range with them, at the start and while it runs."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterator
from http import HTTPStatus
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from weave_py.kube.client import KubeClient
from weave_py.kube.errors import ApiError, KubeError
from weave_py.kube.pod_subnet import PodSubnets, read_service_subnets
from weave_py.kube.resource import SERVICE_CIDRS, Object
from weave_py.kubernetes.environment import KubeEnvironment
from weave_py.kubernetes.kube_proxy import ProxySettings, read_proxy_settings
from weave_py.kubernetes.peers import name_of, trim_node
from weave_py.kubernetes.problems import POD_RANGE_OVERLAP, PODS_MASQUERADED, PROXY_UNSEEN, SERVICE_RANGES_UNSEEN
from weave_py.runtime.problems import Problem

_COMPARE_INTERVAL_S = 60.0


class ClusterNetworks(NamedTuple):
    """`used` has the networks that pods must avoid, each with a description. `proxy` is None if it does not answer."""

    used: dict[IPv4Network | IPv6Network, str]
    proxy: ProxySettings | None
    are_services_hidden: bool

    def describe_overlap(self, pod_ranges: PodSubnets) -> str:
        """Describe the first conflict; empty if there is none."""
        for pods in pod_ranges:
            for network, description in self.used.items():
                if pods[0] in network or network[0] in pods:
                    return f"the pod range {pods} overlaps {description}"
        return ""


async def read_networks(api: KubeClient, environment: KubeEnvironment, nodes: Collection[Object]) -> ClusterNetworks:
    """Ask the API server and kube-proxy. Raises KubeError if another attempt may succeed."""
    is_forbidden = False
    try:
        services = [cidr for item in await api.list_all(SERVICE_CIDRS) for cidr in item["spec"]["cidrs"]]
    except ApiError as error:
        # Kubernetes has ServiceCIDRs from 1.33 on, and earlier manifests do not allow listing them.
        if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
            raise
        is_forbidden = error.status == HTTPStatus.FORBIDDEN
        services = list(map(str, await read_service_subnets(api)))
    used: dict[IPv4Network | IPv6Network, str] = {}
    for text, description in _describe_networks(services, environment.api_service_host, nodes):
        # An address may be a host name.
        with contextlib.suppress(ValueError):
            used.setdefault(ip_network(text, strict=False), description)
    # The API server has answered through its Service, so kube-proxy has started by now.
    return ClusterNetworks(used, await read_proxy_settings(environment.proxy_urls), is_forbidden)


def _describe_networks(services: list[str], api_host: str, nodes: Collection[Object]) -> Iterator[tuple[str, str]]:
    for cidr in services:
        yield cidr, f"the Service range {cidr}"
    yield api_host, f"the address {api_host} of the Service kubernetes"
    for node in nodes:
        for entry in trim_node(node)["status"]["addresses"]:
            yield entry["address"], f"the address {entry['address']} of the node {name_of(node)}"


class RangeMonitor:
    """Keeps the problems of a running mesh's ranges up to date, since Service ranges, nodes and kube-proxy change."""

    def __init__(self, environment: KubeEnvironment, log: logging.Logger) -> None:
        self._environment = environment
        self._log = log

    async def run(
        self, api: KubeClient, list_ranges: Callable[[], PodSubnets], list_nodes: Callable[[], Collection[Object]]
    ) -> None:
        """Run until cancelled. While the API server fails, which `Membership` reports, the problems stay."""
        while True:
            if nodes := list(list_nodes()):
                try:
                    self.update_problems(await read_networks(api, self._environment, nodes), list_ranges())
                except KubeError as error:
                    self._log.debug("[kube] reading the cluster's networks: %s", error)
            await asyncio.sleep(_COMPARE_INTERVAL_S if nodes else 1.0)

    def update_problems(self, networks: ClusterNetworks, pod_ranges: PodSubnets) -> None:
        overlap, proxy = networks.describe_overlap(pod_ranges), networks.proxy
        flag = "" if proxy is None else proxy.find_masquerading_flag(pod_ranges, self._environment.bridge)
        for kind, is_present in (
            (POD_RANGE_OVERLAP, bool(overlap)),
            (PODS_MASQUERADED, bool(flag)),
            (SERVICE_RANGES_UNSEEN, networks.are_services_hidden),
            (PROXY_UNSEEN, proxy is None and bool(self._environment.proxy_urls)),
        ):
            problem = Problem(kind, self._log)
            if is_present:
                problem.set(overlap=overlap, flag=flag, ranges=",".join(map(str, pod_ranges)))
            else:
                problem.clear()
