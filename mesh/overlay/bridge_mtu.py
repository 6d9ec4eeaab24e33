"""Fits packets to the MTU of a host's bridge, which would drop a larger frame without a trace.

Hosts may have different MTUs. Each one treats a packet that arrives and exceeds its own as an IP router would, whether
it delivers or relays it, so the sender need not know anything.

Per-peer VXLAN cannot do that, so such a router does not use fastdp with a peer that announces a larger MTU.
Source: docs/protocol/extensions.md, "Bridge MTU".
"""

from collections.abc import Mapping

from mesh.overlay.fragment import fragment, fragment6
from mesh.overlay.frames import ETHERNET_HEADER, is_ipv6, parse_ipv4_header
from mesh.overlay.icmp import IPV6_MIN_MTU, build_frag_needed, build_packet_too_big

# The handshake feature of a router that fits packets to its bridge. The value is the bridge's MTU.
MTU_FEATURE = "BridgeMTU"
MAX_MTU = 65535
MIN_MTU = 576


def parse_announced_mtu(features: Mapping[str, str]) -> int | None:
    """Return the MTU of a peer's bridge, or None if the peer announces no valid one."""
    text = features.get(MTU_FEATURE, "")
    is_number = text.isascii() and text.isdecimal() and len(text) <= len(str(MAX_MTU))
    return int(text) if is_number and MIN_MTU <= int(text) <= MAX_MTU else None


def fit_frame(frame: bytes, mtu: int, *, flooded: bool) -> tuple[list[bytes], bytes | None]:
    """Return the frames to forward in place of this one, and an ICMP error for its sender, if one is due.

    A flood is fragmented in spite of DF, since no ICMP error may answer it (RFC 1122, 3.2.2). A frame that is not IP
    stays as it is.
    """
    size = len(frame) - ETHERNET_HEADER
    if size <= mtu:
        return [frame], None
    if (header := parse_ipv4_header(frame)) is not None:
        if header.df and not flooded:
            return [], build_frag_needed(frame, mtu)
        return fragment(frame, mtu) or [frame], None
    if not is_ipv6(frame):
        return [frame], None
    # IPv6 senders go no lower than its minimum (RFC 8200, section 5).
    error = None if flooded or size <= IPV6_MIN_MTU else build_packet_too_big(frame, max(mtu, IPV6_MIN_MTU))
    return fragment6(frame, mtu) or [frame], error
