"""Keeps the addresses of `--gateway` and `--aux-address` from containers for as long as their network exists.

A network has the same such addresses on every host, and only one host can hold each. The others claim it again from
time to time (`weave_py.docker.networks`), and so take over when the first one removes its network. An IPv6 address is
reserved by holding the IPv4 address from which it would be derived.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from ipaddress import IPv4Address
from typing import NamedTuple

from weave_py.docker.interfaces import Addresses
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Address, Cidr, IpamError

# The beginnings of the holders' identifiers.
GATEWAY, AUXILIARY = "weave:gateway:", "weave:aux:"
# The engine has no time limit, so `docker network create` waits as long as this.
_CLAIM_LIMIT_S = 20.0


class Reservation(NamedTuple):
    """`kind` is GATEWAY or AUXILIARY; `prefix_len` is that of the network's subnet."""

    kind: str
    address: Address
    prefix_len: int

    @property
    def ident(self) -> str:
        """The identifier of the holder."""
        return f"{self.kind}{self.address}"


class Reservations:
    """The reserved addresses of this host's networks."""

    def __init__(self, ipam: Addresses, families: Callable[[], Families], log: logging.Logger) -> None:
        self._ipam = ipam
        self._families = families
        self._log = log
        # The engine does not list a network while it creates it, so `synchronize` must not free these.
        self._requested: set[str] = set()
        self._logged: set[str] = set()

    async def reserve(self, reservation: Reservation) -> None:
        """Claim an address for a network that is being created. An address that is in use is no error."""
        self._requested.add(reservation.ident)
        await self._claim(reservation)

    async def release(self, address: Address) -> None:
        """Free an address if it is reserved. Raises IpamError."""
        for ident in (f"{GATEWAY}{address}", f"{AUXILIARY}{address}"):
            self._requested.discard(ident)
            self._logged.discard(ident)
            if ident in self._ipam.owned():
                await self._ipam.delete(ident)

    async def synchronize(self, wanted: Collection[Reservation]) -> bool:
        """Hold exactly the addresses of the engine's networks; returns whether all are held. Raises IpamError."""
        kept = self._requested | {each.ident for each in wanted}
        for ident in [ident for ident in self._ipam.owned() if ident.startswith((GATEWAY, AUXILIARY))]:
            if ident not in kept and ident not in self._requested:
                await self._ipam.delete(ident)
        return all(await asyncio.gather(*map(self._claim, wanted)))

    async def _claim(self, reservation: Reservation) -> bool:
        ident, address = reservation.ident, self._families().ring_address(reservation.address)
        if not isinstance(address, IPv4Address) or ident in self._ipam.owned():
            return True
        if address != reservation.address and not self._ipam.universe.holds(address):
            return True
        prefix_len = reservation.prefix_len if address == reservation.address else address.max_prefixlen
        try:
            await self._ipam.claim(ident, Cidr(address, prefix_len), timeout=_CLAIM_LIMIT_S)
        except IpamError as error:
            if ident not in self._logged:
                self._log.info("Docker plugin: %s is not reserved on this host: %s", reservation.address, error)
            self._logged.add(ident)
            return False
        return True
