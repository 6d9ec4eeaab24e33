"""Puts this host's addresses on the bridge, with a gratuitous ARP and their firewall rules."""

import contextlib
from collections.abc import Collection
from ipaddress import IPv4Interface, IPv6Interface

from linux.errors import HostError, as_host_error
from linux.netlink.rtnetlink import Address, Rtnetlink
from weave_py.router.bridge import host_addresses, inet6
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.ports.gratuitous_arp import announce_addresses

# The kernel keeps this mark with each address that we add, whatever happens to the state and the rules.
ADDRESS_PROTOCOL = 87


def apply_addresses(rules: Firewall, plan: FirewallPlan, named: IPv4Interface | None = None) -> None:
    """Give the bridge the addresses of a plan, and their rules. Raises HostError, after undoing its changes.

    The address that `expose` or `hide` has `named` is announced or removed, even if another program added it.
    """
    bridge, previous = plan.bridge, rules.plan
    before, after = host_addresses.list_addresses(previous), host_addresses.list_addresses(plan)
    present4, present6 = list_bridge_addresses(bridge), list_bridge_addresses6(bridge)
    own: list[Address] = [address for address in present4 if address in (*before, named)]
    own += host_addresses.select_derived(present6, before)
    removed = [address for address in own if address not in after]
    renewed = named if named in (plan.exposed or {}) else None
    resized = {address.ip for address in removed if address.version == 6}
    added = [address for address in after if address not in before or address == renewed or address.ip in resized]
    try:
        _replace_addresses(rules, plan, removed, added)
    except HostError:
        # A bridge that is down accepts an address, and only the announcement fails.
        new = [address for address in added if address not in (*present4, *present6)]
        with contextlib.suppress(HostError):
            _replace_addresses(rules, previous, new, removed)
        raise


def _replace_addresses(rules: Firewall, plan: FirewallPlan, removed: list[Address], added: list[Address]) -> None:
    """Replace the bridge's addresses and their rules.

    Rules come before their address and go after it, so that no packet passes without them. Only a replaced IPv4 address
    waits for its successor: with the last one, Linux deletes the bridge's routes.
    """
    has_successor = any(address.version == 4 for address in added)
    replaced = [address for address in removed if address.version == 4 and has_successor]
    for address in removed:
        if address not in replaced:
            remove_address(plan.bridge, address)
    fields = {name: getattr(plan, name) for name in host_addresses.FIELDS}
    if added or rules.plan._replace(**fields) != rules.plan:
        rules.update_plan(**fields)
    for address in added:
        add_address(plan.bridge, address)
    for address in replaced:
        remove_address(plan.bridge, address)


def list_bridge_addresses(bridge: str) -> tuple[IPv4Interface, ...]:
    """Return the bridge's IPv4 addresses, whoever added them."""
    return tuple(IPv4Interface(cidr) for cidr in _list_addresses(bridge) if ":" not in cidr)


def list_bridge_addresses6(bridge: str) -> tuple[IPv6Interface, ...]:
    """Return the bridge's IPv6 addresses except the link-local one."""
    return tuple(IPv6Interface(cidr) for cidr in _list_addresses(bridge) if ":" in cidr)


def list_marked_addresses(bridge: str) -> set[Address]:
    """Return the bridge's addresses that have the mark of `add_address`."""
    with Rtnetlink() as host:
        link = host.get_link(bridge)
        entries = () if link is None else host.dump_addresses(link.index, None)
        return {entry.cidr for entry in entries if entry.protocol == ADDRESS_PROTOCOL}


def mark_addresses(bridge: str, addresses: Collection[IPv4Interface]) -> None:
    """Give our mark to exposed addresses that Weave Net or an operator has added. Raises OSError."""
    with Rtnetlink() as host:
        link = host.get_link(bridge)
        for entry in () if link is None else host.dump_addresses(link.index, None):
            # Marking would reset a metric or a lifetime that the operator has set.
            is_plain = entry.is_permanent and not (entry.protocol or entry.metric)
            if is_plain and isinstance(cidr := entry.cidr, IPv4Interface) and cidr in addresses:
                host.set_address_protocol(entry.ifindex, cidr, ADDRESS_PROTOCOL)


def _list_addresses(bridge: str) -> list[str]:
    with Rtnetlink() as host:
        link = host.get_link(bridge)
        return [] if link is None else host.list_addresses(link.index)


def remove_derived_addresses(bridge: str) -> list[str]:
    """Remove and return the IPv6 addresses that were derived from the bridge's IPv4 addresses. Raises HostError."""
    derived = host_addresses.select_derived(list_bridge_addresses6(bridge), list_bridge_addresses(bridge))
    return [str(address) for address in derived if remove_address(bridge, address)]


def add_address(bridge: str, address: Address) -> None:
    """Add an address to the bridge unless it is there, and announce it. Raises HostError."""
    with as_host_error(f"unable to expose {address}"), Rtnetlink() as host:
        link = host.get_link(bridge)
        if link is None:
            raise HostError(f"bridge {bridge} does not exist: is the router running?")
        if isinstance(address, IPv6Interface):
            inet6.prepare_interface(bridge)
        host.add_address(link.index, address, ADDRESS_PROTOCOL)
        announce_addresses(bridge, link.mac, [address])


def remove_address(bridge: str, address: Address) -> bool:
    """Remove an address from the bridge; return whether it was there. Raises HostError."""
    with as_host_error(f"unable to hide {address}"), Rtnetlink() as host:
        link = host.get_link(bridge)
        if link is None or str(address) not in host.list_addresses(link.index):
            return False
        host.delete_addresses(link.index, [str(address)])
        return True
