"""Remembers the addresses that containers have requested with `--ip`, so that others get them last.

The same holds for a network that lies within another: a container of the outer one must stay out of its subnet.

The engine releases the address of a container that stops. After a reboot it starts containers in any order, and before
its API answers, so only the state file shows which addresses will be requested. An entry is no lease: one that
outlasts its container only changes the order of allocation.
"""

import asyncio
import contextlib
import logging
from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network

from weave_py.hosts.docker.interfaces import FlagStore
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.store.store import StoreError

_KEY, _SUBNETS_KEY = "docker static addresses", "docker subnets"
_MAX_ADDRESSES = 1000


class StaticAddresses:
    """The most recently requested addresses. Without a `store`, they end with this process."""

    def __init__(self, store: FlagStore | None, log: logging.Logger) -> None:
        self._store = store
        self._log = log
        self._writing = asyncio.Lock()
        # The oldest address comes first.
        self._addresses: list[IPv4Address] = []
        self._subnets: set[IPv4Network] = set()
        if store is not None:
            # A damaged entry is rebuilt from the running containers.
            with contextlib.suppress(ValueError):
                self._addresses = list(map(IPv4Address, (store.flag(_KEY) or "").split()))
                self._subnets = set(map(IPv4Network, (store.flag(_SUBNETS_KEY) or "").split()))
        self._stored = set(self._addresses)

    def __contains__(self, address: IPv4Address) -> bool:
        return address in self._addresses

    def list_ranges(self, subnet: Subnet) -> tuple[Range, ...]:
        """Return what an allocation in this subnet should avoid."""
        smaller = (Range(int(net[0]), int(net[-1]) + 1) for net in self._subnets if net.prefixlen > subnet.prefix_len)
        return (*smaller, *(Range(number, number + 1) for number in sorted(map(int, self._addresses))))

    async def set_subnets(self, subnets: Collection[IPv4Network]) -> None:
        """Record the subnets of the networks that lie within another."""
        if set(subnets) == self._subnets:
            return
        self._subnets = set(subnets)
        if self._store is not None:
            try:
                await asyncio.to_thread(self._store.set_flag, _SUBNETS_KEY, " ".join(map(str, sorted(subnets))))
            except StoreError as error:
                self._log.warning("the next router may give a container an address of another network: %s", error)

    async def add(self, address: IPv4Address) -> None:
        self._addresses = [*(other for other in self._addresses if other != address), address][-_MAX_ADDRESSES:]
        await self._store_addresses()

    async def discard(self, address: IPv4Address) -> None:
        if address in self._addresses:
            self._addresses.remove(address)
            await self._store_addresses()

    async def _store_addresses(self) -> None:
        async with self._writing:
            if self._store is None or (current := set(self._addresses)) == self._stored:
                return
            try:
                await asyncio.to_thread(self._store.set_flag, _KEY, " ".join(map(str, self._addresses)))
                self._stored = current
            except StoreError as error:
                self._log.warning("the next router may give a stopped container's --ip to another: %s", error)
