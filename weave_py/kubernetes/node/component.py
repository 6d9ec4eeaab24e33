"""Keeps a node's running router in step with its cluster."""

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from urllib.parse import urlsplit

from linux.netlink.links import list_host_addresses
from mesh.base.names import InvalidPeerNameError, parse_peer_name
from weave_py.kubernetes.node.detached import map_holders
from weave_py.kubernetes.node.environment import KubeEnvironment
from weave_py.kubernetes.node.founding import FoundingPlan, choose_nodes_to_reset
from weave_py.kubernetes.node.health import NodeHealth, explain_findings, explain_unwritable_state
from weave_py.kubernetes.node.journal_events import JournalEvents
from weave_py.kubernetes.node.manual_targets import ManualTargets
from weave_py.kubernetes.node.networks import RangeMonitor
from weave_py.kubernetes.node.node_status import NodeProblem
from weave_py.kubernetes.node.node_sync import NodeSync
from weave_py.kubernetes.node.peers import map_addresses, name_of
from weave_py.kubernetes.node.pod_records import PodRecords
from weave_py.kubernetes.node.pods import LocalPods
from weave_py.kubernetes.node.port_names import name_existing_ports
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import RegistryEntry
from weave_py.kubernetes.node.repair import NodeRepair
from weave_py.kubernetes.node.room import NodeRoom
from weave_py.kubernetes.node.routed_nodes import RoutedNodes
from weave_py.kubernetes.node.secret_follower import SecretFollower
from weave_py.router.bridge.ports.discovery import EXPOSED, scan_bridge
from weave_py.router.cni.component import Pods
from weave_py.router.daemon.core import Core
from weave_py.router.monitor.component import MonitorComponent
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.events import EventRecorder
from weave_py.shared.kube_api.informer import Change
from weave_py.shared.kube_api.pod_subnet import PodSubnets
from weave_py.shared.kube_api.resource import Object
from weave_py.shared.runtime.component import Component, Detail, Report, Tasks
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.store.passwords import SecretPasswordFile

_KUBE_EXPOSE_RETRY_S = 5.0


class ClusterMember(Component):
    """The node's tasks in the router. It is also the router, as `weave_py.kubernetes.node.node_sync` uses it.

    With `awaits_targets`, `/ready` fails after a start until the `manual` targets' part of the mesh has been reached.
    """

    def __init__(
        self,
        environment: KubeEnvironment,
        config: ApiConfig | None,
        own_entry: RegistryEntry,
        core: Core,
        manual: ManualTargets,
        log: logging.Logger,
        *,
        awaits_targets: bool,
    ) -> None:
        assert core.ipam is not None, "IPALLOC_RANGE has a default"
        self.environment = environment
        # The client is open from `start` to `stop`, so it outlives every task, also those of later components.
        self.client = None if config is None else KubeClient(config)
        self._cleanup = contextlib.AsyncExitStack()
        self._own_entry = own_entry
        self._core = core
        self._ipam = core.ipam
        self._log = log
        self._node_sync: NodeSync | None = None
        self._events = EventRecorder(environment.node, log)
        self._manual = manual
        self._awaits_targets = awaits_targets and config is not None
        core.peers.on_stored = manual.on_targets_changed
        core.readiness.list_down_hosts = lambda: self._node_sync.down_nodes.values() if self._node_sync else ()
        self._health = NodeHealth(
            environment.node, core.ipam, core.start_check, core.readiness, self._list_members, self._find_node_fault
        )
        self._quorum = 0
        monitoring = core.daemon.get_component(MonitorComponent)
        self._find_nickname = monitoring.monitor.find_nickname
        journal_events = JournalEvents(self._events, monitoring.monitor, core.doctor.watch.list_findings)
        monitoring.journal.on_event = journal_events.on_entry
        universe, dns = IPv4Network(str(core.ipam.universe)), core.dns if environment.registers_pod_names else None
        records = None
        if core.settings.socket_path:
            root = Path(environment.host_root or "/")
            records = PodRecords(core.endpoints, lambda: core.daemon.get_component(Pods).host_ports, root, log)
        self._pods = LocalPods(environment.node, universe, dns, self._find_holders, self._events, log, records)
        self._room = NodeRoom(environment.node, self._pods.count, log)
        self._pods.on_changed = self._room.changed.set
        core.readiness.gives_way = lambda: self._room.gives_way
        self._secret = None
        if environment.password_secret and isinstance(stored := core.passwords.stored, SecretPasswordFile):
            self._secret = SecretFollower(environment, core, stored, own_entry, self._events, log)
        self._routed = RoutedNodes(core.exposure.set_nodes, log)
        # Each is called with every change of the Nodes.
        self.node_observers: list[Callable[[Change], None]] = [self._routed.on_node_changed, self._room.on_node_changed]
        self.ranges = RangeMonitor(self.environment, self._log)
        self._repair = NodeRepair(core.exposure, core.host_model, self.ranges, log)

    async def start(self) -> None:
        if self.client is not None:
            await self._cleanup.enter_async_context(self.client)

    async def stop(self) -> None:
        await self._cleanup.aclose()

    def list_tasks(self) -> Tasks:
        tasks: dict[str, Callable[[], Awaitable[None]]] = {"kube-expose": self._expose_host}
        tasks["kube-repair"] = self._repair.run
        tasks["kube-routed-nodes"] = partial(self._routed.run, self.client)
        if self.client is not None:
            tasks["kube-nodes"] = partial(self._watch_nodes, self.client)
            tasks["kube-events"] = partial(self._events.run, self.client)
            tasks["kube-waiting-pods"] = partial(self._health.notify_waiting_pods, self.client, self._events, self._log)
            tasks["kube-port-names"] = partial(
                name_existing_ports, self.client, self.environment.node, self._core.exposure.bridge
            )
            tasks["kube-pods"] = partial(self._pods.run, self.client)
            tasks["kube-ranges"] = partial(self.ranges.run, self.client, self.list_pod_ranges, self.list_nodes)
            if self._secret is not None:
                tasks["kube-secret"] = partial(self._secret.watch_secrets, self.client)
                tasks["kube-password"] = self._secret.reconciler.run
        return tasks

    def report(self, detail: Detail) -> Report:
        if self._node_sync is None:
            return {}
        report: Report = {"Cluster": {"Problem": str(self._node_sync.error or "")}}
        if self._node_sync.error:
            report["Cluster"]["Code"] = self._node_sync.error.code
        if self._secret is not None:
            report["Cluster"]["Secret"] = self._secret.report()
        if self.ranges.service_ranges:
            report["Cluster"]["ServiceRanges"] = self.ranges.service_ranges
        if self._pods.detached.confirmed:
            report["Cluster"]["DetachedPods"] = sorted(self._pods.detached.confirmed)
        if down := self._node_sync.down_nodes:
            report["Cluster"]["DownNodes"] = dict(sorted(down.items()))
        rings = self._ipam.map_conflicting_rings()
        if rings and (names := choose_nodes_to_reset(self.list_nodes(), rings)):
            ours = rings.get(self.environment.node)
            others = (node for node in self.list_nodes() if rings.get(name_of(node), ours) != ours)
            report["Cluster"]["NodesWithAnotherRing"] = map_addresses(others)
            report["Cluster"]["NodesToReset"] = names
        return report

    def list_failures(self) -> list[str]:
        if not self._awaits_targets or not self._manual.stored:
            return []
        awaited = " ".join(self._manual.list_awaited(self.list_nodes(), self.list_nicknames()))
        remedy = f"if it is gone for good: kubectl weave --node {self.environment.node} forget {awaited}"
        return [f"the other cluster that 'weave connect' named was not reached yet; {remedy}"] if awaited else []

    def _list_failures_for_pods(self) -> list[str]:
        """Return the readiness failures that should keep pods off this node.

        An unreachable target of `weave connect` is left out, since it may be gone for good.
        """
        own = self.list_failures()
        return [failure for failure in self._core.readiness.failures() if failure not in own]

    def _bypass_lost_service(self) -> None:
        """Reach an API server directly while its Service does not work, or the condition could not report that."""
        if self.client and urlsplit(self.client.config.url).hostname == self.environment.api_service_host:
            endpoints = self._routed.api_endpoints if self._repair.lacks_services else ()
            self.client.endpoint = random.choice(endpoints) if endpoints else ""

    async def _find_node_fault(self) -> str:
        findings, root = list(self._core.doctor.watch.list_findings()), Path(self.environment.host_root or "/")
        return self._repair.failure or await asyncio.to_thread(
            lambda: explain_unwritable_state(self._core.store) or explain_findings(findings, root)
        )

    def list_nodes(self) -> Collection[Object]:
        """Return the nodes; none until all have been listed."""
        return (
            ()
            if self._node_sync is None or not self._node_sync.nodes.synced
            else self._node_sync.nodes.objects.values()
        )

    def _list_members(self) -> Collection[Object]:
        return () if self._node_sync is None else list(filter(self._node_sync.is_member, self.list_nodes()))

    def list_pod_ranges(self) -> PodSubnets:
        ipv4, prefix = IPv4Network(str(self._ipam.universe)), self._core.exposure.families().prefix
        return (ipv4,) if prefix is None else (ipv4, prefix)

    async def _find_holders(self) -> dict[str, str]:
        leased = [
            str(cidr.addr) for ident, lease in self._ipam.owned().items() if ident != EXPOSED for cidr in lease.cidrs
        ]
        return map_holders(await asyncio.to_thread(scan_bridge, self._core.exposure.bridge), leased)

    async def _watch_nodes(self, api: KubeClient) -> None:
        registry = PeerRegistry(api, self._own_entry, reachable=self._is_reachable, log=self._log)
        local_ips, discover = await asyncio.to_thread(list_host_addresses), self.environment.peers is None
        self._node_sync = NodeSync(
            api,
            registry,
            self,
            local_ips,
            follow_nodes=discover,
            initial_targets=self._manual.list_departed(()),
            events=self._events,
            list_bridge_addresses=lambda: [str(cidr.ip) for cidr in self._core.exposure.list_addresses()],
            log=self._log,
        )
        self._node_sync.observers = self.node_observers
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._room.run(api, self._node_sync.nodes))
            await self._node_sync.run()

    async def _expose_host(self) -> None:
        """Give this host an address in the overlay, the gateway of its pods, as soon as there is a ring."""
        ipam = self._ipam
        while True:
            try:
                for request in self.environment.expose:
                    if request.address is not None:
                        cidr = ipam.parse_cidr(str(request.address))
                        await ipam.claim(EXPOSED, cidr, no_error_on_unknown=True)
                    else:
                        cidr = await ipam.allocate(
                            EXPOSED, ipam.parse_subnet(request.subnet) if request.subnet else None
                        )
                    await self._core.exposure.expose(str(cidr), masquerade=True)
                    self._log.info("This host is %s in the overlay", cidr)
                return
            except (IpamError, ExposeError) as error:
                self._log.error("unable to expose this host: %s; trying again", error)
            await asyncio.sleep(_KUBE_EXPOSE_RETRY_S)

    def _is_reachable(self, peer: str) -> bool:
        try:
            return self._core.router.knows(parse_peer_name(peer))
        except InvalidPeerNameError:
            return False

    # --- calls from `NodeSync` ---

    async def connect(self, addresses: Sequence[str], replace: bool) -> None:
        self._manual.add_nodes(addresses)
        if replace:
            departed = self._manual.list_departed(addresses)
            self._core.peers.forget(departed)
            self._manual.remove_nodes(departed)
        for line in await self._core.peers.connect(addresses, replace=False):
            self._log.error("%s", line)

    async def remove_peer(self, peer: str) -> None:
        if not self._ipam.ready:
            # Without a ring the router would take over nothing, but the peer would be removed from the list.
            raise KubeError("there is no ring yet")
        label = self._find_nickname(peer) or peer
        try:
            count = await self._ipam.take_over(peer)
        except IpamError as error:
            raise KubeError(str(error)) from error
        self._log.info("[kube] %d IPs taken over from %s", count, peer)
        text = f"took over {count} addresses of {label}, whose Node was deleted"
        self._events.record_node_event("AddressesReclaimed", text, warning=False)

    async def find_problem(self) -> NodeProblem | None:
        problem = await self._health.find_problem(self._list_failures_for_pods())
        self._bypass_lost_service()
        return problem

    def apply_founding_plan(self, plan: FoundingPlan) -> None:
        if self.environment.ring_init:
            return
        self._health.awaited = plan.awaited
        if plan.quorum != self._quorum:
            self._quorum = plan.quorum
            # Peers that the operator has named may be outside the cluster, and have a ring.
            self._ipam.set_quorum(plan.quorum, awaits_peers=bool(self.environment.peers or self._manual.stored))

    def list_nicknames(self) -> list[str]:
        topology = self._core.router.topology
        return [topology.nickname(name) for name in topology.names()]

    def get_ring_range(self) -> str:
        return str(self._ipam.universe) if self._ipam.ready else ""
