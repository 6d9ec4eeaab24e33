"""Attaches a guard to the port of every pod, so that pods can send only from their own addresses.

Pods that existed before an upgrade are included. If the kernel accepts no BPF program, pods work without a guard, and
the report says why.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from ipaddress import IPv4Interface
from typing import Any

from bpf.loader import Loaded
from cni.interfaces import Policy
from cni.pod import pods
from fastdp import guard
from fastdp.kernel import KernelError, present
from host.pod_port import pod_port
from host.rtnetlink import Link, Rtnetlink
from ipam.inet6 import Families

# Seconds until the answer to a call has been sent.
_ANSWERED_S = 0.01


class SourceGuard:
    """The guards of a bridge's pods: existing pods get them at the start, new ones before they count as ready.

    It also forwards calls to network policy, if there is one.
    """

    def __init__(
        self,
        bridge: str,
        log: logging.Logger,
        policy: Policy | None,
        families: Callable[[], Families] = Families,
    ) -> None:
        self._families = families
        self._bridge = bridge
        self._log = log
        self._policy = policy
        self._problem = ""
        self._turn = threading.Lock()
        self._held: dict[Link, guard.Port] = {}
        self._spare: Loaded | None = None

    async def ready(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """A pod has its interface. Raises CniError where network policy does not let it start."""
        problem = await asyncio.to_thread(self._cover_one, pod["port"])
        self._tell(problem or self._problem)
        _after_the_answer(self._prepare)
        if self._policy is not None:
            await self._policy.ready(addresses, pod)

    async def gone(self, pod: Mapping[str, str]) -> None:
        """A pod's interface was removed, and its guard with it."""
        _after_the_answer(self._refresh)
        if self._policy is not None:
            await self._policy.gone(pod)

    async def cover(self) -> None:
        """Attach guards to all ports of pods that have none, and forget those of removed ports."""
        await asyncio.to_thread(self._refresh)

    def restore(self) -> Iterator[str]:
        """Attach the guards that other programs removed (a `bridge_watch.Restorer`). Raises KernelError."""
        repairs, failures = [], []
        with self._turn:
            for port, held in self._held.items():
                try:
                    if present(port.index) and held.restore(port.index):
                        repairs.append(f"{port.name} had lost its anti-spoofing program")
                except OSError as error:
                    if present(port.index):
                        failures.append(f"{port.name} lacks its anti-spoofing program: {error.strerror}")
        yield from repairs
        if failures:
            raise KernelError("; ".join(failures))

    def _refresh(self) -> None:
        self._tell(self._cover())

    def _tell(self, problem: str) -> None:
        if problem and problem != self._problem:
            self._log.warning("pods may send from any source address: %s", problem)
        self._problem = problem

    def report(self) -> dict[str, Any]:
        """Each guarded port, with its dropped packets by kind."""
        rows = []
        for port, held in tuple(self._held.items()):
            with contextlib.suppress(OSError):
                found = held.read()
                row = {"Port": port.name, "Alias": port.alias, "AnySource": found.any_source, "Dropped": found.dropped}
                rows.append(row)
        return {"Problem": self._problem, "Ports": rows}

    def _cover(self) -> str:
        """Returns why some guards are impossible, or an empty text."""
        with self._turn, Rtnetlink() as host:
            there = {port for port, _ in pods(self._bridge)}
            for port in self._held.keys() - there:
                self._held.pop(port).close()
            problems = [self._guard(host, port) for port in there - self._held.keys()]
        return next(filter(None, problems), "")

    def _cover_one(self, name: str) -> str:
        """The same for one port, since listing all of them takes milliseconds, for which a pod would wait."""
        with self._turn, Rtnetlink() as host:
            port, bridge = host.link(name), host.link(self._bridge)
            if port is None or bridge is None or port.master != bridge.index or port in self._held:
                return ""
            return self._guard(host, port)

    def _guard(self, host: Rtnetlink, port: Link) -> str:
        try:
            held = guard.find(port.index)
            if held is None:
                held = self._put(host, port)
            else:
                # Held first: if the program of an earlier release cannot be replaced now, `restore` tries again.
                self._held[port] = held
                held.restore(port.index)
        except OSError as error:
            # A pod that has ended meanwhile needs none.
            return "" if host.link_at(port.index) is None else error.strerror or str(error)
        if held is not None:
            self._held[port] = held
        return ""

    def _put(self, host: Rtnetlink, port: Link) -> guard.Port | None:
        """A new guard; None if this is no pod of ours."""
        pod = pod_port(port.alias)
        if pod is None or port.peer is None or port.peer_namespace is None:
            return None
        inner = host.link_elsewhere(port.peer, port.peer_namespace)
        if inner is None:
            return None
        addresses = [each.ip for each in self._families().interfaces(IPv4Interface(pod.cidr))]
        spare, self._spare = self._spare, None
        return guard.put(port.index, bytes.fromhex(inner.mac.replace(":", "")), addresses, spare)

    def _prepare(self) -> None:
        """Load the next pod's guard."""
        # If the kernel refuses it, the next pod's attempt says why.
        with self._turn, contextlib.suppress(OSError):
            self._spare = self._spare or guard.prepare()


def _after_the_answer(work: Callable[[], None]) -> None:
    """Run this in a thread when the runtime no longer waits."""
    loop = asyncio.get_running_loop()
    loop.call_later(_ANSWERED_S, loop.run_in_executor, None, work)
