"""Loads and attaches the programs of offload.bpf.c: the flow cache, direct routing and VXLAN encapsulation.

Programs are verified at their first attachment, and outlive the router. Only a host's first router waits for the
verifier at its start (`fastdp.underlay_programs.attach_ahead`).
"""

import contextlib
import os
import socket
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from fastdp.errors import KernelError, translate_errors
from fastdp.maps import KEY
from fastdp.offload_filters import (
    FILTER_NAME,
    LINK_IN,
    LINK_OUT,
    PLAIN_IN,
    PORT_IN,
    PORT_OUT,
    SINK,
    TAP_IN,
    TAP_OUT,
    ensure_program,
)
from fastdp.offload_maps import (
    KernelFeature,
    OffloadSettings,
)
from fastdp.offload_state import OFFLOAD_MAPS, OffloadState, read_object
from linux.bpf import socket_filter, tc
from linux.bpf.loader import SCHED_CLS, SOCKET_FILTER, load_object
from linux.bpf.syscall import BpfMap, get_program_info, run_program
from linux.netlink.links import get_link_by_index, interface_name
from linux.netlink.traffic_control import TrafficControl

_TUNNEL_PROGRAMS = {"egress": "tunnel_out", "ingress": "tunnel_in"}
_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_FEATURES_FRAME = (bytes(12) + b"\x08\x00\x45").ljust(256, b"\0")
_LIMITS = {
    KernelFeature.ENCAPSULATE: "the VXLAN device encapsulates all packets: eBPF needs Linux 5.13 for that",
    KernelFeature.DECAPSULATE_GSO: "the VXLAN device decapsulates bulk TCP: Linux lacks BPF_F_ADJ_ROOM_DECAP_L4_UDP",
    KernelFeature.DECAPSULATE_IPV6: "the VXLAN device decapsulates IPv6: eBPF needs Linux 6.3 for that",
}


class Offload(OffloadState):
    """The programs, on top of their maps. All methods are thread-safe and raise KernelError.

    `list_tunnels` returns the VXLAN devices. The methods `attach_…` block, so do not call them on the event loop's
    thread; they return whether they changed something.
    """

    def __init__(
        self,
        shared: Mapping[str, BpfMap],
        inherited: Mapping[str, BpfMap],
        list_tunnels: Callable[[], Collection[int]],
    ) -> None:
        super().__init__(shared, inherited)
        self._list_tunnels = list_tunnels
        self._programs: dict[str, int] = {}
        self._tunnels: set[int] = set()
        self._bridged_underlays: list[int] = []
        self._features: KernelFeature | None = None
        # Why a VXLAN device lacks its programs, by its index.
        self.tunnel_problems: dict[int, str] = {}

    def close(self) -> None:
        """Close our descriptors; attached programs keep running."""
        # Once the maps are closed, no further program can be loaded.
        super().close()
        with self._blocking_lock:
            for descriptor in self._programs.values():
                os.close(descriptor)
            self._programs = {}

    def attach_port(self, index: int, *, as_filter: bool = False) -> bool:
        """Cache the flows from and to a bridge port, which must be a veth whose peer is in another namespace.

        Set `as_filter` for a port that has the clsact qdisc; `ensure_program` has the reason.
        """
        return self._attach_caching(index, PORT_IN, PORT_OUT, as_filter=as_filter)

    def attach_tap(self, index: int) -> bool:
        """Cache the flows between sleeve's TAP and those ports."""
        return self._attach_caching(index, TAP_IN, TAP_OUT, as_filter=False)

    def _attach_caching(self, index: int, ingress: str, egress: str, *, as_filter: bool) -> bool:
        with self._blocking_lock, translate_errors():
            self._attach_new_tunnels()
            changed = ensure_program(index, "egress", self._load_program(egress), as_filter=as_filter)
            return ensure_program(index, "ingress", self._load_program(ingress), as_filter=as_filter) | changed

    def attach_plain_port(self, index: int, *, as_filter: bool = False) -> bool:
        """Keep the copies that renew lifetimes away from a port that is not cached, and follow its connections."""
        with self._blocking_lock, translate_errors():
            changed = ensure_program(index, "ingress", self._load_program(PLAIN_IN), as_filter=as_filter)
            return ensure_program(index, "egress", self._load_program(SINK), as_filter=as_filter) | changed

    def protect_new_tap(self, index: int) -> None:
        """Attach the programs to sleeve's new TAP at once if flows may be cached, or sleeve would send their copies.

        A failure costs at most such a duplicate, and the ports' reconciliation tries again.
        """
        with contextlib.suppress(KernelError), translate_errors():
            with self._map_lock:
                settings = OffloadSettings.unpack(self._maps["settings"].get(KEY.pack(0)) if self._maps else None)
            if settings.cache_tcp or settings.cache_udp or settings.follow_tcp:
                self.attach_plain_port(index)

    def attach_bridge(self, index: int) -> bool:
        """Keep the copies that renew lifetimes away from the host's IP stack. Call it again when the MTU changes."""
        with self._blocking_lock, translate_errors():
            if bridge := get_link_by_index(index):
                self._change_settings(lambda old: old._replace(bridge_mtu=bridge.mtu))
            return ensure_program(index, "ingress", self._load_program(SINK))

    def attach_underlay(self, index: int) -> bool:
        """Let links use an interface."""
        with self._blocking_lock, translate_errors():
            self._attach_new_tunnels()
            first, last = map(int, _PORT_RANGE.read_text().split())
            gso = KernelFeature.DECAPSULATE_GSO in self._find_features()
            links = filter(None, map(get_link_by_index, {*self._bridged_underlays, index}))
            self._bridged_underlays = bridges = [link.index for link in links if link.kind == "bridge"]
            self._change_settings(
                lambda old: old._replace(
                    first_port=first, port_count=last - first, decapsulate_gso=gso, bridged_underlay=bool(bridges)
                )
            )
            changed = ensure_program(index, "ingress", self._load_program(LINK_IN))
            return ensure_program(index, "egress", self._load_program(LINK_OUT)) | changed

    def attach_tunnel(self, index: int) -> bool:
        """Attach the programs of a VXLAN device, if a port or the underlay needs them.

        The device forwards without them, so a failure is only noted in `tunnel_problems`.
        """
        if not self._tunnels:
            return False
        with self._blocking_lock:
            problems = {
                other: text for other, text in self.tunnel_problems.items() if other != index and interface_name(other)
            }
            try:
                with translate_errors():
                    return self._attach_tunnel(index)
            except KernelError as error:
                problems[index] = str(error)
                return False
            finally:
                self.tunnel_problems = problems

    def attach_conntrack(self, deletions: socket.socket) -> None:
        """Forget each connection whose entry's end is announced to a netlink socket, which then receives nothing."""
        with self._blocking_lock, translate_errors():
            socket_filter.attach_ebpf(deletions, self._load_program("weave_conntrack", SOCKET_FILTER))

    def _attach_new_tunnels(self) -> None:
        for index in set(self._list_tunnels()) - self._tunnels:
            self._attach_tunnel(index)

    def _attach_tunnel(self, index: int) -> bool:
        changed = False
        for direction, name in _TUNNEL_PROGRAMS.items():
            program = self._load_program(name)
            if tc.get_program_id(index, direction, tc.FIRST_PRIORITY) != get_program_info(program).id:
                _refuse_foreign_filter(index, direction)
                tc.attach(index, {direction: program}, tc.FIRST_PRIORITY, FILTER_NAME)
                changed = True
        self._tunnels.add(index)
        return changed

    def _load_program(self, name: str, kind: int = SCHED_CLS) -> int:
        if name not in self._programs:
            with self._map_lock:
                maps = {**self._shared, **{own: self._get_map(own) for own in OFFLOAD_MAPS}}
            self._programs[name] = load_object(read_object(), kind, maps, (name,)).programs[name]
        return self._programs[name]

    def _find_features(self) -> KernelFeature:
        if self._features is None:
            self._features = KernelFeature(run_program(self._load_program("features"), _FEATURES_FRAME).verdict)
        return self._features

    def find_limits(self) -> tuple[str, ...]:
        """Return a sentence for each thing that this kernel leaves to the VXLAN device. The first call blocks."""
        if (features := self._features) is None:
            with self._blocking_lock, translate_errors():
                features = self._find_features()
        return tuple(limit for feature, limit in _LIMITS.items() if feature not in features)


def _refuse_foreign_filter(index: int, direction: str) -> None:
    """Raise KernelError if another program's filter has the place of ours on a VXLAN device."""
    with TrafficControl() as filters:
        for entry in filters.list_filters(index, tc.PARENTS[direction]):
            if entry.priority == tc.FIRST_PRIORITY and entry.name != FILTER_NAME:
                place = f"priority {entry.priority} at the {direction} of {interface_name(index)}"
                raise KernelError(f"the tc filter {entry.name or entry.kind} has {place}")
