"""Builds the rules that clamp the maximum segment size (MSS) of TCP connections that leave the overlay.

A mesh may have chosen jumbo frames by itself. That proves nothing about the paths to other networks, where ICMP errors
are often lost (RFC 2923), so those connections get the MSS of the default MTU. A gateway of routes always clamps,
since its clients' other bridges have a larger MTU than the mesh. The flow cache never takes a SYN.
"""

from collections.abc import Iterator

from fastdp.codec import DEFAULT_MTU
from linux.nft import expressions as nf
from mesh.overlay.frames import ETHERNET_HEADER, IPV6_HEADER
from mesh.overlay.icmp import IPV6_MIN_MTU
from sleeve.path import AEGIS_OVERHEAD, FRAME_OVERHEAD
from weave_py.router.bridge.firewall.plan import FirewallPlan, PlannedRule

CHAIN = "clamp_mss"
IS_SYN = nf.tcp_flags(nf.TcpFlag.SYN, nf.TcpFlag.SYN)
_TCP_IP_HEADERS = {4: 40, 6: 60}
_UDP_HEADER = 8
# What the tunnel between clusters adds to a packet, apart from encryption. It may run over IPv6.
_TUNNEL_HEADERS = IPV6_HEADER + _UDP_HEADER + FRAME_OVERHEAD + ETHERNET_HEADER


def has_room_for_aegis(mtu: int) -> bool:
    """Return whether a gateway's tunnel would still carry the 1280 bytes that IPv6 and QUIC count on."""
    return mtu - _TUNNEL_HEADERS - AEGIS_OVERHEAD >= IPV6_MIN_MTU


def clamp_for_gateway(mtu: int, version: int) -> nf.Expression:
    """Fit a connection of this IP version into a gateway's tunnel with this MTU, and leave room for AEGIS."""
    return nf.clamp_mss(mtu - _TUNNEL_HEADERS - AEGIS_OVERHEAD - _TCP_IP_HEADERS[version])


def build_clamps(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rules for forwarded SYNs."""
    if not (plan.clamps_mss or plan.mesh_routes.mtu):
        return
    # A gateway clamps by its pod's MTU, and does not know whether the operator has chosen that.
    for alias in plan.aliases if plan.clamps_mss else ():
        clamp = clamp_for_gateway(DEFAULT_MTU, alias.version)
        yield PlannedRule(f"to {alias}", (nf.ip_destination(str(alias)), clamp))
        yield PlannedRule(f"from {alias}", (nf.ip_source(str(alias)), clamp))
    from_bridge, to_bridge = nf.in_interface(plan.bridge), nf.out_interface(plan.bridge)
    yield PlannedRule(f"within {plan.bridge!a}", (from_bridge, to_bridge, nf.return_to_caller()))
    for version, headers in _TCP_IP_HEADERS.items():
        clamp = nf.ip_version(version) + nf.clamp_mss(min(plan.mesh_routes.mtu or DEFAULT_MTU, DEFAULT_MTU) - headers)
        yield PlannedRule(f"IPv{version} from the overlay", (from_bridge, clamp))
        yield PlannedRule(f"IPv{version} to the overlay", (to_bridge, clamp))
