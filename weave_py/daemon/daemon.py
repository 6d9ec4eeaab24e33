"""The router process: creates its parts in order, runs them, stops them.

1. Bridge and TAP, which need no event loop (`host_datapath`).
2. Sleeve's sockets and the mesh.
3. Address allocation and names (`ipam_dns`), pods (`pods`).
4. The HTTP API, whose first answer means that the router is ready.

What a killed router left behind does not prevent a start.
"""

import asyncio
import contextlib
import errno
import faulthandler
import logging
import os
import random
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fastdp.datapath import FastDataPath
from fastdp.inherited import stop_flooding
from fastdp.per_peer import DirectDataPath
from linux.errors import HostError
from mesh.base.config import MeshConfig
from mesh.base.names import PeerName, format_peer_name
from mesh.base.scheduler import until_beat
from mesh.base.status import MeshStatus
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.interfaces import DataPath, ForwardingTable, LinkTraffic
from mesh.overlay.table import TableWriter, TwoTables
from mesh.password_rotation import PasswordRotation
from mesh.tcp import MeshService, is_address, split_peer
from mesh.topology.short_ids import usual
from sleeve.datapath import SleeveDataPath
from sleeve.path import Port
from sleeve.select_path import packet_path
from weave_py import __version__, systemd
from weave_py.config.passwords import PasswordError
from weave_py.config.settings import Settings, SettingsError, tidy_peers
from weave_py.daemon import router_report, takeover
from weave_py.daemon.api import addresses, bypass, expose, families, password, ready, server
from weave_py.daemon.api.readiness import Readiness
from weave_py.daemon.components import groups
from weave_py.daemon.components.agreement import AgreementGossip
from weave_py.daemon.components.bindings import Bindings
from weave_py.daemon.components.bridge_watch import BridgeWatch
from weave_py.daemon.components.direct_peers import DirectPeers
from weave_py.daemon.components.exposure import Exposure, plan_of
from weave_py.daemon.components.ipam_dns import ServiceError, Services
from weave_py.daemon.datapaths.inherited import remove_devices, retire
from weave_py.daemon.datapaths.restorers import list_restorers
from weave_py.daemon.datapaths.setup import HostDatapath, fit
from weave_py.daemon.heap import Heap
from weave_py.daemon.limits import host_names, raise_descriptor_limit
from weave_py.daemon.monitor import routes as view_routes
from weave_py.daemon.monitor.collect import MonitorSources
from weave_py.daemon.monitor.journal import Journal
from weave_py.daemon.monitor.policy import PolicyPoller
from weave_py.daemon.monitor.service import MeshMonitor
from weave_py.daemon.paced import Paced
from weave_py.daemon.task_failures import TaskFailures
from weave_py.doctor.check import Host
from weave_py.doctor.peers import abridged_peers
from weave_py.doctor.watch import Watch
from weave_py.host.bridge.fdb import LearnedAddresses
from weave_py.host.bridge.repair import Shape
from weave_py.host.bridge.tap import TAP_NAME
from weave_py.host.vxlan.external import PREFIX
from weave_py.http.listeners import is_local
from weave_py.http.messages import Routes
from weave_py.http.request_policy import Gate
from weave_py.http.server import Connection, HttpServer
from weave_py.ipam.interfaces import IpamError
from weave_py.ipam.service import CHANNEL as IPAM_CHANNEL
from weave_py.log import left_out
from weave_py.status import report
from weave_py.status.agreement import Digest
from weave_py.store.events import Events
from weave_py.store.passwords import KeptPasswords
from weave_py.store.store import Store, StoreError

if TYPE_CHECKING:
    from weave_py.daemon.components.docker import DockerHost, Listeners
    from weave_py.daemon.components.pods import Pods

_EXPIRY_INTERVAL_S = 60.0
_CLEAN_UP_AFTER_S = 0.5


class StartError(Exception):
    """The router cannot start; the text is one line for people."""


class _Statistics(NamedTuple):
    paths: list[DataPath]
    service: MeshService

    @property
    def revision(self) -> object:
        return [path.revision for path in self.paths]

    def read_traffic(self) -> dict[PeerName, LinkTraffic]:
        totals: dict[PeerName, LinkTraffic] = {}
        for link in (link for path in self.paths for link in path.links()):
            totals[link.peer] = totals.get(link.peer, LinkTraffic()).plus(link.read_traffic())
        return totals

    def find_cipher(self, peer: PeerName) -> str:
        forwarder = getattr(self.service.router.connections[peer].overlay, "forwarder", None)
        return "" if forwarder is None else str(forwarder.cipher)


class _Parts(NamedTuple):
    """The running parts, for the HTTP API and for stopping them."""

    service: MeshService
    sleeve: SleeveDataPath
    fast: FastDataPath | DirectDataPath | None
    frames: FrameRouter
    tap: Port
    agreement: AgreementGossip
    services: Services
    bridge: BridgeWatch
    peers: DirectPeers
    view: MeshMonitor
    groups: groups.GroupGossip
    bindings: Bindings
    # Why the kernel carries no frames although it should, or empty.
    fast_problem: str


class Daemon:
    """The assembled router (`weave_py.daemon.api.server.Control`)."""

    def __init__(
        self,
        settings: Settings,
        log: logging.Logger,
        peers: Sequence[str],
        store: Store,
        beside: "Beside | None" = None,
        plugin: "Listeners | None" = None,
    ) -> None:
        self._store = store
        self._plugin = plugin
        self._beside = beside
        self._settings = settings
        self._log = log
        self._parts: _Parts | None = None
        self._servers: list[HttpServer] = []
        self._gate: Gate[Connection] = Gate(
            host_names(settings), root_only=settings.http_users == "root", descriptors=raise_descriptor_limit()
        )
        self._pods: Pods | None = None
        self._docker: DockerHost | None = None
        self.exposure = Exposure(plan_of(settings), store, log, settings, self._list_peer_addresses)
        self._doctor = Watch(self._host, self._topology, self._symptoms, log)
        self._failures = TaskFailures(log)
        self._stop = asyncio.Event()
        self._given = peers
        # Why this node cannot follow its Kubernetes cluster, or empty; None outside of one.
        self.cluster_trouble: Callable[[], str] | None = None

    @property
    def parts(self) -> _Parts:
        assert self._parts is not None, "the daemon was not started"
        return self._parts

    # --- start and stop ---

    async def run(self, name: PeerName, ports: HostDatapath) -> None:
        """Start, log it, and run until stopped. Raises StartError."""
        loop = asyncio.get_running_loop()
        self._failures.install(loop)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        loop.add_signal_handler(signal.SIGQUIT, _dump_tasks, loop)
        # This handler also works while the event loop hangs, and then calls the one above.
        faulthandler.register(signal.SIGQUIT, all_threads=True, chain=True)
        tasks: list[asyncio.Task[None]] = []
        try:
            if ports.left is not None:
                with contextlib.suppress(OSError):
                    stop_flooding(f"{PREFIX}{self._settings.port + 1}")
            self._assemble(loop, name, ports)
            self._bypass = partial(asyncio.to_thread, ports.bypass, self._settings.bridge)
            await self._start()
            await asyncio.to_thread(self._mark, running=True)
            # Resolve names only now, so that a slow resolver does not delay the start.
            work = (self._expire(), self.parts.peers.follow(), self.exposure.watch(), systemd.show_life(),
                    self._clean_up(ports.mtu), self._doctor.follow(), self.parts.bridge.follow(), Heap().follow(),
                    self.parts.bindings.follow(), *(run() for run in self.parts.view.tasks().values()))  # fmt: skip
            tasks = [loop.create_task(one) for one in (*work, self.parts.services.follow())]
            if ports.left is not None:
                remove = partial(remove_devices, self._settings.bridge)
                tasks.append(loop.create_task(retire(ports.left.hosts, self._reached, remove, self._log)))
            if self._beside is not None:
                tasks.append(asyncio.ensure_future(self._beside(self)))
            systemd.notify(systemd.READY)
            await self._stop.wait()
            self._log.info("=== received SIGINT/SIGTERM ===\n*** exiting")
            systemd.notify(systemd.STOPPING)
            self._mark(running=False)
        finally:
            for task in tasks:
                task.cancel()
            await self._close()

    def _list_peer_addresses(self) -> set[str]:
        """The IP addresses of the direct peers, including those that are not dialled yet."""
        splits = map(split_peer, self.parts.peers.list_addresses())
        return {split[0] for split in splits if not isinstance(split, str) and is_address(split[0])}

    def _reached(self) -> set[str]:
        """The addresses of the neighbours that frames are sent to directly."""
        router = self.parts.service.router
        direct = (one for one in router.connections.values() if router.unicast(one.name) == one.name)
        return {one.remote[0] for one in direct if one.established}

    async def _clean_up(self, mtu: int) -> None:
        """Correct what an earlier router left. The connections come first: until then containers are cut off."""
        await asyncio.sleep(_CLEAN_UP_AFTER_S)
        try:
            await asyncio.to_thread(fit, self._settings, mtu, self._log)
        except (HostError, OSError) as error:
            self._log.error("unable to lower the MTU of containers: %s", error)
        await takeover.follow(self._settings, self._log)

    def _assemble(self, loop: asyncio.AbstractEventLoop, name: PeerName, ports: HostDatapath) -> None:
        settings, log = self._settings, self._log
        try:
            kept = KeptPasswords(self._store.path, settings.passwords)
            passwords = kept.current()
        except PasswordError as error:
            raise StartError(str(error)) from error
        config = MeshConfig(
            name=name,
            nickname=settings.nickname,
            passwords=passwords,
            password_optional=settings.password_optional,
            host=settings.host,
            port=settings.port,
            conn_limit=settings.conn_limit,
            min_protocol_version=settings.min_protocol_version,
            discovery=settings.discovery,
            trusted_subnets=settings.trusted_subnets,
            mesh_degree=settings.mesh_degree,
        )
        uid = secrets.randbits(64) or 1
        rng = random.Random(secrets.randbits(256))
        short_id = usual(name) if ports.former is None else ports.former
        service = MeshService(config, uid=uid, rng=rng, log=log, short_id=short_id)
        try:
            packets = packet_path(loop, name, settings.host, settings.port, log)
        except OSError as error:
            raise _address_error("udp", settings, error) from error
        except ValueError as error:
            raise StartError(str(error)) from error
        sleeve = SleeveDataPath(loop, service.router, packets, log=log)
        fast = ports.fast_path(loop, service.router, settings.port, log)
        frames, port = self._frames(loop, service, sleeve, fast, ports, packets.port(ports.tap))
        peers = DirectPeers(self._given, service, self._store, log)
        services = self._services(service, peers, name, uid)
        if fast is not None:
            services.peer_removed = fast.drop_peer
            fast.set_passwords(passwords)
        keep = partial(self._keep_passwords, kept)
        self._rotation = PasswordRotation(service.router, keep, os.urandom, services.owner_nicknames)
        readers = {"topology": ("topology", self._theirs), IPAM_CHANNEL: ("ring", services.neighbour_ring)}
        agreement = AgreementGossip(hold=self._holding, peers=self._others, uid=uid, readers=readers)
        floods = settings.port + 1 if ports.kernel is not None else None
        shape = Shape(settings.bridge, format_peer_name(name), ports.mtu, floods)
        bridge = BridgeWatch(shape, self.exposure, log)
        bridge.restorers += list_restorers(shape, port, ports.tap, fast)
        self.ready = ready.Ready(Readiness(settings.ready_patience), peers.status, self._has_ring, bridge.list_failures)
        statistics = _Statistics([sleeve] if fast is None else [fast, sleeve], service)
        policy = PolicyPoller(expected=settings.expect_npc)
        sources = MonitorSources(
            service,
            statistics,
            services.ipam,
            services.names,
            services.families,
            self._doctor.report,
            settings.bridge,
            policy,
        )
        view = MeshMonitor(sources, Journal(Events(self._store.file) if settings.events else None, log), log)
        gossip = groups.GroupGossip(service.router)
        bindings = Bindings(settings.bridge, service, log)
        self._parts = _Parts(
            service, sleeve, fast, frames, port, agreement, services, bridge, peers, view, gossip, bindings,
            ports.problem,
        )  # fmt: skip

    def _frames(
        self,
        loop: asyncio.AbstractEventLoop,
        service: MeshService,
        sleeve: SleeveDataPath,
        fast: FastDataPath | DirectDataPath | None,
        ports: HostDatapath,
        port: Port,
    ) -> tuple[FrameRouter, Port]:
        """Assemble the forwarding of frames: data path selection, forwarding tables, frame router."""
        settings, log = self._settings, self._log
        paths: list[DataPath] = [sleeve] if fast is None else [fast, sleeve]
        extra = {**sleeve.features(), **({} if fast is None else fast.features())}
        switch = DataPathSelection(
            paths, log=log, peer_gone=self._peer_gone, extra_features=extra, lacks="" if fast else ports.lacks
        )
        # To log every packet, frames must pass this router: all but those that the kernel carries.
        table: ForwardingTable | None = None if settings.packet_debug else sleeve.packets.table
        if fast is not None:
            table = fast.table if table is None else TwoTables(fast.table, table, service.router.ourself)
        writer = None
        if table is not None:
            paced = Paced(loop, peers=lambda: len(service.topology))
            writer = TableWriter(service.router, switch.link, table, paced, all_trees=fast is not None)
            switch.changed = writer.request
        frames = FrameRouter(
            service.router,
            port,
            switch.link,
            clock=loop.time,
            log=log,
            packet_debug=settings.packet_debug,
            writer=writer,
            in_kernel=(lambda source, hop: False) if fast is None else fast.table.serves,
            misled=(lambda mac: False) if fast is None else LearnedAddresses(log).forget,
        )
        sleeve.attach(frames)
        service.attach_overlay(switch)
        if fast is not None and writer is not None:
            fast.attach(frames)
            writer.request()
        port.start(frames.captured, sleeve.flush)
        return frames, port

    def _services(self, service: MeshService, peers: DirectPeers, name: PeerName, uid: int) -> Services:
        try:
            return Services(
                self._settings,
                self._store,
                self.exposure,
                service,
                name,
                uid=uid,
                unresolved=peers.unresolved,
                log=self._log,
            )
        except IpamError as error:
            raise StartError(str(error)) from error

    def _keep_passwords(self, kept: KeptPasswords, passwords: Sequence[bytes]) -> None:
        """Store the passwords that the mesh has changed to. Raises OSError."""
        kept.keep(passwords)
        if self.parts.fast is not None:
            self.parts.fast.set_passwords(passwords)

    def _peer_gone(self, name: PeerName) -> None:
        self.parts.frames.macs.forget_peer(name)
        self.parts.services.peer_gone(name)

    def _has_ring(self) -> bool:
        ipam = self.parts.services.ipam
        return ipam is None or ipam.ready

    async def _start(self) -> None:
        settings, parts = self._settings, self.parts
        try:
            # Both at the same time, since containers of other hosts are out of reach meanwhile.
            await asyncio.gather(self.exposure.start(), parts.services.load())
            await parts.services.start()
        except ServiceError as error:
            raise StartError(str(error)) from error
        await parts.peers.call()
        try:
            await parts.service.start()
        except OSError as error:
            raise _address_error("tcp", settings, error) from error
        parts.service.router.listen(parts.agreement.neighbour_said)
        parts.agreement.start(parts.service.channel(AgreementGossip.CHANNEL, parts.agreement))
        self._rotation.start(parts.service.channel(PasswordRotation.CHANNEL, self._rotation))
        self._log.info("Sniffing traffic on %s (via tap)", TAP_NAME)
        api = server.Api(self)
        if settings.socket_path:
            await self._listen_for_pods(settings.socket_path, self._control_routes(api))
        if settings.docker is not None:
            await self._serve_docker()
        status = api.routes(read_only=True)
        view_routes.add_routes(status, parts.view, read_only=True)
        ready.add_routes(status, self.ready)
        await self._listen(settings.status_address, status, "status+metrics requests")
        await self._listen(settings.metrics_address, api.metrics_only(), "metrics requests")
        # Last, because `weave launch` and scripts take the first answer here to mean that every socket listens.
        address = settings.http_address
        await self._listen(address, self._control_routes(api), "HTTP control messages")
        if address and not is_local(address):
            self._log.warning("everybody who reaches %s can control this router: it has no password", address)

    def _control_routes(self, api: server.Api) -> Routes:
        routes = api.routes(read_only=False)
        view_routes.add_routes(routes, self.parts.view, read_only=False)
        expose.add_routes(routes, self.exposure)
        bypass.add_routes(routes, self._bypass)
        password.add_routes(routes, self.parts.service.router, self._rotation)
        services = self.parts.services
        if services.ipam is not None:
            tracker = "no-masq-local" if self._settings.no_masq_local else ""
            addresses.add_routes(routes, services.ipam, tracker, services.rejoin)
            families.add_routes(routes, services.families)
        else:
            addresses.add_routes_without_allocation(routes, services.report_removal)
        if services.names is not None:
            from weave_py.daemon.api import names

            names.add_routes(routes, services.names)
        ready.add_routes(routes, self.ready)
        return routes

    async def _listen(self, address: str, routes: Routes, what: str) -> None:
        """Serve on an address, if one is given. Raises StartError."""
        if not address:
            return
        try:
            self._servers.append(await server.listen(routes, address, self._log, self._gate))
        except (OSError, ValueError) as error:
            raise StartError(f"unable to listen for {what} on {address}: {error}") from error
        self._log.info("Listening for %s on %s", what, address)

    async def _serve_docker(self) -> None:
        """Docker's network plugin, whose sockets have listened since the start."""
        # Hosts without Docker do not pay for it.
        from weave_py.daemon.components.docker import DockerHost

        services = self.parts.services
        self._docker = DockerHost(
            self._settings, self._store, services.ipam, services.names, self._log, services.families
        )
        assert self._plugin is not None, "made at the start, for Docker"
        await self._docker.start(self._plugin, self._gate)
        self._log.info("Listening for Docker's engine on %s", ", ".join(self._plugin.sockets))

    async def _listen_for_pods(self, path: str, routes: Routes) -> None:
        """Serve the unix socket of the CNI plugin, which also has the HTTP API. Raises StartError."""
        from weave_py.daemon.components.pods import Pods
        from weave_py.daemon.components.policy_controller import PolicyController

        ipam, bridge = self.parts.services.ipam, self._settings.bridge
        policy = PolicyController() if self._settings.expect_npc else None
        find_mac_owner = self.parts.bindings.find_mac_owner
        self._pods = Pods(path, self._store.path, bridge, ipam, self.exposure, self._log, policy, find_mac_owner)
        self.parts.bridge.restorers.append(self._pods.restore_guards)
        try:
            await self._pods.start(server.serve(routes, self._gate, self._log))
        except OSError as error:
            raise StartError(f"unable to listen for HTTP control messages on {path}: {error}") from error
        self._log.info("Listening for HTTP control messages and CNI on %s", path)

    async def _expire(self) -> None:
        """Forget old MAC addresses."""
        while True:
            await asyncio.sleep(until_beat(_EXPIRY_INTERVAL_S, time.time()))
            self.parts.frames.macs.expire(asyncio.get_running_loop().time())

    async def _close(self) -> None:
        if self._docker is not None:
            await self._docker.stop()
        if self._pods is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._pods.stop(), 5)
        for each in self._servers:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(each.cleanup(), 2)
        if self._parts is not None:
            self._parts.agreement.stop()
            await self._parts.services.stop()
            await self._parts.service.stop()
            self._parts.sleeve.close()
            if self._parts.fast is not None:
                self._parts.fast.close()
            self._parts.tap.close()

    # --- calls of the HTTP API ---

    def overview(self) -> report.Document:
        """The part of the report that `/status` shows."""
        parts = self.parts
        return {**report.build(parts.peers.overview(), {}, __version__), **parts.services.report(names=False)}

    def _document(self, status: MeshStatus, *, names: bool) -> report.Document:
        """The report for a status of the mesh, without the connections' counters; the list of `names` if wanted."""
        parts = self.parts
        fields = router_report.fields(parts.service, parts.frames, parts.sleeve, parts.fast, parts.fast_problem)
        document = report.build(status, fields, __version__)
        more = {
            "Exposure": self.exposure.report(),
            "Agreement": parts.agreement.document(),
            "Multicast": parts.groups.document(),
            "Bindings": parts.bindings.document(),
            "State": self._state(),
            "HTTP": {**self._gate.report(), "Address": self._settings.http_address},
            "Problems": self._failures.list_problems(),
            "Log": {"LeftOut": left_out(self._log)},
        }
        found = {"Findings": self._doctor.report(), "Bridge": parts.bridge.report()}
        found["Remarks"] = list(self._settings.remarks)
        pods = {} if self._pods is None else {"CNI": self._pods.report()}
        docker = {} if self._docker is None else {"Plugin": self._docker.report()}
        cluster = {} if self.cluster_trouble is None else {"Cluster": {"Problem": self.cluster_trouble()}}
        return {**document, **parts.services.report(names=names), **more, **found, **pods, **docker, **cluster}

    def report(self, *, lists: bool = True) -> report.Document:
        """The whole state of the router. `lists`: with all links and names of the mesh, which may take megabytes."""
        parts = self.parts
        status = parts.peers.status() if lists else parts.peers.overview()
        document = self._document(status, names=lists)
        router_report.add_counters(document["Router"]["Connections"], status, parts.sleeve, parts.fast)
        return document

    def metrics(self) -> bytes:
        # Imported late: few routers are asked for it.
        from weave_py.status import metrics

        return metrics.text(partial(self.report, lists=False), *self.parts.services.figures())

    def _topology(self) -> tuple[int, int]:
        """A digest of the topology, and the number of peers."""
        topology = self.parts.service.topology
        return topology.digest, len(topology)

    def _symptoms(self) -> object:
        router = self.parts.service.router
        differences = self.parts.agreement.differing(), self.parts.bindings.lasting_duplicates()
        return router.termination_count, router.maker.targets, dict(router.guards), differences

    def _host(self) -> Host:
        """The inputs of the doctor's checks."""
        settings, parts = self._settings, self.parts
        document = self._document(parts.peers.overview(), names=False)
        document["Router"]["Peers"] = abridged_peers(parts.service.topology)
        return Host(
            document,
            bridge=settings.bridge,
            port=settings.port,
            control=settings.http_address,
            prefix=self._store.path.removesuffix("data.sqlite"),
            files=Path(settings.host_root or "/"),
        )

    def _state(self) -> dict[str, Any]:
        """The state of the store: what was damaged or taken over."""
        store = self._store
        return {
            "Path": os.path.abspath(store.path),
            "Imported": store.imported,
            "Lost": store.lost,
            "WeaveNetWrote": store.weave_net_wrote,
        }

    def _holding(self) -> dict[str, Digest]:
        """Our digests, to compare with those of peers."""
        topology = self.parts.service.topology
        replicas = {"bindings": self.parts.bindings.replica, "view": self.parts.view.replica}
        summaries = {name: Digest(*replica.summary()) for name, replica in replicas.items() if replica is not None}
        return {"topology": Digest(topology.digest, len(topology)), **self.parts.services.holding(), **summaries}

    def _theirs(self, message: bytes) -> Digest | None:
        """The digests in a neighbour's gossip."""
        topology = self.parts.service.topology
        matches = topology.matches(message)
        value = topology.digest if matches else ~topology.digest & 0xFFFFFFFFFFFFFFFF
        return None if matches is None else Digest(value, len(topology))

    def _others(self) -> Iterator[tuple[PeerName, str]]:
        topology = self.parts.service.topology
        ourself = topology.ourself
        return ((entry.name, entry.nickname) for entry in topology.entries() if entry is not ourself)

    async def connect(self, peers: list[str], replace: bool) -> list[str]:
        try:
            return await self.parts.peers.connect(tidy_peers(peers), replace)
        except SettingsError as error:
            return [str(error)]

    def forget(self, peers: list[str]) -> None:
        self.parts.peers.forget(peers)

    def _mark(self, *, running: bool) -> None:
        """Set or remove the restart marker: only after a crash the next start uses the stored peers."""
        try:
            self._store.set_running(running)
        except StoreError as error:
            self._log.error("%s; the restart marker is unchanged", error)


# Runs beside the router, and is cancelled when it stops.
Beside = Callable[[Daemon], Awaitable[None]]


def _address_error(protocol: str, settings: Settings, error: OSError) -> StartError:
    reason = (error.strerror or str(error)).lower()
    host = f"[{settings.host}]" if ":" in settings.host else settings.host or "0.0.0.0"
    if error.errno == errno.EADDRINUSE:
        reason += "; is another router running here? Stop it, or choose another --port"
    elif error.errno == errno.EADDRNOTAVAIL:
        reason += "; --host is an address of this host"
    return StartError(f"listen {protocol} {host}:{settings.port}: bind: {reason}")


def _dump_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Print what every task waits for to stderr, after the threads' stacks."""
    for task in asyncio.all_tasks(loop):
        task.print_stack(file=sys.stderr)
