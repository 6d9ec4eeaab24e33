"""Connects `reconcile` to IPAM and DNS: answers its queries, and carries out its actions on leases and names.

A DNS record never outlives its address. The commit that ends a lease also deletes the address's stored records, and
`IpamComponent.remove_names` withdraws them from the mesh before the address can get a new holder.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from weave_py.router.containers.reconcile import Claim, Release, RemoveNames
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Address, Lease

if TYPE_CHECKING:
    from dns.registry import NameRegistry
    from weave_py.shared.ipam.service import Ipam


class LeasesAndNames:
    """IPAM and DNS, as `reconcile.Leases`. `ipam` and `dns` are None if they are switched off."""

    def __init__(
        self,
        ipam: Ipam | None,
        dns: NameRegistry | None,
        log: logging.Logger,
        families: Callable[[], Families] = Families,
    ) -> None:
        self.ipam = ipam
        self.dns = dns
        self._log = log
        self._families = families

    def owned(self) -> Mapping[str, Lease]:
        return {} if self.ipam is None else self.ipam.owned()

    def list_leased(self, holder: str) -> frozenset[Address]:
        lease = self.owned().get(holder)
        return frozenset(cidr.addr for cidr in (lease.cidrs if lease else ()))

    def list_lasting_addresses(self) -> list[str]:
        """Return the leased addresses that only a client frees, also as IPv6 addresses."""
        lasting = (lease for lease in self.owned().values() if not lease.is_container)
        return self._format_with_ipv6(cidr.addr for lease in lasting for cidr in lease.cidrs)

    def list_names(self, container: str) -> list[tuple[str, str]]:
        """Return a container's host names, each with its address."""
        return [] if self.dns is None else self.dns.list_names(container)

    # --- queries ---

    def find_holder(self, address: Address) -> str | None:
        return None if self.ipam is None else self.ipam.find_holder(address)

    def holds(self, holder: str, address: Address) -> bool:
        # Without IPAM, the stored leases stay for a later start.
        return self.ipam is None or self.ipam.is_claimed(holder, address) or self.ipam.is_stored(holder, address)

    def is_waiting(self, holder: str) -> bool:
        return self.ipam is not None and self.ipam.is_waiting(holder)

    def may_claim(self, address: Address, *, at_start: bool, in_range: bool) -> bool:
        ipam = self.ipam
        return ipam is not None and (at_start or ipam.ready) and (not in_range or ipam.universe.contains(address))

    def list_containers_at(self, address: Address) -> set[str]:
        dns = self.dns
        return set() if dns is None else set().union(*map(dns.list_containers_at, self._format_with_ipv6([address])))

    def has_names(self, container: str) -> bool | None:
        return None if self.dns is None else bool(self.list_names(container))

    # --- actions ---

    def apply(self, action: Claim | Release | RemoveNames) -> None:
        """Change the leases or names in memory. They are committed at the end of this turn of the event loop."""
        if isinstance(action, RemoveNames):
            self._remove_names(*action)
        elif self.ipam is not None and isinstance(action, Claim):
            self._claim_address(self.ipam, action)
        elif self.ipam is not None and isinstance(action, Release):
            if action.reason:
                self._log.info("Releasing %s of %s: %s", action.address, action.holder, action.reason)
            self.ipam.release(action.holder, action.address)

    def move_names(self, container: str, successor: str) -> None:
        """Register a container's names under another identifier."""
        if self.dns is not None:
            for hostname, address in self.list_names(container):
                self.dns.add(hostname, successor, address)
            self.dns.container_died(container)

    def _claim_address(self, ipam: Ipam, claim: Claim) -> None:
        # A floating address must not turn a lease that lasts until DELETE into one that ends with a container.
        holder, cidr, is_container = claim.holder, claim.cidr, claim.is_container and claim.holder not in ipam.owned()
        if (previous := ipam.find_holder(cidr.addr)) is None:
            self._log.info("Claiming %s for %s: it is in use without a lease", cidr, holder)
            ipam.claim_addresses_in_use([(holder, cidr, is_container)])
        else:
            self._log.info("Moving %s from %s to %s, which uses it", cidr, previous, holder)
            ipam.transfer_lease(holder, cidr, is_container=is_container)

    def _remove_names(self, container: str | None, addresses: Iterable[Address] | None) -> None:
        if self.dns is None:
            return
        if container is None:
            self.dns.release_addresses(self._format_with_ipv6(addresses or ()))
        elif addresses is None:
            self.dns.container_died(container)
        else:
            for text in self._format_with_ipv6(addresses):
                self.dns.delete(container=container, address=text)

    def _format_with_ipv6(self, addresses: Iterable[Address]) -> list[str]:
        return self._families().format_with_ipv6(addresses)
