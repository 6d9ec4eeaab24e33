"""Attaches an anti-spoofing filter to the port of every pod, so that pods can send only from their own addresses.

A filter permits the addresses of all of the pod's interfaces on this bridge, since Linux may send from any of them
through any interface, and the exemptions that the administrator has declared. `filter_updates` adds what the pod gets
after ADD. Pods that existed before an upgrade are included. If the kernel accepts no eBPF program, pods work without a
filter, and the report gives the reason.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import IPv4Interface, ip_network
from typing import TYPE_CHECKING, NamedTuple

from fastdp import anti_spoofing
from fastdp.anti_spoofing import SourceOrigin
from fastdp.kernel import KernelError
from linux.bpf.loader import LoadedObject
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.links import get_link_by_index, interface_exists
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.events import parse_ifindex
from linux.netlink.session import Notification
from linux.netlink.traffic_control import TrafficControl
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.multicast_filter import restore_port_filter
from weave_py.router.bridge.ports.pod_names import read_port_names
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.router.cni.exemptions import Exemption
from weave_py.router.cni.pod import list_pod_ports
from weave_py.router.containers.leases import PodNameCache
from weave_py.router.containers.problems import ANTI_SPOOFING_OFF
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.runtime.problems import Problem

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import AntiSpoofingReport, FilteredPort

_AFTER_CNI_RESPONSE_S = 0.01  # by then the response has been sent, and the runtime no longer waits


class _FilteredPort(NamedTuple):
    """A port with its filter."""

    port: Link
    filter: anti_spoofing.PortFilter
    pod: tuple[int | None, str]  # the same for all ports of a pod


class PodFilters:
    """The filters of a bridge's pods (`cni.interfaces.AntiSpoofing`). Existing pods get them at the start.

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
        self._problem = Problem(ANTI_SPOOFING_OFF, log)
        # `_ports_lock` is held for milliseconds. The report needs only `_counters_lock`, for the maps and their sum.
        self._ports_lock, self._counters_lock = threading.Lock(), threading.Lock()
        self._ports: dict[int, _FilteredPort] = {}
        self._by_container: dict[str, set[int]] = {}
        # The ports that `restore` must check; None while no notifications are observed, and so it checks all.
        self._changed: set[int] | None = None
        self._ended_drops: Counter[str] = Counter()
        self._spare: LoadedObject | None = None
        self._pod_names = PodNameCache(partial(read_port_names, bridge))

    async def protect_pod(self, port: str, exemption: Exemption) -> None:
        """Attach a filter to the port of a new interface."""
        problem = await asyncio.to_thread(self._protect_port, port, exemption)
        self._problem.set_error(problem or self._problem.error)
        loop = asyncio.get_running_loop()
        loop.call_later(_AFTER_CNI_RESPONSE_S, loop.run_in_executor, None, self._load_spare_program)

    async def reconcile_filters(self) -> None:
        """Attach filters to all ports of pods that have none, and forget the removed ports."""
        self._problem.set_error(await asyncio.to_thread(self._protect_all_ports))

    async def forget_removed_ports(self, container: str) -> None:
        """Drop the filters of a pod's removed ports. After a failure, this also tries the missing filters again."""
        if self._problem.error:
            await self.reconcile_filters()
        else:
            await asyncio.to_thread(self._forget_removed_ports, container)

    async def observe_ports(self, host: HostModel) -> None:
        """Limit `restore` to the ports that notifications have named, until cancelled."""

        def note_changes(events: list[Notification]) -> None:
            for event in events:
                changed.update(tuple(self._ports) if event.kind == NLMSG_OVERRUN else [parse_ifindex(event)])

        changed = set(self._ports)
        with host.observe(note_changes, lambda event: True):
            self._changed = changed
            try:
                await asyncio.Event().wait()
            finally:
                self._changed = None

    async def find_mac_owner(self, mac: bytes) -> str:
        """Return where another interface has this MAC address; empty if none has."""
        return "" if self._find_mac_owner is None else await asyncio.to_thread(self._find_mac_owner, mac)

    def restore(self) -> Iterator[str]:
        """Reattach the filters that other programs removed (a `Restorer`). Raises KernelError."""
        repairs, failures = [], []
        changed = set(self._ports) if self._changed is None else self._changed
        with self._ports_lock, TrafficControl() as host:
            # The event loop adds to the set meanwhile.
            for index in sorted(self._ports.keys() & [changed.pop() for _ in range(len(changed))]):
                port, port_filter, _ = self._ports[index]
                try:
                    if get_link_by_index(index) is None:
                        self._forget_port(index)
                        continue
                    if port_filter.restore(port.index):
                        repairs.append(f"{port.name} had lost its anti-spoofing program")
                    # The multicast filter shares the qdisc, and is lost with it.
                    if pod := parse_pod_alias(port.alias):
                        restore_port_filter(host, port.index, [pod.cidr])
                except OSError as error:
                    changed.add(index)
                    if interface_exists(port.index):
                        failures.append(f"{port.name} lacks its anti-spoofing program: {error.strerror}")
        yield from repairs
        if failures:
            raise KernelError("; ".join(failures))

    async def read_pod_names(self) -> None:
        await self._pod_names.update_names([row.pod[1] for row in tuple(self._ports.values())], time.monotonic())

    def report(self) -> AntiSpoofingReport:
        """Return each filtered port with its dropped packets by kind, and the sum for the pods that have ended."""
        rows: list[FilteredPort] = []
        names = self._pod_names.names
        with self._counters_lock:
            for port, port_filter, (_, container) in tuple(self._ports.values()):
                state, name = port_filter.read(), names.get(container, "")
                rows.append(
                    {
                        "Port": port.name,
                        "Alias": port.alias,
                        "Pod": name,
                        "AnySource": state.any_source,
                        "Dropped": dict(state.dropped),
                    }
                )
            return {"Problem": self._problem.error, "Ports": rows, "Ended": dict(self._ended_drops)}

    def _protect_all_ports(self) -> str:
        """Do the work of `reconcile_filters`. Returns why some filters cannot be attached, or an empty text."""
        with self._ports_lock, Rtnetlink() as host:
            pod_ports = {port.index: port for port, _ in list_pod_ports(self._bridge)}
            # A port that was taken off the bridge keeps its filter, and will be put back.
            for index in [index for index in self._ports.keys() - pod_ports.keys() if not interface_exists(index)]:
                self._forget_port(index)
            problems = [self._adopt_port(host, pod_ports[index]) for index in pod_ports.keys() - self._ports.keys()]
        return next(filter(None, problems), "")

    def _protect_port(self, name: str, exemption: Exemption | None = None) -> str:
        """Do the same for one port, since listing all ports takes milliseconds, for which a pod would wait."""
        with self._ports_lock, Rtnetlink() as host:
            port, bridge = host.get_link(name), host.get_link(self._bridge)
            if port is None or bridge is None or port.master != bridge.index:
                return ""
            problem = "" if port.index in self._ports else self._adopt_port(host, port)
            if exemption is not None and (filtered := self._ports.get(port.index)):
                filtered.filter.permit(SourceOrigin.CONFIGURATION, exemption.sources)
                with self._counters_lock:
                    state = filtered.filter.read()
                    any_source = state.any_source or exemption.any_source
                    filtered.filter.write(state._replace(any_source=any_source, started=time.monotonic_ns()))
            return problem

    def _adopt_port(self, host: Rtnetlink, port: Link) -> str:
        pod = parse_pod_alias(port.alias)
        try:
            inherited = anti_spoofing.find_filter(port.index)
            attached = inherited or self._attach_filter(host, port)
            if attached is None:
                return ""
            # The port is recorded first: if an outdated program cannot be replaced now, `restore` retries.
            filtered = _FilteredPort(port, attached, (port.peer_nsid, port.name if pod is None else pod.container))
            self._ports[port.index] = filtered
            self._by_container.setdefault(filtered.pod[1], set()).add(port.index)
            if self._changed is not None:
                self._changed.add(port.index)
            if inherited is not None:
                inherited.restore(port.index)
            self._share_addresses(filtered)
        except OSError as error:
            # A pod that has ended meanwhile needs no filter.
            return "" if host.get_link_by_index(port.index) is None else error.strerror or str(error)
        return ""

    def _forget_removed_ports(self, container: str) -> None:
        with self._ports_lock:
            for index in [index for index in self._by_container.get(container, ()) if not interface_exists(index)]:
                self._forget_port(index)

    def _forget_port(self, index: int) -> None:
        with self._counters_lock:
            filtered = self._ports.pop(index)
            self._ended_drops.update(filtered.filter.read().dropped)
            filtered.filter.close()
        if siblings := self._by_container.pop(filtered.pod[1]) - {index}:
            self._by_container[filtered.pod[1]] = siblings
        self._share_addresses(filtered)

    def _share_addresses(self, changed: _FilteredPort) -> None:
        """After a port was added or removed, let each port of its pod send from the addresses of the others."""
        ports = (self._ports[index] for index in self._by_container.get(changed.pod[1], ()))
        filters = [filtered.filter for filtered in ports if filtered.pod == changed.pod]
        for port_filter in filters:
            with self._counters_lock:
                addresses = [ip for other in filters if other is not port_filter for ip in other.read().addresses]
            port_filter.permit(SourceOrigin.OTHER_INTERFACE, map(ip_network, addresses))

    def _attach_filter(self, host: Rtnetlink, port: Link) -> anti_spoofing.PortFilter | None:
        """Attach a new filter. Returns None if the port does not belong to one of our pods."""
        pod = parse_pod_alias(port.alias)
        if pod is None or port.peer is None or port.peer_nsid is None:
            return None
        pod_link = host.get_link_in_namespace(port.peer, port.peer_nsid)
        if pod_link is None:
            return None
        addresses = [interface.ip for interface in self._families().interfaces(IPv4Interface(pod.cidr))]
        spare, self._spare = self._spare, None
        return anti_spoofing.attach_filter(port.index, bytes.fromhex(pod_link.mac.replace(":", "")), addresses, spare)

    def _load_spare_program(self) -> None:
        """Load the next pod's filter, while no runtime waits."""
        # If the kernel refuses it, the next pod's attempt reports the reason.
        with self._ports_lock, contextlib.suppress(OSError):
            self._spare = self._spare or anti_spoofing.load_filter()
