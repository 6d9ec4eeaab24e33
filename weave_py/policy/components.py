"""The components of `weave-npc`. `assemble` lists them in start order."""

import asyncio
import gc
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from weave_py.policy import problems
from weave_py.policy.catch_up import PolicyWatch
from weave_py.policy.cluster_policy_watch import ClusterPolicyWatch
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.controller import Controller
from weave_py.policy.extension import UPDATE_MODEL, ExtensionFactory, NpcParts
from weave_py.policy.flows.recorder import FlowRecorder
from weave_py.policy.flows.requests import FlowRequests
from weave_py.policy.guarded_node import GuardedNode
from weave_py.policy.handlers import RequestHandlers
from weave_py.policy.kernel.drops import JsonDenials
from weave_py.policy.kernel.flows import list_tracked_flows
from weave_py.policy.kernel.table import PolicyTable
from weave_py.policy.kinds import KINDS, NAMESPACE, NETWORK_POLICY, POD, Kind
from weave_py.policy.metrics import (
    CONTENT_TYPE,
    NpcMetrics,
    list_flow_families,
    list_name_families,
    list_policy_families,
)
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.names.patterns import NameRules
from weave_py.policy.names.servers import TrustedServers
from weave_py.policy.names.service import EgressNames, Enforcement
from weave_py.policy.node import NodeMonitor
from weave_py.policy.node_files import NodeFiles
from weave_py.policy.pod_watches import PodWatches
from weave_py.policy.publisher import AddressPublisher
from weave_py.policy.server import ControlServer
from weave_py.policy.settings import NpcSettings
from weave_py.policy.timing import TIMING
from weave_py.policy.unenforced import UnenforcedPolicies
from weave_py.router.daemon.routes import listen
from weave_py.shared.http.messages import HttpRoutes, Request, Response
from weave_py.shared.http.server import HttpServer
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.events import EventRecorder
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Informer, Synced
from weave_py.shared.runtime.component import Component, Tasks
from weave_py.shared.runtime.daemon import Daemon
from weave_py.shared.runtime.metrics import MetricFamily, gauge
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.waiting import await_start

_REASON = "PolicyRefused"

# The interval between two searches for invalid policies, which get Events.
_REFUSAL_CHECK_INTERVAL_S = 5.0
_STANDBY_COMPILE_INTERVAL_S = 0.5
_GC_THRESHOLDS, _GC_THRESHOLDS_UNTIL_SYNCED = gc.get_threshold(), (5000, 10, 1000)
_RESOLV_CONF = Path("/etc/resolv.conf")


class PolicyEvents:
    """Records the error of each invalid policy as an Event, once for each object."""

    def __init__(self, model: Model, node: str, events: EventRecorder) -> None:
        self._model = model
        self._node = node
        self._events = events
        self._recorded: set[tuple[str, str]] = set()

    def record_new_refusals(self) -> None:
        """Record the Events that are new since the last call."""
        current: dict[tuple[str, str], Pod | None] = {}
        for policy in self._model.policies.values():
            if not policy.error or policy.audit:
                continue
            text = f"the NetworkPolicy {policy} is invalid, so it isolates its pods and allows nothing: {policy.error}"
            current["", text] = None
            for pod in map(self._model.pods.__getitem__, self._model.pods_in.get(policy.namespace, ())):
                if pod.node == self._node and policy in self._model.policies_selecting(pod):
                    current[pod.uid, text] = pod
        for kind, policies in (
            ("NetworkPolicy", self._model.policies),
            ("ClusterNetworkPolicy", self._model.cluster_policies),
        ):
            for faulty in policies.values():
                current |= {("", f"the {kind} {faulty} has a fault: {fault}"): None for fault in faulty.faults[:1]}
        for (uid, text), subject in current.items():
            if (uid, text) in self._recorded:
                continue
            if subject is None:
                self._events.record_node_event(_REASON, text)
            else:
                self._events.record_pod_event(subject.namespace, subject.name, uid, _REASON, text)
        self._recorded = set(current)


class Standby:
    """The parts that only read the cluster, and so may run beside a predecessor."""

    def __init__(
        self, settings: NpcSettings, hook: Hook, client: KubeClient, supervisor: Supervisor, log: logging.Logger
    ) -> None:
        self.daemon = Daemon(None, supervisor)
        self.metrics = NpcMetrics(self.daemon.metrics)
        self.controller = Controller(
            Model(blocks_match_bridges=settings.blocks_match_bridges, guard=settings.guard, node=settings.node_name),
            settings.node_name,
            Options(hook, settings.bridge, settings.closed_networks, settings.counts_flows),
            PolicyTable(),
            log,
            keep_established=settings.keep_established,
            client=client,
            observe=self.metrics.observe,
        )
        self.cluster = ClusterWatch(client, self.controller, settings, log)
        self.listener = HttpListener(settings.metrics_address, self.controller, self.metrics, log)
        self.has_ended = False

    def take_tasks(self, on_compiled: Callable[[], None]) -> Tasks:
        """Return the tasks that list the cluster and compile its rules. `assemble` does not start them again."""
        return {**self.cluster.take_watches(), "standby": partial(self._compile_rules, on_compiled)}

    async def _compile_rules(self, on_compiled: Callable[[], None]) -> None:
        gc.set_threshold(*_GC_THRESHOLDS_UNTIL_SYNCED)
        await self.controller.all_listed.wait()
        while not self.has_ended:
            self.controller.compile_ahead()
            on_compiled()
            await asyncio.sleep(_STANDBY_COMPILE_INTERVAL_S)


def assemble(
    settings: NpcSettings,
    standby: Standby,
    files: NodeFiles,
    extensions: Iterable[ExtensionFactory],
    client: KubeClient,
    log: logging.Logger,
) -> Daemon:
    """End the standby, and return the daemon."""
    standby.has_ended = True
    daemon, controller, cluster = standby.daemon, standby.controller, standby.cluster
    options = controller.options
    controller.admitted.load(files.admitted)
    node = NodeMonitor(controller, options, settings.hook, log)
    if settings.json_denials:
        node.json_denials = JsonDenials(settings.node_name, settings.json_denials)
    names = _create_egress_names(settings, client, controller, files.dns_aliases, log)
    standby.listener.names = names
    recorder = None
    if settings.counts_flows:
        recorder = FlowRecorder(controller, options, files.flow_history, names.find_names, log, cluster.measure_pod_lag)
        if not settings.flow_history and not settings.api_server_url:
            Problem(problems.NO_FLOW_VOLUME, log).set()
    flows = FlowRequests(controller, options, recorder, client)
    unenforced = UnenforcedPolicies(client, controller, log)
    handlers = RequestHandlers(
        controller, node, names, flows, cluster.publisher, unenforced, client, log, closed=settings.startup_closed
    )
    parts = NpcParts(settings, controller, node, client, cluster.events, log)
    handlers.extensions += filter(None, (create(parts) for create in extensions))
    server = ControlServer(files.control_socket, handlers.answer, handlers.follow, log, cluster.publisher.serve_router)
    daemon.add(
        GuardedNode(controller, client, log) if settings.hosts else None,
        PolicyRules(controller, node, names, log),
        *handlers.extensions,
        cluster,
        unenforced,
        FlowRecording(recorder) if recorder else None,
        # The port is closed last, since a successor binds its control socket as soon as the port is free.
        standby.listener,
        ControlListener(server),
    )
    return daemon


def _create_egress_names(
    settings: NpcSettings, client: KubeClient, controller: Controller, alias_file: Path, log: logging.Logger
) -> EgressNames:
    def list_connections(addresses: Collection[bytes]) -> set[tuple[bytes, bytes]]:
        flows = (tracked.flow for tracked in list_tracked_flows(addresses))
        return {(flow.source, flow.destination) for flow in flows if flow.destination in addresses}

    def list_patterns(address: bytes) -> Collection[str]:
        pod = controller.model.owner(address)
        return () if pod is None or pod.node != controller.node else controller.model.name_patterns_of(pod)

    async def update_names() -> None:
        planner = controller.planner
        await names.update(NameRules(frozenset(planner.name_patterns), frozenset(planner.name_clients)))

    # Only in a pod has the kubelet written this file.
    resolv_conf = None if settings.api_server_url else _RESOLV_CONF
    servers = TrustedServers(client, settings.dns_servers, resolv_conf)
    enforcement = Enforcement(lambda: controller.cleared, list_connections, list_patterns)
    names = EgressNames(servers, settings.dns_min_ttl, enforcement, alias_file, log)
    controller.after_commit.append(update_names)
    controller.review.recall_names = names.recall_names
    controller.table.pause_learning = names.pause_learning
    return names


class PolicyRules(Component):
    """Keeps the kernel's rules in step with the model. They stay after `stop`."""

    def __init__(self, controller: Controller, node: NodeMonitor, names: EgressNames, log: logging.Logger) -> None:
        self._controller = controller
        self._node = node
        self._names = names
        self._log = log

    async def start(self) -> None:
        if self._controller.table.exists():
            self._log.info("the rules of the previous process stay in force until the cluster has been listed")
        await self._node.check_node()

    async def stop(self) -> None:
        self._controller.table.close()

    def list_tasks(self) -> Tasks:
        return {
            "names": self._names.run,
            "rules": self._controller.run,
            "node": self._node.run,
            "heap": self._freeze_heap,
        }

    def metrics(self) -> Iterator[MetricFamily]:
        yield from list_policy_families(self._controller, self._node)
        yield from list_name_families(self._names)

    async def _freeze_heap(self) -> None:
        """Exclude the complete model from garbage collection, since a full collection would delay a change.

        Until then, full collections are rare: they would traverse the growing model repeatedly, and free nothing.
        """
        gc.set_threshold(*_GC_THRESHOLDS_UNTIL_SYNCED)
        while not self._controller.synced:
            await asyncio.sleep(TIMING.api_check_interval)
        gc.freeze()
        gc.set_threshold(*_GC_THRESHOLDS)


class ClusterWatch(Component):
    """Keeps the model in step with the API server, and writes Events and pods' addresses to it."""

    def __init__(self, client: KubeClient, controller: Controller, settings: NpcSettings, log: logging.Logger) -> None:
        self._client = client
        self._controller = controller
        self._log = log
        classes: dict[str, type[Informer]] = {NETWORK_POLICY.name: PolicyWatch, NAMESPACE.name: PolicyWatch}
        kinds = (kind for kind in KINDS if kind is not POD)
        self._informers = {kind: classes.get(kind.name, Informer)(kind.resource, kind.trim, log=log) for kind in kinds}
        controller.catch_up.watches += (one for one in self._informers.values() if isinstance(one, PolicyWatch))
        self.events = EventRecorder(controller.node, log, "weave-npc")
        report_forbidden = partial(self.events.record_node_event, "PolicyForbidden")
        self._cluster_policies = ClusterPolicyWatch(client, self._controller, log, report_forbidden)
        sparse_above = math.inf if settings.standalone else settings.sparse_above
        self.publisher = AddressPublisher(client, controller, log, sparse_above)
        trusted_above = math.inf if settings.watches_all_pods else sparse_above
        self._pods = PodWatches(client, controller, trusted_above, partial(self._apply_change, POD), log)
        controller.before_first_commit = self._await_remote_pods
        self._unstarted_watches: Tasks = {
            "cluster-policies": self._cluster_policies.feed_controller,
            "aliases": self._watch_aliases,
            POD.name: self._pods.run,
            **{
                kind.name: partial(informer.run, client, partial(self._apply_change, kind))
                for kind, informer in self._informers.items()
            },
        }

    async def start(self) -> None:
        self._pods.is_sparse = lambda: self.publisher.is_mesh_sparse

    async def _await_remote_pods(self) -> None:
        await self.publisher.await_other_nodes()
        await self._pods.await_all_nodes()

    def _list_informers(self) -> Iterable[tuple[Kind[Any, Any], Informer]]:
        return ((kind, self._pods.main if kind is POD else self._informers[kind]) for kind in KINDS)

    def take_watches(self) -> Tasks:
        """Return the tasks that only read, unless they were taken before."""
        watches, self._unstarted_watches = self._unstarted_watches, {}
        return watches

    def list_tasks(self) -> Tasks:
        return {
            "addresses": self.publisher.run,
            "fetched-pods": self._controller.fetched_pods.run,
            "new-pods": self._controller.catch_up.run,
            "api-server": self._monitor_api_server,
            "refusals": self._record_refusals,
            "events": partial(self.events.run, self._client),
            **self.take_watches(),
        }

    def metrics(self) -> Iterator[MetricFamily]:
        ages = {kind.resource.plural: informer.age for kind, informer in self._list_informers()}
        yield gauge("weavenpc_watch_age_seconds", "Seconds since the API server's last message.", ages, "resource")

    def measure_pod_lag(self) -> float:
        return self._pods.main.lag

    def _apply_change(self, kind: Kind[Any, Any], change: Change) -> None:
        """Pass a watch's event to the controller. An invalid object is logged and affects nothing else."""
        try:
            match change:
                case Applied(trimmed):
                    self._controller.apply(kind, trimmed)
                case Deleted(trimmed):
                    self._controller.delete(kind, trimmed)
                case Synced():
                    self._controller.mark_listed(kind)
        except Exception:
            self._controller.statistics.handler_errors += 1
            self._log.exception("unable to handle %.300r", change)

    async def _watch_aliases(self) -> None:
        updates = UPDATE_MODEL.load()
        model, on_change = self._controller.model, self._controller.schedule_commit
        await asyncio.gather(*(update(model, on_change, self._client, self._log) for update in updates))

    async def _monitor_api_server(self) -> None:
        """Report as degraded while the API server is unreachable. The rules then stay as they are."""
        problem = Problem(problems.API_UNREACHABLE, self._log)
        while True:
            failing = {
                kind.name: informer.error
                for kind, informer in self._list_informers()
                if informer.error and informer.age > TIMING.api_unreachable_after
            }
            if failing:
                problem.set(kinds=", ".join(failing), error=next(iter(failing.values())))
            else:
                problem.clear()
            # A watch that stalls silently has no error.
            await self._check_pod_watch()
            has_stopped = self._controller.cleared or problems.COMMIT_REFUSED.group in self._controller.degraded
            await self.publisher.set_outdated(has_stopped or self.measure_pod_lag() > TIMING.outdated_after)
            overdue = self._controller.catch_up.describe_overdue_pods(time.monotonic())
            Problem(problems.PODS_UNCONFIRMED, self._log).set_error(overdue)
            await asyncio.sleep(TIMING.api_check_interval)

    async def _check_pod_watch(self) -> None:
        """Restart the Pod watch if it is silent and has missed a Pod.

        The API server is queried first, because another plugin's sandbox may have no Pod.
        """
        network, watch, patience = self._controller.network, self._pods.main, TIMING.watch_stalled_after
        if watch.age < patience:
            return
        awaited = network.list_awaited_pods(time.monotonic() - patience) if network else ()
        if await self._controller.fetched_pods.is_any_missing(watch.objects, awaited):
            watch.abandon_silent_watch(patience)

    async def _record_refusals(self) -> None:
        refusals = PolicyEvents(self._controller.model, self._controller.node, self.events)
        while True:
            await asyncio.sleep(_REFUSAL_CHECK_INTERVAL_S)
            refusals.record_new_refusals()


class FlowRecording(Component):
    name = "flows"

    def __init__(self, recorder: FlowRecorder) -> None:
        self._recorder = recorder

    async def run(self) -> None:
        await self._recorder.run()

    async def stop(self) -> None:
        await self._recorder.stop()

    def metrics(self) -> Iterator[MetricFamily]:
        return list_flow_families(self._recorder.history)


class ControlListener(Component):
    """The control socket."""

    def __init__(self, server: ControlServer) -> None:
        self._server = server

    async def start(self) -> None:
        """Raises OSError."""
        await self._server.start()

    async def stop(self) -> None:
        await self._server.stop()


class HttpListener(Component):
    """The listener at `address` for metrics and readiness. It may start before the other components."""

    def __init__(self, address: str, controller: Controller, metrics: NpcMetrics, log: logging.Logger) -> None:
        self._address = address
        self._controller = controller
        self._metrics = metrics
        self._log = log
        self._http_server: HttpServer | None = None
        self._started_at = 0.0
        self.names: EgressNames | None = None

    async def start(self) -> None:
        """Raises OSError."""
        if self._address and self._http_server is None:
            self._started_at = time.monotonic()
            self._http_server = await listen(self._make_routes(), self._address, self._log)

    async def stop(self) -> None:
        if self._http_server is not None:
            await self._http_server.cleanup()

    def _make_routes(self) -> HttpRoutes:
        routes = HttpRoutes()
        routes.add("GET", "/metrics", self._get_metrics)
        routes.add("GET", "/healthz", self._get_health)
        routes.add("GET", "/readyz", self._get_readiness)
        return routes

    async def _get_metrics(self, request: Request) -> Response:
        # A readiness probe asks in this form, which a predecessor that holds the port answers too, even Weave Net's.
        if request.target.endswith("?ready"):
            await await_start(lambda: self._controller.ready, self._started_at)
            return await self._get_readiness(request)
        if self.names is not None:
            await self.names.collect_counts()
        return Response(self._metrics.render(), kind=CONTENT_TYPE)

    async def _get_health(self, request: Request) -> Response:
        return Response("ok\n")

    async def _get_readiness(self, request: Request) -> Response:
        reasons = self._controller.degraded or dict.fromkeys(self._controller.unlisted_kinds(), "not all known yet")
        text = "".join(f"{reason}: {text}\n" for reason, text in reasons.items())
        return Response("ok\n") if self._controller.ready else Response(text or "rules: not written yet\n", 503)
