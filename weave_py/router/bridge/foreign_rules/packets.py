"""Builds the packets that diagnoses trace, from this host's interfaces and addresses. The functions raise OSError."""

from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network, ip_network
from socket import IPPROTO_TCP, IPPROTO_UDP, PACKET_HOST

from linux.netlink.links import get_link, list_links
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.router.bridge.foreign_rules.model import ESTABLISHED, LOCAL, NEW, OTHER_INTERFACE, UNICAST, Traffic
from weave_py.router.bridge.uplinks import UNASSIGNED_ADDRESSES, find_default_interface, find_interface

# An ephemeral port, which no rule is likely to name.
ANY_PORT = 54103
# The first packet of a connection to this host.
INBOUND = Traffic(
    4,
    state=NEW,
    status=0,
    source_port=ANY_PORT,
    output="",
    packet_type=PACKET_HOST,
    destination_type=LOCAL,
    has_helper=False,
)
_LOOPBACK = {4: ip_network("127.0.0.0/8"), 6: ip_network("::1/128")}
# A VPN is often open for administration, so it counts only once a peer is routed through it.
_VPN_KINDS = ("tun", "wireguard")


def build_queries(bridge: str, server: IPv4Address | None, port: int) -> list[Traffic]:
    """Return UDP datagrams to this host, from both ends of each network of a bridge, or from any source."""
    query = INBOUND._replace(protocol=IPPROTO_UDP, port=port, destination=server.packed if server else None)
    query = query._replace(input=bridge, input_index=find_link_index(bridge), has_ipsec=False)
    return [query._replace(source=source) for source in _list_range_ends(bridge, 4)] or [query]


def build_peer_connections(port: int, version: int, peers: Iterable[IPv4Address | IPv6Address]) -> Iterator[Traffic]:
    """Yield TCP connections from a public address, from the uplink's subnets, and from each peer along its route."""
    uplink = find_default_interface(version)
    for source in (UNASSIGNED_ADDRESSES[version].packed, *(_list_range_ends(uplink, version) if uplink else ())):
        yield from _build_connections(port, version, uplink, source)
    for peer in peers:
        with Rtnetlink() as kernel:
            index = find_interface(kernel, peer)
            link = kernel.get_link_by_index(index) if index else None
        # The list of targets may include this host.
        if link and link.name != "lo":
            yield from _build_connections(port, version, link.name, peer.packed)


def build_possible_connections(
    port: int, version: int, underlay_bridges: Collection[str]
) -> tuple[list[Traffic], list[IPv4Network | IPv6Network]]:
    """Return the TCP connections that unknown peers may make, and the networks within this host."""
    uplink = find_default_interface(version)
    connections, local = _build_connections(port, version, uplink, None), [_LOOPBACK[version]]
    for link in list_links():
        if link.master is not None or link.name in ("lo", uplink) or link.kind in ("dummy", *_VPN_KINDS):
            continue
        if link.kind == "bridge" and link.name not in underlay_bridges:
            local += [address.network for address in _list_addresses(link.name, version)]
        elif ends := _list_range_ends(link.name, version):
            for source in (*ends, None):
                connections += _build_connections(port, version, link.name, source)
    return connections, local


def _build_connections(port: int, version: int, interface: str, source: bytes | None) -> list[Traffic]:
    """Return a TCP connection to each address of an interface. An empty name stands for one that no rule names."""
    connection = INBOUND._replace(version=version, protocol=IPPROTO_TCP, port=port, source=source)
    if not interface:
        return [connection._replace(input=OTHER_INTERFACE, input_index=0)]
    arriving = connection._replace(input=interface, input_index=find_link_index(interface))
    return [arriving._replace(destination=own.ip.packed) for own in _list_addresses(interface, version)] or [arriving]


def has_uplink_address(version: int) -> bool:
    """Return whether an IP version has a default route, through an interface with more than a link-local address."""
    return bool((uplink := find_default_interface(version)) and _list_addresses(uplink, version))


def build_forwarded(bridge: str, version: int) -> tuple[list[Traffic], list[Traffic], list[Traffic]]:
    """Return containers' connections to each other, their connections to the outside, and the replies from there.

    Each list has a packet for both ends of each network of the bridge. Protocol, ports and outside address stay open.
    """
    uplink = find_default_interface(version)
    inner, outer, uplink = find_link_index(bridge), find_link_index(uplink) if uplink else 0, uplink or OTHER_INTERFACE
    new = Traffic(version, state=NEW, status=0, packet_type=PACKET_HOST, destination_type=UNICAST)
    bridged = new._replace(input=bridge, input_index=inner, output=bridge, output_index=inner)
    ends = _list_range_ends(bridge, version) or [UNASSIGNED_ADDRESSES[version].packed]
    between = [bridged._replace(source=end, destination=end) for end in ends]
    leaving = [packet._replace(output=uplink, output_index=outer, destination=None) for packet in between]
    replies = [
        packet._replace(input=uplink, input_index=outer, source=None, state=ESTABLISHED, status=None)
        for packet in between
    ]
    return between, leaving, replies


def complete_packet(packet: Traffic, protocol: int) -> Traffic:
    """Give a forwarded packet a protocol, and fill its other open fields with values that no rule is likely to name."""
    addressed = packet._replace(destination=packet.destination or UNASSIGNED_ADDRESSES[packet.version].packed)
    return addressed._replace(protocol=protocol, port=ANY_PORT, source_port=ANY_PORT, mark=0, has_ipsec=False)


def find_link_index(name: str) -> int:
    """Return the index of an interface; 0 if it does not exist."""
    return link.index if (link := get_link(name)) else 0


def _list_range_ends(name: str, version: int) -> list[bytes]:
    """Return the first and last address of each network of an interface."""
    return [address.network[end].packed for address in _list_addresses(name, version) for end in (0, -1)]


def _list_addresses(name: str, version: int) -> list[IPv4Interface | IPv6Interface]:
    with Rtnetlink() as kernel:
        link = kernel.get_link(name)
        addresses = [entry.cidr for entry in (kernel.dump_addresses(link.index, None) if link else ())]
    return [address for address in addresses if address.version == version and not address.is_link_local]
