"""Reserves the addresses of `--gateway` and `--aux-address`, so that no container gets them while their network exists.

A network has the same reserved addresses on every host, but only one host can hold each. The others retry their claim
periodically (`weave_py.hosts.docker.networks`), and so take over when the holder removes its network. An IPv6 address
is reserved by holding the IPv4 address from which it would be derived.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Collection
from ipaddress import IPv4Address
from typing import NamedTuple

from mesh.base.notices import Notices
from weave_py.hosts.docker.timing import TIMING
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Address, Cidr, IpamError
from weave_py.shared.ipam.service import Ipam

# The prefixes of the reservations' IPAM identifiers.
GATEWAY, AUXILIARY = "weave:gateway:", "weave:aux:"


class Reservation(NamedTuple):
    """A reserved address."""

    kind: str  # GATEWAY or AUXILIARY
    address: Address
    prefix_len: int  # that of the network's subnet

    @property
    def ident(self) -> str:
        """The IPAM identifier that holds the address."""
        return f"{self.kind}{self.address}"


class Reservations:
    """The reserved addresses of this host's networks."""

    def __init__(self, ipam: Ipam, families: Callable[[], Families], log: logging.Logger) -> None:
        self._ipam = ipam
        self._families = families
        # The engine does not list a network while it creates it, so `synchronize` must not free these.
        self._requested: set[str] = set()
        # A refusal is no problem: all hosts but one get it.
        self._refusals = defaultdict[str, Notices](lambda: Notices(log, logging.INFO, "Docker plugin: %s"))

    async def reserve(self, reservation: Reservation) -> None:
        """Claim an address for a network that is being created. An address that is in use is not an error."""
        self._requested.add(reservation.ident)
        await self._claim_address(reservation)

    async def release(self, address: Address) -> bool:
        """End the reservation of an address, and return whether there was one, held or not. Raises IpamError."""
        was_reserved = False
        for ident in (f"{GATEWAY}{address}", f"{AUXILIARY}{address}"):
            was_reserved |= ident in self._refusals or ident in self._ipam.owned()
            self._requested.discard(ident)
            self._refusals.pop(ident, None)
            if ident in self._ipam.owned():
                await self._ipam.delete(ident)
        return was_reserved

    async def synchronize(self, reservations: Collection[Reservation]) -> bool:
        """Hold exactly these reservations, and return whether all are held. Raises IpamError."""
        needed = self._requested | {reservation.ident for reservation in reservations}
        for ident in [ident for ident in self._ipam.owned() if ident.startswith((GATEWAY, AUXILIARY))]:
            if ident not in needed and ident not in self._requested:
                await self._ipam.delete(ident)
        return all(await asyncio.gather(*map(self._claim_address, reservations)))

    async def _claim_address(self, reservation: Reservation) -> bool:
        ident, address = reservation.ident, self._families().ring_address(reservation.address)
        if not isinstance(address, IPv4Address) or ident in self._ipam.owned():
            return True
        if address != reservation.address and not self._ipam.universe.contains(address):
            return True
        prefix_len = reservation.prefix_len if address == reservation.address else address.max_prefixlen
        try:
            await self._ipam.claim(ident, Cidr(address, prefix_len), timeout=TIMING.ipam_timeout)
        except IpamError as error:
            self._refusals[ident].replace(f"{reservation.address} is not reserved on this host: {error}")
            return False
        return True
