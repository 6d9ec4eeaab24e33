"""Keeps the flow cache's programs on exactly those ports that may have them (`flow_cache.cached_ports`)."""

import contextlib
import socket
from collections.abc import Iterable, Mapping, Set

from fastdp.errors import KernelError
from fastdp.offload import Offload
from fastdp.offload_filters import detach_offload, needs_clsact, prepare_port
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.links import interface_exists
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.events import RTM_DELQDISC, RTM_NEWQDISC, SHARED_BLOCK, parse_ifindex
from linux.netlink.session import Notification
from linux.netlink.traffic_control import TrafficControl, parse_qdisc
from weave_py.router.bridge import bypass
from weave_py.router.bridge.tap import TAP_NAME
from weave_py.router.flow_cache.cached_ports import (
    OWN_QDISCS,
    find_obstacle,
    find_shared_setting,
    has_foreign_ingress,
    leads_to_container,
)

_PORTS_PER_REVIEW = 4


class PortPrograms:
    """The programs on one bridge."""

    def __init__(self, bridge: str, offload: Offload) -> None:
        self._bridge = bridge
        self._offload = offload
        # The interfaces that have changed; SHARED_BLOCK stands for any.
        self._changed: set[int] = set()
        # The interfaces that may have a foreign qdisc. The kernel lists qdiscs only for all interfaces at once.
        self._shaped: set[int] = set()
        # The interfaces with the clsact qdisc, known in the same way.
        self._with_clsact: set[int] = set()
        # The ports that the next reviews examine.
        self._unreviewed: list[int] = []
        # The index of the bridge; None while all ports must be examined again.
        self._index: int | None = None
        self._bridge_link: Link | None = None
        # The index of each container's port, by the nsid and the index of its veth peer.
        self._port_by_peer: dict[tuple[int | None, int | None], int] = {}
        # By index, the name of each container's port and why it keeps the full path. Replaced, since others read it.
        self.ports: dict[int, tuple[str, str]] = {}
        # By index, the bridge and the VXLAN devices if they must see every packet, and why.
        self.shared_obstacles: dict[int, str] = {}
        # By index, why the kernel refused the programs.
        self.failures: dict[int, str] = {}

    def record_changes(self, events: Iterable[Notification]) -> None:
        """Note the interfaces that notifications concern. Another thread may reconcile meanwhile."""
        for event in events:
            if event.kind in (RTM_NEWQDISC, RTM_DELQDISC):
                self._record_qdisc(*parse_qdisc(event.payload), exists=event.kind == RTM_NEWQDISC)
            self._changed.add(SHARED_BLOCK if event.kind == NLMSG_OVERRUN else parse_ifindex(event))

    def _record_qdisc(self, index: int, kind: str, *, exists: bool) -> None:
        if kind == "clsact":
            (self._with_clsact.add if exists else self._with_clsact.discard)(index)
        elif exists and kind not in OWN_QDISCS:
            self._shaped.add(index)

    def record_peer_changes(self, events: Iterable[Notification]) -> bool:
        """Note the ports whose veth peers these notifications concern. Return whether there are any."""
        ports = set()
        for event in events:
            if event.kind == NLMSG_OVERRUN:
                ports.add(SHARED_BLOCK)
            elif port := self._port_by_peer.get((event.nsid, parse_ifindex(event))):
                ports.add(port)
        self._changed.update(ports)
        return bool(ports)

    def reconcile(self, *, review: bool = False) -> None:
        """Examine the ports that may have changed since the last call. Blocks for milliseconds. Raises OSError.

        A `review` also examines a few others in turn, since the kernel reports no tcx program.
        """
        changed = {self._changed.pop() for _ in range(len(self._changed))}
        if not (changed or self.failures or review) and self._index is not None:
            return
        previous, self._index = self._index, None
        with Rtnetlink() as host, TrafficControl() as filters:
            bridge = host.get_link(self._bridge)
            master, mtu = (-1, 0) if bridge is None else (bridge.index, bridge.mtu)
            if examines_all := master != previous or SHARED_BLOCK in changed:
                stale = dict.fromkeys((*self.ports, *self.shared_obstacles))
                stale |= {link.index: link for link in host.list_links()}
            else:
                indices = changed.union(self._choose_reviewed() if review else ()) - {0}
                # Only one failure is retried at a time, since each may run the verifier.
                indices.update(list(self.failures)[:1])
                stale = {index: host.get_link_by_index(index) for index in indices}
            ports = dict(self.ports)
            qdiscs = self._read_qdiscs(filters, stale) if examines_all or not self._shaped.isdisjoint(stale) else {}
            self._revoke_flows(bridge, {index: stale.get(index) for index in changed}, everything=examines_all)
            self.failures = {index: reason for index, reason in self.failures.items() if index not in stale}
            self._with_clsact.difference_update(index for index, link in stale.items() if link is None)
            self._examine_shared(filters, stale, master, qdiscs)
            for index, link in stale.items():
                if link is not None and leads_to_container(link, master):
                    # The port is recorded before the peer is read, so that no later change is missed.
                    self._port_by_peer[link.peer_nsid, link.peer] = index
                    obstacle = find_obstacle(host, filters, link, qdiscs.get(index, set()), mtu)
                    ports[index] = link.name, self._update_port(link, obstacle)
                elif ports.pop(index, None) is not None:
                    detach_offload(index)
                    self._offload.revoke_flows((index,))
            if bridge is not None:
                self._attach_shared(filters, master, has_ports=bool(ports))
        self.ports, self._index = ports, master
        self._port_by_peer = {peer: index for peer, index in self._port_by_peer.items() if index in ports}

    def _revoke_flows(self, bridge: Link | None, changed: Mapping[int, Link | None], *, everything: bool) -> None:
        """Revoke the flows of interfaces that the bridge may now treat differently, such as an isolated port."""
        # Linux also announces the bridge itself whenever it gains or loses a port.
        previous, self._bridge_link = self._bridge_link, bridge
        if everything or bridge != previous or any(_leads_to_peers(link, bridge) for link in changed.values()):
            self._offload.invalidate_flows()
        self._offload.revoke_flows(changed.keys() & self.ports.keys())

    def _choose_reviewed(self) -> list[int]:
        waiting = self._unreviewed or list(self.ports)
        self._unreviewed = waiting[_PORTS_PER_REVIEW:]
        return waiting[:_PORTS_PER_REVIEW]

    def _read_qdiscs(self, filters: TrafficControl, stale: Iterable[int]) -> dict[int, set[str]]:
        self._shaped.difference_update(stale)
        self._with_clsact.difference_update(stale)
        qdiscs = filters.list_qdiscs()
        for index, kinds in qdiscs.items():
            for kind in kinds:
                self._record_qdisc(index, kind, exists=True)
        return qdiscs

    def _examine_shared(
        self, filters: TrafficControl, stale: Mapping[int, Link | None], bridge: int, qdiscs: Mapping[int, Set[str]]
    ) -> None:
        obstacles = {index: reason for index, reason in self.shared_obstacles.items() if index not in stale}
        for index, link in stale.items():
            if link and (setting := find_shared_setting(filters, link, bridge, qdiscs.get(index, set()))):
                obstacles[index] = f"{link.name} has {setting}"
        self.shared_obstacles = obstacles

    def _update_port(self, port: Link, obstacle: str) -> str:
        """Attach or detach the programs. Return why the port keeps the full path, or ""."""
        if not obstacle:
            try:
                self._offload.attach_port(port.index, as_filter=port.index in self._with_clsact)
                return ""
            except KernelError as error:
                obstacle = str(error)
                if interface_exists(port.index):
                    self.failures = self.failures | {port.index: obstacle}
        if self.ports.get(port.index) != (port.name, obstacle):
            self._stop_caching(port)
        return obstacle

    def _stop_caching(self, port: Link) -> None:
        """End a port's flows. Its new programs drop the copies that are on their way, and update conntrack."""
        self._offload.revoke_flows((port.index,))
        try:
            if port.alias != bypass.MARK:
                self._offload.attach_plain_port(port.index, as_filter=port.index in self._with_clsact)
            else:
                detach_offload(port.index)
        except KernelError:
            detach_offload(port.index)
        self._offload.revoke_flows((port.index,))

    def _attach_shared(self, filters: TrafficControl, bridge: int, *, has_ports: bool) -> None:
        """Attach the programs of the bridge and of sleeve's TAP, unless a qdisc is in the way.

        The bridge gets its program even without ports, since `needs_clsact` looks for it.
        """
        with contextlib.suppress(KernelError):
            self._offload.attach_bridge(bridge)
        with contextlib.suppress(KernelError, OSError):
            tap = socket.if_nametoindex(TAP_NAME)
            if not has_ports:
                if needs_clsact(filters, bridge, is_container=False):
                    prepare_port(filters, tap)
            # Cached packets pass the TAP's qdisc and egress filters.
            elif has_foreign_ingress(filters, tap):
                self._offload.attach_plain_port(tap)
            else:
                self._offload.attach_tap(tap)


def _leads_to_peers(link: Link | None, bridge: Link | None) -> bool:
    return bool(link and bridge and link.master == bridge.index and (link.kind == "vxlan" or link.name == TAP_NAME))
