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
from ipam.inet6 import Families
from ipam.service import Ipam
from moby.attacher import Attacher
from moby.endpoint import KernelEndpoints
from moby.engine import Engine, EngineError, NotThereError
from moby.errors import PluginError
from moby.follower import Follower
from moby.options import MULTICAST, parse_options
from moby.plugin import DRIVERS, GLOBAL_DRIVER, MESH_DRIVER, Plugin
from moby.swarm import SOCKET as SWARM_SOCKET
from weave_py.api.gate import Gate
from weave_py.api.http import JSON, Request, Response
from weave_py.api.http_server import Connection, HttpServer
from weave_py.api.listeners import unix_listener
from weave_py.settings import Settings
from weave_py.store.store import Store
from weave_py.systemd import passed_sockets

_NETWORK = "weave"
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
    """The options of networks (`moby.interfaces.Networks`): from the state file, or from the engine."""

    def __init__(self, store: Store, host: "DockerHost") -> None:
        self._store = store
        self._host = host

    async def has_multicast(self, network: str) -> bool:
        known = await asyncio.to_thread(self._store.docker_network, network)
        if known is not None:
            return known
        # A network made under Weave Net 2.8: only the engine knows its options.
        found = parse_options(await self._host.options_of(network))
        await self.remember(network, multicast=found.multicast, hairpin=found.hairpin)
        return found.multicast

    async def has_hairpin(self, network: str) -> bool:
        return await asyncio.to_thread(self._store.docker_hairpin, network)

    async def remember(self, network: str, *, multicast: bool, hairpin: bool) -> None:
        await asyncio.to_thread(self._store.set_docker_network, network, multicast, hairpin)

    async def forget(self, network: str) -> None:
        await asyncio.to_thread(self._store.remove_docker_network, network)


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
        self._ipam = ipam
        self._families = families
        self._log = log
        endpoints = KernelEndpoints(settings.bridge, settings.proc_path)
        self._plugin = Plugin(ipam, endpoints, Networks(store, self), log, families=families)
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
            connected=self._connected,
            started=None if attacher is None else attacher.started,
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
            server.add(await loop.create_unix_server(server, sock=listener))
        if self._follower.path:
            self._following = loop.create_task(self._follower.run())

    async def stop(self) -> None:
        """Stop listening, and remove the sockets, so that an engine that starts now fails at once instead of waiting.

        With systemd the engine waits, because its connection starts the router.
        """
        if self._following is not None:
            self._following.cancel()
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

    async def options_of(self, network: str) -> Mapping[str, Any]:
        """The options of a network, read from the engine. Raises PluginError."""
        engine = self._follower.engine
        if engine is None:
            return {}
        try:
            return dict((await engine.network(network)).get("Options") or {})
        except EngineError as error:
            raise PluginError(str(error)) from error

    # --- after the engine answered ---

    async def _connected(self, engine: Engine) -> None:
        await self._make_network(engine)
        await self._start_failed(engine)

    async def _make_network(self, engine: Engine) -> None:
        """Create the network `weave`, with a subnet as Weave Net does, since `--ip` is refused without one."""
        if self._ipam is None:
            return
        try:
            await engine.network(_NETWORK)
        except NotThereError:
            subnet, prefix = str(self._ipam.default_subnet), self._families().prefix
            subnets = [{"Subnet": subnet}, *([] if prefix is None else [{"Subnet": str(prefix)}])]
            await engine.create_network(
                {
                    "Name": _NETWORK,
                    "Driver": MESH_DRIVER,
                    "EnableIPv6": prefix is not None,
                    "IPAM": {"Driver": MESH_DRIVER, "Config": subnets},
                    "Options": {MULTICAST: "true"},
                    "CheckDuplicate": True,
                }
            )
            self._log.info("Made Docker's network %s: %s", _NETWORK, subnet)

    async def _start_failed(self, engine: Engine) -> None:
        """Start the containers that the engine could not restart while the plugin was missing."""
        for container in await engine.stopped():
            policy = ((container.get("HostConfig") or {}).get("RestartPolicy") or {}).get("Name")
            error = str((container.get("State") or {}).get("Error") or "")
            if policy in _RESTARTING and any(f'"{name}"' in error or f"{name}.sock" in error for name in DRIVERS):
                name = str(container.get("Name") or "").removeprefix("/")
                self._log.info("Starting Docker's container %s, which failed without the network plugin", name)
                try:
                    await engine.start(str(container["Id"]))
                except EngineError as problem:
                    self._log.warning("unable to start Docker's container %s: %s", name, problem)

    def report(self) -> dict[str, Any]:
        """The report's object `Plugin`: the drivers' names, and the number of calls."""
        calls: dict[str, dict[str, int]] = {}
        for (call, outcome), count in sorted(self._plugin.calls.items()):
            calls.setdefault(call, {})[outcome] = count
        return {
            "DriverName": GLOBAL_DRIVER,
            "MeshDriverName": MESH_DRIVER,
            "EngineSocket": self._follower.path,
            "EngineAnswers": self._follower.engine is not None,
            "Calls": calls,
        }
