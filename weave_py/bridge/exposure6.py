"""Keeps the bridge's derived IPv6 addresses, and their packet rules, in step with its exposed IPv4 addresses.

Nothing is stored, since everything follows from the IPv4 addresses.
"""

import logging
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network

from weave_py.bridge import expose as host_expose
from weave_py.bridge.firewall.plan import FirewallPlan
from weave_py.bridge.firewall.rules import Firewall
from weave_py.bridge.forwarding6 import enable_ipv6_forwarding
from weave_py.ipam.inet6 import Families

_RING_BITS = 32


def derive_addresses(families: Families, plan: FirewallPlan) -> dict[IPv6Interface, bool]:
    """Return the IPv6 addresses for the bridge's IPv4 addresses, each with whether its traffic is masqueraded.

    The DNS server's address gets one if containers have no IPv4.
    """
    exposed = dict(plan.exposed or {})
    if plan.dns_only is not None and 4 not in families.order:
        exposed.setdefault(plan.dns_only, False)
    rows = ((families.derive_ipv6(address), nat) for address, nat in exposed.items())
    return {address: nat for address, nat in rows if address is not None}


def select_widest(addresses: Iterable[IPv6Interface]) -> list[IPv6Interface]:
    """Return each address with its shortest prefix, since Linux permits only one length for an IPv6 address."""
    return list({cidr.ip: cidr for cidr in sorted(addresses, key=lambda cidr: -cidr.network.prefixlen)}.values())


def derive_networks(families: Families, local: tuple[IPv4Network, ...]) -> tuple[IPv6Network, ...]:
    """Return the IPv6 networks for networks of the ring."""
    derived = (families.derive_ipv6(IPv4Interface(network)) for network in local)
    return tuple(interface.network for interface in derived if interface is not None)


def find_inherited(bridge: str, exposed: Mapping[IPv4Interface, bool]) -> dict[IPv6Interface, bool]:
    """Return the previous router's derived addresses on the bridge. They stay until the prefix is known."""
    by_number = {int(address.ip): nat for address, nat in exposed.items()}
    present = host_expose.list_bridge_addresses6(bridge)
    return {cidr: by_number[number] for cidr in present if (number := int(cidr.ip) % (1 << _RING_BITS)) in by_number}


def needs_update(plan: FirewallPlan, families: Families) -> bool:
    """Return whether `update` would change anything. Nothing changes while the prefix is unknown."""
    if families.prefix is None and 6 in families.order:
        return False
    desired = derive_addresses(families, plan), derive_networks(families, plan.local)
    return desired != (plan.exposed6 or {}, plan.local6)


def update(rules: Firewall, families: Families, log: logging.Logger) -> None:
    """Remove old addresses, change the rules, then add new addresses. Blocks. Raises HostError."""
    plan = rules.plan
    desired, current = derive_addresses(families, plan), plan.exposed6 or {}
    if desired and (interfaces := enable_ipv6_forwarding()):
        log.info("IPv6 is forwarded; %s still listens to router advertisements", ", ".join(interfaces))
    wanted, present = select_widest(desired), select_widest(current)
    for address in set(present) - set(wanted):
        host_expose.remove_address(plan.bridge, address)
    rules.update_plan(exposed6=desired, local6=derive_networks(families, plan.local))
    for address in wanted:
        if address not in present:
            host_expose.add_address(plan.bridge, address)
