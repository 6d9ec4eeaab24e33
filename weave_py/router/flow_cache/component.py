"""The control plane of the flow cache, whose eBPF programs repeat what the bridge and netfilter did to a flow.

It attaches the programs to containers' ports (`port_programs`), enables TCP while conntrack tolerates that
(`weave_py.router.flow_cache.conntrack_settings`), and stands back for whatever must see every packet
(`packet_observers`). A change expires the flows that it concerns: see `changes` for our own rules and for routes,
`kernel_bindings` for addresses, and fastdp/include/conntrack_events.h for conntrack. Source:
docs/internals/data-paths.md.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING

from fastdp.errors import KernelError
from fastdp.offload import Offload
from linux.errors import HostError
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.conntrack import NFNLGRP_CONNTRACK_DESTROY, Conntrack, FiveTuple
from linux.netlink.rtnetlink.events import watch_peer_interfaces
from linux.netlink.rtnetlink.neighbour import RTM_DELNEIGH
from linux.netlink.session import Notification, Session
from linux.nft.events import watch_tables
from linux.nft.own_tables import POLICY
from linux.nft.wire import NftError
from mesh.base.notices import Notices
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.daemon.core import CREATE_COMPONENTS, Core
from weave_py.router.flow_cache import conntrack_rules
from weave_py.router.flow_cache.cached_ports import remove_flow_cache
from weave_py.router.flow_cache.changes import follow_route_changes, follow_rule_changes, watch_routes
from weave_py.router.flow_cache.conntrack_settings import ConntrackSettings, Obstacle
from weave_py.router.flow_cache.kernel_bindings import KernelBindings
from weave_py.router.flow_cache.packet_observers import PacketObservers
from weave_py.router.flow_cache.port_programs import PortPrograms
from weave_py.router.flow_cache.problems import FLOW_CACHE_UNAVAILABLE
from weave_py.router.flow_cache.rule_scan import CachedTraffic
from weave_py.shared.runtime.component import Component, Detail, Report, Tasks
from weave_py.shared.runtime.metrics import MetricFamily, counter, gauge
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Poll, Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.runtime.waiting import watch_readable

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import FlowCacheReport

_FLOW_CACHE_SETTLE_S = 0.1  # a container's start causes dozens of notifications; also a rate limit
_OBSERVER_POLL_S = 1.0  # the kernel reports no new capture, which must see all packets after 2 s
_IDLE_CONNECTION_S = 120.0  # then the flow cache asks whether conntrack still has the connection
_RULE_EVENTS_BYTES = 4 << 20  # holds a large transaction of weave-npc; a lost notification expires all flows
_COUNTERS = ("hits", "misses", "learned", "renewals", "checkpoints", "out-of-window", "table-full")
_MAX_REPORTED_RULES = 10


@CREATE_COMPONENTS.register
def create_components(core: Core) -> Iterator[Component]:
    """Yield the components that the flags and the kernel call for. Every use of eBPF needs the bindings."""
    settings, host, log = core.settings, core.host, core.log
    mode, kernel = settings.flow_cache, host.kernel
    if kernel is not None:
        yield KernelBindings(core.bindings, kernel.offload, log)
    if kernel is not None and mode != "off":
        yield FlowCache(mode, settings.bridge, core.host_model, kernel.offload, lambda: kernel.ports, log, core.is_node)
    else:
        yield WithoutFlowCache(
            mode, settings.bridge, f"it needs fastdp with eBPF: {host.problem or '--no-fastdp'}", log
        )


def expire_connections(offload: Offload, idle_since: float) -> None:
    """Forget connections whose entries have ended unannounced, for as long as many are found. Blocks."""
    with Conntrack() as conntrack:
        while offload.expire_connections(
            idle_since, lambda ends: conntrack.has_entry(FiveTuple(*ends, socket.IPPROTO_TCP))
        ):
            pass


def watch_conntrack(offload: Offload) -> Conntrack:
    """Open a session with which a connection leaves the cache when its entry ends. Raises KernelError, OSError."""
    with contextlib.ExitStack() as on_error:
        session = on_error.enter_context(Conntrack())
        offload.attach_conntrack(session.socket)
        session.subscribe(NFNLGRP_CONNTRACK_DESTROY)
        on_error.pop_all()
    return session


class FlowCache(Component):
    """The flow cache of one bridge. `mode` is auto or on, and `list_vxlan_ports` returns UDP ports."""

    def __init__(
        self,
        mode: str,
        bridge: str,
        host: HostModel,
        offload: Offload,
        list_vxlan_ports: Callable[[], Collection[int]],
        log: logging.Logger,
        is_node: bool,
    ) -> None:
        self._mode, self._is_node = mode, is_node
        self._bridge = bridge
        self._host = host
        self._offload = offload
        self._log = log
        self._conntrack = ConntrackSettings(bridge, log, may_write=mode == "on")
        self._programs = PortPrograms(bridge, offload)
        self._observers = PacketObservers(
            bridge, lambda: CachedTraffic(bridge, self._conntrack.has_br_netfilter, list_vxlan_ports())
        )
        self._deletions: Conntrack | None = None
        self._is_prepared = asyncio.Event()
        self._next_review = 0.0
        self._suspension = ""
        self._protocols: list[str] = []
        self._tcp_obstacle: Obstacle | None = None
        level = logging.WARNING if mode == "on" else logging.INFO
        self._tcp_notices = Notices(log, level, "flow cache: TCP takes the full path: %s")
        self._refusal = Problem(FLOW_CACHE_UNAVAILABLE, log, threshold=3)
        self._reconciler = Reconciler(
            "flow-cache",
            self._update_cache,
            log,
            # The kernel reports no change of a sysctl.
            interval=TIMING.rules_check,
            settle=_FLOW_CACHE_SETTLE_S,
            retry=TIMING.binding_retry,
            # The poll runs while TCP is cached only because conntrack does not see the bridge.
            poll=Poll(lambda: not self._conntrack.has_br_netfilter, self._conntrack.has_tracking_begun),
            failure=FLOW_CACHE_UNAVAILABLE,
        )

    def list_tasks(self) -> Tasks:
        return {
            "flow-cache": self._maintain_cache,
            "flow-cache-lease": self._renew_cache,
            "packet-rules": self._watch_rules,
            "idle-connections": self._expire_connections,
        }

    async def stop(self) -> None:
        if self._deletions is not None:
            self._deletions.close()

    async def _maintain_cache(self) -> None:
        # Flows that the previous router cached are still in use, so rules are watched from the start.
        with (
            watch_tables("weave") as tables,
            watch_readable(tables.fileno(), lambda: self._on_rules_changed(tables)),
            watch_peer_interfaces() as peers,
            watch_readable(peers.fileno(), lambda: self._on_peers_changed(peers)),
            self._host.observe(self._on_host_changed, lambda event: event.kind != RTM_DELNEIGH),
        ):
            tables.reserve_buffers(_RULE_EVENTS_BYTES)
            # Changes have been missed before this task has started.
            self._programs.record_changes([Notification(NLMSG_OVERRUN, b"")])
            await asyncio.sleep(TIMING.startup_deferral)
            await self._reconciler.run()

    async def _update_cache(self) -> None:
        was_tracked = self._conntrack.is_tracked
        self._set_tcp_obstacle(await asyncio.to_thread(self._reconcile))
        self._is_prepared.set()
        self._choose_protocols()
        if self._conntrack.is_tracked and not was_tracked:
            await asyncio.to_thread(self._release_strict_entries)
        self._refusal.set_error(next(iter(self._programs.failures.values()), ""))

    def _on_host_changed(self, events: list[Notification]) -> None:
        self._programs.record_changes(events)
        self._reconciler.wake()

    def _on_peers_changed(self, peers: Session) -> None:
        if self._programs.record_peer_changes(peers.read_notifications()):
            self._reconciler.wake()

    def _on_rules_changed(self, tables: Session) -> None:
        changes = list(tables.read_notifications())
        follow_rule_changes(self._offload, changes)
        if any(conntrack_rules.TABLE.encode() in change.payload for change in changes):
            self._reconciler.wake()

    def _reconcile(self) -> Obstacle | None:
        """Update the conntrack settings and the ports. Return why TCP is not cached. Blocks."""
        try:
            if not (self._conntrack.may_write or self._is_node) and self._programs.ports:
                # Access rules need conntrack, which must not cost the containers their cache.
                self._conntrack.may_write = POLICY.exists()
            obstacle = self._conntrack.reconcile()
        except (HostError, NftError) as error:
            obstacle = Obstacle(str(error), "correct that; the router tries again every ten seconds")
        # The kernel builds these notifications only while somebody listens.
        if self._deletions is None and obstacle is None and self._conntrack.is_tracked:
            self._deletions = watch_conntrack(self._offload)
        if review := time.monotonic() >= self._next_review:
            self._next_review = time.monotonic() + TIMING.rules_check / 2
        self._programs.reconcile(review=review)
        return obstacle

    def _release_strict_entries(self) -> None:
        """Make conntrack lenient about the entries of cached connections.

        Conntrack may have seen the handshakes of cached connections before we noticed that it sees the bridge.

        It has missed their data, and would find the rest invalid. Blocks.
        """
        if cached := self._offload.list_unfollowed_flows():
            with Conntrack() as conntrack:
                for entry in conntrack.list_entries({ends[0] for ends in cached}):
                    if entry.original.protocol == socket.IPPROTO_TCP and entry.original[:4] in cached:
                        conntrack.make_liberal(entry)

    def _set_tcp_obstacle(self, obstacle: Obstacle | None) -> None:
        self._tcp_notices.replace("; ".join(obstacle or ()))
        if obstacle is None and self._tcp_obstacle is not None:
            self._log.info("flow cache: TCP is cached from now on")
        self._tcp_obstacle = obstacle

    def _find_tcp_obstacle(self) -> Obstacle | None:
        if self._tcp_obstacle is None and (diverting := self._observers.rules["tcp"].diverting):
            reason = f"{min(diverting)} may keep the cache's checkpoints from conntrack"
            return Obstacle(
                reason, "move that rule to a hook after conntrack, or start the router with --flow-cache off"
            )
        return self._tcp_obstacle

    def _explain_suspension(self, protocol: str) -> str:
        """Return what must see every packet of a protocol, or ""."""
        observers = self._observers
        if observers.captured:
            return f"a program captures the packets of {observers.captured}"
        if obstacles := self._programs.shared_obstacles:
            return min(obstacles.values())
        judging = observers.rules[protocol].judging
        return observers.problem or (f"{min(judging)} judges single packets" if judging else "")

    def _choose_protocols(self) -> None:
        """Cache what nothing stands against, for some seconds. Raises KernelError."""
        reasons = {protocol: self._explain_suspension(protocol) for protocol in ("udp", "tcp")}
        # Checkpoints need the programs of the VXLAN device.
        works = not self._offload.tunnel_problems
        tcp, udp = works and self._find_tcp_obstacle() is None and not reasons["tcp"], works and not reasons["udp"]
        self._offload.configure_lifetimes(self._conntrack.long_lifetime, ports_captured=self._observers.ports_captured)
        self._offload.configure_cache(tcp=tcp, udp=udp, follow_tcp=self._conntrack.is_tracked)
        self._offload.renew_cache(time.monotonic())
        suspension = reasons["udp"] or reasons["tcp"]
        if suspension != self._suspension and self._observers.has_scanned:
            self._log.info("flow cache: %s", f"suspended, since {suspension}" if suspension else "no longer suspended")
            self._suspension = suspension
        self._protocols = ["tcp"] * tcp + ["udp"] * udp

    async def _renew_cache(self) -> None:
        def find_changes(events: list[Notification]) -> None:
            follow_route_changes(self._offload, self._bridge, events)
            self._observers.find_captures(self._programs.ports)

        async def renew() -> None:
            with contextlib.suppress(KernelError):
                await asyncio.to_thread(find_changes, list(routes.read_notifications()))
                self._choose_protocols()

        with watch_routes() as routes:
            await self._is_prepared.wait()
            await Reconciler("flow-cache-lease", renew, self._log, interval=_OBSERVER_POLL_S).run()

    async def _watch_rules(self) -> None:
        version = (await asyncio.to_thread(self._host.read_rule_versions)).filters

        async def scan() -> None:
            nonlocal version
            previous, version = version, (await asyncio.to_thread(self._host.read_rule_versions)).filters
            if version != previous:
                self._offload.invalidate_flows()
            if await self._observers.scan_rules(version):
                with contextlib.suppress(KernelError):
                    self._choose_protocols()

        await self._is_prepared.wait()
        await Reconciler("rule-scan", scan, self._log, interval=_OBSERVER_POLL_S).run()

    async def _expire_connections(self) -> None:
        async def expire() -> None:
            idle_since = time.monotonic() - _IDLE_CONNECTION_S
            with contextlib.suppress(KernelError):
                await asyncio.to_thread(expire_connections, self._offload, idle_since)

        await asyncio.sleep(_IDLE_CONNECTION_S)
        await Reconciler("idle-connections", expire, self._log, interval=_IDLE_CONNECTION_S).run()

    def _describe_cache(self) -> FlowCacheReport:
        ports = sorted(self._programs.ports.values())
        reason, remedy = self._find_tcp_obstacle() or ("", "")
        problem = self._reconciler.problem.error or self._refusal.error
        counts, rules = self._offload.read_counts(), self._observers.list_rules(self._protocols)
        return {
            "Mode": self._mode,
            "Protocols": self._protocols,
            "Problem": problem or next(iter(self._offload.tunnel_problems.values()), ""),
            "TCPProblem": reason,
            "TCPRemedy": remedy,
            "Suspended": self._suspension,
            "JudgingRules": sorted(rules.judging)[:_MAX_REPORTED_RULES],
            "CountingRules": sorted(rules.counting)[:_MAX_REPORTED_RULES],
            "RulesProblem": self._observers.problem if self._observers.has_scanned else "",
            "Ports": [name for name, obstacle in ports if not obstacle],
            "UncachedPorts": {name: obstacle for name, obstacle in ports if obstacle},
            "PreviousSysctls": self._conntrack.describe_saved(),
            "Counts": {name: counts[name] for name in _COUNTERS},
        }

    def report(self, detail: Detail) -> Report:
        return {"FlowCache": self._describe_cache()}

    def metrics(self) -> Iterator[MetricFamily]:
        cache = self._describe_cache()
        yield counter("weave_flow_cache_events", "Packets and flows of the flow cache.", cache["Counts"], "event")
        enabled = {protocol: int(protocol in cache["Protocols"]) for protocol in ("tcp", "udp")}
        yield gauge("weave_flow_cache_enabled", "1 if flows of this protocol are cached.", enabled, "protocol")
        ports = {"cached": len(cache["Ports"]), "uncached": len(cache["UncachedPorts"])}
        yield gauge("weave_flow_cache_ports", "Number of containers' ports.", ports, "state")


class WithoutFlowCache(Component):
    """Removes what an earlier router attached. `problem` is why the `mode` is unavailable, if it is not off."""

    def __init__(self, mode: str, bridge: str, problem: str, log: logging.Logger) -> None:
        self._mode = mode
        self._bridge = bridge
        self._problem = "" if mode == "off" else problem
        self._log = log

    async def load(self) -> None:
        """Remove the programs before the mesh starts, or cached flows would bypass the new links' encryption."""
        if self._mode == "on":
            self._log.warning("flow cache: containers take the full path: %s", self._problem)
        try:
            if names := await asyncio.to_thread(remove_flow_cache, self._bridge):
                self._log.info("flow cache: removed the previous router's programs from %d interfaces", len(names))
        except HostError as error:
            self._log.error("%s", error)

    def report(self, detail: Detail) -> Report:
        return {"FlowCache": {"Mode": self._mode, "Protocols": [], "Problem": self._problem}}
