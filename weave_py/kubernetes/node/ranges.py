"""Determines the address ranges of a node's pods, and checks that the host does not use them otherwise.

A router discards its ring if it starts with another range. With `IPALLOC_RANGE=cluster` it therefore keeps the range of
its ring while the cluster does not answer, and also if the cluster's podSubnet was edited later.

Without `IPALLOC_RANGE`, the first of these applies:

1. The range of the stored ring, for which no API server is needed.
2. The range in the ConfigMap `weave-net`. Of routers that start together, only one succeeds in writing it.
3. The cluster's own pod range: kube-proxy's, or else kubeadm's.
4. The first fallback range that nothing else uses.

A range that overlaps Services or nodes is refused unless the mesh has it already; `networks` then reports the conflict.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from ipaddress import AddressValueError, IPv4Interface, IPv4Network, NetmaskValueError, ip_network

from linux.netlink.routes import find_route_overlap
from mesh.gob import GobError
from weave_py.kubernetes.node.environment import KubeEnvironment
from weave_py.kubernetes.node.kube_proxy import open_proxy_clients
from weave_py.kubernetes.node.networks import ClusterNetworks, list_proxy_urls, read_networks
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import RegistryEntry, may_have_ring
from weave_py.shared.config.settings import SettingsError
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.inet6 import AUTO, parse_prefix
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.kube_api import DEFAULT_RANGE, FROM_CLUSTER, FROM_MESH
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import ApiConfigError, KubeError
from weave_py.shared.kube_api.pod_subnet import PodSubnets, find_mesh_range, parse_pod_subnets, read_pod_subnets
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, NODES, Object
from weave_py.shared.kube_api.retry import retry_request
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store

# The networks with which this node last started, if they came from the cluster.
_SUBNETS_KEY = "pod-subnet"
_FALLBACK_RANGES = tuple(map(IPv4Network, (DEFAULT_RANGE, "10.244.0.0/16", "172.30.0.0/16")))
_SETTING, _SETTING6 = "IPALLOC_RANGE (Helm: ipam.range)", "IPALLOC_RANGE6 (Helm: ipam.range6)"


async def settle_range(
    environment: KubeEnvironment, config: ApiConfig, own: RegistryEntry, store: Store, log: logging.Logger
) -> KubeEnvironment:
    """Return the environment with the range to start with. Raises KubeError, SettingsError, StoreError."""
    if (ring_range := _read_ring_range(store)) is None:
        async with KubeClient(config) as api:
            agree = partial(_agree_on_range, api, PeerRegistry(api, own, log=log), environment)
            agreed = await retry_request(agree, "choose the pod range", TIMING.kube_api_timeout, log)
        log.info("The pod range is %s", agreed)
        return replace(environment, range=agreed)
    if environment.range == FROM_MESH:
        environment = replace(environment, range=str(ring_range))
        check_ranges(environment)
    return environment


async def is_ring_superseded(environment: KubeEnvironment, registry: PeerRegistry, store: Store) -> bool:
    """Whether a new cluster has chosen another range than that of the stored ring. Raises KubeError."""
    stored = _read_ring_range(store) if environment.range == FROM_MESH else None
    return stored is not None and not await registry.offer_stored_range(str(stored))


async def _agree_on_range(api: KubeClient, registry: PeerRegistry, environment: KubeEnvironment) -> str:
    nodes = await api.list_all(NODES)
    async with open_proxy_clients(list_proxy_urls(environment, nodes)) as proxies:
        networks = await read_networks(api, proxies, environment, nodes)
    stated = networks.proxy.cluster_cidrs if networks.proxy else ()
    with contextlib.suppress(ApiConfigError):
        stated += await read_pod_subnets(api)

    def choose_range(config_map: Object) -> str:
        recorded = find_mesh_range(config_map)
        chosen = environment
        if environment.range == FROM_MESH:
            chosen = replace(environment, range=str(recorded or _propose_range(environment, stated, networks, nodes)))
        check_ranges(chosen)
        # Earlier routers recorded no range, so a given one is taken for theirs.
        if not may_have_ring(config_map):
            _refuse_overlap(chosen, networks)
        return chosen.range

    return await registry.agree_on_range(choose_range)


def _propose_range(
    environment: KubeEnvironment, stated: PodSubnets, networks: ClusterNetworks, nodes: Sequence[Object]
) -> IPv4Network:
    """Choose a range where none is recorded. One that the cluster states is proposed even if it will be refused."""
    default = _FALLBACK_RANGES[0]
    candidates = [default] if environment.presumes_default_range else []
    candidates += (network for network in stated if isinstance(network, IPv4Network))
    candidates += (
        network
        for network in _FALLBACK_RANGES
        if not networks.describe_overlap((network,))
        and not find_route_overlap(IPv4Interface(str(network)), environment.bridge)
    )
    # If the ConfigMap of a running mesh was deleted, the nodes' addresses in the overlay still show its range.
    for node in nodes:
        for text in (node["metadata"].get("annotations") or {}).get(BRIDGE_ADDRESSES, "").split(","):
            with contextlib.suppress(ValueError):
                if in_use := [network for network in candidates if IPv4Interface(text).ip in network]:
                    return in_use[0]
    return next(iter(candidates), default)


def _refuse_overlap(environment: KubeEnvironment, networks: ClusterNetworks) -> None:
    for text, setting in ((environment.range, _SETTING), (environment.range6, _SETTING6)):
        if text not in ("", AUTO) and (overlap := networks.describe_overlap((ip_network(text, strict=False),))):
            raise SettingsError(f"{overlap}: set {setting} to an unused network")


async def resolve_ranges(
    environment: KubeEnvironment, config: ApiConfig | None, store: Store, log: logging.Logger, known: PodSubnets = ()
) -> KubeEnvironment:
    """Replace `cluster` by the `known` or queried networks. Raises KubeError, SettingsError, StoreError."""
    if config is None:
        raise ApiConfigError(f"the range {FROM_CLUSTER!r} needs an API server: set IPALLOC_RANGE to a network")
    ring_range, stored = _read_ring_range(store), store.flag(_SUBNETS_KEY)
    previous = parse_pod_subnets(stored) if stored else ()
    names_of_ring = () if ring_range is None else (str(ring_range), FROM_MESH)
    has_cluster_ring = bool(previous) and environment.with_pod_subnets(previous).range in names_of_ring
    try:
        subnets = known or await _ask_cluster(config, log, has_ring=ring_range is not None)
    except KubeError as error:
        if ring_range is None:
            raise
        resolved = environment.with_pod_subnets(previous if has_cluster_ring else (ring_range,))
        if resolved.needs_pod_subnet:
            raise
        log.warning("Keeping the stored range %s: %s", ring_range, error)
        return resolved
    if has_cluster_ring and environment.with_pod_subnets(subnets).range not in names_of_ring:
        text = "Keeping the stored range %s, although the cluster's podSubnet is now %s: set IPALLOC_RANGE to change it"
        log.warning(text, ring_range, _format_subnets(subnets))
        subnets = previous
    resolved = environment.with_pod_subnets(subnets)
    if resolved.needs_pod_subnet:
        raise ApiConfigError(
            f"IPALLOC_RANGE6 is {FROM_CLUSTER!r}, but the cluster's podSubnet {_format_subnets(subnets)} has no IPv6 "
            "network: unset it, or set it to 'auto' or a prefix"
        )
    check_ranges(resolved)
    if subnets != previous:
        store.set_flag(_SUBNETS_KEY, _format_subnets(subnets))
    return resolved


async def _ask_cluster(config: ApiConfig, log: logging.Logger, *, has_ring: bool) -> PodSubnets:
    """Read the podSubnet. A node with a ring makes one short attempt. Raises KubeError."""
    async with KubeClient(config) as api:
        if not has_ring:
            return await retry_request(
                lambda: read_pod_subnets(api), "read the podSubnet", TIMING.kube_api_timeout, log
            )
        try:
            async with asyncio.timeout(TIMING.kube_api_timeout_with_ring):
                return await read_pod_subnets(api)
        except TimeoutError:
            raise KubeError("Failed to read the podSubnet: the API server does not answer") from None


def describe_range_change(environment: KubeEnvironment, store: Store) -> str:
    """Return why a start with this final range would discard the stored ring; empty if it would not."""
    stored = _read_ring_range(store)
    if stored is None or stored == IPv4Interface(environment.range).network:
        return ""
    return f"{_SETTING} is {environment.range}, but the pods have addresses of {stored}"


def _format_subnets(subnets: PodSubnets) -> str:
    return ",".join(map(str, subnets))


def _read_ring_range(store: Store) -> IPv4Network | None:
    """The range of the stored ring; None without one. IPAM reports a ring that cannot be read."""
    ring = store.ring()
    try:
        return None if ring is None else IPv4Network(wire.format_bounds(wire.decode_ring(ring).bounds))
    except GobError, ValueError:
        return None


def check_ranges(environment: KubeEnvironment) -> None:
    """Raise SettingsError if a range is invalid, or this host uses it for something else."""
    try:
        is_known = environment.range != FROM_MESH
        problem = find_route_overlap(IPv4Interface(environment.range), environment.bridge) if is_known else None
    except AddressValueError, NetmaskValueError:
        raise SettingsError(
            f"IPALLOC_RANGE {environment.range!r} is not a network: expected a CIDR such as 10.32.0.0/12"
        ) from None
    if problem:
        remedy = problem.remedy.replace("--ipalloc-range", "IPALLOC_RANGE")
        raise SettingsError(f"{problem}: {remedy} (Helm: ipam.range)")
    if environment.range6 and environment.range6 != AUTO:
        from linux.netlink.routes6 import describe_route_overlap6

        try:
            prefix = parse_prefix(environment.range6)
        except IpamError as error:
            raise SettingsError(f"IPALLOC_RANGE6: {error}") from None
        if conflict := describe_route_overlap6(prefix, environment.bridge):
            raise SettingsError(conflict.replace("--ipalloc-range6", "IPALLOC_RANGE6"))
