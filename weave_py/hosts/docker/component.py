"""Docker on this host: the network plugin's sockets, the network `weave`, and the watcher of Docker's containers.

The router does not need the engine, but the engine needs the plugin as soon as it starts its containers. So the sockets
listen before the rest of the router starts, and the engine's calls wait until then.
"""

import asyncio
import contextlib
import json
import logging
import os
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from linux.errors import HostError
from mesh.base.names import format_peer_name
from weave_py.hosts.docker.attacher import Attacher
from weave_py.hosts.docker.dns_internal import InternalNetworks
from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.hosts.docker.engine import Engine, EngineError, ObjectNotFoundError, ResponseTooLargeError
from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.interfaces import EngineState
from weave_py.hosts.docker.networks import NetworkReconciler, adopt_anonymous_leases
from weave_py.hosts.docker.options import NetworkOptions, parse_options
from weave_py.hosts.docker.plugin import DRIVERS, GLOBAL_DRIVER, MESH_DRIVER, NetworkDriver
from weave_py.hosts.docker.swarm import SOCKET as SWARM_SOCKET
from weave_py.hosts.docker.watcher import ContainerWatcher
from weave_py.router.bridge.ports.docker_port import DockerPort
from weave_py.router.containers.table import EndpointTable
from weave_py.router.daemon.core import PREPARE_COMPONENTS, ComponentFactory, Core
from weave_py.shared.config.settings import DockerSettings, Settings
from weave_py.shared.http.listeners import open_unix_listener
from weave_py.shared.http.messages import JSON, Request, Response
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.http.server import HttpConnection, HttpServer
from weave_py.shared.ipam.attempts import FROZEN
from weave_py.shared.ipam.inet6 import Families, FamilyConfig
from weave_py.shared.log import create_prefixed_logger
from weave_py.shared.runtime.component import Component, Detail
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store
from weave_py.shared.systemd import SOCKET_UNIT, UNIT, open_passed_sockets, would_start_service

if TYPE_CHECKING:
    from weave_py.hosts.docker.report_types import DockerNetworksReport
    from weave_py.shared.runtime.report_types import PluginReport, Report

_OPTIONS_KEY = "docker options "
_RESTARTING_POLICIES = ("always", "unless-stopped")


class Listeners(NamedTuple):
    """The plugin's sockets by path."""

    sockets: Mapping[str, socket.socket]
    passed: frozenset[str]  # the paths of those that systemd opened, and keeps open


def open_listeners(paths: Iterable[str]) -> Listeners:
    """Open the sockets for the engine and for Swarm, which only root can use. Raises OSError."""
    passed = open_passed_sockets()
    sockets = {path: passed.get(path) or _open_own_listener(path) for path in (*paths, SWARM_SOCKET)}
    return Listeners(sockets, frozenset(passed))


def _open_own_listener(path: str) -> socket.socket:
    # Testing whether systemd's socket is in use would start the service, with another configuration than ours.
    if would_start_service(path, SOCKET_UNIT, UNIT):
        raise OSError(f"{SOCKET_UNIT} listens on {path}: run 'systemctl start weave' instead, or 'weave stop' first")
    return open_unix_listener(path)


@PREPARE_COMPONENTS.register
def prepare_components(settings: Settings) -> ComponentFactory:
    """Open the plugin's sockets early, so that an engine that starts now waits and does not fail its containers."""
    assert settings.docker is not None, "otherwise the feature does not run"
    try:
        return partial(_create_components, settings.docker, open_listeners(settings.docker.sockets))
    except OSError as error:
        raise StartError(f"unable to listen for Docker's engine: {error}") from error


def _create_components(config: DockerSettings, listeners: Listeners, core: Core) -> Iterator[Component]:
    bridge, proc = core.settings.bridge, core.settings.proc_path
    if core.dns is not None:
        log = create_prefixed_logger(core.log, f"[nameserver {format_peer_name(core.router.ourself)}]")
        yield InternalNetworks(core.dns, core.host_model, bridge, proc, config.engine, log)
    plugin = DockerPlugin(
        config,
        listeners,
        core.request_policy,
        core.store,
        core.log,
        bridge=bridge,
        proc=proc,
        table=core.endpoints,
        family_config=core.settings.ip_families,
    )
    core.on_move_confirmed.append(plugin.start_failed_containers)
    yield plugin


class StoredNetworks:
    """The options of networks (`docker.interfaces.NetworkStore`): from the state file, or from the engine.

    The state file has all options as JSON.
    """

    def __init__(self, store: Store, host: DockerPlugin) -> None:
        self._store = store
        self._host = host

    async def load_options(self, network: str) -> NetworkOptions:
        stored = await asyncio.to_thread(self._read_state_file, network)
        if stored is not None:
            return stored
        # The network was created under Weave Net 2.8, so only the engine knows its options.
        engine_options = await self._host.fetch_network_options(network)
        if engine_options is None:
            return NetworkOptions()
        parsed, _ = parse_options(engine_options)
        options = NetworkOptions(parsed.multicast, parsed.hairpin)
        await self.store_options(network, options)
        return options

    async def store_options(self, network: str, options: NetworkOptions) -> None:
        await asyncio.to_thread(self._store.set_flag, _OPTIONS_KEY + network, json.dumps(options._asdict()))

    async def delete_options(self, network: str) -> None:
        await asyncio.to_thread(self._store.remove_flag, _OPTIONS_KEY + network)

    def _read_state_file(self, network: str) -> NetworkOptions | None:
        if (text := self._store.flag(_OPTIONS_KEY + network)) is not None:
            stored = json.loads(text)
            return NetworkOptions(**{name: stored[name] for name in NetworkOptions._fields if name in stored})
        return None


class DockerPlugin(Component):
    """Docker's network plugin."""

    name = "docker"

    def __init__(
        self,
        config: DockerSettings,
        listeners: Listeners,
        policy: RequestPolicy[HttpConnection],
        store: Store,
        log: logging.Logger,
        *,
        bridge: str,
        proc: str,
        table: EndpointTable,
        family_config: FamilyConfig,
    ) -> None:
        ipam = table.leases.ipam

        def families() -> Families:
            return Families() if ipam is None else family_config.resolve_families(ipam.universe, ipam.seeds)

        self._listeners = listeners
        self._log = log
        self._endpoints = KernelEndpoints(bridge, proc)
        networks = StoredNetworks(store, self)
        self._plugin = NetworkDriver(table, self._endpoints, networks, log, families, self._fetch_state, store)
        self._keeper = attacher = None
        if ipam is not None and self._plugin.ipam is not None:
            self._keeper = NetworkReconciler(
                str(ipam.default_subnet),
                self._plugin.ipam.reservations,
                networks,
                log,
                prefix=lambda: families().prefix,
                prefix_pending=family_config.automatic,
                report_foreign=table.set_addresses_of_other_drivers,
                ipalloc_range=str(ipam.universe),
                static=self._plugin.ipam.allocator.static,
            )
            if config.attach != "none":
                attach_all, static = config.attach == "all", self._plugin.ipam.allocator.static
                attacher = Attacher(
                    ipam, table, bridge, log, attach_all=attach_all, families=families, list_avoided=static.list_ranges
                )
        self._attacher = attacher
        with_ipam = (self._keeper.run, partial(adopt_anonymous_leases, ipam)) if self._keeper and ipam else ()
        self._watcher = ContainerWatcher(
            config.engine,
            table,
            log,
            connected=[self._handle_stopped_containers, self._remove_abandoned_ports, *with_ipam],
            started=self._handle_running_container,
            networks_changed=self._keeper.request_reconcile if self._keeper else lambda: None,
        )
        self._servers = [HttpServer(partial(self._answer_call, swarm=swarm), policy) for swarm in (False, True)]

    async def start(self) -> None:
        """Answer waiting and new calls on the plugin's sockets."""
        for path, listener in self._listeners.sockets.items():
            server = self._servers[path == SWARM_SOCKET]
            # A server of `create_unix_server` removes its socket at the end, even systemd's.
            server.add_listener(await asyncio.get_running_loop().create_server(server, sock=listener))
        self._log.info("Listening for Docker's engine on %s", ", ".join(self._listeners.sockets))

    async def run(self) -> None:
        if self._watcher.path:
            await self._watcher.run()

    async def stop(self) -> None:
        """Stop listening, and remove the sockets, so that an engine that starts now fails at once instead of waiting.

        With systemd the engine waits, because its connection starts the router.
        """
        for server in self._servers:
            await server.cleanup()
        await self._plugin.stop()
        for path in self._listeners.sockets.keys() - self._listeners.passed:
            with contextlib.suppress(OSError):
                os.unlink(path)

    def start_failed_containers(self) -> None:
        self._watcher.request_job(self._handle_stopped_containers)

    async def _answer_call(self, request: Request, connection: HttpConnection, *, swarm: bool) -> Response:
        try:
            status, document = await self._plugin.handle_call(request.path.removeprefix("/"), request.body, swarm=swarm)
        except Exception:
            # An unexpected error of one call must not end the server.
            self._log.exception("unexpected error while answering Docker's %s", request.path)
            status, document = 500, {"Err": "internal error; see the router's log"}
        return Response(json.dumps(document), status, JSON)

    async def _handle_running_container(self, engine: Engine, container: Mapping[str, Any]) -> Sequence[str]:
        if self._plugin.ipam is not None:
            await self._plugin.ipam.allocator.classify_addresses(container)
        return () if self._attacher is None else await self._attacher.attach_container(engine, container)

    async def _fetch_state(self) -> EngineState:
        assert self._keeper is not None, "only the IPAM driver asks"
        return await self._keeper.fetch_state(self._watcher.engine)

    async def fetch_network_options(self, network: str) -> Mapping[str, Any] | None:
        """Read a network's options from the engine; None while its API does not answer. Raises PluginError."""
        engine = self._watcher.engine
        if engine is None:
            return None
        try:
            return dict((await engine.inspect_network(network)).get("Options") or {})
        except EngineError as error:
            raise PluginError(str(error)) from error

    # --- after connecting to the engine ---

    async def _remove_abandoned_ports(self, engine: Engine) -> None:
        """Remove the interfaces of containers that ended while no router ran, or whose engine was killed."""
        try:
            ports = set(await asyncio.to_thread(self._endpoints.find_detached))
            while ports:
                await asyncio.sleep(TIMING.docker_port_grace)
                detached = await asyncio.to_thread(self._endpoints.find_detached)
                ports &= detached.keys()
                unknown = [port for port in ports if not await _has_endpoint(engine, detached[port])]
                for port in await asyncio.to_thread(self._endpoints.remove_abandoned, unknown):
                    self._log.info("Removed %s, whose Docker container has ended", port)
        except (HostError, OSError) as error:
            self._log.warning("unable to remove the interfaces of ended Docker containers: %s", error)

    async def _handle_stopped_containers(self, engine: Engine) -> None:
        """Learn their `--ip`, and then start those that the engine could not restart while the plugin was missing."""
        failed = {}
        for ident in await engine.list_stopped_containers():
            try:
                container = await engine.inspect_container(ident)
            except ObjectNotFoundError, ResponseTooLargeError:
                continue
            if self._plugin.ipam is not None:
                await self._plugin.ipam.allocator.record_static_addresses(container)
            if _has_missed_restart(container):
                failed[ident] = str(container.get("Name") or "").removeprefix("/")
        for ident, name in failed.items():
            self._log.info("Starting Docker's container %s, which failed without the network plugin", name)
            try:
                await engine.start_container(ident)
            except EngineError as problem:
                self._log.warning("unable to start Docker's container %s: %s", name, problem)

    def report(self, detail: Detail) -> Report:
        calls: dict[str, dict[str, int]] = {}
        for (call, outcome), count in sorted(self._plugin.calls.items()):
            calls.setdefault(call, {})[outcome] = count
        networks: DockerNetworksReport = self._keeper.report() if self._keeper and self._watcher.engine else {}
        plugin: PluginReport = {
            "DriverName": GLOBAL_DRIVER,
            "MeshDriverName": MESH_DRIVER,
            "EngineSocket": self._watcher.path,
            "EngineAnswers": self._watcher.engine is not None,
            "Calls": calls,
            **networks,
        }
        return {"Plugin": plugin}


def _has_missed_restart(container: Mapping[str, Any]) -> bool:
    """Whether a stopped container's restart policy would have it run, had the plugin been ready."""
    state = container.get("State") or {}
    policy = ((container.get("HostConfig") or {}).get("RestartPolicy") or {}).get("Name")
    # A job that has never run is left to its user, who has seen the error.
    restarts = policy in _RESTARTING_POLICIES or (policy == "on-failure" and state.get("Status") == "exited")
    error = str(state.get("Error") or "")
    return restarts and (FROZEN in error or any(f'"{name}"' in error or f"{name}.sock" in error for name in DRIVERS))


async def _has_endpoint(engine: Engine, port: DockerPort | None) -> bool:
    """Whether the engine lists the endpoint of a port. Raises EngineError."""
    if port is None:
        return False
    try:
        members = (await engine.inspect_network(port.network)).get("Containers") or {}
    except ObjectNotFoundError:
        return False
    return any(member.get("EndpointID") == port.endpoint for member in members.values())
