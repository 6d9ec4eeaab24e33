"""Determines the address ranges of a node's pods, and checks that the host does not use them otherwise.

A router discards its ring if it starts with another range. With `IPALLOC_RANGE=cluster` it therefore keeps the range of
its ring while the cluster does not answer, and also if the cluster's podSubnet was edited later.
"""

import asyncio
import logging
from ipaddress import AddressValueError, IPv4Interface, IPv4Network, NetmaskValueError

from linux.netlink.routes import find_route_overlap
from mesh.gob import GobError
from weave_py.config.settings import SettingsError
from weave_py.ipam import wire
from weave_py.ipam.inet6 import AUTO, parse_prefix
from weave_py.ipam.interfaces import IpamError
from weave_py.kube import FROM_CLUSTER
from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig
from weave_py.kube.errors import ApiConfigError, KubeError
from weave_py.kube.pod_subnet import PodSubnets, parse_pod_subnets, read_pod_subnets
from weave_py.kube.retry import retry_request
from weave_py.kubernetes.environment import KubeEnvironment
from weave_py.runtime.timing import TIMING
from weave_py.store.store import Store

# The networks with which this node last started, if they came from the cluster.
_SUBNETS_KEY = "pod-subnet"


async def resolve_ranges(
    environment: KubeEnvironment, config: ApiConfig | None, store: Store, log: logging.Logger
) -> KubeEnvironment:
    """Replace `cluster` by the cluster's networks. Raises KubeError, SettingsError, StoreError."""
    if config is None:
        raise ApiConfigError(f"the range {FROM_CLUSTER!r} needs an API server: set IPALLOC_RANGE to a network")
    ring_range, stored = _read_ring_range(store), store.flag(_SUBNETS_KEY)
    previous = parse_pod_subnets(stored) if stored else ()
    has_cluster_ring = bool(previous) and environment.with_pod_subnets(previous).range == str(ring_range)
    try:
        subnets = await _ask_cluster(config, log, has_ring=ring_range is not None)
    except KubeError as error:
        if ring_range is None:
            raise
        resolved = environment.with_pod_subnets(previous if has_cluster_ring else (ring_range,))
        if resolved.needs_pod_subnet:
            raise
        log.warning("Keeping the stored range %s: %s", ring_range, error)
        return resolved
    if has_cluster_ring and environment.with_pod_subnets(subnets).range != str(ring_range):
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


def _format_subnets(subnets: PodSubnets) -> str:
    return ",".join(map(str, subnets))


def _read_ring_range(store: Store) -> IPv4Network | None:
    """The range of the stored ring; None without one. IPAM reports a ring that cannot be read."""
    ring = store.ring()
    try:
        return None if ring is None else IPv4Network(wire.format_bounds(wire.decode_ring(ring).bounds))
    except (GobError, ValueError):
        return None


def check_ranges(environment: KubeEnvironment) -> None:
    """Raise SettingsError if a range is invalid, or this host uses it for something else."""
    try:
        problem = find_route_overlap(IPv4Interface(environment.range), environment.bridge)
    except (AddressValueError, NetmaskValueError):
        raise SettingsError(
            f"IPALLOC_RANGE {environment.range!r} is not a network: expected a CIDR such as 10.32.0.0/12"
        ) from None
    if problem:
        raise SettingsError(f"{problem}: {problem.remedy.replace('--ipalloc-range', 'IPALLOC_RANGE')}")
    if environment.range6 and environment.range6 != AUTO:
        from linux.netlink.routes6 import describe_route_overlap6

        try:
            prefix = parse_prefix(environment.range6)
        except IpamError as error:
            raise SettingsError(f"IPALLOC_RANGE6: {error}") from None
        if conflict := describe_route_overlap6(prefix, environment.bridge):
            raise SettingsError(conflict.replace("--ipalloc-range6", "IPALLOC_RANGE6"))
