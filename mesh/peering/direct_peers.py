"""The peers that the operator has named, and the order in which the addresses of one name are tried (RFC 8305)."""

from collections.abc import Iterable
from itertools import zip_longest
from typing import NamedTuple

# Further addresses of a name are ignored.
MAX_ADDRESSES = 8


class DirectPeer(NamedTuple):
    """A peer as the operator gave it, with the addresses that its name resolved to, the preferred one first."""

    given: str
    addresses: tuple[str, ...]
    explicit_port: bool


def order_hosts(hosts: Iterable[str]) -> list[str]:
    """Alternate between the address families. IPv4 comes first, since Weave Net carries frames over IPv4 only."""
    unique = dict.fromkeys(hosts)
    pairs = zip_longest((host for host in unique if ":" not in host), (host for host in unique if ":" in host))
    return [host for pair in pairs for host in pair if host][:MAX_ADDRESSES]


def find_alternatives(peers: Iterable[DirectPeer]) -> dict[str, tuple[str, ...]]:
    """Return all addresses of a name by each of them. An address that the operator has also given alone has none."""
    peers = list(peers)
    alone = {peer.addresses[0] for peer in peers if len(peer.addresses) == 1}
    return {address: peer.addresses for peer in peers for address in peer.addresses if address not in alone}
