"""Gives this node's pods their way to joined clusters, and reports on those clusters.

Source: docs/clusters/operating.md.

A pod sends to its node, which routes the packet back into the bridge, to the active gateway. The gateway sends packets
from other clusters straight to the pod. Routes, rules and the gateways' exemption from anti-spoofing outlive the
router, and stay as they are until the API server has answered. Without a gateway, this module only waits for one.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Collection, Iterator
from ipaddress import ip_address, ip_interface, ip_network
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from fastdp import anti_spoofing
from linux.errors import HostError
from linux.netlink.conntrack import Conntrack
from mesh.base.notices import Notices
from weave_py.kubernetes.clusters import alias_routes
from weave_py.kubernetes.clusters.alias_routes import NextHop
from weave_py.kubernetes.clusters.names import NAMESPACE
from weave_py.kubernetes.clusters.watch import GatewayWatch
from weave_py.kubernetes.node.component import ClusterMember
from weave_py.kubernetes.node.node import CREATE_NODE_COMPONENTS
from weave_py.router.bridge.device import Prefix
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.discovery import scan_bridge
from weave_py.router.bridge.ports.pod_port import parse_pod_name
from weave_py.router.cni.pod import list_pod_ports
from weave_py.router.daemon.core import Core
from weave_py.router.monitor.component import MonitorComponent
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import NODES, REFUSED_ALIASES
from weave_py.shared.runtime.component import Component, Detail, Report
from weave_py.shared.runtime.reconciler import Poll, Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.runtime.waiting import run_until_first_ends

if TYPE_CHECKING:
    from weave_py.kubernetes.clusters.state import ClusterSetStatus, ClusterStatus, GatewayProblem
    from weave_py.shared.runtime.report_types import ClusterProblem, ClusterSetReport, JoinedCluster


def permit_aliases(bridge: str, gateways: Collection[str], aliases: Collection[Prefix]) -> None:
    """Exempt only these pods, given as NAMESPACE/NAME, from anti-spoofing for the aliases. Raises HostError."""
    for port, _ in list_pod_ports(bridge):
        name = parse_pod_name(port.altnames)
        if name.startswith(f"{NAMESPACE}/") and (port_filter := anti_spoofing.find_filter(port.index)) is not None:
            with contextlib.closing(port_filter):
                port_filter.permit(anti_spoofing.SourceOrigin.CLUSTER_GATEWAY, aliases if name in gateways else ())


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


@CREATE_NODE_COMPONENTS.register
def create_components(core: Core, member: ClusterMember) -> Iterator[Component]:
    routes = ClusterSetRoutes(member, core.exposure, core.host_model, core.log)
    core.daemon.get_component(MonitorComponent).monitor.report_cluster_set = routes.build_section
    yield routes


class ClusterSetRoutes(Component):
    """This node's routes. If `member` has no client of the API server, they are only restored."""

    name = "kube-clusters"

    def __init__(self, member: ClusterMember, exposure: Exposure, host: HostModel, log: logging.Logger) -> None:
        self._member = member
        self._exposure = exposure
        self._host = host
        self._log = log
        self._version: object = None
        poll = Poll(self._is_in_use, lambda: self._read_version() != self._version)
        self._reconciler = Reconciler(self.name, self._update_routes, log, interval=TIMING.rules_check, poll=poll)
        # The publisher has a loop of its own, so that no route waits for the API server.
        self._publisher = Reconciler("refused-aliases", self._publish_refusals, log)
        self._watch = GatewayWatch(self._reconciler.wake, log)
        self._next_hops: frozenset[NextHop] = frozenset()
        # This stays set until all steps of a gateway's move have succeeded, so that a retry completes them.
        self._is_moving = False
        # The refusals by alias; None until the first judgement, which replaces the previous router's result.
        self._refused: dict[Prefix, GatewayProblem] | None = None
        self._refusals = Notices(log, logging.ERROR, "[clusters] %s")

    def _is_in_use(self) -> bool:
        has_state = self._exposure.aliases or self._refused or self._reconciler.problem.is_set
        return bool(has_state or self._watch.pods or self._watch.status)

    def _read_version(self) -> object:
        return self._host.read_version(routes=True), self._member.ranges.used

    async def start(self) -> None:
        """Route the stored aliases again. After a reboot, this must precede the first pod."""
        if self._exposure.aliases:
            with self._reconciler.problem.catch_errors(HostError, OSError):
                self._next_hops = await asyncio.to_thread(alias_routes.list_next_hops)
                await self._write_routes()

    async def run(self) -> None:
        self._watch = GatewayWatch(self._reconciler.wake, self._log, was_joined=bool(self._exposure.aliases))
        if client := self._member.client:
            await run_until_first_ends(self._watch.run(client), self._reconciler.run(), self._publisher.run())

    async def _update_routes(self) -> None:
        """Follow the ConfigMap, and restore what others have deleted."""
        if self._is_in_use():
            self._version = self._read_version()
            await (self._apply_status() if self._watch.is_synced else self._write_routes())

    async def _apply_status(self) -> None:
        exposure, pods = self._exposure, self._watch.pods
        aliases, next_hops = await self._plan_routes(self._watch.status)
        if aliases != exposure.aliases:
            await exposure.set_aliases(aliases)
            self._log.info("[clusters] routed aliases: %s", " ".join(map(str, aliases)) or "none")
        local = [pod for pod in pods if pod.node == self._member.environment.node]
        self._is_moving |= next_hops != self._next_hops
        self._next_hops = next_hops
        await self._write_routes()
        await asyncio.to_thread(permit_aliases, exposure.bridge, {f"{NAMESPACE}/{pod.name}" for pod in local}, aliases)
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

    async def _plan_routes(self, status: ClusterSetStatus | None) -> tuple[tuple[Prefix, ...], frozenset[NextHop]]:
        # Imported late, since most clusters have no gateway.
        from weave_py.kubernetes.clusters.routing import select_aliases, select_next_hops

        pod_ranges, cluster_networks = self._member.list_pod_ranges(), self._member.ranges.used
        host_networks = await asyncio.to_thread(alias_routes.list_host_networks, self._exposure.bridge)
        used = {network: f"the pod range {network}" for network in pod_ranges} | cluster_networks
        used |= {network: f"this host's network {network}" for network in host_networks}
        if client := self._member.client:
            with contextlib.suppress(ValueError):
                used.setdefault(ip_network(urlsplit(client.config.url).hostname or ""), "the API server's address")
        aliases, refused = select_aliases(status.others if status else (), used)
        if not cluster_networks:
            # New aliases wait until these have been read.
            aliases = tuple(alias for alias in aliases if alias in self._exposure.aliases)
        elif refused != self._refused:
            self._refused = refused
            self._refusals.replace(*map(str, refused.values()))
            self._publisher.wake()
        addresses = [address for pod in self._watch.pods for address in pod.addresses]
        return aliases, select_next_hops(status, addresses, pod_ranges) if status and aliases else frozenset()

    async def _publish_refusals(self) -> None:
        """Annotate the Node for the commands, since only this host knows its networks."""
        if self._refused is not None and (client := self._member.client):
            patch = {"metadata": {"annotations": {REFUSED_ALIASES: " ".join(map(str, self._refused)) or None}}}
            try:
                await client.patch(NODES, self._member.environment.node, patch, subresource="status")
            except KubeError as error:
                self._log.warning("[kube] publishing the refused aliases: %s", error)
                self._publisher.wake(TIMING.rules_check)

    def report(self, detail: Detail) -> Report:
        return {"ClusterSet": section} if self._member.client and (section := self.build_section()) else {}

    def build_section(self) -> ClusterSetReport | None:
        """Return the report's section; None in a cluster without a gateway."""
        if not self._is_in_use():
            return None
        status, problems = self._watch.status, list(map(_describe_problem, (self._refused or {}).values()))
        if error := self._watch.last_error:
            reason = f"this node does not learn of changes in the joined clusters: {error}"
            problems.append({"Code": "config-map", "Reason": reason, "Remedy": self._watch.remedy})
        if reason := self._reconciler.problem.error:
            problems.append({"Code": "routes", "Reason": reason, "Remedy": "see the router's log"})
        gateway = status.gateway_pod if status else ""
        is_active = any(pod.name == gateway and pod.is_ready for pod in self._watch.pods)
        return {
            "Local": _describe_cluster(status.local) if status else None,
            "Others": list(map(_describe_cluster, status.others)) if status else [],
            "Gateway": gateway,
            "SharedNode": self._watch.shared_node if len(self._member.list_nodes()) > 1 else "",
            "Stale": self._watch.is_synced and not is_active,
            "Routed": list(map(str, self._exposure.aliases)),
            "NextHops": sorted(map(str, self._next_hops)),
            "Problems": problems,
        }


def _describe_cluster(cluster: ClusterStatus) -> JoinedCluster:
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


def _describe_problem(problem: GatewayProblem) -> ClusterProblem:
    return {"Code": problem.code, "Reason": problem.reason, "Remedy": problem.remedy}
