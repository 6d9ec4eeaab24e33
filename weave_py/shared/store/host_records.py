"""The records of this host's addresses on the bridge: the one source of truth for those addresses and their rules."""

from collections.abc import Mapping
from ipaddress import IPv4Interface
from typing import NamedTuple


class HostRecords(NamedTuple):
    """The addresses that this host has on the bridge."""

    # Each exposed address, with whether it has NAT.
    exposed: Mapping[IPv4Interface, bool] = {}
    dns: IPv4Interface | None = None  # the DNS server's address
    # The exposed addresses that a start found on the bridge, each with whether a running router repairs it. They may be
    # another program's, so a start does not restore them, unless they serve DNS.
    inherited: Mapping[IPv4Interface, bool] = {}

    def expose(self, address: IPv4Interface, masquerade: bool) -> HostRecords:
        return HostRecords({**self.exposed, address: masquerade}, self.dns, _omit_address(self.inherited, address))

    def inherit(self, address: IPv4Interface, masquerade: bool, *, is_repaired: bool) -> HostRecords:
        return HostRecords({**self.exposed, address: masquerade}, self.dns, {**self.inherited, address: is_repaired})

    def hide(self, address: IPv4Interface) -> HostRecords:
        return HostRecords(_omit_address(self.exposed, address), self.dns, _omit_address(self.inherited, address))

    def list_presumed(self) -> list[IPv4Interface]:
        """Return the exposed addresses that may be another program's, and so may leave the bridge."""
        return [address for address, is_repaired in self.inherited.items() if not is_repaired and address != self.dns]

    def list_restored(self) -> list[IPv4Interface]:
        """Return the addresses that a start puts on the bridge."""
        addresses = dict.fromkeys(filter(None, (*self.exposed, self.dns)))
        return [address for address in addresses if address not in self.inherited or address == self.dns]


def _omit_address(values: Mapping[IPv4Interface, bool], address: IPv4Interface) -> dict[IPv4Interface, bool]:
    return {other: value for other, value in values.items() if other != address}
