"""The node's part of network policy: chooses the rules' hook, keeps the bridge's packets on them, reads drops.

Every 10 s the bridge's attributes are checked and corrected, and the mode of kube-proxy, which decides the hook.
Dropped packets are read continuously, logged, and kept for queries. Problems are in `Controller.degraded`: they are
logged once and make the node unready.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address

from linux.nft.nflog import PacketLog
from linux.nft.wire import NftError
from weave_py.npc.compiler.base_chains import Options
from weave_py.npc.compiler.plan import Direction, Hook
from weave_py.npc.controller import Controller
from weave_py.npc.kernel import bridge
from weave_py.npc.kernel.drops import Drop, Drops, Judged
from weave_py.npc.model.cluster import Model

_CHECK_INTERVAL_S = 10.0


class Node:
    """Looks after the bridge and the log of drops. `hook` empty: chosen by the mode of kube-proxy."""

    def __init__(self, controller: Controller, options: Options, hook: str, log: logging.Logger) -> None:
        self.options = options
        self.drops = Drops(self.owner_of)
        self.per_minute = 0.0
        self.followers: set[asyncio.Queue[Drop]] = set()
        self._controller = controller
        self._hook = hook
        self._log = log
        self._packets: PacketLog | None = None
        self._dropped: tuple[float, int] | None = None

    # --- look-ups ---

    def owner_of(self, direction: Direction, address: bytes) -> Judged:
        """The owner of an address, and the policies that isolate it in a direction."""
        return owner_of(self._controller.model, direction, address)

    # --- regular checks ---

    async def run(self) -> None:
        """Check until cancelled."""
        try:
            while True:
                await self.look()
                await asyncio.sleep(_CHECK_INTERVAL_S)
        finally:
            if self._packets is not None:
                asyncio.get_running_loop().remove_reader(self._packets.fileno())
                self._packets.close()

    async def look(self) -> None:
        """Check the bridge, the mode of kube-proxy, the log and the counters once."""
        await self.look_at_bridge()
        await self._choose_hook()
        self._open_log()
        self._rate()

    async def look_at_bridge(self) -> str:
        """Make packets between the bridge's ports pass the rules. Returns why they do not; empty if they do."""
        if bridge.is_ensured(self.options.bridge):
            self._mark("bridge", "")
            return ""
        repaired, wrong = await asyncio.to_thread(bridge.ensure, self.options.bridge)
        if repaired:
            self._log.info("packets between ports of bridge %s pass the rules now", self.options.bridge)
        self._mark("bridge", wrong)
        return wrong

    async def _choose_hook(self) -> None:
        if self._hook:
            return
        wanted = Hook.POSTROUTING if await asyncio.to_thread(bridge.ipvs) else Hook.FORWARD
        if wanted is not self.options.hook:
            self._log.warning("kube-proxy's mode changed: rules move to %s", wanted.value)
            self.options = replace(self.options, hook=wanted)
            self._controller.move(self.options)

    def _mark(self, reason: str, text: str) -> None:
        if text and self._controller.degraded.get(reason) != text:
            self._log.error("%s", text)
        if text:
            self._controller.degraded[reason] = text
        elif self._controller.degraded.pop(reason, None):
            self._log.info("%s: right again", reason)

    # --- drops ---

    def _open_log(self) -> None:
        if self._packets is not None:
            return
        try:
            self._packets = PacketLog()
        except (NftError, OSError) as error:
            # The rules are in force without the log of drops.
            self._controller.warnings["log"] = f"{error}: drops are counted, but not logged (is ulogd running?)"
            return
        self._controller.warnings.pop("log", None)
        asyncio.get_running_loop().add_reader(self._packets.fileno(), self._read)

    def _read(self) -> None:
        assert self._packets is not None
        for logged in self._packets.read():
            drop = self.drops.see(logged.prefix, logged.packet, time.time())
            if drop is None:
                continue
            self._log.warning("%s", drop)
            for follower in self.followers:
                with suppress(asyncio.QueueFull):
                    follower.put_nowait(drop)

    def _rate(self) -> None:
        try:
            total = sum(packets for packets, _ in self._controller.table.counters().values())
        except (NftError, OSError):
            return
        now = time.monotonic()
        if self._dropped is not None:
            before, then = self._dropped
            self.per_minute = 60.0 * max(0, total - then) / max(now - before, 1e-3)
        self._dropped = (now, total)


def owner_of(model: Model, direction: Direction, address: bytes) -> Judged:
    """The owner of an address: a pod with the policies that isolate it, a node, or only the address."""
    pod = model.owner(address)
    if pod is not None:
        policies = (str(policy) for policy in model.selecting(pod) if direction in policy.rules)
        return Judged(str(pod), tuple(policies))
    node = model.node_of(address)
    return Judged(f"node:{node}" if node else str(ip_address(address)))


def best_hook(wanted: str, look: Callable[[], bool] = bridge.ipvs) -> Hook:
    """The hook for the rules: the requested one, else after routing if kube-proxy uses IPVS."""
    if wanted:
        return Hook(wanted)
    return Hook.POSTROUTING if look() else Hook.FORWARD
