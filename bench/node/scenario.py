"""One run: builds the cluster around the real node, applies all loads together, and measures.

It needs mount, network and PID namespaces of its own, whose end removes everything that it has started.
"""

import asyncio
import contextlib
import itertools
import math
import multiprocessing
import statistics
import time
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import NamedTuple

from bench.node import api, connections, services
from bench.node.layout import API_PORT, GATEWAY, PODS_PER_NODE, REAL_NODE, Load, Pod, divide_pod_range
from bench.node.mirror import Mirror, MirroredMesh
from bench.node.real_node import RealNode, create_underlay
from bench.node.remote_kernels import RemoteKernels, route_pods
from bench.node.remote_node import RemoteNode
from bench.tables import format_value
from fastdp.maps import MAX_LINKS
from lab.net import LabError
from lab.router import peer_name
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.policy.timing import TIMING

ADD_TIME = "CNI ADD, ms"
_PROCESSES = multiprocessing.get_context("spawn")
_ENDPOINTS = 3
_EXCHANGES_PER_S, _SERVICE_CONNECTIONS = 1000, 4
_CONCURRENT_DIALS, _CONCURRENT_ADDS = 50, 16
# A runtime takes this long to prepare a sandbox, and a container to end.
_SANDBOX_S, _TERMINATION_S = 0.5, 2.0
_PROBE_S, _SCRAPE_S, _NODE_STATUS_S, _RELEASE_CHECK_S, _DOWNTIME_S = 10.0, 30.0, 300.0, 60.0, 5.0
_WARM_UP_S = 10.0
_TIMED_ADDS, _MAX_ADD_PHASE_S = 11, 15.0


class Case(NamedTuple):
    """The options of a run. Times and limits of 0 are off."""

    load: Load
    build: Path
    directory: Path
    seconds: float
    cpu_limit: float
    dual_stack: bool
    proxy_mode: str
    restart_interval: float
    watch_interval: float
    profiles: bool


class Scenario:
    _node: RealNode

    def __init__(self, case: Case) -> None:
        self._case, self._load = case, case.load
        self._rng, self._serials, self._started = Random(1), itertools.count(1), time.monotonic()
        self._objects = api.ClusterObjects()
        self._server = ApiServer(self._objects, bind=(GATEWAY, API_PORT))
        self._remotes = {
            number: RemoteNode(number, span, self._objects, dual_stack=case.dual_stack)
            for number, span in divide_pod_range(case.load.nodes).items()
            if number != REAL_NODE
        }
        self._local_pods: list[Pod] = []
        # By team, the simulated pods that are never replaced, since they have the long connections.
        self._lasting_pods: defaultdict[int, list[Pod]] = defaultdict(list)
        # The other simulated pods, in the order in which they are replaced.
        self._passing_pods: deque[Pod] = deque()
        self._entries_per_pod = 0
        self._service_numbers = itertools.cycle(range(case.load.services))
        # The number and the team of the Service that was changed last.
        self._newest_service = 0, 0
        self._resets: list[str] = []
        self._tasks = asyncio.TaskGroup()

    async def run(self, report: Callable[[dict[str, float]], None]) -> None:
        """Pass the results to `report`, which must end the process. Raises LabError."""
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4 * _CONCURRENT_ADDS))
        case = self._case
        create_underlay()
        self._create_objects()
        async with self._server, self._tasks:
            self._node = RealNode(
                case.build,
                case.directory,
                self._objects,
                case.load.nodes,
                dual_stack=case.dual_stack,
                profiles=case.profiles,
            )
            short_id = await self._node.read_short_id()
            await self._node.await_policy()
            if self._remotes:
                await self._start_local_pods()
                # weave-npc judges a new pod's connections once, in its next round. For all pods together, that would
                # take seconds, and reach into the measurement or not by chance.
                await asyncio.gather(self._form_mesh(short_id), asyncio.sleep(TIMING.review_round))
                await self._fill_tables()
                self._start_loads()
                await asyncio.sleep(_WARM_UP_S)
            with contextlib.ExitStack() as limits:
                for program in (self._node.router, self._node.npc) if case.cpu_limit else ():
                    limits.enter_context(program.limit_cpu(case.cpu_limit))
                results = await self._measure()
            self._print_values(results)
            report(results)

    def _print(self, text: str) -> None:
        print(f"{time.monotonic() - self._started:6.0f} s  {text}", flush=True)

    def _print_values(self, values: Mapping[str, float]) -> None:
        self._print("; ".join(f"{label}: {format_value(value)}" for label, value in values.items()))

    # --- building the cluster ---

    def _create_objects(self) -> None:
        for team in range(self._load.policies):
            self._objects.add_team(team)
        remotes, lasting = list(self._remotes.values()), max(_ENDPOINTS * self._load.policies, self._load.partners)
        places = list(itertools.islice(itertools.cycle(remotes[: self._load.partners]), lasting))
        others = list((Counter(remotes * PODS_PER_NODE) - Counter(places)).elements())
        self._rng.shuffle(others)
        for index, remote in enumerate(places + others):
            pod = remote.allocate_pod(next(self._serials), index % self._load.policies)
            remote.pods.add(pod)
            self._objects.write_pod(pod, api.RUNNING)
            (self._lasting_pods[pod.team] if index < lasting else self._passing_pods).append(pod)
        self._objects.write_node(REAL_NODE, {})
        for remote in self._remotes.values():
            remote.write_node()

    async def _form_mesh(self, short_id: int) -> None:
        self._print("connecting the nodes")
        mesh, remotes = MirroredMesh(short_id), list(self._remotes.values())
        route_pods(self._load.nodes)
        _PROCESSES.Process(target=RemoteKernels(self._load.nodes, short_id, self._node.macs).run).start()
        for remote in remotes:
            remote.mirror = Mirror(mesh, remote.number)
        for start in range(0, len(remotes), _CONCURRENT_DIALS):
            await asyncio.gather(*(remote.mirror.connect() for remote in remotes[start : start + _CONCURRENT_DIALS]))
        for remote in remotes:
            remote.announce_state()
            await asyncio.sleep(0)
        await self._node.await_readiness()

    async def _start_local_pods(self) -> None:
        load = self._load
        self._print("starting the local pods")
        pods = [Pod(next(self._serials), REAL_NODE, number % load.policies) for number in range(load.local_pods)]
        for start in range(0, len(pods), _CONCURRENT_ADDS):
            started = await asyncio.gather(*map(self._node.start_pod, pods[start : start + _CONCURRENT_ADDS]))
            self._local_pods += [pod for pod, _ in started]

    async def _fill_tables(self) -> None:
        load = self._load
        self._print("opening the connections")
        await asyncio.start_server(connections.serve_echo, port=services.PORT)
        holders = await self._open_connections()
        self._print("writing Services and conntrack entries")
        self._entries_per_pod = max(1, math.ceil((load.entries - load.connections) / len(self._passing_pods)))
        pairs = [(self._local_pods[pod.team], pod) for pod in self._passing_pods]
        teams = itertools.cycle(self._lasting_pods.values())
        endpoints = {number: next(teams)[:_ENDPOINTS] for number in range(load.services)}
        await asyncio.gather(
            asyncio.to_thread(connections.add_idle_entries, pairs, self._entries_per_pod),
            asyncio.to_thread(services.write_services, self._case.proxy_mode, endpoints, creates=True),
        )
        for holder in holders:
            holder.send("start")
            self._tasks.create_task(self._collect_resets(holder))

    async def _open_connections(self) -> list[Connection]:
        partners = [(local, remote) for local in self._local_pods for remote in self._lasting_pods[local.team]]
        pairs = list(itertools.islice(itertools.cycle(partners), self._load.connections))
        count, holders = math.ceil(len(pairs) / connections.CONNECTIONS_PER_PROCESS), []
        for index in range(count):
            ours, theirs = _PROCESSES.Pipe()
            with theirs:
                arguments = pairs[index::count], _EXCHANGES_PER_S / count, theirs
                _PROCESSES.Process(target=connections.hold_connections, args=arguments).start()
            holders.append(ours)
        for holder in holders:
            await asyncio.to_thread(holder.recv)
        return holders

    async def _collect_resets(self, holder: Connection) -> None:
        while True:
            while holder.poll():
                self._resets.append(holder.recv())
            await asyncio.sleep(1)

    # --- the loads ---

    def _start_loads(self) -> None:
        self._print("applying the load")
        load, remotes = self._load, itertools.cycle(self._remotes.values())
        expiring = itertools.cycle(self._remotes.values())
        self._repeat(1 / load.churn, self._replace_remote_pod)
        self._repeat(load.nodes / load.churn, lambda: self._run_local_pod(uses_service=True))
        self._repeat(_NODE_STATUS_S / load.nodes, lambda: next(remotes).write_node())
        self._repeat(_RELEASE_CHECK_S / load.nodes, lambda: next(expiring).expire_releases())
        self._repeat(_SCRAPE_S, self._node.scrape)
        self._repeat(_SCRAPE_S, self._server.requests.clear)
        self._tasks.create_task(self._change_services())
        for remote in self._remotes.values():
            self._tasks.create_task(remote.run_monitor(load.nodes))

    def _repeat(self, interval: float, step: Callable[[], Awaitable[object] | None]) -> None:
        """Begin a step at a fixed rate, however long the earlier ones take, so that a slow node gets the same load."""

        async def run_step() -> None:
            if (running := step()) is not None:
                await running

        async def begin_steps() -> None:
            for due in itertools.count(time.monotonic() + interval / 2, interval):
                await asyncio.sleep(due - time.monotonic())
                self._tasks.create_task(run_step())

        if interval:
            self._tasks.create_task(begin_steps())

    async def _replace_remote_pod(self) -> None:
        old = self._passing_pods.popleft()
        remote = self._remotes[old.node]
        new = remote.allocate_pod(next(self._serials), old.team)
        self._objects.write_pod(old, api.TERMINATING)
        self._objects.write_pod(new, api.SCHEDULED)
        await self._pause(_SANDBOX_S)
        remote.attach_pod(new)
        await self._pause(_SANDBOX_S)
        self._objects.write_pod(new, api.STARTED)
        self._passing_pods.append(new)
        await self._pause(_TERMINATION_S)
        remote.detach_pod(old)
        connections.add_idle_entries([(self._local_pods[new.team], new)], self._entries_per_pod)
        await self._pause(_SANDBOX_S)
        self._objects.write_pod(old, api.ENDED)
        remote.remove_pod(old)

    async def _pause(self, seconds: float) -> None:
        """Wait about this long. Events that coincided would share their cost."""
        await asyncio.sleep(seconds * self._rng.uniform(0.8, 1.2))

    async def _change_services(self) -> None:
        """Make the newest pod an endpoint each second, and connect to its Service."""
        while True:
            pod, number = self._passing_pods[-1], next(self._service_numbers)
            endpoints = {number: [pod, *self._lasting_pods[pod.team][1:_ENDPOINTS]]}
            await asyncio.gather(
                asyncio.to_thread(services.write_services, self._case.proxy_mode, endpoints), asyncio.sleep(1)
            )
            self._newest_service = number, pod.team
            self._tasks.create_task(self._use_service(self._local_pods[pod.team], number))

    async def _use_service(self, client: Pod, number: int) -> None:
        async def connect(index: int) -> None:
            try:
                await connections.use_service(client, number, index % len(client.addresses))
            except OSError as error:
                self._resets.append(f"from {client.addresses[index % len(client.addresses)]} to a Service: {error!r}")

        await asyncio.gather(*map(connect, range(_SERVICE_CONNECTIONS)))

    async def _run_local_pod(self, *, uses_service: bool = False) -> float:
        """Start and end a pod on the real node. Returns the seconds until CNI ADD succeeded or failed."""
        (service, team), started = self._newest_service, time.monotonic()
        try:
            pod, seconds = await self._node.start_pod(Pod(next(self._serials), REAL_NODE, team), _SANDBOX_S)
            await (self._use_service(pod, service) if uses_service else self._pause(_SANDBOX_S / 2))
            await self._node.stop_pod(pod)
        except LabError as error:
            self._node.unready.append(str(error))
            return time.monotonic() - started
        return seconds

    async def _restart_router(self) -> None:
        *others, remote = self._remotes.values()
        old = remote.mirror
        old.close()
        for other in others:
            other.mirror.announce_entry(old.name)
        await asyncio.sleep(_DOWNTIME_S)
        new = Mirror(old.mesh, old.number, old.version)
        await new.connect()
        remote.mirror = new
        remote.announce_state()
        for other in others:
            other.mirror.announce_entry(new.name)

    # --- measuring ---

    async def _print_resources(self) -> None:
        counts = await asyncio.to_thread(self._node.count_resources)
        self._print_values(counts | {"resets": len(self._resets), "unready": len(self._node.unready)})

    async def _measure(self) -> dict[str, float]:
        case, node = self._case, self._node
        programs = {"router": node.router, "`weave-npc`": node.npc}
        earlier_failures = len(node.list_link_failures())
        self._repeat(_PROBE_S, node.probe)
        self._repeat(case.restart_interval, self._restart_router)
        self._repeat(case.watch_interval, self._print_resources)
        for program in programs.values():
            program.start_meter()
        started, before = time.monotonic(), {name: one.read_cpu_seconds() for name, one in programs.items()}
        await asyncio.sleep(case.seconds)
        ended, results = time.monotonic(), {}
        for name, program in programs.items():
            results[f"{name}: CPU time, % of a core"] = (
                100 * (program.read_cpu_seconds() - before[name]) / (ended - started)
            )
        add_times: list[float] = []
        while len(add_times) < _TIMED_ADDS and time.monotonic() < ended + _MAX_ADD_PHASE_S:
            add_times.append(await self._run_local_pod())
        results |= {f"{name}: longest stall, ms": 1e3 * one.read_longest_stall() for name, one in programs.items()}
        results |= {f"{name}: peak memory, MiB": one.read_memory("VmHWM") for name, one in programs.items()}
        results["eBPF maps, MiB"] = node.router.read_map_memory()
        results[ADD_TIME] = 1e3 * statistics.median(add_times)
        for program in programs.values() if case.profiles else ():
            program.write_profile(ended)
        return results | await self._count_faults(earlier_failures)

    async def _count_faults(self, earlier_link_failures: int) -> dict[str, float]:
        failures, expected = (
            self._node.list_link_failures()[earlier_link_failures:],
            min(len(self._remotes), MAX_LINKS - 1),
        )
        if self._case.restart_interval:
            failures, expected = [line for line in failures if peer_name(self._load.nodes) not in line], expected - 1
        failures = failures or ["not in the kernel at the end"] * (expected - await self._node.count_fast_links())
        faults = {"connections reset": self._resets, "links lost": failures, "times unready": self._node.unready}
        for label, reasons in faults.items():
            if reasons:
                self._print(f"{label}, such as: {reasons[0]}")
        return {label: len(reasons) for label, reasons in faults.items()}
