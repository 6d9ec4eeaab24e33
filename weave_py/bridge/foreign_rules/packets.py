"""Builds the packets that diagnoses trace, from this host's interfaces and addresses. The functions raise OSError."""

from collections.abc import Collection, Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface
from socket import IPPROTO_TCP, IPPROTO_UDP, PACKET_HOST

from linux.netlink.links import get_link, list_links
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.bridge.foreign_rules.model import ESTABLISHED, LOCAL, NEW, OTHER_INTERFACE, UNICAST, Traffic
from weave_py.bridge.uplinks import UNASSIGNED_ADDRESSES, find_default_interface

# An ephemeral port, which no rule is likely to name.
ANY_PORT = 54103
# The first packet of a connection to this host.
INBOUND = Traffic(
    4, state=NEW, status=0, source_port=ANY_PORT, output="", packet_type=PACKET_HOST, destination_type=LOCAL
)


def build_queries(bridge: str, server: IPv4Address | None, port: int) -> list[Traffic]:
    """Return UDP datagrams to this host, from both ends of each network of a bridge, or from any source."""
    query = INBOUND._replace(protocol=IPPROTO_UDP, port=port, destination=server.packed if server else None)
    query = query._replace(input=bridge, input_index=find_link_index(bridge), has_ipsec=False)
    return [query._replace(source=source) for source in _list_range_ends(bridge, 4)] or [query]


def build_peer_connections(port: int, underlay_bridges: Collection[str]) -> Iterator[Traffic]:
    """Yield a TCP connection from any source to each address at which other hosts may reach this one.

    The default route's interface comes first, so a caller that finds it open causes no listing of all interfaces.
    """
    connection = INBOUND._replace(protocol=IPPROTO_TCP, port=port)

    def build_for(name: str) -> list[Traffic]:
        arriving = connection._replace(input=name, input_index=find_link_index(name))
        return [arriving._replace(destination=address.ip.packed) for address in _list_addresses(name, 4)]

    default = find_default_interface(4)
    yield from (default and build_for(default)) or [connection._replace(input=OTHER_INTERFACE, input_index=0)]
    for link in list_links():
        is_local = link.kind in ("bridge", "dummy") and link.name not in underlay_bridges
        if not is_local and link.master is None and link.name not in ("lo", default):
            yield from build_for(link.name)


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


def _list_range_ends(bridge: str, version: int) -> list[bytes]:
    """Return the first and last address of each network of a bridge."""
    return [address.network[end].packed for address in _list_addresses(bridge, version) for end in (0, -1)]


def _list_addresses(name: str, version: int) -> list[IPv4Interface | IPv6Interface]:
    with Rtnetlink() as kernel:
        link = kernel.get_link(name)
        addresses = [entry.cidr for entry in (kernel.dump_addresses(link.index, None) if link else ())]
    return [address for address in addresses if address.version == version and not address.is_link_local]
