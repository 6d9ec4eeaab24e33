"""Addresses of this host in the overlay: sets them on the bridge and announces them, with the packet rules they need.

Rules are added before the address and removed after it, so that no packet passes without them. Acts on the calling
thread's namespace.
"""

from ipaddress import IPv4Interface, IPv6Interface

from linux.errors import HostError
from linux.netlink.addresses import Address, remove, restore
from linux.netlink.iproute import IPRoute
from linux.netlink.links import addresses, by_name
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.host import inet6
from weave_py.host.bridge.device import error_text
from weave_py.host.containers.gratuitous_arp import announce
from weave_py.host.firewall.rules import Rules


def expose(rules: Rules, address: IPv4Interface, masquerade: bool) -> None:
    """Add an address to the bridge, with NAT for its network if wanted. No error if it exists. Raises HostError."""
    exposed = {**(rules.plan.exposed or {}), address: masquerade}
    rules.change(exposed=exposed)
    add_address(rules.plan.bridge, address)


def hide(rules: Rules, address: IPv4Interface) -> bool:
    """Remove an address of the bridge, and with the last one of its network the rules. Returns whether it existed."""
    exposed = dict(rules.plan.exposed or {})
    there = remove_address(rules.plan.bridge, address)
    known = exposed.pop(address, None) is not None
    rules.change(exposed=exposed)
    return there or known


def on_bridge(bridge: str) -> tuple[IPv4Interface, ...]:
    """The bridge's IPv4 addresses, whoever exposed them."""
    link = by_name(bridge)
    found = [] if link is None else addresses(link.index)
    return tuple(IPv4Interface(text) for text in found if ":" not in text)


def on_bridge6(bridge: str) -> tuple[IPv6Interface, ...]:
    """The bridge's IPv6 addresses except the link-local one."""
    link = by_name(bridge)
    found = [] if link is None else addresses(link.index)
    return tuple(IPv6Interface(text) for text in found if ":" in text)


def remove_derived(bridge: str) -> list[str]:
    """Remove the IPv6 addresses that were derived from IPv4 addresses of the bridge. Raises HostError."""
    numbers = {int(address.ip) for address in on_bridge(bridge)}
    found = [address for address in on_bridge6(bridge) if int(address.ip) % (1 << 32) in numbers]
    return [str(address) for address in found if remove_address(bridge, address)]


def add_address(bridge: str, address: Address) -> None:
    """Add an address to the bridge unless it exists, and announce it. Raises HostError."""
    try:
        with Rtnetlink() as host:
            link = host.link(bridge)
            if link is None:
                raise HostError(f"bridge {bridge} does not exist: is the router running?")
            if isinstance(address, IPv6Interface):
                inet6.prepare(bridge)
            host.add_address(link.index, address)
            announce(bridge, link.mac, [address])
    except OSError as error:
        raise HostError(f"unable to expose {address}: {error_text(error)}") from error


def remove_address(bridge: str, address: Address) -> bool:
    """Remove an address from the bridge; returns whether it existed. Raises HostError."""
    try:
        with IPRoute() as ip:
            link = by_name(bridge)
            had = [] if link is None else addresses(link.index)
            if link is None or str(address) not in had:
                return False
            remove(ip, link.index, str(address))
            restore(ip, link.index, [text for text in had if text != str(address)])
            return True
    except OSError as error:
        raise HostError(f"unable to hide {address}: {error_text(error)}") from error
