"""Address pools as the engine stores them: a network's subnet, and the range in it for addresses.

The engine stores a pool's identifier as long as the network exists, even when the host changes over from Weave Net 2.8.
So its form never changes: `weave-10.40.0.0/16-10.40.1.0/24`. `weavepool` is that of the first releases of Weave Net.
"""

from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Network
from typing import NamedTuple

from weave_py.docker.errors import PluginError
from weave_py.docker.options import shown
from weave_py.ipam.inet6 import Families

_FIRST = "weave"
_OLDEST = "weavepool"
# Replaces the range in the identifier of an IPv6 pool, which earlier releases do not read.
_DERIVED = "derived"


class Pool(NamedTuple):
    """A subnet, and the range in it for addresses (`--ip-range`); usually both are the same."""

    subnet: IPv4Network
    range: IPv4Network

    @property
    def ident(self) -> str:
        """The identifier that the engine uses when it asks for addresses."""
        return f"{_FIRST}-{self.subnet}-{self.range}"

    def cidr(self, address: IPv4Address) -> str:
        """An address with the prefix length of the subnet, all of which containers reach directly."""
        return f"{address}/{self.subnet.prefixlen}"


def make_pool(subnet: str, part: str, default: str) -> Pool:
    """The pool of a new network; `subnet` and `part` may be empty. Raises PluginError."""
    whole = _network(subnet or default)
    inner = _network(part) if part else whole
    if not inner.subnet_of(whole):
        raise PluginError(f"--ip-range {inner} is not inside --subnet {whole}")
    return Pool(whole, inner)


def parse_pool(ident: str, default: str) -> Pool:
    """The pool with an identifier that the engine stored. Raises PluginError."""
    if ident == _OLDEST:
        return make_pool("", "", default)
    words = ident.split("-")
    if len(words) != 3 or words[0] != _FIRST:
        raise PluginError(f"Unrecognized pool ID: {shown(ident)}")
    return Pool(_network(words[1]), _network(words[2]))


def make_pool6(subnet: str, part: str, default: str, families: Families) -> IPv6Network:
    """The IPv6 subnet of a new network. Its addresses follow from the IPv4 addresses. Raises PluginError."""
    own = families.derived(IPv4Interface(default))
    if families.prefix is None or own is None:
        raise PluginError("this router allocates no IPv6 addresses: start all routers with --ipalloc-range6")
    chosen = parse_network6(subnet) if subnet else own.network
    if part or not chosen.subnet_of(families.prefix):
        raise PluginError(f"give --subnet {families.prefix}, or none, and no --ip-range: addresses follow from IPv4")
    return chosen


def pool6_ident(subnet: IPv6Network, *, derived: bool) -> str:
    """The identifier of an IPv6 pool, in the same form. `derived`: the user gave no IPv6 subnet."""
    return f"{_FIRST}-{subnet}-{_DERIVED if derived else subnet}"


def has_derived_subnets(ident: str) -> bool:
    """Whether each endpoint of an IPv6 pool gets the subnet that corresponds to its IPv4 subnet.

    The pool itself cannot be that subnet, because the engine's request for it does not identify the network.
    """
    return ident.endswith(f"-{_DERIVED}")


def parse_pool6(ident: str) -> IPv6Network | None:
    """The subnet of an IPv6 pool's identifier; None for an IPv4 pool."""
    words = ident.split("-")
    return parse_network6(words[1]) if len(words) == 3 and ":" in words[1] else None


def parse_network6(text: str) -> IPv6Network:
    """An IPv6 subnet. Raises PluginError."""
    try:
        return IPv6Network(text)
    except ValueError as error:
        raise PluginError(f"invalid subnet {shown(text)}: give it as in fd12::/64") from error


def _network(text: str) -> IPv4Network:
    try:
        return IPv4Network(text, strict=False)
    except ValueError as error:
        reason = "IPv6 subnets are not available" if ":" in text else "give it as in 10.40.0.0/16"
        raise PluginError(f"invalid subnet {shown(text)}: {reason}") from error
