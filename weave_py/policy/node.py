"""The node's part of network policy: chooses the netfilter hook, keeps bridged packets filtered, and logs drops.

The bridge's attributes are checked and repaired periodically, and so is the hook, which depends on kube-proxy's mode.
Dropped packets are read continuously from NFLOG, logged, and kept for queries.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address

from linux.nft.nflog import PacketLog
from linux.nft.wire import NftError
from weave_py.policy import problems
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.controller import Controller
from weave_py.policy.kernel import bridge
from weave_py.policy.kernel.drops import DropEndpoint, DropLog, DroppedConnection, JsonDenials
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Direction
from weave_py.shared.runtime.problems import Problem

# Other programs can change the bridge's attributes and kube-proxy's mode, so both are polled.
_NODE_CHECK_INTERVAL_S = 10.0


class NodeMonitor:
    """Checks the bridge and reads the drop log. If `hook` is empty, kube-proxy's mode decides the hook."""

    def __init__(self, controller: Controller, options: Options, hook: str, log: logging.Logger) -> None:
        self.options = options
        self.describe_address = partial(_describe_address, controller.model)
        self.drops = DropLog(self.describe_address)
        self.drops_per_minute = 0.0
        self.subscribers: set[asyncio.Queue[DroppedConnection]] = set()
        self.json_denials: JsonDenials | None = None
        self._controller = controller
        self._hook = hook
        self._log = log
        self._unfiltered = Problem(problems.BRIDGE_UNFILTERED, log)
        self._packet_log: PacketLog | None = None
        self._last_reading: tuple[float, int] | None = None

    async def run(self) -> None:
        """Repeat the checks until cancelled."""
        try:
            while True:
                await self.check_node()
                await asyncio.sleep(_NODE_CHECK_INTERVAL_S)
        finally:
            if self._packet_log is not None:
                asyncio.get_running_loop().remove_reader(self._packet_log.fileno())
                self._packet_log.close()

    async def check_node(self) -> None:
        """Check the bridge, kube-proxy's mode, the NFLOG socket and the drop counters once."""
        await self.ensure_bridge_filtering()
        await self._choose_hook()
        self._open_packet_log()
        self._update_drop_rate()

    async def ensure_bridge_filtering(self) -> str:
        """Make bridged packets traverse the rules. Returns the reason if they do not, or an empty string."""
        if self._controller.cleared and self._controller.network:
            # The bridge has been handed back to its plugin.
            return ""
        if bridge.is_pattern(self.options.bridge) or bridge.is_br_netfilter_enabled(self.options.bridge):
            self._unfiltered.clear()
            return ""
        repaired, problem = await asyncio.to_thread(bridge.ensure_br_netfilter, self.options.bridge)
        if repaired:
            self._log.info("packets between ports of bridge %s are now filtered", self.options.bridge)
        self._unfiltered.set_error(problem)
        return problem

    def change_bridge(self, name: str) -> None:
        if name != self.options.bridge:
            self.options = replace(self.options, bridge=name)
            self._controller.change_options(self.options)

    async def _choose_hook(self) -> None:
        if self._hook:
            return
        hook = Hook.POSTROUTING if await asyncio.to_thread(bridge.uses_ipvs) else Hook.FORWARD
        if hook is not self.options.hook:
            self._log.warning("kube-proxy's mode changed: rules move to %s", hook.value)
            self.options = replace(self.options, hook=hook)
            self._controller.change_options(self.options)

    # --- drops ---

    def _open_packet_log(self) -> None:
        if self._packet_log is not None:
            return
        with Problem(problems.DROPS_NOT_LOGGED, self._log).catch_errors(NftError, OSError):
            self._packet_log = PacketLog()
            asyncio.get_running_loop().add_reader(self._packet_log.fileno(), self._read_drops)

    def _read_drops(self) -> None:
        assert self._packet_log is not None
        for logged in self._packet_log.read_packets():
            if drop := self.drops.record(logged.prefix, logged.packet, time.time()):
                self.announce_drop(drop)

    def announce_drop(self, drop: DroppedConnection) -> None:
        self._log.warning("%s", drop)
        if self.json_denials and (line := self.json_denials.format_line(drop, time.monotonic())):
            # Like the log, this must not stop the enforcement if nobody reads it.
            with suppress(OSError):
                os.write(1, f"{line}\n".encode())
        for subscriber in self.subscribers:
            with suppress(asyncio.QueueFull):
                subscriber.put_nowait(drop)

    def _update_drop_rate(self) -> None:
        try:
            total = sum(packets for packets, _ in self._controller.table.counters().values())
        except NftError, OSError:
            return
        now = time.monotonic()
        if self._last_reading is not None:
            previous_time, previous_total = self._last_reading
            self.drops_per_minute = 60.0 * max(0, total - previous_total) / max(now - previous_time, 1e-3)
        self._last_reading = (now, total)


def _describe_address(model: Model, direction: Direction, address: bytes) -> DropEndpoint:
    """Describe an address as a pod with the policies that isolate it, as a node, a cluster, or just the address."""
    pod = model.owner(address)
    if pod is not None:
        policies = (str(policy) for policy in model.policies_selecting(pod) if direction in policy.rules)
        return DropEndpoint(str(pod), tuple(policies))
    if direction is Direction.INGRESS and (host := model.find_host_at(address)):
        return DropEndpoint(f"node:{host.name}", tuple(map(str, model.policies_guarding(host))))
    if node := model.node_of(address):
        return DropEndpoint(f"node:{node}")
    alias = model.find_alias(address)
    return DropEndpoint(f"cluster:{alias.cluster}" if alias else str(ip_address(address)))


def choose_hook(requested: str, uses_ipvs: Callable[[], bool] = bridge.uses_ipvs) -> Hook:
    """Choose the hook: the requested one, or else POSTROUTING if kube-proxy uses IPVS and FORWARD if not."""
    if requested:
        return Hook(requested)
    return Hook.POSTROUTING if uses_ipvs() else Hook.FORWARD
