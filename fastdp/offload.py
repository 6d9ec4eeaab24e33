"""Loads, attaches and configures the programs of offload.bpf.c: the flow cache, direct routing, VXLAN encapsulation.

Maps are created at their first use, and programs are verified at their first attachment. Only a host's first router
waits for that at its start (`fastdp.underlay_programs.attach_ahead`). Maps and programs outlive the router. The next
one finds the maps through the programs on the VXLAN device.
"""

import contextlib
import os
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import cache
from pathlib import Path

from fastdp import offload_maps
from fastdp.errors import KernelError, translate_errors
from fastdp.maps import KEY
from fastdp.offload_filters import (
    FILTER_NAME,
    HOST_IN,
    PORT_IN,
    PORT_OUT,
    PRIORITIES,
    SINK,
    UNDERLAY_PROGRAM,
    ensure_bridge_program,
    ensure_filter,
    remove_bridge_program,
)
from fastdp.offload_maps import (
    NO_KERNEL_LINK,
    DirectCounters,
    KernelBinding,
    KernelFeature,
    KernelLink,
    OffloadSettings,
)
from linux.bpf import tc
from linux.bpf.elf import BpfObject, parse_object
from linux.bpf.loader import fits_map, load_object
from linux.bpf.syscall import BpfMap, get_program_info, run_program
from linux.netlink.links import get_link_by_index

OFFLOAD_MAPS = ("settings", "links", "senders", "bindings", "flows", "offload_cpus")
_TUNNEL_PROGRAMS = {"egress": "tunnel_out", "ingress": "tunnel_in"}
# For how many seconds after `renew` the programs encapsulate, return probes, and accept packets from the underlay.
# Nobody follows the next hop's MAC address while the router is away, so sending ends first. Peers stop routing directly
# once their probes fail, so accepting ends last.
_ENCAPSULATE_S, _REFLECT_S, _ACCEPT_S = 3, 10, 15
_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_FEATURES_FRAME = (bytes(12) + b"\x08\x00\x45").ljust(256, b"\0")
_LIMITS = {
    KernelFeature.ENCAPSULATE: "the VXLAN device encapsulates all packets: eBPF needs Linux 5.13 for that",
    KernelFeature.DECAPSULATE_GSO: "the VXLAN device decapsulates TCP: the kernel lacks BPF_F_ADJ_ROOM_DECAP_L4_UDP",
    KernelFeature.DECAPSULATE_IPV6: "the VXLAN device decapsulates IPv6: eBPF needs Linux 6.3 for that",
}


@cache
def _read_object() -> BpfObject:
    return parse_object(Path(__file__).with_name("offload.bpf.o").read_bytes())


class Offload:
    """The programs and their maps. All methods are thread-safe and raise KernelError.

    `shared` are the maps of fastdp.bpf.c. `inherited` are those of the previous router that OFFLOAD_MAPS names, and now
    belong to this object. `list_tunnels` returns the VXLAN devices. The methods `attach_…` block, so do not call them
    on the event loop's thread; they return whether they changed something.
    """

    def __init__(
        self,
        shared: Mapping[str, BpfMap],
        inherited: Mapping[str, BpfMap],
        list_tunnels: Callable[[], Collection[int]],
    ) -> None:
        self._shared = shared
        self._list_tunnels = list_tunnels
        self._maps: dict[str, BpfMap] = {}
        self._programs: dict[str, int] = {}
        self._tunnels: set[int] = set()
        self._bridged_underlays: list[int] = []
        self._features: KernelFeature | None = None
        self._links: dict[int, bytes] = {}
        # For each key of the map `senders`, the short ids of the links that have it.
        self._senders: dict[bytes, set[int]] = {}
        self._closed = False
        # The first lock is held while programs are verified and attached, the second only for a map's system calls.
        self._attach_lock = threading.Lock()
        self._map_lock = threading.RLock()
        if inherited:
            self._adopt_maps(inherited)

    def _adopt_maps(self, inherited: Mapping[str, BpfMap]) -> None:
        """Take over the maps. This router may have a password, so the inherited links only accept packets."""
        specs = _read_object().maps
        fitting = all(name in inherited and fits_map(specs[name], inherited[name]) for name in OFFLOAD_MAPS)
        if not fitting:
            for bpf_map in inherited.values():
                bpf_map.close()
            return
        self._maps = dict(inherited)
        self._links = {
            short_id: link for short_id, link in enumerate(self._maps["links"].values()) if link != NO_KERNEL_LINK
        }
        for short_id, link in self._links.items():
            for key in offload_maps.list_sender_keys(link):
                self._senders.setdefault(key, set()).add(short_id)
        for short_id, link in tuple(self._links.items()):
            self._write_link(short_id, offload_maps.restrict_to_accepting(link))

    def _get_map(self, name: str) -> BpfMap:
        """Return a map, creating all at the first call. The caller holds the map lock while it uses the result."""
        if self._closed:
            raise KernelError("the data path is closed")
        if not self._maps:
            maps = load_object(_read_object(), existing=self._shared, only=()).maps
            self._maps = {name: maps[name] for name in OFFLOAD_MAPS}
        return self._maps[name]

    def close(self) -> None:
        """Close our descriptors; attached programs keep running."""
        with self._attach_lock, self._map_lock:
            for descriptor in (*self._programs.values(), *(bpf_map.descriptor for bpf_map in self._maps.values())):
                os.close(descriptor)
            self._programs, self._maps, self._closed = {}, {}, True

    # --- programs ---

    def attach_port(self, index: int) -> bool:
        """Cache the flows from and to a bridge port, which must be a veth whose peer is in another namespace."""
        with self._attach_lock, translate_errors():
            self._attach_new_tunnels()
            changed = ensure_bridge_program(index, "egress", self._load_program(PORT_OUT))
            return ensure_bridge_program(index, "ingress", self._load_program(PORT_IN)) | changed

    def attach_sink(self, index: int) -> bool:
        """Keep the copies that renew leases away from a bridge port whose flows are not cached."""
        with self._attach_lock, translate_errors():
            removed = remove_bridge_program(index, "ingress")
            return ensure_bridge_program(index, "egress", self._load_program(SINK)) | removed

    def protect_new_tap(self, index: int) -> None:
        """Attach the sink to sleeve's new TAP at once if flows may be cached, or sleeve would send their copies.

        A failure costs at most such a duplicate, and the ports' reconciliation tries again.
        """
        with contextlib.suppress(KernelError), translate_errors():
            with self._map_lock:
                settings = OffloadSettings.unpack(self._maps["settings"].get(KEY.pack(0)) if self._maps else None)
            if settings.cache_tcp or settings.cache_udp:
                self.attach_sink(index)

    def attach_bridge(self, index: int) -> bool:
        """Keep the copies that renew leases away from the host's IP stack, and forward the packets of closing flows.

        Call it again when the bridge's MAC address changes, since those packets are addressed to it.
        """
        with self._attach_lock, translate_errors():
            mac = b""
            try:
                changed = ensure_bridge_program(index, "ingress", self._load_program(HOST_IN))
                if bridge := get_link_by_index(index):
                    mac = bytes.fromhex(bridge.mac.replace(":", ""))
            finally:
                self._change_settings(lambda old: old._replace(bridge_mac=mac))
            return changed

    def attach_underlay(self, index: int) -> bool:
        """Let links use an interface."""
        with self._attach_lock, translate_errors():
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
            return ensure_filter(index, "ingress", self._load_program(UNDERLAY_PROGRAM), PRIORITIES["ingress"])

    def attach_tunnel(self, index: int) -> bool:
        """Attach the programs of a VXLAN device, if a port or the underlay needs them."""
        if not self._tunnels:
            return False
        with self._attach_lock, translate_errors():
            return self._attach_tunnel(index)

    def _attach_new_tunnels(self) -> None:
        for index in set(self._list_tunnels()) - self._tunnels:
            self._attach_tunnel(index)

    def _attach_tunnel(self, index: int) -> bool:
        changed = False
        for direction, name in _TUNNEL_PROGRAMS.items():
            program = self._load_program(name)
            if tc.get_program_id(index, direction, tc.FIRST_PRIORITY) != get_program_info(program).id:
                tc.attach(index, {direction: program}, tc.FIRST_PRIORITY, FILTER_NAME)
                changed = True
        self._tunnels.add(index)
        return changed

    def _load_program(self, name: str) -> int:
        if name not in self._programs:
            with self._map_lock:
                maps = {**self._shared, **{own: self._get_map(own) for own in OFFLOAD_MAPS}}
            self._programs[name] = load_object(_read_object(), existing=maps, only=(name,)).programs[name]
        return self._programs[name]

    def _find_features(self) -> KernelFeature:
        if self._features is None:
            self._features = KernelFeature(run_program(self._load_program("features"), _FEATURES_FRAME).verdict)
        return self._features

    def find_limits(self) -> tuple[str, ...]:
        """Return a sentence for each thing that this kernel leaves to the VXLAN device. The first call blocks."""
        if (features := self._features) is None:
            with self._attach_lock, translate_errors():
                features = self._find_features()
        return tuple(limit for feature, limit in _LIMITS.items() if feature not in features)

    # --- settings ---

    def _change_settings(self, change: Callable[[OffloadSettings], OffloadSettings]) -> None:
        with self._map_lock, translate_errors():
            settings = self._get_map("settings")
            settings.set(KEY.pack(0), change(OffloadSettings.unpack(settings.get(KEY.pack(0)))).pack())

    def configure_cache(self, *, tcp: bool, udp: bool) -> None:
        """Choose the protocols whose flows are cached. A change ends all leases."""

        def change(old: OffloadSettings) -> OffloadSettings:
            new = old._replace(cache_tcp=tcp, cache_udp=udp)
            return old if new == old else _advance_generation(new)

        if tcp or udp or self._maps:
            self._change_settings(change)

    def invalidate_flows(self) -> None:
        """End all leases. Call it after the change that makes them stale is in the kernel."""
        if self._maps:
            self._change_settings(_advance_generation)

    def renew(self, now: float) -> None:
        """Keep the links in use. Call it every second, with the time of the monotonic clock."""
        encapsulate, reflect, accept = (int((now + hold) * 1e9) for hold in (_ENCAPSULATE_S, _REFLECT_S, _ACCEPT_S))
        self._change_settings(
            lambda old: old._replace(encapsulate_until=encapsulate, reflect_until=reflect, accept_until=accept)
        )

    # --- bindings ---

    def set_binding(self, address: bytes, binding: KernelBinding) -> None:
        """Write the binding of a packed IP address. Leases stay valid."""
        with self._map_lock, translate_errors():
            self._get_map("bindings").set(offload_maps.pack_binding_key(address), binding.pack())

    def delete_binding(self, address: bytes) -> None:
        with self._map_lock, translate_errors():
            self._get_map("bindings").delete(offload_maps.pack_binding_key(address))

    def list_bindings(self) -> dict[bytes, KernelBinding]:
        with self._map_lock, translate_errors():
            bindings = self._get_map("bindings")
            values = {offload_maps.unpack_binding_key(key): bindings.get(key) for key in bindings.list_keys()}
        return {address: KernelBinding.unpack(value) for address, value in values.items() if value is not None}

    # --- links ---

    def set_link(self, short_id: int, link: KernelLink) -> None:
        """Write the path to a neighbour, for its next packet. The link must not be encrypted."""
        self._write_link(short_id, link.pack())

    def delete_link(self, short_id: int) -> None:
        self._write_link(short_id, NO_KERNEL_LINK)

    def clear_links(self) -> None:
        for short_id in self.list_links():
            self.delete_link(short_id)

    def list_links(self) -> list[int]:
        """Return the short ids that have a link, inherited ones too."""
        with self._map_lock:
            return sorted(self._links)

    def _write_link(self, short_id: int, link: bytes) -> None:
        with self._map_lock, translate_errors():
            previous = self._links.get(short_id, NO_KERNEL_LINK)
            if link == previous:
                return
            self._get_map("links").set(KEY.pack(short_id), link)
            self._links[short_id] = link
            if link == NO_KERNEL_LINK:
                del self._links[short_id]
            for key in set(offload_maps.list_sender_keys(previous)) ^ set(offload_maps.list_sender_keys(link)):
                self._toggle_sender(key, short_id)

    def _toggle_sender(self, key: bytes, short_id: int) -> None:
        """Give a link a key of `senders`, or take it away. Several hosts can share a MAC address, as with ipvlan."""
        if owners := self._senders.pop(key, set()) ^ {short_id}:
            self._senders[key] = owners
            self._get_map("senders").set(key, KEY.pack(min(owners)))
        else:
            self._get_map("senders").delete(key)

    # --- counters ---

    def read_counts(self) -> Counter[str]:
        """Return the counters that OFFLOAD_COUNTS names. They count a GSO packet once."""
        return offload_maps.unpack_offload_counts(self._read_cpus())

    def read_direct_counters(self) -> dict[int, DirectCounters]:
        """Return the counters that are not all zero, by the index of the link's traffic counters."""
        return offload_maps.unpack_direct_counters(self._read_cpus())

    def _read_cpus(self) -> bytes:
        with self._map_lock, translate_errors():
            values = self._maps["offload_cpus"].get(KEY.pack(0)) if self._maps else None
        return values or bytes(offload_maps.OFFLOAD_CPU_SIZE)


def _advance_generation(settings: OffloadSettings) -> OffloadSettings:
    return settings._replace(generation=(settings.generation + 1) & 0xFFFFFFFF)
