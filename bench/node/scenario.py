"""One run: builds the cluster around the real node, applies the steady load, and measures each phase.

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

from bench.node import api, connections, limits, services, traffic
from bench.node.layout import API_PORT, GATEWAY, PODS_PER_NODE, REAL_NODE, Load, Pod, divide_pod_range, locate_node
from bench.node.peers import SimulatedMesh
from bench.node.real_node import RealNode, create_underlay
from bench.node.remote_kernels import BROADCAST, RemoteKernels, encode_arp_request, route_pods
from bench.node.remote_node import RemoteNode
from bench.tables import format_value
from lab.net import LabError
from lab.router import peer_name
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.policy.timing import TIMING

_PROCESSES = multiprocessing.get_context("spawn")
_ENDPOINTS = 3
_EXCHANGES_PER_S, _SERVICE_CONNECTIONS = 1000, 4
_CONCURRENT_ADDS = 16
# A runtime takes this long to prepare a sandbox, and a container to end.
_SANDBOX_S, _TERMINATION_S = 0.5, 2.0
_PROBE_S, _SCRAPE_S, _NODE_STATUS_S, _RELEASE_CHECK_S, _DOWNTIME_S = 10.0, 30.0, 300.0, 60.0, 5.0
_WARM_UP_S = _RESTART_S = _ROUND_S = 10.0
# Each pod asks for an address once in this time.
_ARP_S = 60.0
# The other nodes of a sparse mesh flood as many of these requests as the limit allows.
_FLOODED_IF_SPARSE = 0.01
_NEW_NODES_PER_S = 50
_TIMED_ADDS, _MAX_ADD_PHASE_S, _TIMED_FLOWS = 11, 15.0, 3


class Case(NamedTuple):
    """The options of a run. Times and limits of 0 are off."""

    load: Load
    build: Path
    directory: Path
    seconds: float
    cpu_limit: float
    dual_stack: bool
    proxy_mode: str
    is_sparse: bool
    phases: tuple[str, ...]
    watch_interval: float
    profiles: bool


class Scenario:
    _node: RealNode
    _kernels: RemoteKernels

    def __init__(self, case: Case) -> None:
        self._case, self._load = case, case.load
        self._rng, self._serials, self._started = Random(1), itertools.count(1), time.monotonic()
        self._objects = api.ClusterObjects()
        self._server = ApiServer(self._objects, bind=(GATEWAY, API_PORT))
        self._remotes = {
            number: RemoteNode(number, span, self._objects, dual_stack=case.dual_stack, is_large=case.is_sparse)
            for number, span in divide_pod_range(case.load.nodes).items()
            if number != REAL_NODE
        }
        self._mesh = SimulatedMesh(case.load.nodes, is_sparse=case.is_sparse)
        self._phase = ""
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

    async def run(self, report: Callable[[limits.Results], None]) -> None:
        """Pass the results to `report`, which must end the process. Raises LabError."""
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4 * _CONCURRENT_ADDS))
        case = self._case
        create_underlay()
        api.count_sent_bytes()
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
            if self._remotes:
                await self._form_mesh(short_id)
            await self._node.await_policy()
            if self._remotes:
                await self._start_local_pods()
                # weave-npc judges a new pod's connections once, in its next round. For all pods together, that would
                # take seconds, and reach into the measurement or not by chance.
                await asyncio.sleep(TIMING.review_round)
                await self._fill_tables()
                # The recording of flows dumps conntrack so rarely that this takes 0.1 % of a core. A query does it now.
                await self._node.query_flows()
                self._start_loads()
                await asyncio.sleep(_WARM_UP_S)
                self._earlier_requests = tuple(self._kernels.arp_requests)
            with contextlib.ExitStack() as stack:
                for program in (self._node.router, self._node.npc) if case.cpu_limit else ():
                    stack.enter_context(program.limit_cpu(case.cpu_limit))
                results = await self._run_phases()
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
            # This takes long for all nodes, and a weave-npc that had to wait for it would watch all pods.
            remote.update_publication(remote.pods)
            remote.write_node()

    async def _form_mesh(self, short_id: int) -> None:
        self._print("connecting the nodes")
        route_pods(self._load.nodes)
        self._kernels = RemoteKernels(self._load.nodes, short_id, self._node.macs, self._mesh.parents)
        _PROCESSES.Process(target=self._kernels.run).start()
        await self._mesh.start(short_id)
        await self._node.await_peers(self._load.nodes)
        for remote in self._remotes.values():
            remote.peer = self._mesh.peers[remote.number]
            remote.announce_state()
            await asyncio.sleep(0)
        await self._node.await_readiness()
        if self._mesh.is_sparse:
            await self._mesh.accept_links()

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
        self._askers = itertools.cycle(self._local_pods)
        self._repeat(_ARP_S / load.local_pods, self._resolve_addresses)
        flooded = len(self._passing_pods) * (_FLOODED_IF_SPARSE if self._mesh.is_sparse else 1)
        self._repeat(_ARP_S / flooded, self._flood_request)
        self._tasks.create_task(self._change_services())
        for remote in self._remotes.values():
            self._tasks.create_task(remote.run_monitor(load.nodes))

    def _repeat(self, interval: float, step: Callable[[], Awaitable[object] | None]) -> asyncio.Task[None]:
        """Begin a step at a fixed rate, however long the earlier ones take, so that a slow node gets the same load."""

        async def run_step() -> None:
            if (running := step()) is not None:
                await running

        async def begin_steps() -> None:
            for due in itertools.count(time.monotonic() + interval / 2, interval) if interval else ():
                await asyncio.sleep(due - time.monotonic())
                self._tasks.create_task(run_step())

        return self._tasks.create_task(begin_steps())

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

    async def _restart_router(self, number: int) -> None:
        remote = self._remotes[number]
        has_crashed = self._phase == "crashes"
        remote.peer = await self._mesh.restart_peer(remote.peer, _DOWNTIME_S)
        await self._pause(_SANDBOX_S)
        remote.announce_state()
        if self._phase == "neighbour" and remote.peer.link:
            remote.peer.link.request_states()
        if has_crashed:
            await self._pause(_TERMINATION_S)
            remote.request_sweep()

    def _resolve_addresses(self) -> None:
        """Have a local pod and a simulated one each ask for the address of the other's teammate."""
        local = next(self._askers)
        remote = self._rng.choice(self._lasting_pods[local.team])
        traffic.ask_for_address(local, remote, self._node.macs)
        target = local.addresses[0].packed
        destination = self._node.macs.get(target) if self._mesh.is_sparse else BROADCAST
        self._remotes[remote.node].peer.send_frame(encode_arp_request(remote.addresses[0].packed, target, destination))

    def _flood_request(self) -> None:
        asker, asked = self._rng.choices(self._passing_pods, k=2)
        self._remotes[asker.node].peer.send_frame(
            encode_arp_request(asker.addresses[0].packed, asked.addresses[0].packed)
        )

    async def _reach_all_nodes(self) -> None:
        """Begin the exchanges with all nodes, and return once each has had two."""
        # The newest pod of a node is the last to be replaced.
        servers = [max(remote.pods) for remote in self._remotes.values()]
        exchanges, turns = traffic.Exchanges(self._local_pods[0], servers, self._node.macs), itertools.cycle(servers)

        async def exchange(server: Pod) -> None:
            try:
                await exchanges.exchange(server)
            except OSError as error:
                self._resets.append(f"to {server.addresses[0]}: {error!r}")

        for _ in servers:
            self._tasks.create_task(exchange(next(turns)))
            await asyncio.sleep(1 / _NEW_NODES_PER_S)
        self._repeat(_ROUND_S / len(servers), lambda: exchange(next(turns)))
        await asyncio.sleep(_ROUND_S)

    # --- measuring ---

    async def _print_resources(self) -> None:
        counts = await asyncio.to_thread(self._node.count_resources)
        self._print_values(counts | {"resets": len(self._resets), "unready": len(self._node.unready)})

    async def _run_phases(self) -> dict[str, dict[str, float]]:
        case, results = self._case, {}
        self._repeat(_PROBE_S, self._node.probe)
        self._repeat(case.watch_interval, self._print_resources)
        for program in self._node.router, self._node.npc:
            program.start_meter()
        for self._phase in case.phases:
            earlier = self._list_faults()
            if self._phase == "all":
                await self._reach_all_nodes()
            if self._phase == "neighbour":
                self._tasks.create_task(self._restart_router(self._mesh.nearest_first[0]))
            interval = _RESTART_S if self._phase in ("restarts", "crashes") else 0
            restarts = self._repeat(interval, lambda: self._restart_router(self._mesh.nearest_first[-1]))
            results[self._phase] = values = await self._measure()
            restarts.cancel()
            values |= await self._count_faults(earlier)
            self._print_values(values)
        return results

    async def _measure(self) -> dict[str, float]:
        case, node = self._case, self._node
        programs = {"router": node.router, "`weave-npc`": node.npc}
        sent_bytes, pod_events = api.read_sent_bytes(), api.RemotePodChange.sent
        started, before = time.monotonic(), {name: one.read_cpu_seconds() for name, one in programs.items()}
        await asyncio.sleep(case.seconds)
        ended = time.monotonic()
        cpu = {
            name: 100 * (one.read_cpu_seconds() - before[name]) / (ended - started) for name, one in programs.items()
        }
        others = {limits.API_BYTES: (api.read_sent_bytes() - sent_bytes) / 1e3 / (ended - started)}
        others[limits.POD_EVENTS] = api.RemotePodChange.sent - pod_events
        if self._phase == "steady":
            others |= await self._time_operations()
        stalls = {name: 1e3 * one.read_longest_stall(started) for name, one in programs.items()}
        memory = {name: one.read_memory("VmHWM") for name, one in programs.items()}
        results: dict[str, float] = {}
        for label, values, combine in (
            (limits.CPU, cpu, sum),
            (limits.STALL, stalls, max),
            (limits.MEMORY, memory, sum),
        ):
            results |= {label.replace("both", name): value for name, value in values.items()}
            results[label] = combine(values.values())
        for program in programs.values() if case.profiles else ():
            program.write_profile(self._phase, started, ended)
        return results | {"eBPF maps, MiB": node.router.read_map_memory()} | others

    async def _time_operations(self) -> dict[str, float]:
        add_times, deadline = list[float](), time.monotonic() + _MAX_ADD_PHASE_S
        while len(add_times) < _TIMED_ADDS and time.monotonic() < deadline:
            add_times.append(await self._run_local_pod())
        results = {limits.ADD_TIME: 1e3 * statistics.median(add_times)}
        if not self._remotes:
            return results
        directed, flooded = self._kernels.arp_requests
        results[limits.FLOODED] = (
            100 * (flooded - self._earlier_requests[1]) / (directed + flooded - sum(self._earlier_requests))
        )
        # These pods are the last to be replaced.
        servers = [pod for pod in reversed(self._passing_pods) if not self._remotes[pod.node].peer.link][:_TIMED_FLOWS]
        flows = [await self._time_flow(pod) for pod in servers]
        results[limits.DIRECT_TIME] = max((seconds for seconds, _ in flows), default=0.0)
        return results | {limits.LOST_PACKETS: sum(lost for _, lost in flows)}

    async def _time_flow(self, server: Pod) -> tuple[float, int]:
        client = self._local_pods[server.team]
        return await traffic.time_new_flow(client, server, lambda: self._kernels.is_direct[server.node])

    def _list_faults(self) -> dict[str, list[str]]:
        numbers = self._mesh.nearest_first[:1] if self._phase == "neighbour" else self._mesh.nearest_first[-1:]
        restarting = [*(f"[{locate_node(number)}:" for number in numbers), *map(peer_name, numbers)]
        failures = [line for line in self._node.list_link_failures() if not any(map(line.__contains__, restarting))]
        return {limits.RESETS: [*self._resets], limits.LOST_LINKS: failures, limits.UNREADY: [*self._node.unready]}

    async def _count_faults(self, earlier: Mapping[str, list[str]]) -> dict[str, float]:
        faults = {label: reasons[len(earlier[label]) :] for label, reasons in self._list_faults().items()}
        for label, reasons in faults.items():
            if reasons:
                self._print(f"{label}, such as: {reasons[0]}")
        before = asyncio.get_running_loop().time() - _DOWNTIME_S
        fast = await self._node.count_fast_links()
        links = sum(peer.link is not None and peer.link.opened_at < before for peer in self._mesh.peers.values())
        expected = len(self._remotes) if self._phase == "all" else links
        counts = {label: len(reasons) for label, reasons in faults.items()}
        return {limits.LINKS: links, limits.SLOW_LINKS: max(0, expected - fast), **counts}
