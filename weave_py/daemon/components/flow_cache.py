"""The control plane of the flow cache, whose eBPF programs repeat what the bridge and netfilter did to a flow.

It attaches the programs to containers' ports (`port_programs`), enables TCP while conntrack tolerates that
(`weave_py.host.conntrack_settings`), and invalidates all flows when network policy or our own rules change. Changes of
addresses do the same (`kernel_bindings`). The rules of other programs take effect when a flow's lease ends: kube-proxy
changes them constantly, and each invalidation can reorder packets. Source: docs/flow-cache.md.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from fastdp.errors import KernelError
from fastdp.offload import Offload
from linux.errors import HostError
from linux.netlink.session import Session
from linux.nft.events import watch_tables
from mesh.base.names import PeerName
from mesh.base.timers import until_aligned_tick
from weave_py.config.settings import Settings
from weave_py.daemon.component import Component, Detail, Report, Tasks
from weave_py.daemon.components.bindings import Bindings
from weave_py.daemon.components.dead_connections import AbandonedAddresses, delete_connections
from weave_py.daemon.components.kernel_bindings import KernelBindings
from weave_py.daemon.components.port_programs import PortPrograms
from weave_py.daemon.datapaths.setup import HostDatapath
from weave_py.daemon.timing import TIMING
from weave_py.daemon.waiting import repeat, wait_for_event, watch_readable
from weave_py.host import conntrack_rules
from weave_py.host.bridge.cached_ports import remove_flow_cache
from weave_py.host.conntrack_settings import ConntrackSettings, Obstacle
from weave_py.status.metrics import Family, counter, gauge

if TYPE_CHECKING:
    from weave_py.status.report_types import FlowCacheReport

_COUNTERS = ("hits", "misses", "learned", "renewals")


def create_flow_cache(
    settings: Settings,
    host: HostDatapath,
    bindings: Bindings,
    is_in_mesh: Callable[[PeerName], bool],
    log: logging.Logger,
) -> Iterator[Component]:
    """Yield the components that the flags and the kernel call for. Direct routing needs the bindings, too."""
    mode, kernel = settings.flow_cache, host.kernel
    if kernel is not None and (mode != "off" or settings.direct_routing != "off"):
        yield KernelBindings(bindings, kernel.offload, log)
    if kernel is not None and mode != "off":
        yield FlowCache(mode, settings.bridge, kernel.offload, bindings, is_in_mesh, log)
    else:
        yield WithoutFlowCache(
            mode, settings.bridge, f"it needs fastdp with eBPF: {host.problem or '--no-fastdp'}", log
        )


class FlowCache(Component):
    """The flow cache of one bridge. `mode` is auto or on."""

    def __init__(
        self,
        mode: str,
        bridge: str,
        offload: Offload,
        bindings: Bindings,
        is_in_mesh: Callable[[PeerName], bool],
        log: logging.Logger,
    ) -> None:
        self._mode = mode
        self._bridge = bridge
        self._offload = offload
        self._log = log
        self._conntrack = ConntrackSettings(bridge, log, may_write=mode == "on")
        self._programs: PortPrograms | None = None
        self._abandoned = AbandonedAddresses(bindings.table, is_in_mesh)
        bindings.observers.append(self._abandoned.on_binding_changed)
        self._protocols: list[str] = []
        self._tcp_obstacle: Obstacle | None = None
        self._problem = ""
        self._check_due = asyncio.Event()

    def list_tasks(self) -> Tasks:
        return {"flow-cache": self._maintain_cache, "dead-connections": self._expire_connections}

    async def _maintain_cache(self) -> None:
        # Flows that the previous router cached are still in use, so rules are watched from the start.
        with (
            watch_tables("weave") as tables,
            watch_readable(tables.fileno(), lambda: self._on_rules_changed(tables)),
            contextlib.closing(PortPrograms(self._bridge, self._offload)) as self._programs,
        ):
            await asyncio.sleep(TIMING.startup_deferral)
            while True:
                self._check_due.clear()
                try:
                    self._set_tcp_obstacle(await asyncio.to_thread(self._reconcile, self._programs))
                except (KernelError, OSError) as error:
                    # The router works without the cache, so this is no failure of the task.
                    self._set_problem(str(error))
                    await asyncio.sleep(TIMING.binding_retry)
                    continue
                self._set_problem(next(iter(self._programs.failures.values()), ""))
                with watch_readable(self._programs.fileno(), self._check_due.set):
                    await self._await_change()
                await asyncio.sleep(TIMING.flow_cache_settle)

    def _on_rules_changed(self, tables: Session) -> None:
        changes = list(tables.read_notifications())
        self._offload.invalidate_flows()
        if any(conntrack_rules.TABLE.encode() in change.payload for change in changes):
            self._check_due.set()

    async def _await_change(self) -> None:
        """Return after a notification, or after an interval, since the kernel reports no change of a sysctl."""
        interval = TIMING.rules_check if self._conntrack.is_tracked else TIMING.br_netfilter_poll
        for _ in range(round(TIMING.rules_check / interval)):
            await wait_for_event(self._check_due, until_aligned_tick(interval, time.time()))
            if self._check_due.is_set() or self._conntrack.has_tracking_begun():
                return

    def _reconcile(self, programs: PortPrograms) -> Obstacle | None:
        """Update the conntrack settings, the protocols and the ports. Return why TCP is not cached. Blocks."""
        try:
            obstacle = self._conntrack.reconcile()
        except HostError as error:
            obstacle = Obstacle(str(error), "correct that; the router tries again every ten seconds")
        self._offload.configure_cache(tcp=obstacle is None, udp=True)
        programs.reconcile()
        return obstacle

    def _set_tcp_obstacle(self, obstacle: Obstacle | None) -> None:
        if obstacle is not None and obstacle != self._tcp_obstacle:
            level = logging.WARNING if self._mode == "on" else logging.INFO
            self._log.log(level, "flow cache: TCP takes the full path: %s; %s", *obstacle)
        elif obstacle is None and self._tcp_obstacle is not None:
            self._log.info("flow cache: TCP is cached from now on")
        self._tcp_obstacle, self._protocols = obstacle, ["tcp", "udp"] if obstacle is None else ["udp"]

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self._problem:
            self._log.warning("flow cache: containers take the full path: %s", problem)
        self._problem = problem

    async def _expire_connections(self) -> None:
        async def delete_due() -> None:
            addresses = self._abandoned.pop_due(time.monotonic())
            if not self._conntrack.has_long_timeouts:
                return
            await asyncio.to_thread(self._conntrack.delete_reset_entries)
            if addresses:
                count = await asyncio.to_thread(delete_connections, self._bridge, addresses)
                self._log.debug("flow cache: deleted %d conntrack entries of removed containers", count)

        await repeat(delete_due, lambda: TIMING.rules_check, self._log)

    def _describe_cache(self) -> "FlowCacheReport":
        ports = sorted(self._programs.ports.values()) if self._programs else []
        reason, remedy = self._tcp_obstacle or ("", "")
        counts = self._offload.read_counts()
        return {
            "Mode": self._mode,
            "Protocols": self._protocols,
            "Problem": self._problem,
            "TCPProblem": reason,
            "TCPRemedy": remedy,
            "Ports": [name for name, obstacle in ports if not obstacle],
            "UncachedPorts": {name: obstacle for name, obstacle in ports if obstacle},
            "PreviousSysctls": self._conntrack.describe_saved(),
            "Counts": {name: counts[name] for name in _COUNTERS},
        }

    def report(self, detail: Detail) -> Report:
        return {"FlowCache": self._describe_cache()}

    def metrics(self) -> Iterator[Family]:
        cache = self._describe_cache()
        yield counter("weave_flow_cache_events", "Packets and flows of the flow cache.", cache["Counts"], "event")
        enabled = {protocol: int(protocol in cache["Protocols"]) for protocol in ("tcp", "udp")}
        yield gauge("weave_flow_cache_enabled", "1 if flows of this protocol are cached.", enabled, "protocol")
        ports = {"cached": len(cache["Ports"]), "uncached": len(cache["UncachedPorts"])}
        yield gauge("weave_flow_cache_ports", "Number of containers' ports.", ports, "state")


class WithoutFlowCache(Component):
    """Removes what an earlier router attached. `problem` says why the `mode` cannot be had, if it is not off."""

    def __init__(self, mode: str, bridge: str, problem: str, log: logging.Logger) -> None:
        self._mode = mode
        self._bridge = bridge
        self._problem = "" if mode == "off" else problem
        self._log = log

    async def load(self) -> None:
        """This precedes the mesh's start, since cached flows would leave without the encryption of the new links."""
        if self._mode == "on":
            self._log.warning("flow cache: containers take the full path: %s", self._problem)
        try:
            if names := await asyncio.to_thread(remove_flow_cache, self._bridge):
                self._log.info("flow cache: removed the previous router's programs from %d interfaces", len(names))
        except HostError as error:
            self._log.error("%s", error)

    def report(self, detail: Detail) -> Report:
        return {"FlowCache": {"Mode": self._mode, "Protocols": [], "Problem": self._problem}}
