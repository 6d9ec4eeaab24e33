"""What the mesh asks about the host's networks before it uses an address that it has found by itself."""

import contextlib
from collections.abc import Sequence
from ipaddress import ip_address, ip_network

# The private networks of RFC 1918, RFC 6598 and RFC 4193. Python's `is_private` also has the ranges for documentation.
_PRIVATE = tuple(map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")))


def is_private(host: str) -> bool:
    """Whether an IP address has a meaning only within a site."""
    address = ip_address(host)
    return any(address in network for network in _PRIVATE)


def is_public(host: str) -> bool:
    """Whether an IP address is one that the Internet may route to."""
    address = ip_address(host)
    return not (address.is_loopback or address.is_link_local or is_private(host))


def is_public_ipv6(host: str) -> bool:
    """Whether a host, which may be a name, is a public IPv6 address. Home gateways filter these (RFC 6092)."""
    with contextlib.suppress(ValueError):
        return ":" in host and is_public(host)
    return False


class Underlay:
    """A host of which only the connections are known. `weave_py.router.links.underlay` asks the kernel."""

    def select_addresses(self, in_use: Sequence[str]) -> Sequence[str]:
        """Return the host's addresses to offer to peers, the best first. `in_use` are the ones that connections use."""
        return in_use

    def find_objection(self, host: str) -> str:
        """Return why nothing may be sent to an IP address that the operator has not named; empty if it may."""
        return ""
