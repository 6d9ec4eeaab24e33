"""Converts between the ring's IPv4 addresses and an interface's addresses, which include IPv6 on a dual stack."""

import contextlib
from collections.abc import Iterable, Sequence
from ipaddress import ip_interface

from weave_py.shared.console.address_arguments import AddressRequest
from weave_py.shared.console.client import NoRouterError, NotServedError, call_router
from weave_py.shared.ipam.inet6 import Families, Interface


def fetch_families() -> Families:
    """The router's address families; IPv4 only if no router runs or if it lacks IPv6. Raises CliError."""
    with contextlib.suppress(NoRouterError, NotServedError):
        return Families.parse(call_router("GET", "/ipinfo/families"))
    return Families()


def to_ring_requests(requests: Sequence[AddressRequest]) -> list[AddressRequest]:
    """The same requests, with each derived IPv6 address replaced by its IPv4 address in the ring. Raises CliError."""
    wants_ipv6 = any(request.address is not None and request.address.version == 6 for request in requests)
    if not wants_ipv6 or (families := fetch_families()).prefix is None:
        return list(requests)
    subnet_bits = int(call_router("GET", "/ipinfo/defaultsubnet").rpartition("/")[2])
    return [
        request if request.address is None else AddressRequest(families.ring_interface(request.address, subnet_bits))
        for request in requests
    ]


def to_interface_addresses(cidrs: Iterable[str], families: Families) -> list[Interface]:
    """All addresses of an interface that has these addresses (`ip/prefix`) of the ring."""
    return [address for cidr in cidrs for address in families.interfaces(ip_interface(cidr))]
