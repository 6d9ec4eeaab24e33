"""Docker on this host: the network plugin's sockets, the network `weave`, and the follower of Docker's containers.

The router does not need the engine, but the engine needs the plugin as soon as it starts its containers. So the sockets
listen before the rest of the router starts, and the engine's calls wait until then.
"""

import asyncio
import contextlib
import json
import logging
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from dns.service import NameService
from linux.errors import HostError
from weave_py.config.settings import Settings
from weave_py.docker.attacher import Attacher
from weave_py.docker.endpoint import KernelEndpoints
from weave_py.docker.engine import Engine, EngineError, NotThereError, TooLargeError
from weave_py.docker.errors import PluginError
from weave_py.docker.networks import NetworkKeeper
from weave_py.docker.options import NetworkOptions, parse_options
from weave_py.docker.plugin import DRIVERS, GLOBAL_DRIVER, MESH_DRIVER, Plugin
from weave_py.docker.swarm import SOCKET as SWARM_SOCKET
from weave_py.docker.watcher import Follower
from weave_py.http.listeners import unix_listener
from weave_py.http.messages import JSON, Request, Response
from weave_py.http.request_policy import Gate
from weave_py.http.server import Connection, HttpServer
from weave_py.ipam.inet6 import Families
from weave_py.ipam.service import Ipam
from weave_py.store.store import Store
from weave_py.systemd import passed_sockets

_OPTIONS = "docker options "
# The previous router may have created a pair that the engine is about to move into its container.
_ABANDONED_AFTER_S = 5.0
_RESTARTING = ("always", "unless-stopped")


@dataclass(frozen=True, slots=True)
class Listeners:
    """The plugin's sockets by path. `passed`: paths of sockets that systemd opened, and keeps open."""

    sockets: Mapping[str, socket.socket] = field(default_factory=dict)
    passed: frozenset[str] = frozenset()


def listen(paths: Iterable[str]) -> Listeners:
    """Open the sockets for the engine and for Swarm, which only root can use. Raises OSError."""
    passed = passed_sockets()
    sockets = {path: passed.get(path) or unix_listener(path) for path in (*paths, SWARM_SOCKET)}
    return Listeners(sockets, frozenset(passed))


class Networks:
    """The options of networks (`weave_py.docker.interfaces.Networks`): from the state file, or from the engine.

    The state file has all options as JSON. Earlier releases read and wrote only those for multicast and hairpin mode.
    """

    def __init__(self, store: Store, host: "DockerHost") -> None:
        self._store = store
        self._host = host

    async def options(self, network: str) -> NetworkOptions:
        known = await asyncio.to_thread(self._load, network)
        if known is not None:
            return known
        # A network made under Weave Net 2.8: only the engine knows its options.
        given = await self._host.options_of(network)
        if given is None:
            return NetworkOptions()
        found, _ = parse_options(given)
        options = NetworkOptions(found.multicast, found.hairpin)
        await self.remember(network, options)
        return options

    async def remember(self, network: str, options: NetworkOptions) -> None:
        await asyncio.to_thread(self._store.set_docker_network, network, options.multicast, options.hairpin)
        await asyncio.to_thread(self._store.set_flag, _OPTIONS + network, json.dumps(options._asdict()))

    async def forget(self, network: str) -> None:
        await asyncio.to_thread(self._store.remove_flag, _OPTIONS + network)
        await asyncio.to_thread(self._store.remove_docker_network, network)

    def _load(self, network: str) -> NetworkOptions | None:
        if (text := self._store.flag(_OPTIONS + network)) is not None:
            stored = json.loads(text)
            return NetworkOptions(**{name: stored[name] for name in NetworkOptions._fields if name in stored})
        multicast = self._store.docker_network(network)
        return None if multicast is None else NetworkOptions(multicast, self._store.docker_hairpin(network))


class DockerHost:
    """Docker on this host. `names` and `ipam` are None if the router has no such service."""

    def __init__(
        self,
        settings: Settings,
        store: Store,
        ipam: Ipam | None,
        names: NameService | None,
        log: logging.Logger,
        families: Callable[[], Families] = Families,
    ) -> None:
        docker = settings.docker
        assert docker is not None, "made only for Docker"
        self._log = log
        self._endpoints = KernelEndpoints(settings.bridge, settings.proc_path)
        networks = Networks(store, self)
        self._plugin = Plugin(ipam, self._endpoints, networks, log, families=families)
        self._keeper = None
        if ipam is not None and self._plugin.ipam is not None:
            self._keeper = NetworkKeeper(
                str(ipam.default_subnet),
                self._plugin.ipam.reservations,
                networks,
                log,
                prefix=lambda: families().prefix,
                prefix_pending=settings.ip_families.automatic,
            )
        attacher = None
        if ipam is not None and docker.attach != "none":
            attacher = Attacher(
                ipam,
                settings.bridge,
                log,
                attach_all=docker.attach == "all",
                families=lambda: settings.ip_families.over(ipam.universe, ipam.seeds),
            )
        self._follower = Follower(
            docker.engine,
            names,
            ipam,
            log,
            connected=[self._start_failed, self._remove_abandoned, *([self._keeper.run] if self._keeper else [])],
            started=None if attacher is None else attacher.started,
            networks_changed=self._keeper.notify if self._keeper else lambda: None,
        )
        self._servers: tuple[HttpServer, ...] = ()
        self._following: asyncio.Task[None] | None = None
        self._listeners = Listeners()

    async def start(self, listeners: Listeners, gate: Gate[Connection]) -> None:
        """Answer waiting and new calls on the plugin's sockets, and follow the engine."""
        loop = asyncio.get_running_loop()
        self._listeners = listeners
        self._servers = (HttpServer(self._answer, gate), HttpServer(partial(self._answer, swarm=True), gate))
        for path, listener in listeners.sockets.items():
            server = self._servers[path == SWARM_SOCKET]
            # From Python 3.13 on, a server of `create_unix_server` removes its socket at the end, even systemd's.
            server.add(await loop.create_server(server, sock=listener))
        if self._follower.path:
            self._following = loop.create_task(self._follower.run())

    async def stop(self) -> None:
        """Stop listening, and remove the sockets, so that an engine that starts now fails at once instead of waiting.

        With systemd the engine waits, because its connection starts the router.
        """
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        for server in self._servers:
            await server.cleanup()
        await self._plugin.stop()
        for path in self._listeners.sockets.keys() - self._listeners.passed:
            with contextlib.suppress(OSError):
                os.unlink(path)

    async def _answer(self, request: Request, connection: Connection, *, swarm: bool = False) -> Response:
        try:
            status, document = await self._plugin.answer(request.path.removeprefix("/"), request.body, swarm=swarm)
        except Exception:
            # The outermost level of a call: an unexpected error must not end the server.
            self._log.exception("unexpected error while answering Docker's %s", request.path)
            status, document = 500, {"Err": "internal error; see the router's log"}
        return Response(json.dumps(document), status, JSON)

    async def options_of(self, network: str) -> Mapping[str, Any] | None:
        """The options of a network, read from the engine; None while its API does not answer. Raises PluginError."""
        engine = self._follower.engine
        if engine is None:
            return None
        try:
            return dict((await engine.network(network)).get("Options") or {})
        except EngineError as error:
            raise PluginError(str(error)) from error

    # --- after the engine answered ---

    async def _remove_abandoned(self, engine: Engine) -> None:
        """Remove the interfaces of containers that ended while no router ran, or whose engine was killed."""
        try:
            ports = set(await asyncio.to_thread(self._endpoints.find_detached))
            while ports:
                await asyncio.sleep(_ABANDONED_AFTER_S)
                for port in await asyncio.to_thread(self._endpoints.remove_abandoned, ports):
                    self._log.info("Removed %s, whose Docker container has ended", port)
                ports &= set(await asyncio.to_thread(self._endpoints.find_detached))
        except (HostError, OSError) as error:
            self._log.warning("unable to remove the interfaces of Docker's former containers: %s", error)

    async def _start_failed(self, engine: Engine) -> None:
        """Start the containers that the engine could not restart while the plugin was missing."""
        for ident in await engine.stopped():
            try:
                container = await engine.container(ident)
            except (NotThereError, TooLargeError):
                continue
            policy = ((container.get("HostConfig") or {}).get("RestartPolicy") or {}).get("Name")
            error = str((container.get("State") or {}).get("Error") or "")
            if policy in _RESTARTING and any(f'"{name}"' in error or f"{name}.sock" in error for name in DRIVERS):
                name = str(container.get("Name") or "").removeprefix("/")
                self._log.info("Starting Docker's container %s, which failed without the network plugin", name)
                try:
                    await engine.start(ident)
                except EngineError as problem:
                    self._log.warning("unable to start Docker's container %s: %s", name, problem)

    def report(self) -> dict[str, Any]:
        """The report's object `Plugin`: the drivers' names, the number of calls, and problems of networks."""
        calls: dict[str, dict[str, int]] = {}
        for (call, outcome), count in sorted(self._plugin.calls.items()):
            calls.setdefault(call, {})[outcome] = count
        return {
            "DriverName": GLOBAL_DRIVER,
            "MeshDriverName": MESH_DRIVER,
            "EngineSocket": self._follower.path,
            "EngineAnswers": self._follower.engine is not None,
            "Calls": calls,
            **(self._keeper.report() if self._keeper and self._follower.engine else {}),
        }
