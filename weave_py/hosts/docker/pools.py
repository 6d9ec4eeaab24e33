"""Address pools and their IDs. A pool is a network's subnet, and the range in it from which addresses are allocated.

The engine stores a pool's ID as long as the network exists, even when the host migrates from Weave Net 2.8. Its format
must therefore never change: `weave-10.40.0.0/16-10.40.1.0/24`. The first releases of Weave Net used `weavepool`.

Sans-IO.
"""

from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Network
from typing import NamedTuple

from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.options import escape_text
from weave_py.shared.ipam.inet6 import Families

_ID_PREFIX = "weave"
_LEGACY_ID = "weavepool"
# Replaces the range in the ID of an IPv6 pool.
_DERIVED = "derived"


class Pool(NamedTuple):
    """A subnet, and its allocation range (`--ip-range`). Usually both are the same."""

    subnet: IPv4Network
    range: IPv4Network

    @property
    def pool_id(self) -> str:
        """The PoolID, by which the engine requests addresses."""
        return f"{_ID_PREFIX}-{self.subnet}-{self.range}"

    def cidr(self, address: IPv4Address) -> str:
        """Format an address with the prefix length of the whole subnet, which is on-link for containers."""
        return f"{address}/{self.subnet.prefixlen}"


def make_pool(subnet: str, ip_range: str, default: str) -> Pool:
    """Build the pool of a new network. `subnet` and `ip_range` may be empty. Raises PluginError."""
    network = _parse_network(subnet or default)
    allocatable = _parse_network(ip_range) if ip_range else network
    if not allocatable.subnet_of(network):
        raise PluginError(f"--ip-range {allocatable} is not inside --subnet {network}")
    return Pool(network, allocatable)


def parse_pool(pool_id: str, default: str) -> Pool:
    """Parse a PoolID that the engine has stored. Raises PluginError."""
    if pool_id == _LEGACY_ID:
        return make_pool("", "", default)
    parts = pool_id.split("-")
    if len(parts) != 3 or parts[0] != _ID_PREFIX:
        raise PluginError(f"Unrecognized pool ID: {escape_text(pool_id)}")
    return Pool(_parse_network(parts[1]), _parse_network(parts[2]))


def make_pool6(subnet: str, ip_range: str, default: str, families: Families) -> IPv6Network:
    """Choose the IPv6 subnet of a new network, whose addresses are derived from IPv4. Raises PluginError."""
    derived = families.derive_ipv6(IPv4Interface(default))
    if families.prefix is None or derived is None:
        raise PluginError("this router allocates no IPv6 addresses: start all routers with --ipalloc-range6")
    chosen = parse_network6(subnet) if subnet else derived.network
    if ip_range or not chosen.subnet_of(families.prefix):
        raise PluginError(f"give --subnet {families.prefix}, or none, and no --ip-range: addresses follow from IPv4")
    return chosen


def format_pool6_id(subnet: IPv6Network, *, derived: bool) -> str:
    """Format the PoolID of an IPv6 pool. `derived` means that the user gave no IPv6 subnet."""
    return f"{_ID_PREFIX}-{subnet}-{_DERIVED if derived else subnet}"


def has_derived_subnets(pool_id: str) -> bool:
    """Whether each endpoint of an IPv6 pool gets the subnet that corresponds to its IPv4 subnet.

    The pool itself cannot be that subnet, because the engine's request for it does not identify the network.
    """
    return pool_id.endswith(f"-{_DERIVED}")


def parse_pool6(pool_id: str) -> IPv6Network | None:
    """Parse the subnet in the PoolID of an IPv6 pool; None for an IPv4 pool."""
    parts = pool_id.split("-")
    return parse_network6(parts[1]) if len(parts) == 3 and ":" in parts[1] else None


def parse_network6(text: str) -> IPv6Network:
    """Parse an IPv6 subnet. Raises PluginError."""
    try:
        return IPv6Network(text)
    except ValueError as error:
        raise PluginError(f"invalid subnet {escape_text(text)}: give it as in fd12::/64") from error


def _parse_network(text: str) -> IPv4Network:
    try:
        return IPv4Network(text, strict=False)
    except ValueError as error:
        reason = "IPv6 subnets are not available" if ":" in text else "give it as in 10.40.0.0/16"
        raise PluginError(f"invalid subnet {escape_text(text)}: {reason}") from error
