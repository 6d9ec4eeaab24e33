"""Deletes connection tracking entries of the mesh's UDP port when the router stops.

NAT rules apply only to new connections, so an old entry would hide rules that are added before the next router starts.
"""

import contextlib
import socket
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pyroute2.netlink.nfnetlink.nfctsocket import NFCTAttrTuple

_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
_FAMILIES = {socket.AF_INET: "CTA_IP_V4", socket.AF_INET6: "CTA_IP_V6"}


def active() -> bool:
    """Whether the kernel tracks any connection in this namespace."""
    try:
        return int(_COUNT.read_text()) > 0
    except (OSError, ValueError):
        return False


def forget_udp(port: int) -> int:
    """Delete all tracked UDP connections to a port; returns their number.

    0 if nothing is tracked, or without permission to look.
    """
    # Imported late: a router that starts checks only whether there is anything to delete.
    from pyroute2 import NFCTSocket
    from pyroute2.netlink.exceptions import NetlinkError

    count = 0
    with contextlib.suppress(NetlinkError, OSError), NFCTSocket() as tracker:
        for connection in list(tracker.dump()):
            flow = _flow(connection)
            if flow is None or (flow.proto, flow.dport) != (socket.IPPROTO_UDP, port):
                continue
            # The entry may have expired.
            with contextlib.suppress(NetlinkError):
                tracker.entry("del", tuple_orig=flow)
                count += 1
    return count


def _flow(connection: object) -> "NFCTAttrTuple | None":
    """Addresses and ports of the first packet."""
    from pyroute2.netlink.nfnetlink.nfctsocket import NFCTAttrTuple

    origin = connection.get_attr("CTA_TUPLE_ORIG")  # type: ignore[attr-defined]
    family = connection["nfgen_family"]  # type: ignore[index]
    if origin is None or family not in _FAMILIES:
        return None
    address, transport = origin.get_attr("CTA_TUPLE_IP"), origin.get_attr("CTA_TUPLE_PROTO")
    prefix = _FAMILIES[family]
    return NFCTAttrTuple(
        family=family,
        saddr=address.get_attr(f"{prefix}_SRC"),
        daddr=address.get_attr(f"{prefix}_DST"),
        proto=transport.get_attr("CTA_PROTO_NUM"),
        sport=transport.get_attr("CTA_PROTO_SRC_PORT"),
        dport=transport.get_attr("CTA_PROTO_DST_PORT"),
    )
