"""Dual stack: derives a pod's addresses, gateways and routes in both families from its IPv4 address in the ring.

Sans-IO.
"""

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, ip_interface, ip_network

from linux.netlink.rtnetlink import Route
from weave_py.router.cni.config import NetworkConfig
from weave_py.router.cni.errors import INVALID_CONFIGURATION, CniError
from weave_py.router.cni.result import IpConfig
from weave_py.shared.ipam.inet6 import Families

Gateways = Mapping[int, IPv4Address | IPv6Address]
DEFAULT_DESTINATIONS = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}


def resolve_requested_address(network: NetworkConfig, families: Families, subnet_bits: int) -> str:
    """Map the requested IPv4 or IPv6 address to an address of the ring; empty if there is none. Raises CniError."""
    ipv4, ipv6 = network.requested_ipv4, network.requested_ipv6
    if not ipv6:
        return ipv4
    if families.prefix is None:
        raise CniError(f"address {ipv6} was requested, but only IPv4 is supported", INVALID_CONFIGURATION)
    # An address without a prefix length belongs to the default subnet, as with IPv4.
    cidr = ipv6 if "/" in ipv6 else f"{ipv6}/{families.prefix.prefixlen}"
    ring = families.ring_interface(ip_interface(cidr), subnet_bits)
    if not isinstance(ring, IPv4Interface):
        text = f"address {ipv6} was requested, but it does not belong to an address of {families.prefix}"
        raise CniError(text, INVALID_CONFIGURATION)
    if ipv4 and ip_interface(ipv4).ip != ring.ip:
        text = f"{ipv4} and {ipv6} were requested, but {ipv4} comes with {families.derive_ipv6(IPv4Interface(ipv4))}"
        raise CniError(text, INVALID_CONFIGURATION)
    return ipv4 or str(ring)


def choose_gateways(families: Families, gateway: IPv4Address | None, bridge_address: IPv4Address | None) -> Gateways:
    """Choose the gateway of each family. That of IPv6 is derived from this host's IPv4 address on the bridge."""
    derived = None if bridge_address is None else families.derive_ipv6(IPv4Interface(bridge_address))
    by_family: dict[int, IPv4Address | IPv6Address | None] = {4: gateway, 6: None if derived is None else derived.ip}
    return {version: address for version, address in by_family.items() if address is not None}


def pair_with_gateways(families: Families, address: IPv4Interface, gateway_by_family: Gateways) -> tuple[IpConfig, ...]:
    """Pair each of an interface's addresses with the gateway of its family."""
    return tuple(IpConfig(cidr, gateway_by_family.get(cidr.version)) for cidr in families.interfaces(address))


def plan_routes(configured: Sequence[Route], addresses: Sequence[IpConfig]) -> list[Route]:
    """Plan the routes to install: the configured ones, or else a default route through each gateway.

    A gateway outside the pod's subnet gets an on-link route before the routes that use it.
    """
    routes = select_routes(configured, addresses)
    for address, gateway in addresses:
        if gateway is None:
            continue
        if not configured:
            routes.append(Route(DEFAULT_DESTINATIONS[address.version], gateway))
        on_link = (address.network, *(route.destination for route in routes if route.gateway is None))
        dependents = [index for index, route in enumerate(routes) if route.gateway == gateway]
        if dependents and not any(gateway in network for network in on_link):
            routes.insert(dependents[0], Route(ip_network(gateway)))
    return routes


def select_routes(configured: Sequence[Route], addresses: Sequence[IpConfig] = ()) -> list[Route]:
    """Select the configured routes of the pod's families. Global routes without a gateway get the pod's gateway.

    If only IPv4 routes are configured, a default route among them applies to IPv6 too.
    """
    gateways = {ip.address.version: ip.gateway for ip in addresses}
    routes = [
        route if route.gateway or route.scope else route._replace(gateway=gateways.get(route.destination.version))
        for route in configured
        if not gateways or route.destination.version in gateways
    ]
    if gateways.get(6) is not None and all(route.destination.version == 4 for route in configured):
        defaults = (route for route in configured if route.destination == DEFAULT_DESTINATIONS[4])
        routes += [
            Route(DEFAULT_DESTINATIONS[6], gateways[6], priority=route.priority, table=route.table)
            for route in defaults
        ]
    return routes
