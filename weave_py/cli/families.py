"""Converts between the ring's IPv4 addresses and all addresses of an interface, which include IPv6 if it is on."""

import contextlib
from collections.abc import Iterable, Sequence
from ipaddress import ip_interface

from weave_py.cli.arguments import Wanted
from weave_py.cli.client import AbsentError, NotServedError, call
from weave_py.ipam.inet6 import Families, Interface


def families() -> Families:
    """The router's setting; only IPv4 if no router runs, or if it does not support IPv6. Raises CliError."""
    with contextlib.suppress(AbsentError, NotServedError):
        return Families.parse(call("GET", "/ipinfo/families"))
    return Families()


def of_ring(wishes: Sequence[Wanted]) -> list[Wanted]:
    """The same arguments, with derived IPv6 addresses replaced by the ring's addresses. Raises CliError."""
    if not any(wish.address is not None and wish.address.version == 6 for wish in wishes):
        return list(wishes)
    known = families()
    if known.prefix is None:
        return list(wishes)
    subnet_bits = int(call("GET", "/ipinfo/defaultsubnet").rpartition("/")[2])
    return [
        wish if wish.address is None else Wanted(known.ring_interface(wish.address, subnet_bits)) for wish in wishes
    ]


def interfaces(cidrs: Iterable[str], known: Families) -> list[Interface]:
    """All addresses of an interface that has these addresses of the ring, `ip/prefix`."""
    return [each for cidr in cidrs for each in known.interfaces(ip_interface(cidr))]


def ring_cidrs(addresses: Iterable[str], known: Families) -> list[str]:
    """The ring's addresses of an interface, `ip/prefix`, without duplicates."""
    return list(dict.fromkeys(str(known.ring_interface(ip_interface(text), 32)) for text in addresses))
