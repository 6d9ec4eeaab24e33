"""Which hosts want the frames of which multicast groups. Pure functions of time.

A host hears by IGMP and MLD reports what its containers join, and tells the other hosts. A host that has told nothing,
such as one with Weave Net 2.8, gets everything. Groups are named by their MAC address, which several groups may share:
a host may then get frames that nobody there has joined, but never too few.
Source: RFC 3376, RFC 2236 (IGMP); RFC 3810, RFC 2710 (MLD); RFC 1112 and RFC 2464 (MAC addresses).
"""

import struct
from collections.abc import Iterator, Mapping

from mesh.names import PeerName
from overlay.frames import ETHERTYPE_IPV4, ETHERTYPE_IPV6

# A host whose containers have joined more groups gets everything.
MAX_GROUPS = 1000

# Of all sources together. For a source whose groups do not fit, the frames of all groups go to all next hops.
MAX_TREES = 10_000
OTHER_GROUPS = bytes(6)

Groups = frozenset[bytes]

_IGMP, _ICMPV6, _HOP_BY_HOP = 2, 58, 0
_V1, _V2, _LEAVE, _V3 = 0x12, 0x16, 0x17, 0x22
_MLD1, _MLD_DONE, _MLD2 = 131, 132, 143
# Types of records (RFC 3376, 4.2.12): the listed sources only, or all but those.
_INCLUDE, _TO_INCLUDE, _ALLOW = 1, 3, 5
_EXCLUDE, _TO_EXCLUDE = 2, 4


def mac4(group: bytes) -> bytes:
    """The MAC address of an IPv4 group."""
    return b"\x01\x00\x5e" + bytes((group[1] & 0x7F,)) + group[2:4]


def mac6(group: bytes) -> bytes:
    """The MAC address of an IPv6 group."""
    return b"\x33\x33" + group[12:16]


def is_for_members(mac: bytes) -> bool:
    """Whether only members need a group's frames; those of protocols like neighbour discovery go to everybody."""
    if mac[:3] == b"\x01\x00\x5e":
        return mac[3:5] != b"\0\0"
    return mac[:2] == b"\x33\x33" and mac[2:5] != b"\0\0\0" and mac[2] != 0xFF


def reported(frame: bytes) -> list[tuple[bytes, bool]]:
    """What an IGMP or MLD report says: MAC addresses of groups, and whether the sender is a member."""
    if frame[12:14] == ETHERTYPE_IPV4 and len(frame) > 23 and frame[23] == _IGMP:
        start = 14 + 4 * (frame[14] & 0x0F)
        found = _igmp(frame[start:])
    elif frame[12:14] == ETHERTYPE_IPV6 and len(frame) > 62 and frame[20] == _HOP_BY_HOP and frame[54] == _ICMPV6:
        found = _mld(frame[54 + 8 * (frame[55] + 1) :])
    else:
        return []
    return [(mac, joined) for mac, joined in found if is_for_members(mac)]


def _igmp(message: bytes) -> Iterator[tuple[bytes, bool]]:
    if len(message) < 8:
        return
    if message[0] in (_V1, _V2, _LEAVE):
        yield mac4(message[4:8]), message[0] != _LEAVE
    elif message[0] == _V3:
        for group, joined in _records(message, 4):
            yield mac4(group), joined


def _mld(message: bytes) -> Iterator[tuple[bytes, bool]]:
    if message[:1] and message[0] in (_MLD1, _MLD_DONE) and len(message) >= 24:
        yield mac6(message[8:24]), message[0] == _MLD1
    elif message[:1] and message[0] == _MLD2 and len(message) >= 8:
        for group, joined in _records(message, 16):
            yield mac6(group), joined


def _records(message: bytes, size: int) -> Iterator[tuple[bytes, bool]]:
    """Groups of a report of the newest version, with addresses of this size."""
    at = 8
    for _ in range(int.from_bytes(message[6:8], "big")):
        if at + 4 + size > len(message):
            return
        kind, more, sources = struct.unpack_from("!BBH", message, at)
        group = message[at + 4 : at + 4 + size]
        if kind in (_EXCLUDE, _TO_EXCLUDE) or (kind in (_INCLUDE, _TO_INCLUDE, _ALLOW) and sources):
            yield group, True
        elif kind in (_INCLUDE, _TO_INCLUDE):
            yield group, False
        at += 4 + size + size * sources + 4 * more


class Members:
    """The groups of this host's containers, by looks at all of them and by their reports since. Times of any clock."""

    def __init__(self) -> None:
        self._seen: Groups | None = frozenset()
        self._joined: dict[bytes, float] = {}

    def heard(self, frame: bytes, now: float) -> bool:
        """A container's report. Returns whether it left a group, so that only a look tells whether others are in it."""
        left = False
        for group, joined in reported(frame):
            if joined:
                self._joined[group] = now
            else:
                left = True
        if len(self._joined) > 2 * MAX_GROUPS:
            self._joined.clear()
            self._seen = None
        return left

    def looked(self, groups: Groups | None, begun: float) -> None:
        """The result of a look at all containers that began at this time; None if some could not be seen."""
        self._seen = groups
        self._joined = {group: when for group, when in self._joined.items() if when >= begun}

    @property
    def groups(self) -> Groups | None:
        """All groups with a member; None: this host must get everything."""
        return None if self._seen is None else self._seen | self._joined.keys()


def branches(
    behind: Mapping[PeerName, PeerName], wanted: Mapping[PeerName, Groups | None]
) -> dict[bytes, tuple[PeerName, ...]]:
    """The next hops for each group's frames of one source; last, under `OTHER_GROUPS`, those of all other groups.

    `behind`: the hosts that get the source's floods through us, with the next hop towards each. `wanted`: hosts'
    groups, None or missing if unknown.
    """
    hops: dict[bytes, set[PeerName]] = {}
    everything = set()
    for peer, hop in behind.items():
        groups = wanted.get(peer)
        if groups is None:
            everything.add(hop)
        for group in groups or ():
            hops.setdefault(group, set()).add(hop)
        if len(hops) >= MAX_TREES:
            return {}
    hops.pop(OTHER_GROUPS, None)
    return {group: tuple(sorted(everything | found)) for group, found in (*hops.items(), (OTHER_GROUPS, set()))}
