"""Watches Docker's containers: registers their DNS names, and reports their starts, health and exits.

An event only signals that a container has changed; its current state is then read from the engine. The engine buffers
256 events, and drops those that a subscriber does not read in time. So the subscription comes first, its reader never
blocks, and each changed container has a task of its own. Each new connection begins with a full resync, because the
engine emits the events of its own start before its API responds.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from linux.netlink.links import is_name_in_use
from mesh.base.notices import Notices
from weave_py.hosts.docker.engine import (
    Engine,
    EngineError,
    EngineStoppedError,
    ObjectNotFoundError,
    ResponseTooLargeError,
)
from weave_py.hosts.docker.errors import AddressUnavailableError
from weave_py.hosts.docker.events import EngineEvent
from weave_py.hosts.docker.health import ContainerHealth
from weave_py.hosts.docker.names import (
    MAX_NAMES,
    ContainerRecord,
    derive_primary_name,
    derive_records,
    find_omitted_names,
)
from weave_py.hosts.docker.running import RunningContainers
from weave_py.hosts.docker.timing import TIMING
from weave_py.router.bridge.ports.docker_port import derive_port_name
from weave_py.router.containers.table import EndpointTable

# Each inspection takes a file descriptor.
_PARALLEL_INSPECTIONS = 32
_EVENTS = {
    "type": ["container", "network"],
    "event": [
        *("create", "start", "rename", "die", "destroy", "connect", "disconnect"),
        *("health_status", "kill", "pause", "unpause"),
    ],
}
# The job key of the resync. The jobs of containers have keys that begin with their IDs.
_RESYNC = "list"

_Job = Callable[[], Awaitable[None]]


class ContainerWatcher:
    """Watches one engine.

    The jobs in `connected` start with each connection to the engine, and are cancelled when it ends. `started` is
    called with the description of each running container, and returns its mesh addresses that the engine does not know.
    `networks_changed` is called when a network may have been created or removed.
    """

    def __init__(
        self,
        path: str,
        table: EndpointTable,
        log: logging.Logger,
        *,
        connected: Sequence[Callable[[Engine], Awaitable[None]]] = (),
        started: Callable[[Engine, Mapping[str, Any]], Awaitable[Sequence[str]]] | None = None,
        networks_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self.path = path
        self._names = table.leases.dns
        self._running = RunningContainers(table)
        self._health = ContainerHealth(self._names.set_ready if self._names else lambda ident, is_ready: None)
        self._log = log
        self._connected = connected
        self._started = started
        self._networks_changed = networks_changed
        self._jobs = _JobRunner(log)
        self._inspections = asyncio.Semaphore(_PARALLEL_INSPECTIONS)
        self._registered: dict[str, frozenset[ContainerRecord]] = {}
        self.engine: Engine | None = None

    async def run(self) -> None:
        """Watch the engine until cancelled, and reconnect with backoff."""
        failures, outage = 0, Notices(self._log, logging.INFO, "%s; containers' names are registered when it answers")
        while True:
            try:
                engine = Engine(self.path)
                await engine.connect()
                async with engine.keep_connections():
                    self.engine = engine
                    self._log.info("Watching Docker's containers at %s", self.path)
                    failures = 0
                    outage.replace()
                    await self._watch_events(engine)
            except EngineError as error:
                outage.replace(str(error))
            except Exception:
                self._log.exception("unexpected error while watching Docker's containers; trying again")
            finally:
                self.engine = None
            failures += 1
            await asyncio.sleep(TIMING.reconnect.delay(failures))

    def request_job(self, job: Callable[[Engine], Awaitable[None]]) -> None:
        """Run one of the jobs in `connected`, if the engine is connected."""
        if self.engine is not None:
            self._jobs.request(f"job {self._connected.index(job)}", partial(job, self.engine))

    async def _watch_events(self, engine: Engine) -> None:
        try:
            # The engine responds just before it subscribes us, so it is asked to replay the events from now on.
            async with engine.subscribe_to_events(_EVENTS, time.time()) as events:
                self._jobs.request(_RESYNC, partial(self._resync_containers, engine))
                for job in self._connected:
                    self.request_job(job)
                async for event in events:
                    self._handle_event(engine, event)
        finally:
            await self._jobs.cancel_all()
        raise EngineError("the Docker engine ended")

    async def _resync_containers(self, engine: Engine) -> None:
        running = await engine.list_running_containers()
        for ident in (*running, *self._registered, *self._running.list_ids(), *self._health.list_ids()):
            self._request_update(engine, ident)

    def _handle_event(self, engine: Engine, event: EngineEvent) -> None:
        ident = event.container
        if not event.kind:
            self._jobs.request(_RESYNC, partial(self._resync_containers, engine))
        if not ident:
            self._networks_changed()
        elif event.action in ("die", "destroy"):
            # These events state the result, since a stopping engine answers no inspection.
            self._jobs.cancel(ident)
            self._end_container(ident, is_removed=event.action == "destroy")
        elif event.action == "kill":
            self._health.note_signal(ident, event.signal)
        elif event.action != "create":
            self._request_update(engine, ident)

    def _end_container(self, ident: str, *, is_removed: bool) -> None:
        """Withdraw the names that came from the engine, and leave the rest to the table of endpoints."""
        registered = {record.hostname for record in self._registered.pop(ident, ())}
        self._delete_names(ident, registered.union(self._list_stored_names(ident)))
        self._running.note_exit(ident)
        self._health.note_exit(ident, is_removed=is_removed)
        clean_up = partial(self._running.clean_up, ident, is_removed=is_removed)
        self._jobs.request(f"{ident} {'destroy' if is_removed else 'die'}", clean_up)

    def _list_stored_names(self, ident: str) -> tuple[str, ...]:
        return record.runtime_names if (record := self._running.find(ident)) else ()

    def _delete_names(self, ident: str, hostnames: set[str], addresses: set[str] | None = None) -> None:
        if self._names is not None:
            for hostname, address in self._names.list_names(ident):
                if hostname in hostnames and (addresses is None or address in addresses):
                    self._names.delete(hostname=hostname, container=ident, address=address)

    def _request_update(self, engine: Engine, ident: str) -> None:
        self._jobs.request(ident, partial(self._update_container, engine, ident))

    async def _update_container(self, engine: Engine, ident: str) -> None:
        """Make a container's attachment, leases and names follow its state in the engine."""
        try:
            async with self._inspections:
                container = await engine.inspect_container(ident)
        except ObjectNotFoundError:
            container = {}
        state = container.get("State") or {}
        # The engine also calls a container running while its restart policy delays the next start.
        if not state.get("Running") or state.get("Restarting"):
            # Any other ID may be another runtime's, or belong to a container that has yet to start.
            if ident in self._registered or self._running.find(ident):
                self._end_container(ident, is_removed=not container)
            else:
                self._health.note_exit(ident, is_removed=not container)
            return
        self._health.note_running(ident, container)
        pid = int(state.get("Pid") or 0)
        await self._running.note_start(ident, pid)
        if ident not in self._registered:
            self._log_gateway_priority(ident, container)
        try:
            attached = () if self._started is None else await self._started(engine, container)
        except AddressUnavailableError:
            # Its names on the plugin's networks do not wait for that address.
            self._register_names(ident, container, ())
            raise
        self._register_names(ident, container, attached)
        await self._remove_previous_names(ident, pid)

    async def _remove_previous_names(self, ident: str, pid: int) -> None:
        """Remove the names that a container has lost by a rename while no router ran, and store its current ones."""
        if self._names is None:
            return
        records = self._registered.get(ident, frozenset())
        previous, current = set(self._list_stored_names(ident)), {record.hostname for record in records}
        self._delete_names(ident, previous - current, {record.address for record in records})
        if current != previous:
            await self._running.set_names(ident, pid, tuple(sorted(current)))

    def _register_names(self, ident: str, container: Mapping[str, Any], attached: Sequence[str]) -> None:
        if self._names is not None:
            domain = self._names.domain
            records = derive_records(container, domain, is_on_bridge, attached)
            if records != self._registered.get(ident):
                self._log_omitted_names(ident, domain, find_omitted_names(container, domain, is_on_bridge, attached))
            self._replace_records(ident, records, derive_primary_name(container, domain))

    def _log_omitted_names(self, ident: str, domain: str, omitted: Sequence[str]) -> None:
        """Log invalid names. The plugin cannot refuse them, because the engine does not pass names to it."""
        if omitted:
            self._log.warning(
                "Docker's container %.12s: other hosts cannot resolve %.300a: "
                "use at most %d valid DNS names, each without a dot or in %s",
                *(ident, ", ".join(omitted), MAX_NAMES, domain),
            )

    def _log_gateway_priority(self, ident: str, container: Mapping[str, Any]) -> None:
        """Log `--gw-priority`. The plugin cannot refuse it, because the engine does not pass it on."""
        for endpoint in ((container.get("NetworkSettings") or {}).get("Networks") or {}).values():
            if (endpoint.get("GwPriority") or 0) > 0 and is_on_bridge(str(endpoint.get("EndpointID"))):
                self._log.warning("Docker's container %.12s: --gw-priority has no effect without a gateway", ident)

    def _replace_records(self, ident: str, records: frozenset[ContainerRecord], primary: str) -> None:
        registered = self._registered.get(ident, frozenset())
        if self._names is None or not (records or registered):
            return
        if not registered:
            self._names.remove_superseded_names(ident, records)
        for name in sorted(registered - records):
            self._names.delete(hostname=name.hostname, container=ident, address=name.address)
        # All names are added again: the router removes names when their lease or container ends, which may be back.
        for name in sorted(records):
            self._names.add(name.hostname, ident, name.address, is_primary=name.hostname == primary)
        if records:
            self._registered[ident] = records
        else:
            del self._registered[ident]


class _JobRunner:
    """Runs jobs concurrently, one at a time for each key. A job that the engine or IPAM refuses is retried."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._requested: set[str] = set()

    def request(self, key: str, job: _Job) -> None:
        """Start a job. If it is running already, it runs once more afterwards."""
        self._requested.add(key)
        if key not in self._tasks:
            self._tasks[key] = asyncio.get_running_loop().create_task(self._run_job(key, job))

    def cancel(self, key: str) -> None:
        self._requested.discard(key)
        if (task := self._tasks.pop(key, None)) is not None:
            task.cancel()

    async def cancel_all(self) -> None:
        tasks = list(self._tasks.values())
        for key in list(self._tasks):
            self.cancel(key)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run_job(self, key: str, job: _Job) -> None:
        failures = 0
        while key in self._requested:
            self._requested.remove(key)
            try:
                await job()
            except ResponseTooLargeError as error:
                self._log.warning("Docker's container %.12s is ignored: %s; shorten its labels", key, error)
            except (EngineError, AddressUnavailableError) as error:
                failures += 1
                # A stopping engine still sends events, as in each shutdown of the host.
                if failures == 1 and not isinstance(error, EngineStoppedError):
                    self._log.warning("%s; trying again", error)
                await asyncio.sleep(TIMING.job_retry.delay(failures))
                self._requested.add(key)
            except Exception:
                self._log.exception("unexpected error while watching Docker (%.12s)", key)
        del self._tasks[key]


def is_on_bridge(endpoint: str) -> bool:
    """Whether the plugin created the endpoint with this ID."""
    return is_name_in_use(derive_port_name(endpoint))
