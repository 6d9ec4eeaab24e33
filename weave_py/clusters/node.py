"""Gives this node's pods their way to joined clusters, and reports on those clusters.

Source: docs/reference/clusters.md.

A pod sends to its node, which routes the packet back into the bridge, to the active gateway. The gateway sends packets
from other clusters straight to the pod. Routes, rules and the gateways' exemption from anti-spoofing outlive the
router, and stay as they are until the API server has answered. Without a gateway, this module only waits for one.
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from ipaddress import ip_address, ip_interface, ip_network
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from fastdp import anti_spoofing
from linux.errors import HostError
from linux.netlink.conntrack import Conntrack
from linux.netlink.rtnetlink.events import ROUTE_GROUPS, watch_interfaces
from mesh.base.notices import Notices
from weave_py.bridge.device import Prefix
from weave_py.bridge.exposure import Exposure
from weave_py.bridge.ports.discovery import scan_bridge
from weave_py.bridge.ports.pod_port import parse_pod_name
from weave_py.clusters import alias_routes
from weave_py.clusters.alias_routes import NextHop
from weave_py.clusters.names import NAMESPACE
from weave_py.clusters.watch import GatewayWatch
from weave_py.cni.pod import list_pod_ports
from weave_py.daemon.core import Core
from weave_py.ipam.inet6 import Families
from weave_py.kube.client import KubeClient
from weave_py.kube.errors import KubeError
from weave_py.kube.pod_subnet import read_service_subnets
from weave_py.kube.resource import Object
from weave_py.kubernetes.component import ClusterMember
from weave_py.kubernetes.peers import name_of
from weave_py.monitor.component import MonitorComponent
from weave_py.runtime.component import Component, Detail, Report, Tasks
from weave_py.runtime.errors import ExposeError
from weave_py.runtime.timing import TIMING
from weave_py.runtime.waiting import wait_for_event, watch_readable

if TYPE_CHECKING:
    from weave_py.clusters.state import ClusterSetStatus, ClusterStatus, GatewayProblem
    from weave_py.runtime.report_types import ClusterProblem, ClusterSetReport, JoinedCluster

# Changes of interfaces and routes come in bursts, as when a pod starts.
_SETTLE_S = 0.2


class GatewayPorts:
    """Exempts the gateways' ports on a bridge from anti-spoofing, for the other clusters' aliases only.

    The methods block, and raise OSError or HostError.
    """

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        # The indexes of the exempt ports; None while they may include any that a previous router chose.
        self._exempt: set[int] | None = None

    def permit_aliases(self, pods: Collection[str], aliases: Collection[Prefix]) -> None:
        """Let these pods, given as NAMESPACE/NAME, and no others send from the aliases."""
        if not pods and self._exempt == set():
            return
        previous, self._exempt, exempt = self._exempt, None, set()
        for port, _ in list_pod_ports(self._bridge):
            if parse_pod_name(port.altnames) in pods:
                exempt.add(port.index)
                _permit_sources(port.index, aliases)
            elif previous is None or port.index in previous:
                _permit_sources(port.index, ())
        self._exempt = exempt


def _permit_sources(port: int, sources: Collection[Prefix]) -> None:
    if (port_filter := anti_spoofing.find_filter(port)) is not None:
        with contextlib.closing(port_filter):
            port_filter.permit(anti_spoofing.SourceOrigin.CLUSTER_GATEWAY, sources)


def delete_transit_entries(bridge: str, aliases: Collection[Prefix], families: Families) -> None:
    """Delete the conntrack entries of TCP connections between other clusters and pods on other nodes.

    They remain from the last time that this node had the active gateway. The connections have moved on since, so
    conntrack would find their segments invalid, and kube-proxy would drop them. Without an entry they are picked up.
    """
    cidrs = (ip_interface(cidr) for container in scan_bridge(bridge) for cidr in container.cidrs)
    local = {address.ip.packed for cidr in cidrs for address in families.interfaces(cidr)}
    with Conntrack() as conntrack:
        for entry in conntrack.list_entries():
            original, reply = entry.original, entry.reply
            ends = (original.source, original.destination)
            if (
                original.protocol == socket.IPPROTO_TCP
                and ends == (reply.destination, reply.source)
                and local.isdisjoint(ends)
                and any(ip_address(end) in alias for end in ends for alias in aliases)
            ):
                conntrack.delete_entry(entry)


def create_components(core: Core, member: ClusterMember) -> Iterator[Component]:
    ring_range = ip_network(str(core.settings.ipalloc_range))
    routes = ClusterSetRoutes(member.environment.node, ring_range, core.exposure, member.list_nodes, core.log)
    core.daemon.get_component(MonitorComponent).monitor.report_cluster_set = routes.report
    yield JoinedClusters(routes, member.client)


class JoinedClusters(Component):
    """Runs the routes. Without a `client` of the API server, it only restores them."""

    def __init__(self, routes: "ClusterSetRoutes", client: KubeClient | None) -> None:
        self._routes = routes
        self._client = client

    async def start(self) -> None:
        await self._routes.restore_routes()

    def list_tasks(self) -> Tasks:
        return {} if self._client is None else {"kube-clusters": partial(self._routes.run, self._client)}

    def report(self, detail: Detail) -> Report:
        section = None if self._client is None else self._routes.report()
        return {} if section is None else {"ClusterSet": section}


class ClusterSetRoutes:
    """The routes of the node `node`, whose pods have addresses of `ring_range`. `list_nodes` returns trimmed Nodes."""

    def __init__(
        self,
        node: str,
        ring_range: Prefix,
        exposure: Exposure,
        list_nodes: Callable[[], Iterable[Object]],
        log: logging.Logger,
    ) -> None:
        self._node = node
        self._ring_range = ring_range
        self._exposure = exposure
        self._list_nodes = list_nodes
        self._log = log
        self._changed = asyncio.Event()
        self._watch = GatewayWatch(self._changed.set, log)
        self._ports = GatewayPorts(exposure.bridge)
        self._service_networks: dict[Prefix, str] | None = None
        self._next_hops: frozenset[NextHop] = frozenset()
        # Stays set until all steps of a gateway's move have succeeded, so that a retry completes them.
        self._is_moving = False
        self._refused: tuple[GatewayProblem, ...] = ()
        self._refusals = Notices(log, logging.ERROR, "[clusters] %s")
        self._failure = Notices(log, logging.ERROR, "[clusters] %s; trying again")

    @property
    def _is_in_use(self) -> bool:
        return bool(self._exposure.aliases or self._watch.pods or self._watch.status or self._failure.current)

    async def restore_routes(self) -> None:
        """Route the stored aliases again. After a reboot, this must precede the first pod."""
        if self._exposure.aliases:
            with self._record_failure():
                self._next_hops = await asyncio.to_thread(alias_routes.list_next_hops)
                await self._write_routes()

    async def run(self, client: KubeClient) -> None:
        """Run until cancelled."""
        self._watch = GatewayWatch(self._changed.set, self._log, was_joined=bool(self._exposure.aliases))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch.run(client))
            while True:
                if self._is_in_use:
                    await self._maintain_routes(client)
                self._changed.clear()
                await self._changed.wait()

    async def _maintain_routes(self, client: KubeClient) -> None:
        """Follow the ConfigMap and restore what others delete, until this cluster has no gateway."""
        loop, timer = asyncio.get_running_loop(), None

        def on_host_changed() -> None:
            nonlocal timer
            notifications.drain()
            if timer is None or timer.when() <= loop.time():
                timer = loop.call_later(_SETTLE_S, self._changed.set)

        with watch_interfaces(*ROUTE_GROUPS) as notifications, watch_readable(notifications.fileno(), on_host_changed):
            while True:
                self._changed.clear()
                if self._service_networks is None and self._watch.is_synced:
                    self._service_networks = await _find_service_networks(client)
                with self._record_failure():
                    await (self._apply_status() if self._watch.is_synced else self._write_routes())
                if not self._is_in_use:
                    return
                await wait_for_event(self._changed, TIMING.rules_check)

    @contextlib.contextmanager
    def _record_failure(self) -> Iterator[None]:
        try:
            yield
            self._failure.replace()
        except (HostError, ExposeError, OSError) as error:
            self._failure.replace(str(error))

    async def _apply_status(self) -> None:
        exposure, pods = self._exposure, self._watch.pods
        aliases, next_hops = await self._plan_routes(self._watch.status)
        if aliases != exposure.aliases:
            await exposure.set_aliases(aliases)
            self._log.info("[clusters] routed aliases: %s", " ".join(map(str, aliases)) or "none")
        local = [pod for pod in pods if pod.node == self._node]
        self._is_moving |= next_hops != self._next_hops
        self._next_hops = next_hops
        await self._write_routes()
        await asyncio.to_thread(self._ports.permit_aliases, {f"{NAMESPACE}/{pod.name}" for pod in local}, aliases)
        if self._is_moving and aliases:
            self._log.info("[clusters] active gateway: %s", " ".join(sorted(map(str, next_hops))) or "none")
            # Cached flows to a Service have the previous gateway's MAC address.
            await exposure.set_aliases(aliases)
            if any(str(hop) in pod.addresses for hop in next_hops for pod in local):
                await asyncio.to_thread(delete_transit_entries, exposure.bridge, aliases, exposure.families())
        self._is_moving = False

    async def _write_routes(self) -> None:
        exposure = self._exposure
        await asyncio.to_thread(alias_routes.write_routes, exposure.bridge, exposure.aliases, self._next_hops)

    async def _plan_routes(self, status: "ClusterSetStatus | None") -> tuple[tuple[Prefix, ...], frozenset[NextHop]]:
        if status is None:
            self._refused = ()
            return (), frozenset()
        # Imported late, since most clusters have no gateway.
        from weave_py.clusters.routing import select_aliases, select_next_hops

        pod_ranges = list(filter(None, (self._ring_range, self._exposure.families().prefix)))
        host_networks = await asyncio.to_thread(alias_routes.list_host_networks, self._exposure.bridge)
        used = {network: f"the pod range {network}" for network in pod_ranges} | (self._service_networks or {})
        used |= {network: f"this host's network {network}" for network in host_networks}
        aliases, refused = select_aliases(status, used | dict(_describe_node_addresses(self._list_nodes())))
        self._refusals.replace(*map(str, refused))
        self._refused = refused
        addresses = [address for pod in self._watch.pods for address in pod.addresses]
        return aliases, select_next_hops(status, addresses, pod_ranges) if aliases else frozenset()

    def report(self) -> "ClusterSetReport | None":
        """None in a cluster without a gateway."""
        if not self._is_in_use:
            return None
        status, problems = self._watch.status, list(map(_describe_problem, self._refused))
        if error := self._watch.last_error:
            reason = f"this node does not learn of changes in the joined clusters: {error}"
            problems.append({"Code": "config-map", "Reason": reason, "Remedy": self._watch.remedy})
        for reason in self._failure.current:
            problems.append({"Code": "routes", "Reason": reason, "Remedy": "see the router's log"})
        gateway = status.gateway_pod if status else ""
        is_active = any(pod.name == gateway and pod.is_ready for pod in self._watch.pods)
        return {
            "Local": _describe_cluster(status.local) if status else None,
            "Others": list(map(_describe_cluster, status.others)) if status else [],
            "Gateway": gateway,
            "SharedNode": self._watch.shared_node if len(list(self._list_nodes())) > 1 else "",
            "Stale": self._watch.is_synced and not is_active,
            "Routed": list(map(str, self._exposure.aliases)),
            "NextHops": sorted(map(str, self._next_hops)),
            "Problems": problems,
        }


async def _find_service_networks(client: KubeClient) -> dict[Prefix, str]:
    """Only kubeadm states the Service range. In other clusters, the first Service's address stands for it."""
    networks: dict[Prefix, str] = {}
    with contextlib.suppress(KubeError):
        networks = {net: f"the Service range {net}" for net in await read_service_subnets(client)}
    for host in (os.environ.get("KUBERNETES_SERVICE_HOST"), urlsplit(client.config.url).hostname):
        with contextlib.suppress(ValueError):
            networks[ip_network(ip_address(host or ""))] = f"the API server's address {host}"
    return networks


def _describe_node_addresses(nodes: Iterable[Object]) -> Iterator[tuple[Prefix, str]]:
    for node in nodes:
        for entry in node["status"]["addresses"]:
            with contextlib.suppress(ValueError):
                yield ip_network(entry.get("address", "")), f"the address {entry['address']} of node {name_of(node)}"


def _describe_cluster(cluster: "ClusterStatus") -> "JoinedCluster":
    row: JoinedCluster = {
        "Name": cluster.name,
        "State": cluster.state.value,
        "Aliases": list(map(str, cluster.aliases)),
        "Services": cluster.exports.services,
        "Endpoints": cluster.exports.endpoints,
    }
    if cluster.problem:
        row["Problem"] = _describe_problem(cluster.problem)
    return row


def _describe_problem(problem: "GatewayProblem") -> "ClusterProblem":
    return {"Code": problem.code, "Reason": problem.reason, "Remedy": problem.remedy}
