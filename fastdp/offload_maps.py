"""Encodes and decodes the values of the maps that include/offload.h declares. Sans-IO.

Numbers are in host byte order. Times are seconds of the monotonic clock here, and nanoseconds in the maps.
"""

import struct
from collections import Counter
from enum import IntEnum, IntFlag
from typing import NamedTuple

from fastdp.maps import CPU_LINKS, SHARED_DIRECT_OFFSET, pack_host
from mesh.base.names import PeerName

# Names of the counters, in the order of `enum offload_count`.
OFFLOAD_COUNTS = (
    "hits", "misses", "learned", "renewals", "direct-out", "direct-in", "encapsulated", "decapsulated",
    "wrong-sender", "probes", "checkpoints", "out-of-window", "table-full", "forged",
)  # fmt: skip

_SETTINGS = struct.Struct("=4Q4H8?")
_TERMS = struct.Struct("=4Q")
REVOCATION = struct.Struct("=Q")
_HASH_FACTOR, _REVOCATION_BITS = 0x9E3779B97F4A7C15, 16
_LINK = struct.Struct("=?B?BI2Q8s8s16s16s6s6sH2s")
_SIGHTING = struct.Struct("=I6s6sQ64x")
_BINDING = struct.Struct("=6s2x8s2I")
# Of `struct flow`: the addresses, ports and `is_ipv6` of its key, `used`, and the flag `behind`.
_CONNECTION = struct.Struct("=16x16s16s2s2s5x?126xQ46x?17x")
# The MAC addresses of a checkpoint's request: the flow's hash around REQUEST_MARK with HAND_BACK.
_HAND_BACK = struct.Struct("=4sI4s")
_HAND_BACK_KIND = 0x10001
_COUNTS = struct.Struct("=16Q")
_DIRECT = struct.Struct("=3Q")
# `struct offload_cpu`: the counters, the traffic of every link, and what only the programs use.
_CPU_STATE_SIZE = 144  # the members from `tick` to `trace`
OFFLOAD_CPU_SIZE = _COUNTS.size + CPU_LINKS * _DIRECT.size + _CPU_STATE_SIZE + _CONNECTION.size
NO_KERNEL_LINK = bytes(_LINK.size)
_THIS_HOST = bytes(8)
_IPV4_MAPPED = bytes(10) + b"\xff\xff"


class KernelFeature(IntFlag):
    """What the kernel's helpers can do with VXLAN headers (`enum feature`)."""

    ENCAPSULATE = 1
    DECAPSULATE_GSO = 2
    DECAPSULATE_IPV6 = 4


class OffloadSettings(NamedTuple):
    """The programs' settings (`struct settings`). Its deadlines are in nanoseconds."""

    encapsulate_until: int
    reflect_until: int
    accept_until: int
    cache_until: int
    generation: int  # a change expires all flows
    bridge_mtu: int  # larger packets take the full path
    first_port: int  # the UDP source ports of VXLAN
    port_count: int
    cache_tcp: bool
    cache_udp: bool
    decapsulate_gso: bool
    bridged_underlay: bool
    follow_tcp: bool  # conntrack sees the bridge's packets, and must be kept up to date
    peer_counts: bool  # a container's interface counts the packets that skip the host's end of its veth
    routes_directly: bool
    decapsulate_esp: bool  # a container gets no trace of the association if a decrypted packet skips its veth

    def pack(self) -> bytes:
        return _SETTINGS.pack(*self)

    @classmethod
    def unpack(cls, value: bytes | None) -> OffloadSettings:
        """Decode the map's value. A missing one gives zeros."""
        return cls(*_SETTINGS.unpack(value or bytes(_SETTINGS.size)))


class LifetimeTerms(NamedTuple):
    """The terms under which cached flows stay valid (`struct terms`). Revocations are numbered from 1."""

    revocation: int  # the number of the last revocation
    short_revocation: int  # the number of the last one that has ended all short lifetimes
    long_lifetime: int  # in nanoseconds; with 0, all lifetimes are short
    ports_captured: int  # whether a packet socket must see each packet of a port, and only once

    def pack(self) -> bytes:
        return _TERMS.pack(*self)

    @classmethod
    def unpack(cls, value: bytes | None) -> LifetimeTerms:
        return cls(*_TERMS.unpack(value or bytes(_TERMS.size)))


# What selects the flows of a revocation: a bridge port's index, a packed address at either end, or both addresses.
Subject = int | bytes | tuple[bytes, bytes]


def find_revocation_slot(subject: Subject) -> int:
    """Return the index in the map `revocations`.

    Subjects that share one expire each other's flows, which costs time.
    """
    if isinstance(subject, tuple):
        subject = _fold_address(subject[0]) * _fold_address(subject[1])
    elif isinstance(subject, bytes):
        subject = _fold_address(subject)
    return subject * _HASH_FACTOR % (1 << 64) >> (64 - _REVOCATION_BITS)


def _fold_address(address: bytes) -> int:
    return sum(divmod(int.from_bytes(pack_binding_key(address), "big"), 1 << 64))


class Acceptance(IntEnum):
    """What a link accepts without encapsulation (`enum acceptance`). Packets need a probe in the last 5 s."""

    NOTHING = 0
    PACKETS = 1
    PROBES_TOO = 2


class Exit(NamedTuple):
    """A way out to the underlay (`struct exit`)."""

    ifindex: int
    next_hop_mac: bytes = bytes(6)
    local_mac: bytes = bytes(6)


def unpack_sighting(value: bytes | None) -> tuple[Exit, float]:
    """Return how a link's last heartbeat or kernel probe left the host, and when."""
    ifindex, next_hop_mac, local_mac, sent = _SIGHTING.unpack(value or bytes(_SIGHTING.size))
    return Exit(ifindex, next_hop_mac, local_mac), sent / 1e9


class KernelLink(NamedTuple):
    """A link to a neighbour (`struct link`). Packets on it bypass IPsec, so an encrypted link has none."""

    name: PeerName
    exit: Exit  # of direct routing
    mtu: int  # the path's; larger packets are left to the VXLAN device
    local: str  # the outer addresses and the UDP port
    remote: str
    port: int
    token: int = 0  # what the probes of this link carry
    encapsulate: bool = False  # the programs add and remove the VXLAN headers, over IPv4 only
    accept: Acceptance = Acceptance.NOTHING
    routed: bool = False  # the next hop is a gateway
    direct_until: tuple[float, float] = (0, 0)  # until when IPv4 and IPv6 packets are routed directly
    epoch: int = 0  # a change moves all open TCP connections to VXLAN

    def pack(self) -> bytes:
        return _LINK.pack(
            self.encapsulate and ":" not in self.remote, self.accept, self.routed, self.epoch & 0xFF, self.exit.ifindex,
            *(int(deadline * 1e9) for deadline in self.direct_until),
            _pack_name(self.name), self.token.to_bytes(8, "big"), pack_host(self.remote), pack_host(self.local),
            self.exit.next_hop_mac, self.exit.local_mac, min(self.mtu, 0xFFFF), self.port.to_bytes(2, "big"),
        )  # fmt: skip


def restrict_to_accepting(link: bytes) -> bytes:
    """Return a packed link with which nothing is sent or decapsulated."""
    _, accept, routed, epoch, ifindex, _, _, *rest = _LINK.unpack(link)
    return _LINK.pack(False, accept, routed, epoch, ifindex, 0, 0, *rest) if accept else NO_KERNEL_LINK


def find_sender_key(link: bytes) -> bytes | None:
    """Return the key under which the map `senders` has a packed link, if it does."""
    _, accept, _, _, _, _, _, name, *_ = _LINK.unpack(link)
    return name if accept else None


class KernelBinding(NamedTuple):
    """The MAC address and the host of an IP address (`struct binding`)."""

    mac: bytes
    host: PeerName | None  # None for this host
    port: int = 0  # the ifindex of a local container's bridge port

    def pack(self, known_at: int = 0) -> bytes:
        """Encode the binding. `known_at` is the second from which packets of a local address may be routed directly."""
        return _BINDING.pack(self.mac, pack_binding_host(self.host), self.port, known_at)

    @classmethod
    def unpack(cls, value: bytes) -> KernelBinding:
        mac, host, port, _ = _BINDING.unpack(value)
        return cls(mac, None if host == _THIS_HOST else PeerName(int.from_bytes(host[:6], "big")), port)


def pack_binding_key(address: bytes) -> bytes:
    """Return `struct ip` for a packed address of either family."""
    return _IPV4_MAPPED + address if len(address) == 4 else address


def pack_binding_host(host: PeerName | None) -> bytes:
    """Return `host` of `struct binding`; None is this host."""
    return _THIS_HOST if host is None else _pack_name(host)


def unpack_binding_key(key: bytes) -> bytes:
    return key.removeprefix(_IPV4_MAPPED)


def _pack_name(name: PeerName) -> bytes:
    return name.to_bytes(6, "big") + b"\1\0"


# The packed source and destination addresses of a direction, and its ports.
ConnectionEnds = tuple[bytes, bytes, int, int]


class KernelConnection(NamedTuple):
    """One direction of a followed TCP connection."""

    ends: ConnectionEnds
    is_ipv6: bool
    used_at: float
    is_behind: bool  # conntrack has missed segments

    @classmethod
    def unpack(cls, value: bytes) -> KernelConnection:
        source, destination, *ports, is_ipv6, used, behind = _CONNECTION.unpack(value)
        source_port, destination_port = (int.from_bytes(port, "big") for port in ports)
        ends = unpack_binding_key(source), unpack_binding_key(destination), source_port, destination_port
        return cls(ends, is_ipv6, used / 1e9, behind)

    def encode_hand_back(self, key: bytes) -> bytes:
        """Return the frame that requests a checkpoint of the kind HAND_BACK for the flow with this key."""
        header = b"\x86\xdd\x60" if self.is_ipv6 else b"\x08\x00\x45"
        return (_HAND_BACK.pack(key[:4], _HAND_BACK_KIND, key[4:]) + header).ljust(128, b"\0")


class DirectCounters(NamedTuple):
    """The directly routed frames of a link."""

    sent: int = 0
    received: int = 0
    missed: int = 0  # these went in VXLAN only because the path was not proven


def unpack_offload_counts(values: bytes) -> Counter[str]:
    """Return the programs' counters, summed over the per-CPU `values`."""
    per_cpu = [_COUNTS.unpack_from(values, offset) for offset in range(0, len(values), OFFLOAD_CPU_SIZE)]
    return Counter(dict(zip(OFFLOAD_COUNTS, map(sum, zip(*per_cpu, strict=True)), strict=False)))


def unpack_direct_counters(values: bytes, shared: bytes) -> dict[int, DirectCounters]:
    """Return the counters that are not all zero by the links' indexes, from the per-CPU `values` and `shared`."""
    # The counters are added as one long number for each CPU, since no counter overflows into the next.
    size = CPU_LINKS * _DIRECT.size
    starts = range(_COUNTS.size, len(values), OFFLOAD_CPU_SIZE)
    total = sum(int.from_bytes(values[start : start + size], "little") for start in starts)
    used = shared[SHARED_DIRECT_OFFSET + size :].rstrip(b"\0")
    rows = _DIRECT.iter_unpack(total.to_bytes(size, "little") + used + bytes(-len(used) % _DIRECT.size))
    return {link: DirectCounters(*row) for link, row in enumerate(rows) if any(row)}
