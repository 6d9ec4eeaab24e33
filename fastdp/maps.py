"""Encodes and decodes the values of the eBPF maps, which include/forwarding.h declares in the same order. Sans-IO.

Numbers are in host byte order. A host's address has 16 bytes: IPv6, or IPv4 as a number followed by zeros.
"""

import mmap
import operator
import struct
import sys
from collections import Counter
from enum import IntEnum
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import compress
from typing import NamedTuple, Protocol

from fastdp.codec import SHORT_ID_MASK
from mesh.overlay.frames import ETHERNET_HEADER

NO_SHORT_ID = 0xFFFF
# The next hops in one entry of `trees`. Further ones are in the entry whose key also has this bit.
TREE_HOPS, TREE_CONTINUATION = 256, 0x1000
# The indexes of links, of which 0 is for those that get no other; and the first ones, which each CPU counts by itself.
MAX_LINKS, CPU_LINKS = 4096, 512
# The next hops of one source's floods.
MAX_HOPS = 2 * TREE_HOPS - 1
NO_LINK = 0x3FFF
# This enables the programs of offload.bpf.c that have the same number.
OFFLOAD_LAYOUT = 4
# A flag in `upstream` of `struct peer`.
_RETAINED = 0x8000
KEY = struct.Struct("=I")
_CONFIG = struct.Struct("=7I4x")
_PEER = struct.Struct("=16s16sIIIBBBBHH")
_PROBE_ORDER = struct.Struct(f"=64s{_PEER.size}sIII")
_HOST_V4 = struct.Struct("=I12x")
# <linux/bpf.h>: BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, BPF_F_DONT_FRAGMENT.
_IPV6, _NO_CHECKSUM, _NO_FRAGMENTS = 1, 2, 4
_TREE = struct.Struct("=HH")
_ADDRESS = struct.Struct("=QH2xI")
# A learned MAC address and the short id of its peer, which is NO_SHORT_ID for ourselves.
LEARNED = struct.Struct("=6sH")
# `struct router`: when the daemon last ran, in nanoseconds; a hash of its passwords; its name.
ROUTER = struct.Struct("=Q8s6s2x")
_DEADLINE = struct.Struct("=Q")
_TRAFFIC = struct.Struct("=4Q")
# `struct cpu`: the counters, the last two frames, then the traffic of every link.
_COUNTS = struct.Struct("=32Q")
_LINKS = _COUNTS.size + 2 * 56
_UPCALL = struct.Struct(">B3xI16s")
UPCALL_SIZE = _UPCALL.size
# The largest MTU whose frames can become upcalls: a program grows no frame beyond the kernel's SKB_MAX_ALLOC, which is
# four pages less struct skb_shared_info.
MAX_MTU = 4 * mmap.PAGESIZE - 320 - UPCALL_SIZE - ETHERNET_HEADER
CPU_SIZE = _LINKS + CPU_LINKS * _TRAFFIC.size
FLOODS_SIZE = CPU_LINKS * _TRAFFIC.size + 8
_REPLY = struct.Struct("=QH2sI")
# `struct shared_links`: the counters of direct routing follow those of the traffic.
SHARED_DIRECT_OFFSET = MAX_LINKS * _TRAFFIC.size
TREE_SIZE = _TREE.size + 2 * TREE_HOPS

# Names of the counters, in the order of `enum count`.
COUNTS = (
    "out-unicast", "out-flood", "out-to-sleeve", "in-unicast", "in-flood", "relayed", "flooded-on", "to-daemon",
    "heartbeats", "moved", "new-remote", "new-local", "local", "stp", "malformed", "reflected", "no-route",
    "bad-source", "unknown-peer", "from-ourself", "hairpin", "local-full", "event-lost", "no-key",
    "refused", "bypassed", "duplicate", "reverse-path", "ttl-expired", "out-directed",
)  # fmt: skip
# The counters of drops that operators should know about.
DROPS = (
    "malformed", "reflected", "no-route", "bad-source", "unknown-peer", "from-ourself", "hairpin", "no-key", "refused",
    "reverse-path", "ttl-expired",
)  # fmt: skip


class KernelPathKind(IntEnum):
    """The data path that carries frames to a peer."""

    NONE = 0
    FAST = 1
    SLEEVE = 2


class UpcallReason(IntEnum):
    """Why the kernel passed a frame up to the daemon."""

    HEARTBEAT = 1
    RELAY = 2
    FLOOD_SLEEVE = 3
    FLOOD_ALL = 4
    PROBE_REPLY = 5
    FLOOD_NARROW = 6


class ProgramConfig(NamedTuple):
    """Our current and previous short ids, and the interfaces that the programs redirect to."""

    ourself: int
    previous: int
    sleeve_ifindex: int
    control_ifindex: int
    vxlan_ifindex: int
    unused: int = 0
    offload_layout: int = OFFLOAD_LAYOUT

    def pack(self) -> bytes:
        return _CONFIG.pack(*self)

    @classmethod
    def unpack(cls, value: bytes | None) -> ProgramConfig:
        """Decode the map's value. A missing one gives zeros."""
        return cls(*_CONFIG.unpack(bytes(_CONFIG.size) if value is None else value))


class KernelRoute(NamedTuple):
    """The kernel's route to a peer (`struct peer`)."""

    kind: KernelPathKind
    next_hop: bytes = bytes(16)
    local: bytes = bytes(16)
    device: int = 0  # the ifindex of the external VXLAN device
    link: int = 0  # the index of the link's traffic counters
    per_peer: bool = False  # the next hop uses per-peer VXLAN, and accepts only frames that we captured for it
    is_neighbour: bool = False  # the peer is its own next hop
    # The link to our parent in the peer's tree, for RPF; NO_LINK if it is not on fastdp. 0 stands for `link`.
    upstream: int = 0
    retained: bool = False  # the peer's router is away (`fastdp.retention`)

    @property
    def is_parent(self) -> bool:
        """Whether the peer sends its floods to us itself, as a neighbour does unless its link is unlisted."""
        return self.is_neighbour and (self.upstream in (0, self.link) or not self.link)

    def pack(self, *, leaf: bool = False) -> bytes:
        """Encode the entry. `leaf` means that we pass this peer's floods on to no next hop."""
        flags = _NO_FRAGMENTS | (_NO_CHECKSUM if _is_v4(self.next_hop) else _IPV6)
        kinds = self.kind, self.per_peer, leaf, self.is_neighbour
        upstream = self.upstream | _RETAINED * self.retained
        return _PEER.pack(self.next_hop, self.local, self.device, flags, 0, *kinds, self.link, upstream)

    @classmethod
    def unpack(cls, value: bytes) -> KernelRoute:
        next_hop, local, device, _, _, kind, per_peer, _, is_neighbour, link, upstream = _PEER.unpack(value)
        route = cls(KernelPathKind(kind), next_hop, local, device, link, bool(per_peer), bool(is_neighbour))
        return route._replace(upstream=upstream & NO_LINK, retained=bool(upstream & _RETAINED))


NO_ROUTE = KernelRoute(KernelPathKind.NONE)


class KernelMap(Protocol):
    """A map in the kernel (`linux.bpf.syscall.BpfMap`)."""

    def get(self, key: bytes) -> bytes | None: ...

    def read_nonzero(self) -> dict[int, bytes]: ...

    def set(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None: ...

    def list_keys(self) -> list[bytes]: ...

    def pop(self) -> bytes | None: ...


class FloodTree(NamedTuple):
    """The next hops for the floods of one source, as short ids."""

    hops: tuple[int, ...]
    sleeve: bool  # further next hops use sleeve

    def pack(self) -> bytes:
        count = len(self.hops)
        return _TREE.pack(count, self.sleeve) + struct.pack(f"={count}H", *self.hops).ljust(2 * TREE_HOPS, b"\0")

    @classmethod
    def unpack(cls, value: bytes) -> FloodTree:
        count, sleeve = _TREE.unpack_from(value)
        return cls(struct.unpack_from(f"={count}H", value, _TREE.size), bool(sleeve))


class LinkCounters(NamedTuple):
    """Frames and bytes of a link in each direction."""

    frames_out: int = 0
    bytes_out: int = 0
    frames_in: int = 0
    bytes_in: int = 0

    @classmethod
    def unpack(cls, totals: bytes, link: int) -> LinkCounters:
        """Return a link's counters from the result of `sum_traffic`."""
        return cls(*_TRAFFIC.unpack_from(totals, link * _TRAFFIC.size))

    def since(self, earlier: LinkCounters) -> LinkCounters:
        return LinkCounters(*map(operator.sub, self, earlier, strict=True))


class RecordedReply(NamedTuple):
    """A peer's last reply to a kernel probe (`struct reply`)."""

    seen: float  # in seconds
    link: int
    serial: int
    size: int  # of the frame

    @classmethod
    def unpack(cls, value: bytes | None) -> RecordedReply:
        seen, link, serial, size = _REPLY.unpack(value or bytes(_REPLY.size))
        return cls(seen / 1e9, link, int.from_bytes(serial, "big"), size)


def unpack_counts(values: bytes) -> Counter[str]:
    """Return the programs' counters, summed over the per-CPU `values`."""
    per_cpu = [_COUNTS.unpack_from(values, offset) for offset in range(0, len(values), CPU_SIZE)]
    return Counter(dict(zip(COUNTS, map(sum, zip(*per_cpu, strict=True)), strict=False)))


def slice_traffic(cpus: bytes, floods: bytes, shared: bytes, links: int) -> list[bytes]:
    """Return each CPU's counters of the first links, which are cheap to compare. The first CPU gets the shared ones."""
    slices = [
        values[offset : offset + min(links, CPU_LINKS) * _TRAFFIC.size]
        for values, first, size in ((cpus, _LINKS, CPU_SIZE), (floods, 0, FLOODS_SIZE))
        for offset in range(first, len(values), size)
    ]
    slices[0] += shared[CPU_LINKS * _TRAFFIC.size : links * _TRAFFIC.size]
    return slices


def sum_traffic(traffic: list[bytes]) -> bytes:
    """Add up the CPUs' counters from `slice_traffic`, as long integers: no counter overflows into the next."""
    return sum(int.from_bytes(one, sys.byteorder) for one in traffic).to_bytes(MAX_LINKS * _TRAFFIC.size, sys.byteorder)


def count_new_frames(before: list[bytes], after: list[bytes]) -> dict[int, tuple[int, int]]:
    """Return the frames sent and received between two results of `slice_traffic`, for each link that has any."""
    size = len(before[0]) if before else 0
    # Counters only grow, so one subtraction of long integers subtracts them all, without a carry between them.
    growth = sum(
        int.from_bytes(new[:size], sys.byteorder) - int.from_bytes(old, sys.byteorder)
        for old, new in zip(before, after, strict=False)
        if old != new
    )
    frames = memoryview(growth.to_bytes(size, sys.byteorder, signed=True)).cast("Q")[::2]
    links = {position // 2 for position in compress(range(len(frames)), frames)}
    return {link: (frames[2 * link], frames[2 * link + 1]) for link in links}


def mac_key(mac: bytes) -> bytes:
    return mac + b"\0\0"


def pack_probe_order(route: KernelRoute, vni: int, probe: bytes, priority: int) -> bytes:
    """Encode `struct probe_order`. The probe must have only zeros after its first bytes."""
    return _PROBE_ORDER.pack(probe, route.pack(), vni, len(probe), priority)


def pack_deadline(until: float) -> bytes:
    """Encode the end of a hold-down, which is given in seconds of the monotonic clock."""
    return _DEADLINE.pack(int(until * 1e9))


def pack_address(last_seen: float, short_id: int) -> bytes:
    """Encode an FDB entry. `last_seen` is in seconds of the monotonic clock."""
    return _ADDRESS.pack(int(last_seen * 1e9), short_id, 0)


def unpack_address(value: bytes) -> tuple[float, int]:
    last_seen, short_id, _ = _ADDRESS.unpack(value)
    return last_seen / 1e9, short_id


def pack_host(text: str) -> bytes:
    """Pack a host's address, given without a scope. Raises ValueError."""
    address = ip_address(text)
    return _HOST_V4.pack(int(address)) if isinstance(address, IPv4Address) else address.packed


# Periodic checks and writes of routes ask for the addresses of all links.
@lru_cache(maxsize=MAX_LINKS)
def format_host(address: bytes) -> str:
    return str(IPv4Address(_HOST_V4.unpack(address)[0]) if _is_v4(address) else IPv6Address(address))


def _is_v4(address: bytes) -> bool:
    return not any(address[4:])


def unpack_upcall(upcall: bytes) -> tuple[int, int, bytes]:
    """Return the reason, the VNI and the sender's address of a frame that the kernel passed up."""
    return _UPCALL.unpack_from(upcall)


# --- flood trees in the map `trees`, in which a large one takes two entries ---


def adopt_trees(trees: KernelMap) -> dict[int, FloodTree]:
    """Return the previous router's trees by source, and delete all other entries."""
    entries = {KEY.unpack(key)[0]: FloodTree.unpack(value) for key in trees.list_keys() if (value := trees.get(key))}
    adopted = {source: entries.pop(source) for source in list(entries) if source <= SHORT_ID_MASK}
    for source, tree in adopted.items():
        if len(tree.hops) == TREE_HOPS and (rest := entries.pop(source | TREE_CONTINUATION, None)):
            adopted[source] = tree._replace(hops=tree.hops + rest.hops)
    # A router that was killed between two writes may have left a continuation without its tree.
    for number in entries:
        trees.delete(KEY.pack(number))
    return adopted


def replace_tree(trees: KernelMap, source: int, previous: FloodTree | None, tree: FloodTree | None) -> None:
    """Write or delete a tree. No next hop is in both entries meanwhile, so a flood may be lost, but is not copied."""
    continuation = KEY.pack(source | TREE_CONTINUATION)
    if previous is not None and len(previous.hops) > TREE_HOPS:
        trees.delete(continuation)
    if tree is None:
        trees.delete(KEY.pack(source))
        return
    trees.set(KEY.pack(source), FloodTree(tree.hops[:TREE_HOPS], tree.sleeve).pack())
    if rest := tree.hops[TREE_HOPS:]:
        trees.set(continuation, FloodTree(rest, tree.sleeve).pack())
