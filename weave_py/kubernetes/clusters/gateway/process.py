"""Runs a gateway's process: as the standby, and as the active gateway once it holds the Lease.

A process is active at most once. When it loses the Lease, it executes itself again, so no component has to undo its
state, and the kubelet sees no restart that it would delay.
"""

import asyncio
import logging
import os
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import NoReturn

import uvloop

from linux.errors import HostError
from mesh.tcp import LoopScheduler
from sleeve.select_path import preload_packet_path
from weave_py import __version__
from weave_py.kubernetes.clusters.fields import parse_document
from weave_py.kubernetes.clusters.gateway.context import ReplicaContext
from weave_py.kubernetes.clusters.gateway.declaration import Declaration, create_secret
from weave_py.kubernetes.clusters.gateway.election import LeaseTiming
from weave_py.kubernetes.clusters.gateway.lease import LeaderLease
from weave_py.kubernetes.clusters.gateway.members import Members
from weave_py.kubernetes.clusters.gateway.network import PodNetwork, read_pod, require_forwarding
from weave_py.kubernetes.clusters.gateway.probes import PathProbes
from weave_py.kubernetes.clusters.gateway.publication import Publication
from weave_py.kubernetes.clusters.gateway.signals import SignalPort
from weave_py.kubernetes.clusters.gateway.tunnel import GatewayTunnel
from weave_py.kubernetes.clusters.members import read_roster
from weave_py.kubernetes.clusters.names import DNS_PORT, NAMESPACE, OBJECT_NAME, STATUS_PORT, ClusterError
from weave_py.kubernetes.clusters.secret import has_settings
from weave_py.kubernetes.clusters.services.controller import ServicesController
from weave_py.kubernetes.clusters.services.name_server import NameServer
from weave_py.kubernetes.node.subcommand import locate_api_server, parse_subcommand, run_with_retries
from weave_py.router.daemon import routes as server
from weave_py.shared.arguments.parser import Option, UsageError
from weave_py.shared.http.messages import JSON, HttpRoutes, Request, Response
from weave_py.shared.http.server import HttpServer
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import SECRETS, Object
from weave_py.shared.kube_api.retry import retry_request
from weave_py.shared.log import configure_logging
from weave_py.shared.runtime.component import Component, Detail
from weave_py.shared.runtime.daemon import Daemon
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.problems import list_problems
from weave_py.shared.runtime.report import build_finding_row, to_json
from weave_py.shared.runtime.supervisor import Supervisor, supervise_process
from weave_py.shared.runtime.waiting import run_until_first_ends

# How long the active gateway waits for its Secret.
_SECRET_TIMEOUT_S = 30.0
# The variable with the chart's values.
_VALUES = "WEAVE_CLUSTER"
_MAX_LEASE_S = 300
_DEBUG = Option("--debug", "log every step", "")


class StatusListener(Component):
    """Serves the sum of these daemons. The list grows when the replica becomes active."""

    def __init__(self, daemons: Sequence[Daemon], log: logging.Logger) -> None:
        self._daemons = daemons
        self._log = log
        self._server: HttpServer | None = None

    async def start(self) -> None:
        routes = HttpRoutes()
        routes.add("GET", "/healthz", self._show_liveness)
        routes.add("GET", "/ready", self._show_readiness)
        routes.add("GET", "/metrics", self._show_metrics)
        routes.add("GET", "/report", self._show_report)
        try:
            self._server = await server.listen(routes, f":{STATUS_PORT}", self._log)
        except OSError as error:
            raise StartError(f"unable to listen for probes on port {STATUS_PORT}: {error}") from error

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.cleanup()

    async def _show_liveness(self, request: Request) -> Response:
        return Response("alive\n")

    async def _show_readiness(self, request: Request) -> Response:
        """Answer the readiness probe.

        The links to other clusters do not count: an unready replica would serve no names, and block updates.
        """
        failures = dict.fromkeys(failure for daemon in self._daemons for failure in daemon.list_failures())
        return Response("".join(f"{line}\n" for line in failures or ["ready"]), 503 if failures else 200)

    async def _show_metrics(self, request: Request) -> Response:
        # Imported late: prometheus_client is slow to load.
        from weave_py.shared.runtime.exposition import render_families

        families = [family for daemon in self._daemons for family in daemon.metrics()]
        return Response(render_families(families), kind=server.METRICS_TYPE)

    async def _show_report(self, request: Request) -> Response:
        report = {key: section for daemon in self._daemons for key, section in daemon.report(Detail.FULL).items()}
        report["Findings"] = [build_finding_row(record.finding, record.since) for record in list_problems()]
        return Response(to_json(report, indent=True), kind=JSON)


class GatewayReplica:
    """One gateway pod. `daemon` has the components that both replicas run."""

    def __init__(self, context: ReplicaContext, supervisor: Supervisor, timing: LeaseTiming) -> None:
        self._context = context
        self._supervisor = supervisor
        self._network = PodNetwork(context.pod, context.log)
        self._port = SignalPort(context.pod)
        self.lease = LeaderLease(context, self._port, timing)
        values = os.environ.get(_VALUES)
        self.declaration = Declaration(context, parse_document(_VALUES, values)) if values else None
        self.daemon = Daemon(None, supervisor)
        self._daemons = [self.daemon]
        self.daemon.add(
            self._network,
            self._port,
            self.lease,
            NameServer(context.client, context.pod.addresses, DNS_PORT, context.log),
            supervisor,
            StatusListener(self._daemons, context.log),
        )

    def assemble_active(self, secret: Object) -> Daemon:
        """Return the active gateway's further components, unstarted. Raises ClusterError, StartError and HostError."""
        context = self._context
        tunnel = GatewayTunnel(read_roster(secret, time.time).settings, context.pod, context.log)
        probes = PathProbes(self._port, context.pod, self.lease.find_standby)
        members = Members(context, secret, tunnel.service, probes.is_delivering)
        members.subscribe(self._network.set_members)
        members.subscribe(probes.set_members)
        ourself, scheduler = tunnel.service.router.ourself, LoopScheduler(asyncio.get_running_loop())
        services = ServicesController(context.client, ourself, context.pod.ranges, scheduler, context.log)
        services.catalog.set_members(members.view)
        members.subscribe(services.catalog.set_members)
        probes.list_system_pods = services.list_system_pods
        members.diagnosis.find_cut_off = probes.find_cut_off
        members.count_exports = services.catalog.count_exports
        members.diagnosis.get_values_problem = lambda: self.declaration.problem if self.declaration else None
        publication = Publication(context, follows_image=self.declaration is None)
        daemon = Daemon(tunnel.service.router.open_channel, self._supervisor)
        # The components stop in reverse order, so the last gossip still finds the mesh.
        daemon.add(tunnel, publication, members, probes, services)
        self._daemons.append(daemon)
        return daemon


def run_gateway(arguments: Sequence[str]) -> int:
    """Run until SIGTERM. Returns only if the gateway cannot start, or after `create-secret`, the chart's hook."""
    purpose = "connect this cluster to others; the chart or 'kubectl weave cluster' deploys it"
    operands, values = parse_subcommand("gateway", "[create-secret]", purpose, [_DEBUG], arguments)
    if operands not in ([], ["create-secret"]):
        raise UsageError(f"unexpected argument {operands[-1]!r}")
    log = configure_logging("debug" if values[_DEBUG] else "info")
    if operands:
        asyncio.run(run_with_retries(create_secret, log))
        return 0
    name, node = os.environ.get("POD_NAME"), os.environ.get("NODE_NAME")
    if not name or not node:
        raise UsageError("POD_NAME and NODE_NAME are not set: deploy the gateway with 'kubectl weave cluster'")
    log.info("weave gateway %s in the pod %s", __version__, name)
    preload_packet_path()
    try:
        uvloop.run(_run_replica(name, node, _read_lease_timing(), log))
    except (ClusterError, HostError, KubeError, StartError) as error:
        log.critical("%s", error)
    return 1


def _read_lease_timing() -> LeaseTiming:
    """Raises UsageError."""
    seconds = []
    for field, default in LeaseTiming()._asdict().items():
        variable = f"WEAVE_LEASE_{field.upper()}"
        text = os.environ.get(variable) or str(default)
        if not text.isdecimal() or not 1 <= int(text) <= _MAX_LEASE_S:
            raise UsageError(f"{variable}: expected 1 to {_MAX_LEASE_S} seconds, got {text!r}")
        seconds.append(int(text))
    return LeaseTiming(*seconds)


async def _run_replica(name: str, node: str, timing: LeaseTiming, log: logging.Logger) -> NoReturn:
    pod = read_pod(name, node)
    require_forwarding(pod)
    supervisor, stopping = supervise_process(log)
    async with KubeClient(locate_api_server(), agent="weave-gateway") as client:
        context = ReplicaContext(client, NAMESPACE, log, pod)
        replica = GatewayReplica(context, supervisor, timing)
        async with replica.daemon.running():
            try:
                await run_until_first_ends(stopping.wait(), _take_over(replica, context))
            finally:
                await replica.lease.release()
    logging.shutdown()
    if stopping.is_set():
        # A normal exit would wait for name look-ups in threads.
        os._exit(1 if supervisor.fatal_failures else 0)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


async def _take_over(replica: GatewayReplica, context: ReplicaContext) -> None:
    """Wait for the Lease, and be the active gateway until it is lost or given up."""
    await replica.lease.acquire()
    await run_until_first_ends(replica.lease.hold(), _run_active(replica, context))
    if replica.declaration:
        await replica.declaration.store_identity()


async def _run_active(replica: GatewayReplica, context: ReplicaContext) -> None:
    read_secret = partial(context.client.get, SECRETS, OBJECT_NAME, context.namespace)
    secret = await retry_request(read_secret, f"read the Secret {OBJECT_NAME}", _SECRET_TIMEOUT_S, context.log)
    if (declaration := replica.declaration) and not has_settings(secret):
        await declaration.follow_values(until_stored=True)
        await declaration.store_identity()
        secret = await read_secret()
    daemon = replica.assemble_active(secret)
    async with daemon.running():
        lease, members = replica.lease, daemon.get_component(Members)
        isolation = lease.await_isolation(
            members.diagnosis.is_isolated, lambda: any(other.is_reachable for other in members.view.others)
        )
        successor = lease.await_successor(members.has_rival, daemon.get_component(GatewayTunnel).close_inbound_links)
        ends = [isolation, successor, members.secret_replaced.wait()]
        await run_until_first_ends(*ends, *([declaration.follow_values()] if declaration else []))
