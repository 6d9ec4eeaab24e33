"""A pod's addresses in both families, derived from its address in the ring, with gateways and routes."""

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, ip_interface, ip_network

from linux.netlink.rtnetlink import Route
from weave_py.cni.config import Network
from weave_py.cni.errors import INVALID_CONFIGURATION, CniError
from weave_py.cni.result import Assigned
from weave_py.ipam.inet6 import Families

Gateways = Mapping[int, IPv4Address | IPv6Address]
EVERYWHERE = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}


def requested(network: Network, families: Families, subnet_bits: int) -> str:
    """The ring's address that the configuration requests in either family or both; empty if none. Raises CniError."""
    if not network.static6:
        return network.static
    if families.prefix is None:
        raise CniError(f"address {network.static6} was asked for: only IPv4 is supported", INVALID_CONFIGURATION)
    # An address without prefix length belongs to the default subnet, as with IPv4.
    text = network.static6 if "/" in network.static6 else f"{network.static6}/{families.prefix.prefixlen}"
    ring = families.ring_interface(ip_interface(text), subnet_bits)
    if not isinstance(ring, IPv4Interface):
        text = f"address {network.static6} was asked for: it does not belong to an address of {families.prefix}"
        raise CniError(text, INVALID_CONFIGURATION)
    if network.static and ip_interface(network.static).ip != ring.ip:
        other = families.derived(IPv4Interface(network.static))
        text = f"{network.static} and {network.static6} were asked for: {network.static} comes with {other}"
        raise CniError(text, INVALID_CONFIGURATION)
    return network.static or str(ring)


def gateways(families: Families, gateway: IPv4Address | None, own: IPv4Address | None) -> Gateways:
    """The gateway of each family.

    `own`: this host's IPv4 address on the bridge, which also has the derived IPv6 address.
    """
    derived = None if own is None else families.derived(IPv4Interface(own))
    found: dict[int, IPv4Address | IPv6Address | None] = {4: gateway, 6: None if derived is None else derived.ip}
    return {version: address for version, address in found.items() if address is not None}


def assigned(families: Families, address: IPv4Interface, ways: Gateways) -> tuple[Assigned, ...]:
    """An interface's addresses with their gateways."""
    return tuple(Assigned(each, ways.get(each.version)) for each in families.interfaces(address))


def routes_for(wishes: Sequence[Route], addresses: Sequence[Assigned]) -> list[Route]:
    """The configured routes, or else a default route for each gateway.

    A gateway outside the pod's subnet gets an on-link route before the routes that use it.
    """
    found = given_routes(wishes, addresses)
    for address, gateway in ((each.address, each.gateway) for each in addresses):
        if gateway is None:
            continue
        if not wishes:
            found.append(Route(EVERYWHERE[address.version], gateway))
        on_link = (address.network, *(route.destination for route in found if route.gateway is None))
        users = [at for at, route in enumerate(found) if route.gateway == gateway]
        if users and not any(gateway in network for network in on_link):
            found.insert(users[0], Route(ip_network(gateway)))
    return found


def given_routes(wishes: Sequence[Route], addresses: Sequence[Assigned] = ()) -> list[Route]:
    """The configured routes of the pod's families. Routes of global scope without a gateway use the pod's.

    A default route for IPv4 only means both families.
    """
    ways = {each.address.version: each.gateway for each in addresses}
    found = [
        wish if wish.gateway or wish.scope else wish._replace(gateway=ways.get(wish.destination.version))
        for wish in wishes
        if not ways or wish.destination.version in ways
    ]
    if ways.get(6) is not None and all(wish.destination.version == 4 for wish in wishes):
        defaults = (wish for wish in wishes if wish.destination == EVERYWHERE[4])
        found += [Route(EVERYWHERE[6], ways[6], priority=wish.priority, table=wish.table) for wish in defaults]
    return found
