"""Attaches an anti-spoofing filter to the port of every pod, so that pods can send only from their own addresses.

A filter permits the addresses of all of the pod's interfaces on this bridge, since Linux may send from any of them by
any interface, and what the administrator has declared. `filter_updates` adds what the pod gets after ADD. Pods that
existed before an upgrade are included. If the kernel accepts no BPF program, pods work without a filter, and the report
says why.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from ipaddress import IPv4Interface, ip_network
from typing import Any, NamedTuple

from fastdp import anti_spoofing as guard
from fastdp.anti_spoofing import Origin
from fastdp.kernel import KernelError, present
from linux.bpf.loader import Loaded
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.cni.exemptions import Exemption
from weave_py.cni.pod import pods
from weave_py.host.containers.pod_port import pod_port
from weave_py.ipam.inet6 import Families

# Seconds until the answer to a call has been sent.
_ANSWERED_S = 0.01


class _Held(NamedTuple):
    """A port with its filter. `pod`: the same for all ports of a pod."""

    port: Link
    filter: guard.Port
    pod: tuple[int | None, str]


class SourceGuard:
    """The filters of a bridge's pods (`weave_py.cni.interfaces.AntiSpoofing`). Existing pods get them at the start.

    `find_mac_owner` blocks, and returns where a MAC address is in use.
    """

    def __init__(
        self,
        bridge: str,
        log: logging.Logger,
        find_mac_owner: Callable[[bytes], str] | None,
        families: Callable[[], Families] = Families,
    ) -> None:
        self._families = families
        self._bridge = bridge
        self._log = log
        self._find_mac_owner = find_mac_owner
        self._problem = ""
        # `_turn` is held for milliseconds. The report needs only `_counters`, which protects their maps and sum.
        self._turn, self._counters = threading.Lock(), threading.Lock()
        self._held: dict[int, _Held] = {}
        self._ended: Counter[str] = Counter()
        self._spare: Loaded | None = None

    async def protect(self, port: str, exemption: Exemption) -> None:
        """Give the port of a new interface its filter."""
        problem = await asyncio.to_thread(self._cover_one, port, exemption)
        self._tell(problem or self._problem)
        _after_the_answer(self._prepare)

    async def cover(self) -> None:
        """Attach filters to all ports of pods that have none, and forget those of removed ports."""
        self._tell(await asyncio.to_thread(self._cover))

    async def find_mac_owner(self, mac: bytes) -> str:
        """Where another interface has this MAC address; empty if none has."""
        return "" if self._find_mac_owner is None else await asyncio.to_thread(self._find_mac_owner, mac)

    def restore(self) -> Iterator[str]:
        """Attach the guards that other programs removed (a `bridge_watch.Restorer`). Raises KernelError."""
        repairs, failures = [], []
        with self._turn:
            for port, held, _ in self._held.values():
                try:
                    if present(port.index) and held.restore(port.index):
                        repairs.append(f"{port.name} had lost its anti-spoofing program")
                except OSError as error:
                    if present(port.index):
                        failures.append(f"{port.name} lacks its anti-spoofing program: {error.strerror}")
        yield from repairs
        if failures:
            raise KernelError("; ".join(failures))

    def _tell(self, problem: str) -> None:
        if problem and problem != self._problem:
            self._log.warning("pods may send from any source address: %s", problem)
        self._problem = problem

    def report(self) -> dict[str, Any]:
        """Each filtered port with its dropped packets by kind, and the sum for the pods that have ended."""
        rows = []
        with self._counters:
            for port, held, _ in tuple(self._held.values()):
                found = held.read()
                row = {"Port": port.name, "Alias": port.alias, "AnySource": found.any_source, "Dropped": found.dropped}
                rows.append(row)
            return {"Problem": self._problem, "Ports": rows, "Ended": dict(self._ended)}

    def _cover(self) -> str:
        """Returns why some guards are impossible, or an empty text."""
        with self._turn, Rtnetlink() as host:
            there = {port.index: port for port, _ in pods(self._bridge)}
            # A port that was taken off the bridge keeps its filter, and will be put back.
            for index in [index for index in self._held.keys() - there.keys() if not present(index)]:
                self._forget_port(index)
            problems = [self._guard(host, there[index]) for index in there.keys() - self._held.keys()]
        return next(filter(None, problems), "")

    def _cover_one(self, name: str, exemption: Exemption | None = None) -> str:
        """The same for one port, since listing all of them takes milliseconds, for which a pod would wait."""
        with self._turn, Rtnetlink() as host:
            port, bridge = host.link(name), host.link(self._bridge)
            if port is None or bridge is None or port.master != bridge.index:
                return ""
            problem = "" if port.index in self._held else self._guard(host, port)
            if exemption is not None and (held := self._held.get(port.index)):
                held.filter.permit(Origin.CONFIGURATION, exemption.sources)
                with self._counters:
                    have = held.filter.read()
                    any_source = have.any_source or exemption.any_source
                    held.filter.write(have._replace(any_source=any_source, started=time.monotonic_ns()))
            return problem

    def _guard(self, host: Rtnetlink, port: Link) -> str:
        pod = pod_port(port.alias)
        try:
            found = guard.find(port.index)
            attached = found or self._put(host, port)
            if attached is None:
                return ""
            # Held first: if the program of an earlier release cannot be replaced now, `restore` tries again.
            held = _Held(port, attached, (port.peer_namespace, port.name if pod is None else pod.container))
            self._held[port.index] = held
            if found is not None and found.restore(port.index):
                self._reopen_mac(host, held)
            self._share_addresses(held)
        except OSError as error:
            # A pod that has ended meanwhile needs none.
            return "" if host.link_at(port.index) is None else error.strerror or str(error)
        return ""

    def _reopen_mac(self, host: Rtnetlink, held: _Held) -> None:
        """Have a MAC address reconsidered that an earlier release blocked; a chained plugin may have set it."""
        port = held.port
        if port.peer is not None and port.peer_namespace is not None:
            inner = host.link_elsewhere(port.peer, port.peer_namespace)
            with self._counters:
                have = held.filter.read()
                if inner is not None and inner.mac != have.mac.hex(":"):
                    held.filter.write(have._replace(started=time.monotonic_ns()))

    def _forget_port(self, index: int) -> None:
        with self._counters:
            held = self._held.pop(index)
            self._ended.update(held.filter.read().dropped)
            held.filter.close()
        self._share_addresses(held)

    def _share_addresses(self, changed: _Held) -> None:
        """After a port was added or removed, let each port of its pod send from the addresses of the others."""
        filters = [held.filter for held in self._held.values() if held.pod == changed.pod]
        for one in filters:
            with self._counters:
                addresses = [address for other in filters if other is not one for address in other.read().addresses]
            one.permit(Origin.OTHER_INTERFACE, map(ip_network, addresses))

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
