"""Lists the addresses of the network namespaces behind a bridge's ports, without entering them.

It costs one netlink request for each namespace and reads no process. Source: rtnetlink(7), IFA_TARGET_NETNSID.
"""

import struct
from collections.abc import Iterator
from ipaddress import IPv4Interface, IPv6Interface
from itertools import islice
from typing import NamedTuple

from linux.netlink.messages import DUMP, SOL_NETLINK
from linux.netlink.rtnetlink import Rtnetlink
from linux.nft.wire import attribute, attributes

# A container with CAP_NET_ADMIN can give itself any number.
MOST_ADDRESSES = 64
_IFADDR = struct.Struct("=BBBBi")
_GETADDR, _STRICT_CHECKS, _SCOPE_LINK = 22, 12, 253
_IFA_ADDRESS, _IFA_LOCAL, _IFA_TARGET_NETNSID = 1, 2, 10


class PeerAddress(NamedTuple):
    """An address in a container. `on_bridge`: whether its interface is the other end of one of the bridge's ports."""

    cidr: IPv4Interface | IPv6Interface
    on_bridge: bool


def list_peer_addresses(bridge: str) -> list[list[PeerAddress]]:
    """The global addresses of each namespace; none for one with more than MOST_ADDRESSES. Raises OSError."""
    host = _Session()
    with host:
        links = host.links()
        master = next((link.index for link in links if link.name == bridge), -1)
        ends: dict[int, set[int | None]] = {}
        for link in links:
            if link.master == master and link.peer_namespace is not None:
                ends.setdefault(link.peer_namespace, set()).add(link.peer)
        found = []
        for namespace, indices in ends.items():
            try:
                listed = list(islice(host.list_addresses_in(namespace), MOST_ADDRESSES + 1))
            except OSError:
                # The container ended meanwhile, or keeps changing its addresses.
                continue
            if len(listed) <= MOST_ADDRESSES:
                found.append([PeerAddress(cidr, index in indices) for index, cidr in listed])
        return found


class _Session(Rtnetlink):
    def list_addresses_in(self, namespace: int) -> Iterator[tuple[int, IPv4Interface | IPv6Interface]]:
        """Interface index and address, for the namespace with this number."""
        # Only then does the kernel heed the namespace of a listing.
        self._socket.setsockopt(SOL_NETLINK, _STRICT_CHECKS, 1)
        body = _IFADDR.pack(0, 0, 0, 0, 0) + attribute(_IFA_TARGET_NETNSID, struct.pack("=i", namespace))
        for payload in self._ask(_GETADDR, DUMP, body):
            _, prefix, _, scope, index = _IFADDR.unpack_from(payload)
            fields = dict(attributes(payload[_IFADDR.size :]))
            packed = fields.get(_IFA_LOCAL) or fields.get(_IFA_ADDRESS, b"")
            if scope < _SCOPE_LINK and len(packed) in (4, 16):
                yield index, (IPv4Interface if len(packed) == 4 else IPv6Interface)((packed, prefix))
