"""Follows Docker's containers: registers and removes their names, and frees addresses of ended containers.

An event only shows that a container changed; its current state is read from the engine. The engine keeps its last 256
events and drops those that a subscriber does not read in time. So the subscription comes first, its reader never waits,
and each changed container has a task of its own. After each new connection all containers are compared, because the
engine sends the events of its own start before its API answers.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from weave_py.docker.engine import Engine, EngineError, NotThereError, TooLargeError
from weave_py.docker.events import Event
from weave_py.docker.names import MOST_NAMES, Name, container_names, find_omitted_names
from weave_py.host.containers.docker_port import port_name

# Containers of an engine that has returned have no names until the next attempt.
_RETRY_S, _LONGEST_RETRY_S = 1.0, 4.0
# Each inspection takes a descriptor.
_PARALLEL_INSPECTIONS = 32
_EVENTS = {
    "type": ["container", "network"],
    "event": ["create", "start", "rename", "die", "destroy", "connect", "disconnect"],
}
# The key of the comparison among the jobs, whose other keys are identifiers of containers.
_COMPARISON = "list"

_Job = Callable[[], Awaitable[None]]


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
    """The part of address allocation that follows containers (`weave_py.ipam.service.Ipam`)."""

    def container_died(self, ident: str) -> None: ...
    def container_started(self, ident: str) -> None: ...
    def container_destroyed(self, ident: str) -> None: ...


class Follower:
    """Follows one engine. `names` and `leases` are None if the router has no such service.

    `connected`: jobs that run beside the follower for each engine that answers, and are cancelled when it ends.
    `started` is called for each running container with the engine's description, and returns addresses in the mesh that
    the engine does not know. `networks_changed` is called when a network may have been created or removed.
    """

    def __init__(
        self,
        path: str,
        names: Names | None,
        leases: Leases | None,
        log: logging.Logger,
        *,
        connected: Sequence[Callable[[Engine], Awaitable[None]]] = (),
        started: Callable[[Engine, Mapping[str, Any]], Awaitable[Sequence[str]]] | None = None,
        networks_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self.path = path
        self._names = names
        self._leases = leases
        self._log = log
        self._connected = connected
        self._started = started
        self._networks_changed = networks_changed
        self._jobs = _Jobs(log)
        self._inspections = asyncio.Semaphore(_PARALLEL_INSPECTIONS)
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
            except Exception:
                self._log.exception("unexpected error while following Docker's containers; trying again")
            finally:
                self.engine = None
            await asyncio.sleep(pause)
            pause = min(2 * pause, _LONGEST_RETRY_S)

    async def _follow(self, engine: Engine) -> None:
        try:
            # The engine answers just before it subscribes; the events in between are replayed.
            async with engine.events(_EVENTS, time.time()) as events:
                self._jobs.request(_COMPARISON, partial(self._compare, engine))
                for number, job in enumerate(self._connected):
                    self._jobs.request(f"job {number}", partial(job, engine))
                async for event in events:
                    self._handle_event(engine, event)
        finally:
            await self._jobs.cancel_all()
        raise EngineError("the Docker engine ended")

    async def _compare(self, engine: Engine) -> None:
        for ident in (*await engine.containers(), *self._registered):
            self._request_update(engine, ident)

    def _handle_event(self, engine: Engine, event: Event) -> None:
        ident = event.container
        if not event.kind:
            self._jobs.request(_COMPARISON, partial(self._compare, engine))
        if not ident:
            self._networks_changed()
        elif event.action in ("die", "destroy"):
            self._jobs.cancel(ident)
            self._forget(ident)
            if self._leases is not None:
                (self._leases.container_died if event.action == "die" else self._leases.container_destroyed)(ident)
        elif event.action != "create":
            if event.action == "start" and self._leases is not None:
                self._leases.container_started(ident)
            self._request_update(engine, ident)

    def _request_update(self, engine: Engine, ident: str) -> None:
        self._jobs.request(ident, partial(self._update_container, engine, ident))

    async def _update_container(self, engine: Engine, ident: str) -> None:
        """Attach a container if it is marked, and register its current names."""
        try:
            async with self._inspections:
                container = await engine.container(ident)
        except NotThereError:
            container = {}
        if not (container.get("State") or {}).get("Running"):
            self._forget(ident)
            return
        if ident not in self._registered:
            self._log_gateway_priority(ident, container)
        attached = () if self._started is None else await self._started(engine, container)
        if self._names is not None:
            domain = self._names.domain
            wanted = container_names(container, domain, is_on_bridge, attached)
            if wanted != self._registered.get(ident):
                self._log_omitted_names(ident, domain, find_omitted_names(container, domain, is_on_bridge, attached))
            self._replace(ident, wanted)

    def _log_omitted_names(self, ident: str, domain: str, omitted: Sequence[str]) -> None:
        """The engine does not pass names to the plugin, which therefore cannot refuse them."""
        if omitted:
            self._log.warning(
                "Docker's container %.12s: other hosts cannot resolve %.300a: "
                "use at most %d valid DNS names, each without a dot or in %s",
                *(ident, ", ".join(omitted), MOST_NAMES, domain),
            )

    def _log_gateway_priority(self, ident: str, container: Mapping[str, Any]) -> None:
        """The engine does not pass this option to the plugin, which therefore cannot refuse it."""
        for endpoint in ((container.get("NetworkSettings") or {}).get("Networks") or {}).values():
            if (endpoint.get("GwPriority") or 0) > 0 and is_on_bridge(str(endpoint.get("EndpointID"))):
                self._log.warning("Docker's container %.12s: --gw-priority has no effect without a gateway", ident)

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


class _Jobs:
    """Runs jobs side by side, one at a time for each key. A job that the engine fails is retried."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._requested: set[str] = set()

    def request(self, key: str, job: _Job) -> None:
        """Start a job; one that is running already runs once more afterwards."""
        self._requested.add(key)
        if key not in self._tasks:
            self._tasks[key] = asyncio.get_running_loop().create_task(self._run(key, job))

    def cancel(self, key: str) -> None:
        self._requested.discard(key)
        if (task := self._tasks.pop(key, None)) is not None:
            task.cancel()

    async def cancel_all(self) -> None:
        tasks = list(self._tasks.values())
        for key in list(self._tasks):
            self.cancel(key)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, key: str, job: _Job) -> None:
        logged = False
        while key in self._requested:
            self._requested.remove(key)
            try:
                await job()
            except TooLargeError as error:
                self._log.warning("Docker's container %.12s is ignored: %s; shorten its labels", key, error)
            except EngineError as error:
                if not logged:
                    self._log.warning("%s; trying again", error)
                await asyncio.sleep(_LONGEST_RETRY_S if logged else _RETRY_S)
                logged = True
                self._requested.add(key)
            except Exception:
                self._log.exception("unexpected error while following Docker (%.12s)", key)
        del self._tasks[key]


def _sorted(names: Iterable[Name]) -> list[Name]:
    """Sorted, so that the order is the same in every run."""
    return sorted(names)


def is_on_bridge(endpoint: str) -> bool:
    """Whether the plugin made the endpoint with this identifier."""
    try:
        return bool(socket.if_nametoindex(port_name(endpoint)))
    except (OSError, ValueError):
        return False
