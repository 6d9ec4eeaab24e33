"""The entry point `weave-npc`: enforces Kubernetes' network policies for the pods of this node.

The rules of a previous process stay in force until the cluster has been listed. The resulting rules then replace them,
unless they are equal, and every later change is applied incrementally. The rules stay when the process exits. If a task
fails, the process logs the traceback and exits with status 1, so that the kubelet restarts it.
"""

import asyncio
import contextlib
import errno
import gc
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Collection, Coroutine, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from linux.nft.wire import NftError
from linux.privileges import CAP_NET_ADMIN, become_user
from weave_py import __version__
from weave_py.arguments.parser import UsageError
from weave_py.daemon.routes import listen
from weave_py.features import load_hooks
from weave_py.http.messages import HttpRoutes, Request, Response
from weave_py.http.server import HttpServer
from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig, in_cluster_config
from weave_py.kube.errors import ApiConfigError, ApiError, KubeError
from weave_py.kube.events import EventRecorder
from weave_py.kube.informer import Applied, Change, Deleted, Informer, Synced
from weave_py.kube.pod_subnet import read_pod_subnets
from weave_py.kube.retry import retry_request
from weave_py.log import configure_logging
from weave_py.npc import settings as npc_settings
from weave_py.npc.admitted import AdmittedPods
from weave_py.npc.api_proxy import ApiProxy
from weave_py.npc.cluster_policy_watch import ClusterPolicyWatch
from weave_py.npc.compiler.base_chains import Options
from weave_py.npc.compiler.plan import Hook
from weave_py.npc.controller import Controller
from weave_py.npc.flows.recorder import FlowRecorder
from weave_py.npc.flows.requests import FlowRequests
from weave_py.npc.handlers import RequestHandlers
from weave_py.npc.kernel.flows import list_tracked_flows
from weave_py.npc.kernel.table import PolicyTable
from weave_py.npc.kinds import KINDS, POD, Kind
from weave_py.npc.metrics import CONTENT_TYPE, NpcMetrics
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Document
from weave_py.npc.names.patterns import NameRules
from weave_py.npc.names.queue_table import QueueTable
from weave_py.npc.names.servers import TrustedServers
from weave_py.npc.names.service import EgressNames, Enforcement
from weave_py.npc.node import NodeMonitor, choose_hook
from weave_py.npc.policy_events import PolicyEvents
from weave_py.npc.publication import AddressPublisher
from weave_py.npc.server import ControlServer, bind_control_socket
from weave_py.npc.settings import NpcSettings
from weave_py.npc.state_files import share_state_file
from weave_py.npc.timing import TIMING

# Between two searches for invalid policies, which get Events.
_REFUSAL_CHECK_INTERVAL_S = 5.0
# For all attempts to read the cluster's podSubnet at the start. The previous rules stay in force meanwhile.
_POD_SUBNET_TIMEOUT_S = 120.0
EXIT_USAGE = 2
_NO_VOLUME = (
    "the history of flows ends when the node reboots, since the pod lacks the volume /var/lib/weave/npc and "
    "WEAVE_FLOW_HISTORY: apply the current manifest"
)
_GC_THRESHOLDS_UNTIL_SYNCED = (5000, 10, 1000)
_RESOLV_CONF = Path("/etc/resolv.conf")
_AGENT = f"weave-npc/{__version__}"


class _NodeFiles(NamedTuple):
    control_socket: socket.socket
    admitted: Path
    flow_history: Path


def main() -> None:
    """Run until stopped."""
    sys.exit(_run_program(sys.argv[1:]))


def _run_program(arguments: list[str]) -> int:
    if arguments in (["--version"], ["-version"]):
        print(f"weave-npc {__version__}")
        return 0
    try:
        settings = npc_settings.parse_settings(arguments, os.environ)
        config = _api_config(settings)
    except UsageError as error:
        print(f"{error}\nSee 'weave-npc --help'.", file=sys.stderr)
        return EXIT_USAGE
    except ApiConfigError as error:
        print(error, file=sys.stderr)
        return EXIT_USAGE
    log = configure_logging(settings.log_level)
    log.info("Starting Weave NPC %s; node name %r", __version__, settings.node_name)
    for flag in settings.ignored:
        log.warning("%s has no effect in this version", flag)
    try:
        hook, proxy = choose_hook(settings.hook), None
        if settings.user and settings.enforce:
            proxy = ApiProxy(config, settings.node_name, _AGENT, Path(settings.socket_path).parent, log)
            config = proxy.config
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(_run_daemon(settings, hook, config, proxy, log))
    except (NftError, OSError, ValueError, KubeError) as error:
        log.critical("%s", error)
    except ExceptionGroup:
        log.critical("a task failed; the rules stay as they are", exc_info=True)
    return 1


def _api_config(settings: NpcSettings) -> ApiConfig:
    if not settings.api_server_url:
        return in_cluster_config()
    token, ca_file = (Path(path) if path else None for path in (settings.token_file, settings.ca_file))
    return ApiConfig(settings.api_server_url, token_file=token, ca_file=ca_file)


async def _run_daemon(
    settings: NpcSettings, hook: Hook, config: ApiConfig, proxy: ApiProxy | None, log: logging.Logger
) -> int:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    if not settings.enforce:
        _change_user(settings.user)
        return await _run_disabled(log, stop)
    await _wait_for_predecessor(settings, stop, log)
    files = _prepare_files(settings)
    _change_user(settings.user)
    async with KubeClient(config, agent=_AGENT) as client:
        if settings.closes_pod_subnet:
            subnets = await retry_request(
                lambda: read_pod_subnets(client), "read the podSubnet", _POD_SUBNET_TIMEOUT_S, log
            )
            settings.closed_networks = tuple(dict.fromkeys((*settings.closed_networks, *subnets)))
        daemon = NpcDaemon(settings, hook, files, client, log)
        try:
            await daemon.start()
            await _run_until_stopped(
                stop, [*daemon.jobs(), daemon.events.run(client), *([proxy.supervise()] if proxy else [])]
            )
        finally:
            await daemon.stop()
    log.info("stopped; the rules stay")
    return 0


def _prepare_files(settings: NpcSettings) -> _NodeFiles:
    """Do what needs root, once the previous process has ended. Raises OSError."""
    path = Path(settings.socket_path)
    state = [path.with_suffix(".admitted.json"), Path(settings.flow_history or path.with_suffix(".flows.jsonl.gz"))]
    if settings.user:
        state = [share_state_file(file, path.parent) for file in state]
    return _NodeFiles(bind_control_socket(path), *state)


def _change_user(uid: int) -> None:
    """Apply `--user`, before the first thread starts. Raises OSError."""
    try:
        if uid:
            become_user(uid, CAP_NET_ADMIN)
    except OSError as error:
        remedy = "grant CAP_SETUID and CAP_NET_ADMIN, or give --user=0"
        raise OSError(f"unable to become user {uid}: {error.strerror}; {remedy}") from error


async def _wait_for_predecessor(settings: NpcSettings, stop: asyncio.Event, log: logging.Logger) -> None:
    """Wait for a previous weave-npc, ours or Weave Net's, to exit: a rolling update may start the new pod first."""
    deadline = time.monotonic() + TIMING.predecessor_timeout
    if _is_port_in_use(settings.metrics_address):
        log.info("Waiting for the program that listens on %s to end", settings.metrics_address)
    while not stop.is_set() and time.monotonic() < deadline and _is_port_in_use(settings.metrics_address):
        await asyncio.sleep(TIMING.predecessor_poll)


def _is_port_in_use(address: str) -> bool:
    """Whether a program listens on `host:port`."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        return False
    try:
        socket.create_server((host.strip("[]"), int(port))).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


async def _run_until_stopped(stop: asyncio.Event, jobs: Sequence[Coroutine[None, None, None]]) -> None:
    """Run the jobs until `stop` is set. If one fails, the others are cancelled and an ExceptionGroup is raised."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(job) for job in jobs]
        await stop.wait()
        for task in tasks:
            task.cancel()


async def _run_disabled(log: logging.Logger, stop: asyncio.Event) -> int:
    """EXPECT_NPC=0: write no rules, but keep the container running."""
    table = PolicyTable()
    if table.remove():
        log.info("EXPECT_NPC=0: the rules are removed")
    table.close()
    with contextlib.closing(QueueTable()) as queue_table:
        queue_table.remove()
    await stop.wait()
    return 0


def _create_egress_names(
    settings: NpcSettings, client: KubeClient, controller: Controller, log: logging.Logger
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
    enforcement = Enforcement(controller.warnings, lambda: controller.cleared, list_connections, list_patterns)
    names = EgressNames(servers, settings.dns_min_ttl, enforcement, log)
    controller.after_commit.append(update_names)
    controller.table.pause_learning = names.pause_learning
    return names


class NpcDaemon:
    """Assembles and runs the parts of weave-npc."""

    def __init__(
        self, settings: NpcSettings, hook: Hook, files: _NodeFiles, client: KubeClient, log: logging.Logger
    ) -> None:
        options = Options(
            hook, settings.bridge, settings.allow_multicast, settings.closed_networks, settings.counts_flows
        )
        self._settings = settings
        self._client = client
        self._log = log
        self._metrics = NpcMetrics()
        self._informers = {kind: Informer(kind.resource, kind.trim, log=log) for kind in KINDS}
        self._table = PolicyTable()
        self.events = EventRecorder(settings.node_name, log, "weave-npc")
        self.controller = Controller(
            Model(),
            settings.node_name,
            options,
            self._table,
            log,
            keep_established=settings.keep_established,
            admitted=AdmittedPods(files.admitted),
            fetch=self._fetch_pod,
            observe=self._metrics.observe,
        )
        report_forbidden = partial(self.events.record_node_event, "PolicyForbidden")
        self._cluster_policies = ClusterPolicyWatch(client, self.controller, log, report_forbidden)
        self._node = NodeMonitor(self.controller, options, settings.hook, log)
        self.names = _create_egress_names(settings, client, self.controller, log)
        self._flows: FlowRecorder | None = None
        if settings.counts_flows:
            self._flows = FlowRecorder(self.controller, options, files.flow_history, self.names.find_names, log)
            self._metrics.register_flows(self._flows.history)
            if not settings.flow_history and not settings.api_server_url:
                self.controller.warnings["flow volume"] = _NO_VOLUME
        flows = FlowRequests(self.controller, options, self._flows)
        self._publisher = AddressPublisher(client, self.controller, log)
        handlers = RequestHandlers(
            self.controller, self._node, self.names, flows, self._publisher, log, closed=settings.startup_closed
        )
        self._server = ControlServer(files.control_socket, handlers.answer, handlers.follow, log)
        self._http_server: HttpServer | None = None
        self._metrics.register(self.controller, self._node, self.names, self._watch_ages)

    async def start(self) -> None:
        """Listen, and check the node. Raises OSError."""
        if self._table.exists():
            self._log.info("the rules of the previous process stay in force until the cluster has been listed")
        await self._node.check_node()
        await self._server.start()
        if self._settings.metrics_address:
            self._http_server = await listen(self._make_routes(), self._settings.metrics_address, self._log)

    def jobs(self) -> list[Coroutine[None, None, None]]:
        """The coroutines to run as tasks."""
        return [
            self.names.run(),
            self.controller.run(),
            self._node.run(),
            self._publisher.run(),
            self._monitor_api_server(),
            self._record_refusals(),
            self._freeze_heap(),
            self._cluster_policies.feed_controller(),
            self._watch_aliases(),
            *([self._flows.run()] if self._flows else []),
            *(
                informer.run(self._client, partial(self._apply_change, kind))
                for kind, informer in self._informers.items()
            ),
        ]

    async def stop(self) -> None:
        """Stop listening; the rules stay."""
        await self._server.stop()
        if self._http_server is not None:
            await self._http_server.cleanup()
        if self._flows is not None:
            await self._flows.stop()
        self._table.close()

    # --- the cluster ---

    def _apply_change(self, kind: Kind[Any, Any], change: Change) -> None:
        """An invalid object is logged and affects nothing else."""
        try:
            match change:
                case Applied(trimmed):
                    self.controller.apply(kind, trimmed)
                case Deleted(trimmed):
                    self.controller.delete(kind, trimmed)
                case Synced():
                    self.controller.mark_listed(kind)
        except Exception:
            self.controller.statistics.handler_errors += 1
            self._log.exception("unable to handle %.300r", change)

    async def _watch_aliases(self) -> None:
        updates = load_hooks("policy", "update_model")
        await asyncio.gather(*(update(self.controller.model, self._client, self._log) for update in updates))

    async def _monitor_api_server(self) -> None:
        """Report as degraded while the API server is unreachable. The rules then stay as they are."""
        while True:
            failing = {
                kind.name: informer.error
                for kind, informer in self._informers.items()
                if informer.error and informer.age > TIMING.api_unreachable_after
            }
            if failing:
                kinds, error = ", ".join(failing), next(iter(failing.values()))
                self.controller.degraded["api"] = f"changes of {kinds} are not received: {error}"
            else:
                self.controller.degraded.pop("api", None)
            await asyncio.sleep(TIMING.api_check_interval)

    async def _record_refusals(self) -> None:
        refusals = PolicyEvents(self.controller.model, self._settings.node_name, self.events)
        while True:
            await asyncio.sleep(_REFUSAL_CHECK_INTERVAL_S)
            refusals.record_new_refusals()

    async def _freeze_heap(self) -> None:
        """Exclude the complete model from garbage collection, since a full collection would delay a change.

        Until then, full collections are rare: they would traverse the growing model repeatedly, and free nothing.
        """
        thresholds = gc.get_threshold()
        gc.set_threshold(*_GC_THRESHOLDS_UNTIL_SYNCED)
        while not self.controller.synced:
            await asyncio.sleep(TIMING.api_check_interval)
        gc.freeze()
        gc.set_threshold(*thresholds)

    async def _fetch_pod(self, namespace: str, name: str) -> Document | None:
        """Fetch a pod that starts before its event has arrived."""
        try:
            async with asyncio.timeout(TIMING.pod_fetch_timeout):
                return await self._client.get(POD.resource, name, namespace)
        except ApiError as error:
            if error.status == 404:
                return None
            raise
        except (KubeError, TimeoutError) as error:
            self._log.warning("unable to read pod %s/%s: %s", namespace, name, error)
            return None

    def _watch_ages(self) -> Mapping[str, float]:
        return {kind.resource.plural: informer.age for kind, informer in self._informers.items()}

    # --- metrics and readiness ---

    def _make_routes(self) -> HttpRoutes:
        routes = HttpRoutes()
        routes.add("GET", "/metrics", self._get_metrics)
        routes.add("GET", "/healthz", self._get_health)
        routes.add("GET", "/readyz", self._get_readiness)
        return routes

    async def _get_metrics(self, request: Request) -> Response:
        await self.names.collect_counts()
        return Response(self._metrics.render(), kind=CONTENT_TYPE)

    async def _get_health(self, request: Request) -> Response:
        return Response("ok\n")

    async def _get_readiness(self, request: Request) -> Response:
        reasons = self.controller.degraded or dict.fromkeys(self.controller.unlisted_kinds(), "not all known yet")
        text = "".join(f"{reason}: {text}\n" for reason, text in reasons.items())
        return Response(text or "ok\n", 200 if self.controller.ready else 503)


if __name__ == "__main__":
    main()
