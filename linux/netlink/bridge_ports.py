"""Reads the flags of bridge ports, and follows ports by the kernel's notifications.

Source: rtnetlink(7), linux/if_link.h.
"""

import socket
import struct

from linux.netlink.messages import each_message
from linux.netlink.rtnetlink import Rtnetlink

_IFINFO = struct.Struct("=BxHiII")
_ATTRIBUTE = struct.Struct("=HH")
_NEWLINK, _DELLINK, _DELQDISC, _DELTFILTER = 16, 17, 37, 45
_IFLA_IFNAME, _IFLA_PROTINFO, _TYPE_MASK = 3, 12, 0x3FFF
# The mask of changed flags has all bits set when an interface is created.
_UP, _CREATED = 0x1, 0xFFFFFFFF
_FLAGS = {"hairpin": 4, "learning": 8, "unicast_flood": 9, "mcast_flood": 27, "bcast_flood": 30, "isolated": 33}
# Prefixes of the names of the TAP, transmit and VXLAN devices.
_DATA_PATH = (b"vethwe-", b"vxlan-")


def read_port_flags() -> dict[int, dict[str, bool]]:
    """The flags of the ports of all bridges, by interface index. Raises OSError."""
    with Rtnetlink() as host:
        listed = host.list_bridge_ports()
    return {_IFINFO.unpack_from(payload)[2]: flags for payload in listed if (flags := _parse_flags(payload))}


class PortHistory:
    """What notifications show about interfaces, and a listing does not. Both sets hold interface indices.

    `without_hairpin`: ports that last had hairpin mode off; a port loses its flags when it leaves the bridge.
    `unfinished`: interfaces that were never up, so their creator is still configuring them.
    """

    def __init__(self) -> None:
        self.without_hairpin: set[int] = set()
        self.unfinished: set[int] = set()

    def record(self, datagram: bytes) -> bool:
        """Record notifications; returns whether a port, a data path's device or a tc filter may need a repair."""
        damaged = False
        for kind, _, _, payload in each_message(datagram):
            if kind in (_NEWLINK, _DELLINK):
                damaged |= self._record_link(payload, removed=kind == _DELLINK)
            damaged |= kind in (_DELQDISC, _DELTFILTER)
        return damaged

    def _record_link(self, payload: bytes, *, removed: bool) -> bool:
        family, _, index, flags, changed = _IFINFO.unpack_from(payload)
        if family == socket.AF_BRIDGE and removed:
            return True
        # The bridge sends a port's flags once more just before it releases the port.
        hairpin = _parse_flags(payload).get("hairpin") if family == socket.AF_BRIDGE else None
        if removed or hairpin:
            self.without_hairpin.discard(index)
        elif hairpin is not None:
            self.without_hairpin.add(index)
        if removed or flags & _UP:
            self.unfinished.discard(index)
        elif changed == _CREATED:
            self.unfinished.add(index)
        elif changed & _UP:
            return True
        return _find_attribute(payload[_IFINFO.size :], _IFLA_IFNAME).startswith(_DATA_PATH)


def _parse_flags(payload: bytes) -> dict[str, bool]:
    port = _find_attribute(payload[_IFINFO.size :], _IFLA_PROTINFO)
    return {name: value != b"\0" for name, number in _FLAGS.items() if (value := _find_attribute(port, number))}


def _find_attribute(data: bytes, wanted: int) -> bytes:
    """The payload of an attribute; empty if it is absent."""
    at = 0
    while at + _ATTRIBUTE.size <= len(data):
        size, kind = _ATTRIBUTE.unpack_from(data, at)
        if kind & _TYPE_MASK == wanted:
            return data[at + _ATTRIBUTE.size : at + size]
        at += (size + 3) & ~3 or _ATTRIBUTE.size
    return b""
