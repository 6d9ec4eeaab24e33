"""What a node does with IPv6 packets whose addresses no policy can attribute to a pod.

Link-local addresses are in no pod's status, and every pod may send from the unspecified address. All pods share one
link, so these addresses would bypass every policy, also in an IPv4-only cluster. A node therefore drops such packets on
its bridge for as long as a policy applies to any of its pods. Neighbour discovery and the node's own packets pass.
"""

from collections.abc import Container
from dataclasses import dataclass

LINK_LOCAL = "fe80::/10"
ANONYMOUS_SOURCES = (LINK_LOCAL, "::/128")
_UNSPECIFIED = bytes(16)


@dataclass(frozen=True, slots=True)
class LinkLocalFilter:
    """The link-local packets that a node drops."""

    unicast: bool = False  # whether forwarded unicast is dropped
    multicast: bool = False  # whether forwarded multicast is dropped
    to_node: bool = False  # whether packets to the node's `addresses` are dropped
    addresses: Container[bytes] = ()

    def drops(self, source: bytes, destination: bytes) -> bool:
        if not (is_link_local(source) or source == _UNSPECIFIED or is_link_local(destination)):
            return False
        if source in self.addresses:
            return False
        if destination in self.addresses:
            return self.to_node
        return self.multicast if destination[0] == 0xFF else self.unicast


NO_FILTER = LinkLocalFilter()


def is_link_local(address: bytes) -> bool:
    return len(address) == 16 and address[0] == 0xFE and address[1] & 0xC0 == 0x80
