"""Decides which address, subnet and MAC address a pod's annotations may request. Sans-IO.

A pod stays inside its network's subnet and keeps that prefix length, so it cannot get the address of a node, a Service
or another network. What the administrator has set aside for a namespace (`reservedAddresses`, and the floating
addresses of `annotationSources`) is refused to other namespaces, and avoided for pods that request nothing.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Network, ip_interface
from typing import NamedTuple

from weave_py.router.cni.annotations import IP, MAC, SUBNET, Annotations
from weave_py.router.cni.exemptions import ALL_NAMESPACES, Exemption, Source, read_source_table
from weave_py.router.cni.fields import Document, invalid_field
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import MIN_SUBNET_ADDRESSES, Range, Subnet

RESERVED_ADDRESSES = "reservedAddresses"
# IANA's MAC addresses, among them those of virtual routers (RFC 9542, section 2.1; RFC 9568, section 7.3).
_IANA_OUI = bytes.fromhex("00005e")
_RESERVED = "is reserved for another namespace: choose another, or have an administrator reserve it for this one"


class ReservedAddresses(NamedTuple):
    """The addresses that are set aside: for the pod's namespace, for other namespaces, and for all (`*`)."""

    own: frozenset[Source] = frozenset()
    foreign: frozenset[Source] = frozenset()
    shared: frozenset[Source] = frozenset()


class Placement(NamedTuple):
    """Where a pod's address comes from."""

    pool: Subnet
    address: IPv4Address | None = None  # if set, the pod gets exactly this
    avoid: tuple[Range, ...] = ()  # the parts of the pool that are not used


def read_reservations(document: Document, namespace: str) -> ReservedAddresses:
    """Read the addresses that the configuration sets aside, as seen from a namespace. Raises CniError."""
    reserved = read_source_table(document, RESERVED_ADDRESSES)
    if any(entry.any_source for entry in reserved.values()):
        raise invalid_field(RESERVED_ADDRESSES, "any", "an IP address, a network or a MAC address")
    by_owner: dict[str, set[Source]] = {namespace: set(), ALL_NAMESPACES: set()}
    for name, entry in (*reserved.items(), *read_source_table(document, "annotationSources").items()):
        by_owner.setdefault(name, set()).update(entry.sources)
    own, shared = by_owner.pop(namespace), by_owner.pop(ALL_NAMESPACES, set())
    return ReservedAddresses(frozenset(own), frozenset().union(*by_owner.values()), frozenset(shared))


def check_mac(annotations: Annotations, reservations: ReservedAddresses, exemption: Exemption) -> None:
    """Refuse an annotated MAC address that is set aside for others. Raises CniError."""
    mac = annotations.mac
    if mac is None or mac in reservations.own or exemption.covers(mac):
        return
    if mac in reservations.foreign:
        raise annotations.refuse(MAC, _RESERVED)
    if mac.startswith(_IANA_OUI) and mac not in reservations.shared:
        raise annotations.refuse(MAC, "is in IANA's range for virtual routers: choose one that begins with 02")


def plan_placement(
    annotations: Annotations, reservations: ReservedAddresses, subnet: Subnet, families: Families
) -> Placement:
    """Choose where in its network's `subnet` a pod gets its address. Raises CniError."""
    if not annotations.addresses and not annotations.subnets:
        sources = reservations.own | reservations.foreign | reservations.shared
        return Placement(subnet, avoid=tuple(_list_ranges(sources, subnet, families)))
    pool, address = subnet, None
    if annotations.subnets:
        block = _map_to_ring(annotations, SUBNET, map(str, annotations.subnets), subnet, families)
        if block.num_addresses < MIN_SUBNET_ADDRESSES:
            raise annotations.refuse(
                SUBNET, f"is too small: give at least {MIN_SUBNET_ADDRESSES} addresses, or use {IP}"
            )
        pool = Subnet(block.network_address, block.prefixlen)
    key, requested = SUBNET, pool.range
    if annotations.addresses:
        address = _map_to_ring(annotations, IP, map(str, annotations.addresses), pool, families).network_address
        if not pool.hosts.contains(int(address)):
            raise annotations.refuse(IP, f"is the first or last address of {pool}: choose one between them")
        key, requested = IP, Range(int(address), int(address) + 1)
    is_own = any(part.clip(requested) == requested for part in _list_ranges(reservations.own, subnet, families))
    if not is_own and any(part.clip(requested).size for part in _list_ranges(reservations.foreign, subnet, families)):
        raise annotations.refuse(key, _RESERVED)
    return Placement(pool, address)


def _map_to_ring(
    annotations: Annotations, key: str, texts: Iterable[str], within: Subnet, families: Families
) -> IPv4Network:
    """Map an annotation's values of either family to one block of the ring's addresses. Raises CniError."""
    bounds = IPv4Network(str(within))
    blocks = set()
    for value in (ip_interface(text).network for text in texts):
        if isinstance(value, IPv6Network) and families.prefix is None:
            raise annotations.refuse(key, f"is IPv6, but pods have only IPv4: choose from {bounds}")
        block = _derive_ipv4(value, families)
        if block is None or not block.subnet_of(bounds):
            derived = families.derive_ipv6(IPv4Interface(bounds)) if value.version == 6 else None
            shown = bounds if derived is None else derived.network
            raise annotations.refuse(key, f"is outside {shown}: choose from that network")
        blocks.add(block)
    if len(blocks) > 1:
        reason = "has an IPv6 value that is not derived from its IPv4 value: give only one, the other follows from it"
        raise annotations.refuse(key, reason)
    return blocks.pop()


def _derive_ipv4(network: IPv4Network | IPv6Network, families: Families) -> IPv4Network | None:
    """The ring's addresses behind a network of either family; None if it is not derived from them."""
    if isinstance(network, IPv4Network):
        return network
    first, host_bits = families.ring_address(network.network_address), network.max_prefixlen - network.prefixlen
    return IPv4Network((first, first.max_prefixlen - host_bits)) if isinstance(first, IPv4Address) else None


def _list_ranges(sources: Iterable[Source], subnet: Subnet, families: Families) -> Iterator[Range]:
    """The sources that are a part of the subnet. One that covers it all, as a VPN gateway's may, reserves nothing."""
    for source in sources:
        block = None if isinstance(source, bytes) else _derive_ipv4(source, families)
        if block is not None and block.prefixlen > subnet.prefix_len and subnet.contains(block.network_address):
            yield Subnet(block.network_address, block.prefixlen).range
