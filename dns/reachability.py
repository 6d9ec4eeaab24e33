"""Selects the addresses of a name that lie in the client's networks, as Docker's own resolver does. Sans-IO.

If the client's networks are unknown, all are selected. If none lies in them, a full name has all, since a route may
lead to them. A short name then has no container: `db` means the client's own, even while that is down. The decision
covers both families: otherwise a client would get the AAAA record of another project's container beside the A record of
its own. The low 32 bits of a container's IPv6 address are its IPv4 address (docs/ipv6.md), and all networks may share
one IPv6 prefix, so such an address follows its IPv4 address. It is never selected if only that shared prefix makes it
reachable: the client would connect to another project's container while its own is down.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from dns.clients import Network

_LOW_32_BITS = 0xFFFFFFFF


class Scope(NamedTuple):
    """A client's networks in the mesh, each as (netmask, network address)."""

    v4: frozenset[tuple[int, int]] = frozenset()
    v6: frozenset[tuple[int, int]] = frozenset()


UNKNOWN_SCOPE = Scope()


class NameAddresses(NamedTuple):
    v4: list[int]
    v6: list[int]

    def depend_on_client(self, *, ipv6: bool) -> bool:
        """Whether clients can get different selections of one family. For IPv4 that takes more than one interface."""
        if ipv6 and self.v4:
            return True
        return len(self.v4) + len([address for address in self.v6 if address & _LOW_32_BITS not in self.v4[:1]]) > 1

    def select(self, scope: Scope, static: Collection[int], *, is_short: bool) -> NameAddresses:
        """The addresses for a client. The `static` ones belong to no container and are always included."""
        reachable4 = {address for address in self.v4 if _is_in_networks(scope.v4, address)}
        all4 = set(self.v4)
        reachable6 = {
            address
            for address in self.v6
            if (
                address & _LOW_32_BITS in reachable4
                if address & _LOW_32_BITS in all4
                else _is_in_networks(scope.v6, address)
            )
        }
        if not reachable4 and not reachable6:
            # No IPv4 address is in the client's networks. A client without IPv4 has only the prefix to go by.
            if is_short and scope != UNKNOWN_SCOPE:
                near = () if scope.v4 else [address for address in self.v6 if _is_in_networks(scope.v6, address)]
                return self._retain({*near, *static})
            foreign = {
                address
                for address in self.v6
                if scope.v4 and _is_in_networks(scope.v6, address) and address not in static
            }
            return NameAddresses(self.v4, [address for address in self.v6 if address not in foreign])
        return self._retain({*reachable4, *reachable6, *static})

    def _retain(self, kept: Collection[int]) -> NameAddresses:
        return NameAddresses(*([address for address in family if address in kept] for family in self))


def make_scope(networks: Iterable[Network]) -> Scope:
    by_version: dict[int, set[tuple[int, int]]] = {4: set(), 6: set()}
    for network in networks:
        by_version[network.version].add((int(network.netmask), int(network.network_address)))
    return Scope(frozenset(by_version[4]), frozenset(by_version[6]))


def _is_in_networks(networks: frozenset[tuple[int, int]], address: int) -> bool:
    return any(address & mask == network for mask, network in networks)
