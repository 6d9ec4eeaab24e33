"""Exposes this host to the overlay: adds addresses to the bridge, with a gratuitous ARP and their firewall rules.

The rules are added before the address and removed after it, so that no packet passes without them.
"""

from ipaddress import IPv4Interface, IPv6Interface

from linux.errors import HostError, as_host_error
from linux.netlink.rtnetlink import Address, Rtnetlink
from weave_py.bridge import inet6
from weave_py.bridge.firewall.rules import Firewall
from weave_py.bridge.ports.gratuitous_arp import announce_addresses

# The kernel keeps this mark with each address that we add, whatever happens to the state and the rules.
_PROTOCOL = 87


def expose_address(rules: Firewall, address: IPv4Interface, masquerade: bool) -> None:
    """Add an address to the bridge unless it is there, optionally with NAT for its network. Raises HostError."""
    bridge, previous = rules.plan.bridge, rules.plan.exposed
    is_new = address not in list_bridge_addresses(bridge)
    rules.update_plan(exposed={**(previous or {}), address: masquerade})
    try:
        add_address(bridge, address)
    except HostError:
        # A bridge that is down accepts the address, and only the announcement fails.
        if is_new:
            remove_address(bridge, address)
        rules.update_plan(exposed=previous)
        raise


def hide_address(rules: Firewall, address: IPv4Interface) -> bool:
    """Remove an address from the bridge, and with the last one of its network the rules. Return whether it existed."""
    exposed = dict(rules.plan.exposed or {})
    was_on_bridge = remove_address(rules.plan.bridge, address)
    was_in_plan = exposed.pop(address, None) is not None
    rules.update_plan(exposed=exposed)
    return was_on_bridge or was_in_plan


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
        return {entry.cidr for entry in entries if entry.protocol == _PROTOCOL}


def _list_addresses(bridge: str) -> list[str]:
    with Rtnetlink() as host:
        link = host.get_link(bridge)
        return [] if link is None else host.list_addresses(link.index)


def remove_derived_addresses(bridge: str) -> list[str]:
    """Remove and return the IPv6 addresses that were derived from the bridge's IPv4 addresses. Raises HostError."""
    ipv4 = {int(address.ip) for address in list_bridge_addresses(bridge)}
    derived = [address for address in list_bridge_addresses6(bridge) if int(address.ip) % (1 << 32) in ipv4]
    return [str(address) for address in derived if remove_address(bridge, address)]


def add_address(bridge: str, address: Address) -> None:
    """Add an address to the bridge unless it is there, and announce it. Raises HostError."""
    with as_host_error(f"unable to expose {address}"), Rtnetlink() as host:
        link = host.get_link(bridge)
        if link is None:
            raise HostError(f"bridge {bridge} does not exist: is the router running?")
        if isinstance(address, IPv6Interface):
            inet6.prepare_interface(bridge)
        host.add_address(link.index, address, _PROTOCOL)
        announce_addresses(bridge, link.mac, [address])


def remove_address(bridge: str, address: Address) -> bool:
    """Remove an address from the bridge; return whether it was there. Raises HostError."""
    with as_host_error(f"unable to hide {address}"), Rtnetlink() as host:
        link = host.get_link(bridge)
        if link is None or str(address) not in host.list_addresses(link.index):
            return False
        host.delete_addresses(link.index, [str(address)])
        return True
