"""Keeps this host's derived IPv6 addresses on the bridge, and their rules, equal to its exposed IPv4 addresses.

Called in a thread with the current rules. Nothing is stored, since everything follows from the IPv4 addresses.
"""

import logging
from collections.abc import Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network

from weave_py.host.bridge import expose as host_expose
from weave_py.host.firewall.rules import Plan, Rules
from weave_py.host.forwarding6 import forward
from weave_py.ipam.inet6 import Families

_RING_BITS = 32


def derived(families: Families, plan: Plan) -> dict[IPv6Interface, bool]:
    """The IPv6 addresses that belong to the bridge's addresses, each with whether its traffic is masqueraded.

    The address that only serves names gets one if containers have no IPv4.
    """
    exposed = dict(plan.exposed or {})
    if plan.dns_only is not None and 4 not in families.order:
        exposed.setdefault(plan.dns_only, False)
    rows = ((families.derived(address), nat) for address, nat in exposed.items())
    return {address: nat for address, nat in rows if address is not None}


def networks(families: Families, local: tuple[IPv4Network, ...]) -> tuple[IPv6Network, ...]:
    """The IPv6 networks that belong to networks of the ring."""
    found = (families.derived(IPv4Interface(network)) for network in local)
    return tuple(each.network for each in found if each is not None)


def kept(bridge: str, exposed: Mapping[IPv4Interface, bool]) -> dict[IPv6Interface, bool]:
    """Derived addresses of an earlier run that are still on the bridge, for the time until the prefix is known."""
    by_number = {int(address.ip): nat for address, nat in exposed.items()}
    there = host_expose.on_bridge6(bridge)
    return {each: by_number[number] for each in there if (number := int(each.ip) % (1 << _RING_BITS)) in by_number}


def differs(plan: Plan, families: Families) -> bool:
    """Whether anything has to be changed."""
    if families.prefix is None and 6 in families.order:
        # The prefix is not known yet: keep existing addresses.
        return False
    return (derived(families, plan), networks(families, plan.local)) != (plan.exposed6 or {}, plan.local6)


def follow(rules: Rules, families: Families, log: logging.Logger) -> None:
    """Update rules and addresses. Rules change before addresses are added, and after they are removed.

    Raises HostError.
    """
    plan = rules.plan
    wanted = derived(families, plan)
    had = plan.exposed6 or {}
    if wanted:
        told = forward()
        if told:
            log.info("IPv6 is forwarded; %s still listens to router advertisements", ", ".join(told))
    for address in had.keys() - wanted.keys():
        host_expose.remove_address(plan.bridge, address)
    rules.change(exposed6=wanted, local6=networks(families, plan.local))
    for address in wanted:
        if address not in had:
            host_expose.add_address(plan.bridge, address)
