"""Encodes and decodes the contents of the kernel's maps, which fastdp.bpf.c declares in the same order.

Numbers are in host byte order. Addresses of hosts have 16 octets: an IPv6 address, or an IPv4 address as a number and
zeros.
"""

import struct
from collections import Counter
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

NO_SHORT = 0xFFFF
MAX_HOPS = 256
# Links with counters of their own; all others share those of link 0.
MAX_LINKS = 512
NO_LINK = 0x7FFF
# A flag in the same field of `struct peer`.
_RETAINED = 0x8000
KEY = struct.Struct("=I")
_CONFIG = struct.Struct("=5I12x")
_PEER = struct.Struct("=16s16sIIIBBBBHH")
_HOST_V4 = struct.Struct("=I12x")
# <linux/bpf.h>: BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, BPF_F_DONT_FRAGMENT.
_IPV6, _NO_CHECKSUM, _NO_FRAGMENTS = 1, 2, 4
_TREE = struct.Struct("=HH")
_ADDRESS = struct.Struct("=QH2xI")
_LEARNED = struct.Struct("=6sH")
# `struct router`: when it last ran, in nanoseconds; a hash of its passwords; its name.
ROUTER = struct.Struct("=Q8s6s2x")
_TRAFFIC = struct.Struct("=4Q")
# The value of each CPU: counters, two runs of frames, then the traffic of every link.
_COUNTS = struct.Struct("=32Q")
_LINKS = _COUNTS.size + 2 * 56
_UPCALL = struct.Struct(">B3xI16s")
UPCALL = _UPCALL.size
CPU_SIZE = _LINKS + MAX_LINKS * _TRAFFIC.size
TREE_SIZE = _TREE.size + 2 * MAX_HOPS

# Names of the counters, in the order of `enum count`.
COUNTS = (
    "out-unicast", "out-flood", "out-to-sleeve", "in-unicast", "in-flood", "relayed", "flooded-on", "to-daemon",
    "heartbeats", "moved", "new-remote", "new-local", "local", "stp", "malformed", "reflected", "no-route",
    "bad-source", "unknown-peer", "from-ourself", "hairpin", "local-full", "event-lost", "no-key",
    "refused", "bypassed", "duplicate", "reverse-path", "ttl-expired",
)  # fmt: skip
# The counters of frames that were dropped for a reason that operators should know.
DROPS = (
    "malformed", "reflected", "no-route", "bad-source", "unknown-peer", "from-ourself", "hairpin", "no-key", "refused",
    "reverse-path", "ttl-expired",
)  # fmt: skip


class Kind(IntEnum):
    """The data path that carries frames to a peer."""

    NONE = 0
    FAST = 1
    SLEEVE = 2


class Reason(IntEnum):
    """Why the kernel passed a frame up."""

    HEARTBEAT = 1
    RELAY = 2
    FLOOD_SLEEVE = 3
    FLOOD_ALL = 4


class Config(NamedTuple):
    """Our short id, that of the previous run, and interfaces by index."""

    ourself: int
    former: int
    sleeve: int
    ctl: int
    port: int

    def pack(self) -> bytes:
        return _CONFIG.pack(self.ourself, self.former, self.sleeve, self.ctl, self.port)

    @classmethod
    def unpack(cls, value: bytes | None) -> "Config":
        """From the map's value; None is a map without one."""
        return cls(*_CONFIG.unpack(bytes(_CONFIG.size) if value is None else value))


class Route(NamedTuple):
    """How to reach a peer: next hop's address and ours, indices of the VXLAN device and of the link's counters.

    `direct`: the next hop accepts only frames that we captured for it. `wired`: the index of the transmit device for
    frames that we capture for this peer, or 0. `near`: the peer is its own next hop. `upstream`: the link to our
    parent in the peer's broadcast tree; NO_LINK if no fast link leads there, 0 for the same as `link`.
    `retained`: the peer's router is away (`fastdp.retention`).
    """

    kind: Kind
    hop: bytes = bytes(16)
    local: bytes = bytes(16)
    device: int = 0
    link: int = 0
    direct: bool = False
    wired: int = 0
    near: bool = False
    upstream: int = 0
    retained: bool = False

    def pack(self, *, leaf: bool = False) -> bytes:
        """The entry's bytes. `leaf`: no next hop gets the floods of this peer from us."""
        flags = _NO_FRAGMENTS | (_NO_CHECKSUM if _is_v4(self.hop) else _IPV6)
        kinds = self.kind, self.direct, leaf, self.near
        upstream = self.upstream | _RETAINED * self.retained
        return _PEER.pack(self.hop, self.local, self.device, flags, self.wired, *kinds, self.link, upstream)

    @classmethod
    def unpack(cls, value: bytes) -> "Route":
        hop, local, device, _, wired, kind, direct, _, near, link, upstream = _PEER.unpack(value)
        retained = bool(upstream & _RETAINED)
        return cls(Kind(kind), hop, local, device, link, bool(direct), wired, bool(near), upstream & NO_LINK, retained)


NO_ROUTE = Route(Kind.NONE)


class Tree(NamedTuple):
    """Next hops for the floods of one source, as short ids. `sleeve`: there are others, which use sleeve."""

    hops: tuple[int, ...]
    sleeve: bool

    def pack(self) -> bytes:
        count = len(self.hops)
        return _TREE.pack(count, self.sleeve) + struct.pack(f"={count}H", *self.hops).ljust(2 * MAX_HOPS, b"\0")

    @classmethod
    def unpack(cls, value: bytes) -> "Tree":
        count, sleeve = _TREE.unpack_from(value)
        return cls(struct.unpack_from(f"={count}H", value, _TREE.size), bool(sleeve))


class Traffic(NamedTuple):
    """Frames and bytes of a link in each direction."""

    frames_out: int = 0
    bytes_out: int = 0
    frames_in: int = 0
    bytes_in: int = 0

    @classmethod
    def unpack(cls, values: bytes, link: int) -> "Traffic":
        """The sum over all CPUs for a link; `values` holds the value of each CPU."""
        every = range(_LINKS + link * _TRAFFIC.size, len(values), CPU_SIZE)
        return cls(*map(sum, zip(*(_TRAFFIC.unpack_from(values, at) for at in every), strict=True)))

    def since(self, before: "Traffic") -> "Traffic":
        return Traffic(
            self.frames_out - before.frames_out,
            self.bytes_out - before.bytes_out,
            self.frames_in - before.frames_in,
            self.bytes_in - before.bytes_in,
        )


def unpack_counts(values: bytes) -> Counter[str]:
    """The counters, summed over all CPUs; `values` holds the value of each CPU."""
    every = [_COUNTS.unpack_from(values, at) for at in range(0, len(values), CPU_SIZE)]
    return Counter(dict(zip(COUNTS, map(sum, zip(*every, strict=True)), strict=False)))


def mac_key(mac: bytes) -> bytes:
    return mac + b"\0\0"


def pack_address(seen: float, short: int) -> bytes:
    """`seen` in seconds of the monotonic clock."""
    return _ADDRESS.pack(int(seen * 1e9), short, 0)


def unpack_address(value: bytes) -> tuple[float, int]:
    seen, short, _ = _ADDRESS.unpack(value)
    return seen / 1e9, short


def unpack_learned(value: bytes) -> tuple[bytes, int]:
    """(address, short id of its peer; NO_SHORT for ourselves)."""
    mac, short = _LEARNED.unpack(value)
    return mac, short


def host(text: str) -> bytes:
    """The octets of a host's address, from text without scope. Raises ValueError."""
    address = ip_address(text)
    return _HOST_V4.pack(int(address)) if isinstance(address, IPv4Address) else address.packed


def host_text(address: bytes) -> str:
    """The text of a host's address."""
    return str(IPv4Address(_HOST_V4.unpack(address)[0]) if _is_v4(address) else IPv6Address(address))


def _is_v4(address: bytes) -> bool:
    return not any(address[4:])


def unpack_upcall(data: bytes) -> tuple[int, int, bytes]:
    """The header of a frame that the kernel passed up: (reason, VNI, sender's address)."""
    reason, vni, remote = _UPCALL.unpack_from(data)
    return reason, vni, remote
