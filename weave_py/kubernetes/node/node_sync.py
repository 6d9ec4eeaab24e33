"""Keeps the router in step with its cluster: dials nodes, reclaims departed peers' addresses, sets the node condition.

    await NodeSync(client, Registry(client, own, reachable=…), router, own_addresses).run()      until cancelled

A new node is dialled. When a node is deleted, all routers try to take over its addresses after a random delay, and one
succeeds. Only then is the node no longer dialled. API errors only cause delays; any other error is raised by `run`.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from random import Random
from typing import Protocol

from weave_py.kubernetes.node import node_status
from weave_py.kubernetes.node.founding import FoundingPlan, plan_founding
from weave_py.kubernetes.node.membership import read_pod_specs
from weave_py.kubernetes.node.node_status import STARTING, Condition, NodeProblem, NodeStatus
from weave_py.kubernetes.node.peers import DialTargets, map_down_nodes, name_of, runs_router, trim_node
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import listed_peers
from weave_py.kubernetes.node.subcommand import find_object
from weave_py.shared.kube_api.bridge_addresses import publish_bridge_addresses
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError, KubeError, UnknownNodeError
from weave_py.shared.kube_api.events import EventRecorder
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Informer
from weave_py.shared.kube_api.resource import NODES, Object
from weave_py.shared.kube_api.timing import TIMING, retry_delay

# After a node's deletion, each router waits a random time up to this, so that they do not all race for the lock. In a
# large cluster they wait longer, so that only so many read the list of peers in a second.
_MAX_RECLAIM_DELAY_S, _RECLAIMS_PER_S = 5.0, 50
_LOG = logging.getLogger("weave.kube")
_REGISTERING = "registering this node's peer"
_FOUNDING_INTERVAL_S = 2.0  # between reads of the ConfigMap while there is no ring
# An incomplete reclaim is retried after one to two times this value.
_RECLAIM_RETRY_S = 60.0
_SPARED_INTERVAL_S = 1.0  # between checks whether a deleted node's peer is still in the mesh
# Routers may not watch the ConfigMap of peers, so each reads it after one to two times this value.
_REGISTRY_INTERVAL_S = 60.0
_UNAVAILABLE_INTERVAL_S = 1.0  # between polls of the router's health while the node takes no pods


class RouterControl(Protocol):
    """The router, as this module uses it."""

    async def connect(self, addresses: Sequence[str], replace: bool) -> None:
        """Connect to these addresses; with `replace`, forget those of all other nodes."""

    async def remove_peer(self, peer: str) -> None:
        """Take over the addresses of a peer. Raises KubeError if that fails; the call is then retried."""

    async def find_problem(self) -> NodeProblem | None:
        """Why new pods would not work on this node; None if they would."""

    def apply_founding_plan(self, plan: FoundingPlan) -> None:
        """Found a ring with the plan's quorum, or wait for that of others."""

    def get_ring_range(self) -> str:
        """The range of the address ring; empty while there is no ring."""

    def list_nicknames(self) -> Collection[str]:
        """The nicknames of the peers in the mesh, which are the names of their nodes."""


class NodeSync:
    """Keeps the router in step with the cluster's nodes.

    `own_addresses` are this host's, as text. With `follow_nodes` the router dials the nodes of the cluster.
    `list_bridge_addresses` returns the host's current addresses on the pods' bridge. `initial_targets` are the nodes
    that the router dials already.
    """

    def __init__(
        self,
        client: KubeClient,
        registry: PeerRegistry,
        router: RouterControl,
        own_addresses: Collection[str],
        *,
        follow_nodes: bool = True,
        initial_targets: Collection[str] = (),
        events: EventRecorder | None = None,
        list_bridge_addresses: Callable[[], Collection[str]] | None = None,
        rng: Random | None = None,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        log: logging.Logger = _LOG,
    ) -> None:
        self._client = client
        self._registry = registry
        self._router = router
        self._follow_nodes = follow_nodes
        self._events = events
        self._list_bridge_addresses = list_bridge_addresses
        self._rng = rng or Random()
        self._clock = clock
        self._sleep = sleep
        self._log = log
        self._targets = DialTargets(registry.own.node, own_addresses, initial_targets)
        self._status = NodeStatus()
        self.nodes = Informer(NODES, trim_node, clock=clock, sleep=sleep)
        # The addresses of the members whose kubelet is not alive, by their names.
        self.down_nodes: dict[str, str] = {}
        self.observers: list[Callable[[Change], None]] = []
        self._departed = asyncio.Event()
        self._nodes_listed = asyncio.Event()
        # The operations that are being retried, each with its last error.
        self._failing: dict[str, KubeError] = {}

    @property
    def error(self) -> KubeError | None:
        """Why this node cannot follow its cluster; None if it can."""
        return next(iter(self._failing.values()), self.nodes.error)

    async def run(self) -> None:
        """Run until cancelled; errors of the API server do not end it."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_members())
            tasks.create_task(self._reclaim_addresses())
            tasks.create_task(self._maintain_condition())
            tasks.create_task(self._record_ring())
            if self._list_bridge_addresses is not None:
                own = self._registry.own.node
                get_uid = partial(self.nodes.get_uid, ("", own))
                tasks.create_task(
                    publish_bridge_addresses(
                        self._client, own, self._list_bridge_addresses, get_uid, self._log, self._sleep
                    )
                )

    def is_member(self, node: Object) -> bool:
        """Whether the DaemonSet selects a node."""
        return runs_router(node, self._targets.pod_specs)

    async def _watch_members(self) -> None:
        """Watch the nodes, and poll the DaemonSet, which routers may not watch."""
        read = partial(self._retry_operation, "reading the DaemonSet", partial(read_pod_specs, self._client))
        self._targets.pod_specs = await read()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.nodes.run(self._client, self._on_node_changed))
            while True:
                await self._sleep(_REGISTRY_INTERVAL_S * (1 + self._rng.random()))
                previous, self._targets.pod_specs = self._targets.pod_specs, await read()
                if previous != self._targets.pod_specs and self.nodes.synced:
                    self.down_nodes = map_down_nodes(filter(self.is_member, self.nodes.objects.values()))
                    await self._update_targets()

    async def _on_node_changed(self, change: Change) -> None:
        """Dial new nodes at once, and signal deletions to `_reclaim_addresses`."""
        for observer in self.observers:
            observer(change)
        if isinstance(change, Applied | Deleted):
            self.down_nodes.pop(name_of(change.object), None)
        if isinstance(change, Deleted):
            self._departed.set()
        elif isinstance(change, Applied):
            self.down_nodes |= map_down_nodes(filter(self.is_member, [change.object]))
            if self.nodes.synced and self._follow_nodes:
                await self._dial_node(change.object)
        else:
            self._nodes_listed.set()
            await self._update_targets()

    async def _dial_node(self, node: Object) -> None:
        if (added := self._targets.add(node)) is None:
            await self._update_targets()
        elif added:
            await self._router.connect(added, replace=False)

    async def _update_targets(self) -> None:
        if not self._follow_nodes:
            return
        # A deleted node is dialled until its addresses have been reclaimed.
        change = self._targets.update(list(self.nodes.objects.values()), dropping=not self._departed.is_set())
        if change is not None:
            addresses, replace = change
            await self._router.connect(addresses, replace)

    async def _reclaim_addresses(self) -> None:
        """Take over the addresses of departed nodes, at the start and after each deletion, until none is left."""
        await self._join_ring()
        while True:
            self._departed.clear()
            incomplete = not await self._retry_operation("removing peers of nodes that are gone", self._reclaim_once)
            if self.nodes.synced:
                await self._update_targets()
            if incomplete:
                await self._await_reclaim_retry()
            else:
                await self._departed.wait()
            await self._sleep(max(_MAX_RECLAIM_DELAY_S, len(self.nodes.objects) / _RECLAIMS_PER_S) * self._rng.random())

    async def _await_reclaim_retry(self) -> None:
        """Wait until another attempt may succeed. A Node is often deleted before its connections have timed out."""
        deadline = self._clock() + _RECLAIM_RETRY_S * (1 + self._rng.random())
        while self._clock() < deadline and not (self._departed.is_set() or self._registry.has_spared_peer_left()):
            await self._sleep(_SPARED_INTERVAL_S)

    async def _join_ring(self) -> None:
        """Register our peer, and return once the router has a ring, without which it can take over no addresses."""
        own, previous = self._registry.own.node, FoundingPlan()
        document = await self._retry_operation(_REGISTERING, self._register_peer)
        while not self._router.get_ring_range():
            nodes = await self._retry_operation("reading the listed nodes", partial(self._list_nodes, document))
            plan = plan_founding(document, nodes, own, self._router.list_nicknames())
            # A member that has just connected gets one interval to send its ring.
            self._router.apply_founding_plan(plan if plan.quorum <= 1 or plan == previous else FoundingPlan())
            previous = plan
            await self._sleep(_FOUNDING_INTERVAL_S)
            document = await self._retry_operation(_REGISTERING, self._register_peer)

    async def _register_peer(self) -> Object:
        """Return the ConfigMap with our peer. Its node must exist, or other nodes would take over its addresses."""
        own = self._registry.own.node
        if await find_object(self._client, NODES, own) is None:
            raise UnknownNodeError(f"the cluster has no node {own}: HOSTNAME must be its name there (spec.nodeName)")
        return await self._registry.register_own_peer()

    async def _list_nodes(self, document: Object) -> list[Object]:
        """Return the nodes, also those in the ConfigMap that the watch has not delivered yet."""
        await self._nodes_listed.wait()
        nodes = list(self.nodes.objects.values())
        for name in {entry.node for entry in listed_peers(document)}.difference(map(name_of, nodes)):
            if node := await find_object(self._client, NODES, name):
                nodes.append(node)
        return nodes

    async def _reclaim_once(self) -> bool:
        watched = [name for _, name in self.nodes.objects] if self.nodes.synced else []
        return await self._registry.reclaim(self._router.remove_peer, watched)

    async def _maintain_condition(self) -> None:
        failures = 0
        own = self._registry.own.node
        while True:
            problem = await self._router.find_problem()
            self._status.record_health(self._clock(), problem)
            node = self.nodes.objects.get(("", own)) if self.nodes.synced else None
            condition = self._status.due(self._clock(), node)
            latest = condition or self._status.written
            wait = _UNAVAILABLE_INTERVAL_S if latest and latest.unavailable else TIMING.health_interval
            if condition is not None:
                try:
                    await node_status.patch_condition(self._client, own, condition, time.time)
                except KubeError as error:
                    failures += 1
                    wait = self._log_failure("setting the condition of this node", error, failures)
                else:
                    failures = 0
                    self._announce_condition(self._status.written, condition)
                    self._status.record_written(self._clock(), condition)
            await self._sleep(wait)

    def _announce_condition(self, previous: Condition | None, condition: Condition) -> None:
        """Log a new condition, and record an Event unless it is part of an ordinary start."""
        cause = f": {condition.text}" if condition.unavailable else ""
        self._log.info("[kube] node %s: %s%s", self._registry.own.node, condition.reason, cause)
        if self._events is None or condition.reason == STARTING:
            return
        if condition.unavailable:
            self._events.record_node_event(condition.reason, f"this node takes no new pods{cause}")
        elif previous is not None and previous.unavailable and previous.reason != STARTING:
            self._events.record_node_event(condition.reason, "this node takes new pods again", warning=False)

    async def _record_ring(self) -> None:
        """Record in the cluster that a ring exists, as soon as there is one, and again if the record is deleted."""
        while not (address_range := self._router.get_ring_range()):
            await self._sleep(TIMING.health_interval)
        await self._retry_operation(
            "recording that there is a ring", lambda: self._registry.mark_founded(address_range)
        )
        restore = partial(self._registry.restore_records, address_range)
        while True:
            await self._sleep(_REGISTRY_INTERVAL_S * (1 + self._rng.random()))
            await self._retry_operation("checking the list of peers", restore)

    async def _retry_operation[T](self, description: str, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an operation with backoff until it raises no KubeError."""
        failures = 0
        while True:
            try:
                result = await operation()
                self._failing.pop(description, None)
                return result
            except KubeError as error:
                failures += 1
                self._failing[description] = error
                await self._sleep(self._log_failure(description, error, failures))

    def _log_failure(self, description: str, error: KubeError, failures: int) -> float:
        """Log a failure, as a warning only the first time, and return the seconds until the next attempt."""
        self._log.log(logging.WARNING if failures == 1 else logging.DEBUG, "[kube] %s: %s", description, error)
        return retry_delay(failures, self._rng, error.retry_after if isinstance(error, ApiError) else None)
