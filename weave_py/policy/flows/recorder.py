"""Records this node's flows: reads the kernel at intervals, and keeps the history in a file.

Nothing here affects a verdict. A fault is therefore a warning in the status, and never stops weave-npc. Extra readings
and conntrack dumps pause in proportion to their CPU time, so that a busy node gets fewer instead of a higher load.
"""

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from linux.nft.wire import NftError
from weave_py.policy import problems
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.flow_counters import DENIED
from weave_py.policy.controller import Controller
from weave_py.policy.flows import storage
from weave_py.policy.flows.attribution import FlowAttribution
from weave_py.policy.flows.counters import ConnectionAges, CounterReader, Sighting, list_tracked_flows
from weave_py.policy.flows.evaluation import PolicySet
from weave_py.policy.flows.history import Coverage, FlowHistory
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.kernel import bridge
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.slices import iterate_in_slices
from weave_py.shared.runtime.problems import Problem

# These pace the readings and conntrack dumps for queries. A query waits for its reading, up to the maximum.
_QUERY_PAUSE_FACTOR = 10.0
_MAX_QUERY_WAIT_S = 1.0
# These pace the periodic conntrack dumps, whose cost grows with the number of connections.
_DUMP_PAUSE_FACTOR = 1000.0
_MAX_DUMP_INTERVAL_S = 3600.0


class _Pace:
    """When a task last ended, and the CPU seconds that it took."""

    def __init__(self) -> None:
        self._ended = -math.inf
        self._cost = 0.0

    def record_run(self, cpu_started: float) -> None:
        self._ended, self._cost = time.monotonic(), time.process_time() - cpu_started

    def remaining_pause(self, factor: float, longest: float) -> float:
        return max(0.0, self._ended + min(factor * self._cost, longest) - time.monotonic())


class FlowRecorder:
    """Records the flows of the controller's node. The history is kept in the file at `path`.

    `measure_lag` returns the seconds by which the watch of pods may be behind.
    """

    def __init__(
        self,
        controller: Controller,
        options: Options,
        path: Path,
        find_names: Callable[[Iterable[bytes]], Awaitable[dict[bytes, tuple[str, ...]]]],
        log: logging.Logger,
        measure_lag: Callable[[], float],
    ) -> None:
        self._controller = controller
        self._measure_lag = measure_lag
        self._path = path
        self._log = log
        self._not_stored = Problem(problems.FLOWS_NOT_STORED, log)
        self._missing = Problem(problems.FLOWS_MISSING, log)
        self._may_save = True
        self.history, self._reader = self._load_history()
        policies = PolicySet(controller.model, options)
        self._find_names = find_names
        # The DNS names of the destinations in the present reading.
        self._names: dict[bytes, tuple[str, ...]] = {}
        self._attribution = FlowAttribution(controller.node, policies, self.history, lambda to: self._names.get(to, ()))
        self._waiting: list[Sighting] = []
        self._ages = ConnectionAges()
        self._reading, self._dump = _Pace(), _Pace()
        self._lock = asyncio.Lock()
        self._pod_ended = asyncio.Event()
        controller.before_commit.append(self._on_model_changed)
        controller.before_table_replaced = self._read_old_table

    def describe_state(self) -> dict[str, object]:
        """The section `flows` of the status."""
        return {"records": len(self.history.records), "since": self.history.coverage.since, "file": str(self._path)}

    def _load_history(self) -> tuple[FlowHistory, CounterReader]:
        loaded = None
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(parents=True, exist_ok=True)
        try:
            loaded = storage.load_history(self._path)
        except storage.UnreadableHistoryError as error:
            self._not_stored.set(error=f"{error}; a new history begins")
        except OSError as error:
            # The file may be intact, and must not be replaced by a shorter history.
            self._may_save = False
            self._not_stored.set(error=f"{error}; flows are kept in memory only")
        if not os.access(self._path.parent, os.W_OK):
            self._not_stored.set(error=f"{self._path.parent} is no writable directory: flows are not saved")
        history, baselines = loaded or (FlowHistory(Coverage(time.time())), {})
        return history, CounterReader(baselines)

    def _on_model_changed(self, dirty: DirtyKeys) -> None:
        if self._attribution.owners.update(dirty.pods, time.time(), self._measure_lag()):
            self._pod_ended.set()

    def _read_old_table(self) -> None:
        with contextlib.suppress(NftError, OSError):
            self._reader.read(is_last=True)

    async def run(self) -> None:
        """Read and save at intervals until cancelled."""
        next_save = time.monotonic() + TIMING.save_interval
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMING.read_interval):
                    await self._pod_ended.wait()
                    pause = self._reading.remaining_pause(TIMING.pod_end_pause_factor, TIMING.read_interval)
                    await asyncio.sleep(max(pause, TIMING.pod_end_pause))
            self._pod_ended.clear()
            await self._update_history(_DUMP_PAUSE_FACTOR)
            if time.monotonic() >= next_save:
                next_save = time.monotonic() + TIMING.save_interval
                await self._save_history()

    async def refresh(self) -> None:
        """Bring the history up to date for a query."""
        await asyncio.sleep(self._reading.remaining_pause(_QUERY_PAUSE_FACTOR, _MAX_QUERY_WAIT_S))
        await self._update_history(_QUERY_PAUSE_FACTOR)

    async def stop(self) -> None:
        """Read once more and save. A process that has not listed the cluster has nothing new, and leaves the file."""
        if self._controller.synced:
            # No later reading would take the sightings that wait for their pod.
            await self._update_history(_DUMP_PAUSE_FACTOR, may_wait=False)
            await self._save_history()

    async def _update_history(self, dump_pause_factor: float, *, may_wait: bool = True) -> None:
        if not self._controller.synced:
            return
        async with self._lock:
            try:
                self._attribution.bridge_addresses = await asyncio.to_thread(
                    bridge.list_bridge_addresses, self._controller.options.bridge
                )
                # The dump comes first, so that each of its connections that the counters can see has been counted.
                is_dump_due = not self._dump.remaining_pause(dump_pause_factor, _MAX_DUMP_INTERVAL_S)
                tracked = await self._dump_connections() if is_dump_due else []
                await self._read_counters(tracked, may_wait=may_wait)
            except (NftError, OSError) as error:
                self._missing.set(error=error)
            except Exception:
                self._log.exception("unexpected error while recording flows")
                self.history.coverage.record_loss(time.time(), denied=False)
            else:
                self._missing.clear()

    async def _dump_connections(self) -> list[Sighting]:
        """Find what the counters miss: connections that are older than the sets, and multicast."""
        cpu_started = time.process_time()
        self._ages.begin_dump(self._attribution.bridge_addresses, time.monotonic())
        addresses = self._attribution.owners.list_local_addresses() | self._controller.model.own_addresses
        tracked = await asyncio.to_thread(list_tracked_flows, addresses, self._ages)
        self._dump.record_run(cpu_started)
        return tracked

    async def _read_counters(self, tracked: list[Sighting], *, may_wait: bool) -> None:
        cpu_started, attribution = time.process_time(), self._attribution
        attribution.node_addresses = await asyncio.to_thread(bridge.list_node_addresses)
        await asyncio.to_thread(self._reader.read)
        sightings, overflowed = self._reader.take_sightings()
        now, lag = time.time(), self._measure_lag()
        for verdict in overflowed:
            self.history.coverage.record_loss(now, denied=verdict == DENIED)
        sightings += self._waiting
        counted = {sighting[:4] for sighting in sightings} if tracked else ()
        sightings += (sighting for sighting in tracked if sighting.open_for or sighting[:4] not in counted)
        # Repeated and earlier flows are taken first, so that they get records of their own before a scan's flows.
        sightings.sort(key=lambda sighting: (sighting.packets, -sighting.at))
        self._waiting = []
        try:
            self._names = await self._find_names(sighting.destination for sighting in sightings)
            async for sighting in iterate_in_slices(_drain_list(sightings), TIMING.time_slice):
                if may_wait and sighting.packets and attribution.must_wait(sighting, now, lag):
                    self._waiting.append(sighting)
                else:
                    attribution.add_sighting(sighting)
        finally:
            # If this task is cancelled, the last reading takes the rest.
            self._waiting += sightings
        attribution.expire(now)
        self._reading.record_run(cpu_started)

    async def _save_history(self) -> None:
        if not self._may_save:
            return
        async with self._lock:
            records, baselines = list(self.history.records.values()), self._reader.copy_baselines()
            try:
                await asyncio.to_thread(storage.save_history, self._path, self.history.coverage, records, baselines)
            except OSError as error:
                self._not_stored.set(error=f"unable to save {self._path}: {error.strerror or error}")
            else:
                self._not_stored.clear()


def _drain_list[T](items: list[T]) -> Iterable[T]:
    while items:
        yield items.pop()
