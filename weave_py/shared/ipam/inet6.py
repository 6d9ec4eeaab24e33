"""Derives IPv6 addresses from the ring's IPv4 addresses: a prefix that all hosts share, then the IPv4 address.

10.32.0.5/12 with fd12:3456:789a::/64 becomes fd12:3456:789a::a20:5/108. The IPv4 address is unique, so the IPv6 address
is unique too, and nothing more is gossiped, stored or freed. Containers that share an IPv4 subnet also share the IPv6
subnet. Source: RFC 4193, section 3.2 (unique local prefixes).
"""

import hashlib
from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, IPv6Network, ip_interface
from typing import NamedTuple

from mesh.base.names import PeerName, format_peer_name
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.ipam.ranges import Subnet

AUTO = "auto"
_MIN_PREFIX_BITS, _MAX_PREFIX_BITS = 48, 96
_RING_BITS = 32
_BITS_ABOVE_RING = 96
# The networks of special, link-local and multicast addresses.
_RESERVED = tuple(map(IPv6Network, ("::/8", "fe80::/10", "ff00::/8")))
Interface = IPv4Interface | IPv6Interface


def parse_prefix(text: str) -> IPv6Network:
    """Parse a value of `--ipalloc-range6` other than `auto`. Raises IpamError."""
    try:
        if "/" not in text:
            raise ValueError
        prefix = IPv6Network(text)
    except ValueError:
        raise IpamError(f"invalid IPv6 prefix {text}: give one as fd12:3456:789a::/64, or auto") from None
    if not _MIN_PREFIX_BITS <= prefix.prefixlen <= _MAX_PREFIX_BITS:
        raise IpamError(
            f"invalid IPv6 prefix {text}: its length is {_MIN_PREFIX_BITS} to {_MAX_PREFIX_BITS}, and 64 as a rule"
        )
    if any(prefix.overlaps(other) for other in _RESERVED):
        raise IpamError(
            f"invalid IPv6 prefix {text}: it is reserved; give a local one, as fd12:3456:789a::/64, or auto"
        )
    return prefix


@lru_cache(maxsize=1)
def automatic_prefix(universe: Subnet, seeds: tuple[PeerName, ...]) -> IPv6Network:
    """A unique local (ULA) /64, computed from the ring's range and seeds so that all its hosts get the same one."""
    text = " ".join([str(universe), *sorted(map(format_peer_name, seeds))])
    # The prefix consists of fd, 40 bits of the hash, and subnet 0.
    return IPv6Network((b"\xfd" + hashlib.sha256(text.encode()).digest()[:5] + bytes(10), 64))


def extract_ipv4(address: IPv4Address | IPv6Address) -> IPv4Address:
    """The IPv4 address from which an IPv6 address was derived, whatever its prefix. An IPv4 address is unchanged."""
    return IPv4Address(int(address) % (1 << _RING_BITS))


def merge_ipv6_prefixes(cidrs: Iterable[str | Interface]) -> tuple[str, ...]:
    """Drop duplicates. Linux permits one prefix length for an IPv6 address, so keep only the shortest."""
    addresses = dict.fromkeys(ip_interface(str(cidr)) for cidr in cidrs)
    widest = {address.ip: address for address in sorted(addresses, key=lambda address: -address.network.prefixlen)}
    return tuple(str(address) for address in addresses if address.version == 4 or address == widest[address.ip])


def ring_cidrs(cidrs: Iterable[str], universe: Subnet) -> list[str]:
    """The ring's addresses of an interface, as `ip/prefix`, even if it has only the derived IPv6 addresses."""
    by_address = {}
    for address in map(ip_interface, cidrs):
        if isinstance(address, IPv4Interface):
            by_address[address.ip] = str(address)
        elif address.network.prefixlen >= _BITS_ABOVE_RING and universe.contains(number := extract_ipv4(address.ip)):
            by_address.setdefault(number, f"{number}/{address.network.prefixlen - _BITS_ABOVE_RING}")
    return list(by_address.values())


class Families(NamedTuple):
    """The address families of containers."""

    prefix: IPv6Network | None = None  # None without IPv6
    order: tuple[int, ...] = (4,)  # 4, 6 or both, in the order of output

    def derive_ipv6(self, address: Interface) -> IPv6Interface | None:
        """The IPv6 address that belongs to an address of the ring; None without IPv6."""
        if self.prefix is None or not isinstance(address, IPv4Interface):
            return None
        number = int(self.prefix.network_address) + int(address.ip)
        return IPv6Interface((number, _BITS_ABOVE_RING + address.network.prefixlen))

    def interfaces(self, address: Interface) -> tuple[Interface, ...]:
        """All addresses of an interface that has this address of the ring. None is derived from an IPv6 address."""
        derived = self.derive_ipv6(address)
        return (address,) if derived is None else tuple(address if version == 4 else derived for version in self.order)

    def format_with_ipv6(self, addresses: Iterable[IPv4Address | IPv6Address]) -> list[str]:
        """Return addresses of the ring as text, followed by the IPv6 addresses that are derived from them."""
        texts = list(map(str, addresses))
        return texts + [str(derived.ip) for text in texts if (derived := self.derive_ipv6(ip_interface(text)))]

    def ring_address(self, address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
        """The ring's address from which an IPv6 address was derived; other addresses are returned unchanged."""
        if self.prefix is None or not isinstance(address, IPv6Address):
            return address
        number = int(address) - int(self.prefix.network_address)
        return IPv4Address(number) if 0 < number < 1 << _RING_BITS else address

    def has_other_prefix(self, address: Interface, universe: Subnet) -> bool:
        """Whether an address was derived from one of the ring, but not with our prefix."""
        return (
            isinstance(address, IPv6Interface)
            and _BITS_ABOVE_RING <= address.network.prefixlen < address.max_prefixlen
            and universe.contains(extract_ipv4(address.ip))
            and self.ring_address(address.ip) == address.ip
        )

    def ring_interface(self, address: Interface, subnet_bits: int) -> Interface:
        """Like `ring_address`, with a prefix length. `subnet_bits` replaces one that covers the whole IPv6 prefix."""
        ring = self.ring_address(address.ip)
        if not isinstance(ring, IPv4Address) or isinstance(address, IPv4Interface):
            return address
        bits = address.network.prefixlen - _BITS_ABOVE_RING
        return IPv4Interface((int(ring), bits if bits > 0 else subnet_bits))

    def __str__(self) -> str:
        """The form in the HTTP API."""
        return f"{self.prefix or '-'} {','.join(map(str, self.order))}"

    @classmethod
    def parse(cls, text: str) -> Families:
        """Parse the result of `str`."""
        prefix, _, order = text.strip().partition(" ")
        return cls(None if prefix == "-" else IPv6Network(prefix), tuple(map(int, order.split(","))))


_ORDERS: Mapping[str, tuple[int, ...]] = {"4,6": (4, 6), "6,4": (6, 4), "6": (6,), "4": (4,)}


class FamilyConfig(NamedTuple):
    """The configured address families: a prefix, or `automatic` to compute it from the ring."""

    prefix: IPv6Network | None = None
    automatic: bool = False
    order: tuple[int, ...] = (4,)

    @classmethod
    def parse(cls, range6: str, order: str) -> FamilyConfig:
        """Parse the values of `--ipalloc-range6` and `--ip-families`. Raises IpamError."""
        text = order.replace(" ", "") or ("4,6" if range6 else "4")
        if text not in _ORDERS:
            raise IpamError(f"invalid --ip-families {order}: give 4,6 (both) or 6")
        if "6" in text and not range6:
            raise IpamError(f"--ip-families {order} needs --ipalloc-range6: give it a prefix, or auto")
        if text == "4" or not range6:
            return cls()
        if range6.strip().lower() == AUTO:
            return cls(None, True, _ORDERS[text])
        return cls(parse_prefix(range6.strip()), False, _ORDERS[text])

    def __bool__(self) -> bool:
        """Whether containers get IPv6."""
        return 6 in self.order

    def resolve_families(self, universe: Subnet, seeds: tuple[PeerName, ...] | None) -> Families:
        """The families for a ring. `seeds` is None while there is no ring, and so no automatic prefix."""
        if self.automatic and seeds is not None:
            return Families(automatic_prefix(universe, seeds), self.order)
        return Families(self.prefix, self.order)
