"""Follows Docker's containers: registers and removes their names, and frees addresses of ended containers.

Events only tell that a container changed; its current state is read from the engine. After each new connection all
containers are compared, because the engine sends the events of its own start before its API answers.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

from host.docker_port import port_name
from host.rtnetlink import Rtnetlink
from moby.engine import Engine, EngineError, NotThereError
from moby.names import Name, container_names

# Containers of an engine that has returned have no names until the next attempt.
_RETRY_S, _LONGEST_RETRY_S = 1.0, 4.0
_EVENTS = {
    "type": ["container", "network"],
    "event": ["start", "rename", "die", "destroy", "connect", "disconnect"],
}


class Names(Protocol):
    """The name service (`dns.service.NameService`)."""

    @property
    def domain(self) -> str: ...
    def add(self, hostname: str, container: str, address: str) -> bool: ...
    def delete(
        self, *, hostname: str | None = None, container: str | None = None, address: str | None = None
    ) -> int: ...
    def supersede(self, container: str, names: Collection[tuple[str, str]]) -> int: ...


class Leases(Protocol):
    """The part of address allocation that follows containers (`ipam.service.Ipam`)."""

    def container_died(self, ident: str) -> None: ...
    def container_started(self, ident: str) -> None: ...
    def container_destroyed(self, ident: str) -> None: ...


class Follower:
    """Follows one engine. `names` and `leases` are None if the router has no such service.

    `connected` is called with each engine that answers. `started` is called for each running container with the
    engine's description, and returns addresses in the mesh that the engine does not know.
    """

    def __init__(
        self,
        path: str,
        names: Names | None,
        leases: Leases | None,
        log: logging.Logger,
        *,
        connected: Callable[[Engine], Awaitable[None]] | None = None,
        started: Callable[[Mapping[str, Any]], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        self.path = path
        self._names = names
        self._leases = leases
        self._log = log
        self._connected = connected
        self._started = started
        self._registered: dict[str, frozenset[Name]] = {}
        self.engine: Engine | None = None

    async def run(self) -> None:
        """Runs until cancelled, and reconnects whenever the engine returns."""
        pause = _RETRY_S
        said = False
        while True:
            try:
                engine = Engine(self.path)
                await engine.connect()
                self.engine = engine
                self._log.info("Following Docker's containers at %s", self.path)
                pause, said = _RETRY_S, False
                await self._follow(engine)
            except EngineError as error:
                if not said:
                    self._log.info("%s; containers' names are registered when it answers", error)
                said = True
            finally:
                self.engine = None
            await asyncio.sleep(pause)
            pause = min(2 * pause, _LONGEST_RETRY_S)

    async def _follow(self, engine: Engine) -> None:
        if self._connected is not None:
            await self._connected(engine)
        # Events during the comparison are read afterwards: the engine keeps its latest events.
        begun = time.time()
        await self._compare(engine)
        async for event in engine.events(_EVENTS, begun):
            await self._happened(engine, event)
        raise EngineError("the Docker engine ended")

    async def _compare(self, engine: Engine) -> None:
        running = await engine.containers()
        for ident in set(self._registered) - set(running):
            self._forget(ident)
        for ident in running:
            await self._look(engine, ident)

    async def _happened(self, engine: Engine, event: Mapping[str, Any]) -> None:
        actor = event.get("Actor") or {}
        action = event.get("Action")
        if event.get("Type") == "network":
            await self._look(engine, str((actor.get("Attributes") or {}).get("container") or ""))
            return
        ident = str(actor.get("ID") or "")
        if action in ("die", "destroy"):
            self._forget(ident)
            if self._leases is not None:
                (self._leases.container_died if action == "die" else self._leases.container_destroyed)(ident)
            return
        if action == "start" and self._leases is not None:
            self._leases.container_started(ident)
        await self._look(engine, ident)

    async def _look(self, engine: Engine, ident: str) -> None:
        """Register the current names of a container."""
        if not ident:
            return
        try:
            container = await engine.container(ident)
        except NotThereError:
            self._forget(ident)
            return
        if not (container.get("State") or {}).get("Running"):
            return
        attached = () if self._started is None else await self._started(container)
        if self._names is not None:
            links = await asyncio.to_thread(_links)
            names = container_names(container, self._names.domain, lambda name: port_name(name) in links, attached)
            self._replace(ident, names)

    def _forget(self, ident: str) -> None:
        self._replace(ident, frozenset())

    def _replace(self, ident: str, wanted: frozenset[Name]) -> None:
        had = self._registered.get(ident, frozenset())
        if self._names is None or not (wanted or had):
            return
        if not had:
            self._names.supersede(ident, wanted)
        for name in _sorted(had - wanted):
            self._names.delete(hostname=name.hostname, container=ident, address=name.address)
        # The router removes names with their lease or container, which may have returned since.
        for name in _sorted(wanted):
            self._names.add(name.hostname, ident, name.address)
        if wanted:
            self._registered[ident] = wanted
        else:
            del self._registered[ident]


def _sorted(names: Iterable[Name]) -> list[Name]:
    """Sorted, so that the order is the same in every run."""
    return sorted(names)


def _links() -> frozenset[str]:
    """Names of this host's interfaces, including the ports of the plugin's endpoints."""
    with Rtnetlink() as host:
        return frozenset(link.name for link in host.links())
