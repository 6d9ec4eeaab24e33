"""Forwarding databases (FDB) and the ARP and ND caches, as in `bridge fdb`, `ip neighbour` and `ip ntable`."""

import contextlib
import errno
import socket
import struct
from ipaddress import IPv4Address, IPv6Address

from linux.netlink.codec import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    attribute,
    be16,
    nested,
    parse_attributes,
    string,
    u32,
)
from linux.netlink.session import Notification, Session

_RTM_NEWNEIGH, RTM_DELNEIGH, _RTM_GETNEIGH, _RTM_SETNEIGHTBL = 28, 29, 30, 67
# Family, index, state, flags, type.
_NDMSG = struct.Struct("=BxxxiHBB")
_NDTMSG, _MILLISECONDS = struct.Struct("=B3x"), struct.Struct("=Q")
_NUD_PERMANENT, _NTF_SELF, _NTF_MASTER = 0x80, 0x02, 0x04
_NDA_DST, _NDA_LLADDR, _NDA_PORT, _NDA_VNI, _NDA_MASTER = 1, 2, 6, 7, 9
_NDTA_NAME, _NDTA_PARMS = 1, 6
_NDTPA_IFINDEX, _NDTPA_BASE_REACHABLE_TIME, _NDTPA_DELAY_PROBE_TIME, _NDTPA_UCAST_PROBES = 1, 4, 7, 10
# A socket filter that drops neighbour notifications, except deletions from a device's own FDB.
FDB_DELETION_FILTER = (
    (0x28, 0, 0, 4),  # ldh nlmsg_type
    (0x15, 4, 0, socket.htons(_RTM_NEWNEIGH)),  # jeq: drop
    (0x15, 0, 2, socket.htons(RTM_DELNEIGH)),  # jne: accept
    (0x30, 0, 0, 26),  # ldb ndm_flags
    (0x45, 0, 1, _NTF_SELF),  # jset: accept, else drop
    (0x06, 0, 0, 0xFFFFFFFF),
    (0x06, 0, 0, 0),
)


class NeighbourRequests(Session):
    def add_default_vtep(self, index: int, remote: IPv4Address | IPv6Address, port: int, vni: int) -> bool:
        """Add the all-zero FDB entry, which makes a VXLAN device send every frame to this host, UDP port and VNI.

        Return False if the device has such an entry already.
        """
        payload = _NDMSG.pack(socket.AF_BRIDGE, index, _NUD_PERMANENT, _NTF_SELF, 0) + attribute(_NDA_LLADDR, bytes(6))
        payload += attribute(_NDA_DST, remote.packed) + be16(_NDA_PORT, port) + u32(_NDA_VNI, vni)
        return self.try_execute(_RTM_NEWNEIGH, payload, NLM_F_CREATE | NLM_F_EXCL, tolerate=errno.EEXIST)

    def set_permanent_neighbour(self, index: int, address: IPv4Address | IPv6Address, mac: bytes) -> None:
        """Add or replace an entry of an interface's ARP or ND cache that is never verified."""
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        payload = _NDMSG.pack(family, index, _NUD_PERMANENT, 0, 0) + attribute(_NDA_DST, address.packed)
        self.execute(_RTM_NEWNEIGH, payload + attribute(_NDA_LLADDR, mac), NLM_F_CREATE | NLM_F_REPLACE)

    def delete_neighbour(self, index: int, address: bytes) -> bool:
        """Delete a packed address from an interface's ARP or ND cache; return whether it was there."""
        family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
        payload = _NDMSG.pack(family, index, 0, 0, 0) + attribute(_NDA_DST, address)
        return self.try_execute(RTM_DELNEIGH, payload, tolerate=errno.ENOENT)

    def delete_fdb_entry(self, port: int, mac: bytes) -> bool:
        """Delete a bridge's FDB entry for a MAC address on one port; return whether there was one."""
        payload = _NDMSG.pack(socket.AF_BRIDGE, port, 0, _NTF_MASTER, 0) + attribute(_NDA_LLADDR, mac)
        return self.try_execute(RTM_DELNEIGH, payload, tolerate=errno.ENOENT)

    def find_fdb_port(self, bridge: int, mac: bytes) -> int | None:
        """Look up a MAC address in a bridge's FDB; return the index of the port, or of the bridge for its own."""
        payload = _NDMSG.pack(socket.AF_BRIDGE, 0, 0, 0, 0) + attribute(_NDA_LLADDR, mac) + u32(_NDA_MASTER, bridge)
        try:
            return int(_NDMSG.unpack_from(self.query(_RTM_GETNEIGH, payload))[1])
        except FileNotFoundError:
            return None

    def tune_neighbours(self, index: int) -> None:
        """Shorten the ARP and ND timers of an interface, so that an address that has moved is found within seconds.

        This equals `linux.sysctl.tune_neighbours`, but also works in a container whose /proc/sys is read-only.
        """
        timers = ((_NDTPA_BASE_REACHABLE_TIME, 5000), (_NDTPA_DELAY_PROBE_TIME, 2000))
        encoded = (attribute(kind, _MILLISECONDS.pack(value)) for kind, value in timers)
        options = nested(_NDTA_PARMS, u32(_NDTPA_IFINDEX, index), u32(_NDTPA_UCAST_PROBES, 1), *encoded)
        self.execute(_RTM_SETNEIGHTBL, _NDTMSG.pack(socket.AF_INET) + string(_NDTA_NAME, "arp_cache") + options)
        # The kernel may lack IPv6, and so does an interface with an MTU below 1280.
        with contextlib.suppress(FileNotFoundError):
            self.execute(_RTM_SETNEIGHTBL, _NDTMSG.pack(socket.AF_INET6) + string(_NDTA_NAME, "ndisc_cache") + options)


def is_default_vtep(event: Notification) -> bool:
    """Return whether a neighbour notification is about an all-zero FDB entry."""
    is_fdb = event.payload[0] == socket.AF_BRIDGE
    return is_fdb and parse_attributes(event.payload, _NDMSG.size).get(_NDA_LLADDR) == bytes(6)
