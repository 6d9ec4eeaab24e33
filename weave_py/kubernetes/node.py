"""Connects this node's router with its Kubernetes cluster: finds peers at the start, then watches the nodes.

At the start it determines whether the stored state is valid, and which and how many other nodes exist. A node with a
ring makes one short attempt, since its ranges may have been taken over. If that fails, it starts with its stored peers,
and `Membership` queries the API server in the background. A node without a ring waits, since it would otherwise create
a second ring.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from ipaddress import IPv4Network

from linux.netlink.links import list_host_addresses
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from weave_py.bridge.ports.discovery import EXPOSED, scan_bridge
from weave_py.clusters.component import ClusterSetRoutes
from weave_py.daemon.assemble import Core
from weave_py.ipam.interfaces import IpamError
from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig
from weave_py.kube.errors import KubeError
from weave_py.kube.events import EventRecorder
from weave_py.kube.resource import NODES, Object
from weave_py.kube.retry import retry_request
from weave_py.kubernetes.detached import map_holders
from weave_py.kubernetes.environment import KubeEnvironment
from weave_py.kubernetes.health import NodeHealth
from weave_py.kubernetes.journal_events import JournalEvents
from weave_py.kubernetes.manual_targets import ManualTargets
from weave_py.kubernetes.membership import Membership
from weave_py.kubernetes.node_status import Problem
from weave_py.kubernetes.peers import kubelet_is_alive, name_of, peer_addresses, trim_node
from weave_py.kubernetes.pods import LocalPods
from weave_py.kubernetes.port_names import name_existing_ports
from weave_py.kubernetes.reclaim import PeerRegistry
from weave_py.kubernetes.registry import RegistryEntry
from weave_py.kubernetes.secret_follower import SecretFollower
from weave_py.runtime.component import Component, Detail, Report, Tasks
from weave_py.runtime.errors import ExposeError
from weave_py.runtime.timing import TIMING
from weave_py.store.passwords import SecretPasswordFile
from weave_py.store.store import Store, StoreError

# Stored once the cluster has listed our peer. If it is missing from the list after that, another node removed it.
_LISTED_KEY, _LISTED = "peer-reclaim", "ok"


class Node:
    """This node, whose peer is called `name`. `config` locates the API server, and is None if that is not needed."""

    def __init__(
        self, environment: KubeEnvironment, config: ApiConfig | None, name: PeerName, log: logging.Logger
    ) -> None:
        self._environment = environment
        self._config = config
        self._own_entry = RegistryEntry(format_peer_name(name), environment.node)
        self._log = log

    async def join(self, store: Store) -> tuple[list[str], int]:
        """Return the addresses to dial, and the number of nodes for the first ring. Raises KubeError, StoreError."""
        # Without the restart marker, the router uses the cluster's peers and not the stored ones.
        try:
            store.set_running(False)
        except StoreError as error:
            self._log.error("%s; the router begins with the stored peers", error)
        local_ips = await asyncio.to_thread(list_host_addresses)
        if self._config is None:
            peers = list(self._environment.peers or ())
            return peers, len(set(peers) - local_ips) + 1
        api_error = "it does not answer"
        async with KubeClient(self._config) as api:
            query = partial(
                self._query_cluster, PeerRegistry(api, self._own_entry, log=self._log), api, store, local_ips
            )
            if store.ring() is not None:
                try:
                    async with asyncio.timeout(TIMING.kube_api_timeout_with_ring):
                        return await query()
                except (TimeoutError, KubeError) as error:
                    api_error = str(error) or api_error
            # The attempt may have discarded the ring.
            if store.ring() is None:
                return await retry_request(query, "get peers", TIMING.kube_api_timeout, self._log)
        peers = list(store.direct_peers() if self._environment.peers is None else self._environment.peers)
        text = "The API server cannot be used (%s): continuing with the stored peers: %s"
        self._log.error(text, api_error, " ".join(peers))
        return peers, 1

    async def _query_cluster(
        self, registry: PeerRegistry, api: KubeClient, store: Store, local_ips: frozenset[str]
    ) -> tuple[list[str], int]:
        if store.ring() is not None and store.flag(_LISTED_KEY) == _LISTED and await registry.was_own_peer_removed():
            # Another node took over our ranges while we were away.
            copy = store.forget_addresses("removed")
            self._log.warning("Peer not in list; removing persisted data; a copy of the state is %s", copy)
        nodes = [trim_node(node) for node in await api.list_all(NODES)]
        peers = self._environment.peers
        if peers is None:
            peers = tuple(peer_addresses(nodes, self._environment.node, local_ips))
        count = await registry.choose_consensus_size(nodes) if store.ring() is None else len(peers) + 1
        if any(name_of(node) == self._environment.node for node in nodes):
            store.set_flag(_LISTED_KEY, _LISTED)
        return list(peers), count

    def create_component(self, core: Core, *, manual: ManualTargets, awaits_targets: bool) -> Component:
        """Return the component that keeps the running router in step with the cluster."""
        return ClusterMember(
            self._environment, self._config, self._own_entry, core, manual, self._log, awaits_targets=awaits_targets
        )


class ClusterMember(Component):
    """The node's tasks in the router. It is also the router, as `weave_py.kubernetes.membership` uses it.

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
        self._environment = environment
        self._config = config
        self._own_entry = own_entry
        self._core = core
        self._ipam = core.ipam
        self._log = log
        self._membership: Membership | None = None
        self._events = EventRecorder(environment.node, log)
        self._manual = manual
        self._awaits_targets = awaits_targets and config is not None
        core.peers.on_stored = manual.on_targets_changed
        readiness = core.readiness._replace(failures=self._list_failures_for_pods)
        self._health = NodeHealth(environment.node, core.ipam, readiness)
        core.journal.on_event = JournalEvents(self._events, core.monitor.find_nickname).on_entry
        universe, dns = IPv4Network(str(core.ipam.universe)), core.dns if environment.registers_pod_names else None
        self._pods = LocalPods(environment.node, universe, dns, self._find_holders, self._events, log)
        self._cluster_set = ClusterSetRoutes(environment.node, universe, core.exposure, self._list_nodes, log)
        core.monitor.report_cluster_set = self._cluster_set.report
        self._secret = None
        if environment.password_secret and isinstance(stored := core.passwords.stored, SecretPasswordFile):
            self._secret = SecretFollower(environment.password_secret, core.passwords, stored, self._events, log)

    async def start(self) -> None:
        await self._cluster_set.restore_routes()

    def list_tasks(self) -> Tasks:
        tasks: dict[str, Callable[[], Awaitable[None]]] = {"kube-expose": self._expose_host}
        if self._config is not None:
            tasks["kube-nodes"] = partial(self._watch_nodes, self._config)
            tasks["kube-events"] = partial(self._events.run, self._config)
            tasks["kube-waiting-pods"] = partial(
                self._health.notify_waiting_pods, self._config, self._events, self._log
            )
            tasks["kube-port-names"] = partial(
                name_existing_ports, self._config, self._environment.node, self._core.exposure.bridge
            )
            tasks["kube-pods"] = partial(self._pods.run, self._config)
            tasks["kube-clusters"] = partial(self._cluster_set.run, self._config)
            if self._secret is not None:
                tasks["kube-secret"] = partial(self._secret.watch_secret, self._config)
                tasks["kube-password"] = self._secret.converge
        return tasks

    def report(self, detail: Detail) -> Report:
        if self._membership is None:
            return {}
        report: Report = {"Cluster": {"Problem": self._membership.last_error}}
        if self._secret is not None:
            report["Cluster"]["Secret"] = self._secret.report()
        if self._pods.detached.confirmed:
            report["Cluster"]["DetachedPods"] = sorted(self._pods.detached.confirmed)
        if (cluster_set := self._cluster_set.report()) is not None:
            report["ClusterSet"] = cluster_set
        return report

    def list_failures(self) -> list[str]:
        if not self._awaits_targets or not self._manual.stored:
            return []
        awaited = " ".join(self._manual.list_awaited(self._list_nodes(), self.list_nicknames()))
        remedy = f"if it is gone for good: kubectl weave --node {self._environment.node} forget {awaited}"
        return [f"the other cluster that 'weave connect' named was not reached yet; {remedy}"] if awaited else []

    def _list_failures_for_pods(self) -> list[str]:
        """A node takes pods even without the other cluster, which may never return."""
        own = self.list_failures()
        return [failure for failure in self._core.readiness.failures() if failure not in own]

    def _list_nodes(self) -> Collection[Object]:
        """Return the nodes; none until all have been listed."""
        return (
            ()
            if self._membership is None or not self._membership.nodes.synced
            else self._membership.nodes.objects.values()
        )

    async def _find_holders(self) -> dict[str, str]:
        leased = [
            str(cidr.addr) for ident, lease in self._ipam.owned().items() if ident != EXPOSED for cidr in lease.cidrs
        ]
        return map_holders(await asyncio.to_thread(scan_bridge, self._core.exposure.bridge), leased)

    async def _watch_nodes(self, config: ApiConfig) -> None:
        async with KubeClient(config) as api:
            registry = PeerRegistry(api, self._own_entry, reachable=self._is_reachable, log=self._log)
            local_ips, discover = await asyncio.to_thread(list_host_addresses), self._environment.peers is None
            self._membership = Membership(
                api,
                registry,
                self,
                local_ips,
                follow_nodes=discover,
                events=self._events,
                list_bridge_addresses=lambda: [str(cidr.ip) for cidr in self._core.exposure.list_addresses()],
                log=self._log,
            )
            await self._membership.run()

    async def _expose_host(self) -> None:
        """Give this host an address in the overlay, the gateway of its pods, as soon as there is a ring."""
        ipam = self._ipam
        while True:
            try:
                for request in self._environment.expose:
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
            await asyncio.sleep(TIMING.kube_expose_retry)

    def _is_reachable(self, peer: str) -> bool:
        try:
            return self._core.router.knows(parse_peer_name(peer))
        except InvalidPeerNameError:
            return False

    # --- calls from `Membership` ---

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
        label = self._core.monitor.find_nickname(peer) or peer
        try:
            count = await self._ipam.take_over(peer)
        except IpamError as error:
            raise KubeError(str(error)) from error
        self._log.info("[kube] %d IPs taken over from %s", count, peer)
        text = f"took over {count} addresses of {label}, whose Node was deleted"
        self._events.record_node_event("AddressesReclaimed", text, warning=False)

    def find_problem(self) -> Problem | None:
        nodes = self._list_nodes()
        has_others = any(name_of(node) != self._environment.node and kubelet_is_alive(node) for node in nodes)
        return self._health.find_problem(has_others=has_others)

    def list_nicknames(self) -> list[str]:
        topology = self._core.router.topology
        return [topology.nickname(name) for name in topology.names()]

    def get_ring_range(self) -> str:
        return str(self._ipam.universe) if self._ipam.ready else ""
