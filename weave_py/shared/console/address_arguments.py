"""Address arguments of commands (`<addr>` in the help), which are recognised by their form."""

from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface

from weave_py.shared.console.client import CliError

_IPV4_BYTES = 4


@dataclass(frozen=True, slots=True)
class AddressRequest:
    """A request for a specific address, or for any address of `subnet` (empty: the default subnet)."""

    address: IPv4Interface | IPv6Interface | None = None
    subnet: str = ""


def resembles_address(argument: str) -> bool:
    """Whether an argument is meant as an address, even if it is invalid."""
    address, slash, _ = argument.partition("/")
    numbers = address.split(".")
    is_ipv4 = all(map(str.isdecimal, numbers)) and (len(numbers) == _IPV4_BYTES or bool(slash))
    is_ipv6 = address.count(":") > 1 and (bool(slash) or is_plain_address(address))
    return argument.startswith(("net:", "ip:")) or is_ipv4 or is_ipv6


def parse_address_request(argument: str) -> AddressRequest:
    """Parse `[ip:]ADDRESS/PREFIX`, `net:SUBNET` or `net:default`. Raises CliError."""
    if argument == "net:default":
        return AddressRequest()
    is_subnet = argument.startswith("net:")
    cidr = argument.removeprefix("net:" if is_subnet else "ip:")
    try:
        if "/" not in cidr:
            raise ValueError
        address = ip_interface(cidr)
    except ValueError:
        expected = "a subnet, as in net:10.40.0.0/24" if is_subnet else "an address and its prefix, as in 10.32.0.5/12"
        raise CliError(f"invalid address {argument!r}: give {expected}") from None
    if is_subnet and address.version == 6:
        raise CliError(f"invalid address {argument!r}: give an IPv4 subnet, from which the IPv6 subnet is derived")
    return AddressRequest(subnet=cidr) if is_subnet else AddressRequest(address)


def is_plain_address(argument: str) -> bool:
    """Whether an argument is an IP address without a prefix length."""
    try:
        ip_address(argument)
    except ValueError:
        return False
    return True
