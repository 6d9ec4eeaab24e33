"""Reads and writes the maps that control the programs of offload.bpf.c. `offload_maps` encodes their values.

The maps are created at their first use, and outlive the router. The next router finds them through the programs on the
VXLAN device.
"""

import math
import os
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from itertools import islice
from pathlib import Path

from fastdp import esp_offload, offload_maps
from fastdp.errors import KernelError, translate_errors
from fastdp.maps import KEY
from fastdp.offload_maps import (
    NO_KERNEL_LINK,
    ConnectionEnds,
    DirectCounters,
    Exit,
    KernelBinding,
    KernelConnection,
    KernelLink,
    LifetimeTerms,
    OffloadSettings,
    Subject,
)
from linux.bpf.elf import BpfObject, parse_object
from linux.bpf.loader import fits_map, load_object
from linux.bpf.syscall import BpfMap, run_program

# Inherited maps are adopted only if all of these fit.
OFFLOAD_MAPS = (
    "settings", "links", "sightings", "senders", "flows", "connections", "direct_tcp", "offload_cpus", "tunnels",
    "bulk_flows", "terms", "revocations",
)  # fmt: skip
# For how many seconds after `renew` the programs encapsulate, return probes, and accept packets from the underlay.
# Peers stop routing directly once their probes fail, so accepting ends last.
_ENCAPSULATE_S, _REFLECT_S, _ACCEPT_S = 3, 10, 15
# How long after `renew_cache` flows are cached. Nobody notices a new capture or rule while the router is away.
_CACHE_S = 3
# After this time, peers have the binding of a new address. They admit no direct packet without it.
_BINDING_SPREAD_S = 2
# From this release on, a veth counts the packets of `bpf_redirect_peer`.
_PEER_COUNTS_RELEASE = [6, 7]
_EXPIRY_BATCH = 1024


@cache
def read_object() -> BpfObject:
    return parse_object(Path(__file__).with_name("offload.bpf.o").read_bytes())


def _fit_programs(maps: Mapping[str, BpfMap]) -> bool:
    """Return whether the programs of this release can take these maps over."""
    return all(name in maps and fits_map(read_object().maps[name], maps[name]) for name in OFFLOAD_MAPS)


def end_caching(maps: Mapping[str, BpfMap]) -> None:
    """End the flows in the maps of any release, and bring conntrack up to date on their connections. Raises OSError."""
    if "settings" not in maps:
        return
    settings = OffloadSettings.unpack(maps["settings"].get(KEY.pack(0)))
    maps["settings"].set(KEY.pack(0), settings._replace(cache_tcp=False, cache_udp=False).pack())
    if not settings.follow_tcp or not _fit_programs(maps):
        return
    connections = {key: KernelConnection.unpack(value) for key, value in maps["connections"].items()}
    if any(connection.is_behind for connection in connections.values()):
        program = load_object(read_object(), existing=maps, only=("hand_back",)).programs["hand_back"]
        try:
            for key, connection in connections.items():
                if connection.is_behind:
                    run_program(program, connection.encode_hand_back(key))
        finally:
            os.close(program)
    maps["settings"].set(KEY.pack(0), settings._replace(cache_tcp=False, cache_udp=False, follow_tcp=False).pack())
    for key in connections:
        maps["connections"].delete(key)


def clear_link_map(links: BpfMap) -> None:
    """Delete all entries of a map `links`, of any release. Raises OSError."""
    for short_id in links.read_nonzero():
        links.set(KEY.pack(short_id), NO_KERNEL_LINK)


class OffloadState:
    """The settings, connections, bindings, links and counters. All methods are thread-safe and raise KernelError.

    `shared` are the maps of fastdp.bpf.c. `inherited` are the previous router's maps that OFFLOAD_MAPS names; they now
    belong to this object.
    """

    def __init__(self, shared: Mapping[str, BpfMap], inherited: Mapping[str, BpfMap]) -> None:
        self._shared = shared
        self._maps: dict[str, BpfMap] = {}
        self._links: dict[int, bytes] = {}
        # For each key of the map `senders`, the short ids of the links that have it.
        self._senders: dict[bytes, set[int]] = {}
        # The rest of the current pass through the map `connections`.
        self._unexamined: Iterator[tuple[bytes, bytes]] = iter(())
        self._closed = False
        # The first lock is held during slow work in other threads, the second only for a map's system calls.
        self._blocking_lock = threading.Lock()
        self._map_lock = threading.RLock()
        if inherited:
            self._adopt_maps(inherited)

    def _adopt_maps(self, inherited: Mapping[str, BpfMap]) -> None:
        """Take over the maps. This router may have a password, so the inherited links only accept packets."""
        if not _fit_programs(inherited):
            end_caching(inherited)
            if "links" in inherited:
                clear_link_map(inherited["links"])
            for bpf_map in inherited.values():
                bpf_map.close()
            return
        self._complete_maps(inherited)
        self._links = self._maps["links"].read_nonzero()
        for short_id, link in self._links.items():
            if key := offload_maps.find_sender_key(link):
                self._senders.setdefault(key, set()).add(short_id)
        for short_id, link in tuple(self._links.items()):
            self._write_link(short_id, offload_maps.restrict_to_accepting(link))

    def _complete_maps(self, inherited: Mapping[str, BpfMap]) -> None:
        maps = load_object(read_object(), existing={**self._shared, **inherited}, only=()).maps
        self._maps = {name: maps[name] for name in OFFLOAD_MAPS}

    def _get_map(self, name: str) -> BpfMap:
        """Return a map, creating all at the first call. The caller holds the map lock while it uses the result."""
        if self._closed:
            raise KernelError("the data path is closed")
        if not self._maps:
            self._complete_maps({})
            release = [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]]
            self._change_settings(lambda old: old._replace(peer_counts=release >= _PEER_COUNTS_RELEASE))
        return self._maps[name]

    def close(self) -> None:
        """Close our descriptors; attached programs keep running."""
        with self._blocking_lock, self._map_lock:
            for bpf_map in self._maps.values():
                os.close(bpf_map.descriptor)
            self._maps, self._closed = {}, True

    # --- settings ---

    def _change_settings(self, change: Callable[[OffloadSettings], OffloadSettings]) -> None:
        with self._map_lock, translate_errors():
            settings = self._get_map("settings")
            settings.set(KEY.pack(0), change(OffloadSettings.unpack(settings.get(KEY.pack(0)))).pack())

    def configure_cache(self, *, tcp: bool, udp: bool, follow_tcp: bool) -> None:
        """Choose the protocols whose flows are cached, and whether conntrack sees TCP. A change expires all flows."""

        def change(old: OffloadSettings) -> OffloadSettings:
            new = old._replace(cache_tcp=tcp, cache_udp=udp, follow_tcp=follow_tcp)
            if old.follow_tcp and not follow_tcp:
                self.forget_connections()
            return old if new == old else _advance_generation(new)

        if tcp or udp or self._maps:
            self._change_settings(change)

    def renew_cache(self, now: float) -> None:
        """Keep the cache in use. Call it every second, with the time of the monotonic clock."""
        self._change_settings(lambda old: old._replace(cache_until=int((now + _CACHE_S) * 1e9)))

    def invalidate_flows(self) -> None:
        """Expire all flows. Call it after the change that makes them stale is in the kernel."""
        if self._maps:
            self._change_settings(_advance_generation)

    def configure_lifetimes(self, long_lifetime: float, *, ports_captured: bool) -> None:
        """Set the seconds of established TCP connections' lifetimes, and whether a packet socket listens on a port."""
        with self._map_lock, translate_errors():
            old = LifetimeTerms.unpack(self._get_map("terms").get(KEY.pack(0)))
            new = old._replace(long_lifetime=int(long_lifetime * 1e9), ports_captured=ports_captured)
            self._maps["terms"].set(KEY.pack(0), new.pack())
            if new.long_lifetime < old.long_lifetime:
                self.invalidate_flows()

    def revoke_flows(self, subjects: Iterable[Subject], *, short: bool = False) -> None:
        """Expire these subjects' flows, and with `short` all flows with a short lifetime. Call it after the change."""
        slots = set(map(offload_maps.find_revocation_slot, subjects))
        with self._map_lock, translate_errors():
            if self._maps and (slots or short):
                terms = LifetimeTerms.unpack(self._maps["terms"].get(KEY.pack(0)))
                number = terms.revocation + 1
                for slot in slots:
                    self._maps["revocations"].set(KEY.pack(slot), offload_maps.REVOCATION.pack(number))
                # The programs may see a part of a write, so the number that triggers their check is written last.
                if short:
                    self._maps["terms"].set(KEY.pack(0), (terms := terms._replace(short_revocation=number)).pack())
                self._maps["terms"].set(KEY.pack(0), terms._replace(revocation=number).pack())

    def renew_links(self, now: float, *, routes_directly: bool) -> None:
        """Keep the links in use. Call it every second, with the time of the monotonic clock."""
        encapsulate, reflect, accept = (int((now + hold) * 1e9) for hold in (_ENCAPSULATE_S, _REFLECT_S, _ACCEPT_S))
        self._change_settings(
            lambda old: old._replace(
                encapsulate_until=encapsulate,
                reflect_until=reflect,
                accept_until=accept,
                routes_directly=routes_directly,
                decapsulate_esp=esp_offload.is_supported(),
            )
        )

    # --- connections ---

    def forget_connections(self) -> None:
        """Forget all TCP connections. After unseen segments, the later ones would seem to be outside the window."""
        with self._map_lock, translate_errors():
            for key in self._maps["connections"].list_keys() if self._maps else ():
                self._maps["connections"].delete(key)

    def list_unfollowed_flows(self) -> set[ConnectionEnds]:
        """Return the flows that were cached without checkpoints. Blocks."""
        with self._blocking_lock, translate_errors():
            flows = self._maps["flows"].items() if self._maps else ()
            return {KernelConnection.unpack(value).ends for _, value in flows}

    def expire_connections(self, idle_since: float, is_tracked: Callable[[ConnectionEnds], bool]) -> bool:
        """Forget the idle connections of the next batch that have ended unseen. Return whether many had. Blocks."""
        with self._blocking_lock, translate_errors():
            if (connections := self._maps.get("connections")) is None:
                return False
            # Reading shares no buffer with other threads, so the event loop need not wait for it.
            if not (batch := list(islice(self._unexamined, _EXPIRY_BATCH))):
                self._unexamined = connections.items()
                batch = list(islice(self._unexamined, _EXPIRY_BATCH))
            flows = ((key, KernelConnection.unpack(value)) for key, value in batch)
            ended = [key for key, flow in flows if flow.used_at < idle_since and not is_tracked(flow.ends)]
            for key in ended:
                with self._map_lock:
                    # A new connection may have taken the ports meanwhile.
                    if (value := connections.get(key)) and KernelConnection.unpack(value).used_at < idle_since:
                        connections.delete(key)
            return len(ended) > len(batch) / 8

    # --- bindings ---

    def _get_bindings(self) -> BpfMap:
        """Return the map that is shared with fastdp.bpf.c, without creating the others."""
        if self._closed:
            raise KernelError("the data path is closed")
        return self._shared["bindings"]

    @property
    def max_bindings(self) -> int:
        """The map's capacity, which is lower if it was inherited from 0.4.0."""
        return self._shared["bindings"].info.max_entries

    def set_binding(self, address: bytes, binding: KernelBinding, now: float) -> None:
        """Write the binding of a packed IP address. Cached flows stay valid."""
        value = binding.pack(known_at=math.ceil(now + _BINDING_SPREAD_S))
        with self._map_lock, translate_errors():
            self._get_bindings().set(offload_maps.pack_binding_key(address), value)

    def delete_binding(self, address: bytes) -> None:
        with self._map_lock, translate_errors():
            self._get_bindings().delete(offload_maps.pack_binding_key(address))

    def list_bindings(self) -> dict[bytes, KernelBinding]:
        with self._map_lock, translate_errors():
            entries = list(self._get_bindings().items())
        return {offload_maps.unpack_binding_key(key): KernelBinding.unpack(value) for key, value in entries}

    # --- links ---

    def set_link(self, short_id: int, link: KernelLink) -> None:
        """Write the path to a neighbour, for its next packet. The link must not be encrypted."""
        self._write_link(short_id, link.pack())

    def delete_link(self, short_id: int) -> None:
        self._write_link(short_id, NO_KERNEL_LINK)

    def clear_links(self) -> None:
        for short_id in self.list_links():
            self.delete_link(short_id)

    def read_sighting(self, short_id: int) -> tuple[Exit, float]:
        """Return how a link's last heartbeat or kernel probe left through an interface with our programs, and when."""
        with self._map_lock, translate_errors():
            return offload_maps.unpack_sighting(self._get_map("sightings").get(KEY.pack(short_id)))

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
            for key in filter(None, {offload_maps.find_sender_key(previous)} ^ {offload_maps.find_sender_key(link)}):
                self._toggle_sender(key, short_id)

    def _toggle_sender(self, key: bytes, short_id: int) -> None:
        """Give a link a key of `senders`, or take it away. A peer's link lingers under its last short id."""
        if owners := self._senders.pop(key, set()) ^ {short_id}:
            self._senders[key] = owners
            self._get_map("senders").set(key, KEY.pack(short_id if short_id in owners else min(owners)))
        else:
            self._get_map("senders").delete(key)

    # --- counters ---

    def read_counts(self) -> Counter[str]:
        """Return the counters that OFFLOAD_COUNTS names. They count a GSO packet once."""
        return offload_maps.unpack_offload_counts(self._read_cpus())

    def read_direct_counters(self) -> dict[int, DirectCounters]:
        """Return the counters that are not all zero, by the index of the link's traffic counters."""
        with self._map_lock, translate_errors():
            shared = self._shared["shared_links"].get(KEY.pack(0)) if self._maps else None
        return offload_maps.unpack_direct_counters(self._read_cpus(), shared or b"")

    def _read_cpus(self) -> bytes:
        with self._map_lock, translate_errors():
            values = self._maps["offload_cpus"].get(KEY.pack(0)) if self._maps else None
        return values or bytes(offload_maps.OFFLOAD_CPU_SIZE)


def _advance_generation(settings: OffloadSettings) -> OffloadSettings:
    return settings._replace(generation=(settings.generation + 1) & 0xFFFF)
