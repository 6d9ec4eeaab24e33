"""Allocates the mesh's addresses to Docker's endpoints, which the engine does not name when it asks.

An address is in use as long as a port of the bridge has it. Between the answer to the engine and the endpoint's port it
is promised. A container that starts again gets its former address if that is free: engines from 29 on say which
container asks, and from the others a request just after a release is taken for a restart.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from ipaddress import IPv4Address
from typing import NamedTuple

from weave_py.docker.errors import PluginError
from weave_py.docker.interfaces import Addresses, Endpoints
from weave_py.docker.pools import Pool
from weave_py.ipam.interfaces import Cidr, IpamError
from weave_py.ipam.ranges import MIN_SUBNET_ADDRESSES, Subnet

_HOLDER = "docker"
# Holders that are no containers: the host's own address, and those of `weave_py.docker.reservations`.
_HOST = "weave:"
# The engine has no time limit, so `docker run` waits as long as this.
_ADDRESS_LIMIT_S = 20.0
# From the answer to the endpoint's port; an engine that was killed in between never makes it.
_PROMISE_S = 5.0
_PROMISE_POLL_S = 0.05
# From the release of a container's address to its next request in `docker restart`.
_RESTART_S = 5.0
_REMEMBERED = 1000


class _Left(NamedTuple):
    """An address that a container gave back, and when (seconds of the loop's clock)."""

    address: IPv4Address
    at: float


class Allocation:
    """Addresses of one host's endpoints. All calls raise PluginError and IpamError."""

    def __init__(self, ipam: Addresses, endpoints: Endpoints, log: logging.Logger, token: Callable[[], str]) -> None:
        self._ipam = ipam
        self._endpoints = endpoints
        self._log = log
        self._token = token
        # Until when an address is promised.
        self._promised: dict[IPv4Address, float] = {}
        # By pool and container; its name is empty if the engine does not say it.
        self._left: OrderedDict[tuple[str, str], _Left] = OrderedDict()

    def check(self, pool: Pool) -> str:
        """Why only containers with `--ip` can use a pool; empty if all can. Raises IpamError for an invalid pool."""
        if _has_small_range(pool):
            wanted = Subnet(pool.range.network_address, pool.range.prefixlen)
        else:
            wanted = self._ipam.subnet(str(pool.range))
        if wanted.overlaps(self._ipam.universe):
            return ""
        return (
            f"subnet {pool.range} is outside the routers' --ipalloc-range {self._ipam.universe}: "
            "give the network a subnet in that range, or each container an --ip"
        )

    async def allocate(self, pool: Pool, container: str) -> IPv4Address:
        """An address for a container: its former one if possible, else any free one."""
        if problem := self.check(pool):
            raise PluginError(problem)
        former = self._former(pool, container)
        if former is not None:
            try:
                await self._take(pool, former, container)
                return former
            except (IpamError, PluginError) as error:
                self._log.info("Docker plugin: %s gets another address: %s", container or "a container", error)
        if _has_small_range(pool):
            return await self._claim_any(pool, container)
        # Each request gets its own identifier, since a container may have several endpoints.
        subnet = self._ipam.subnet(str(pool.range))
        cidr = await self._ipam.allocate(self._ident(container), subnet, is_container=True, timeout=_ADDRESS_LIMIT_S)
        assert isinstance(cidr.addr, IPv4Address), "pools are of IPv4"
        self._promised[cidr.addr] = _now() + _PROMISE_S
        return cidr.addr

    async def claim(self, pool: Pool, address: IPv4Address, container: str) -> None:
        """Allocate the address given by `--ip`. Refused if another container on this host has it."""
        if pool.subnet.prefixlen < 31 and address in (pool.subnet.network_address, pool.subnet.broadcast_address):
            raise PluginError(f"no container can have {address}, the first or last address of {pool.subnet}")
        await self._take(pool, address, container)

    async def release(self, pool: Pool, address: IPv4Address) -> None:
        """Free an address, unless a port still has it.

        The engine also releases a network's gateway, which may be the host's own address or another reservation.
        """
        owned = self._ipam.owned()
        # Weave Net's plugin uses an address as the identifier of its holder.
        if not all(owned[ident].is_container or ident == str(address) for ident in self._holders(address)):
            return
        port = await asyncio.to_thread(self._endpoints.holder, str(address))
        if port is not None:
            self._log.warning("Docker plugin: address %s stays allocated, since %s still has it", address, port)
            return
        for container in {_container(ident) for ident in self._holders(address)}:
            self._left[pool.ident, container] = _Left(address, _now())
            self._left.move_to_end((pool.ident, container))
        while len(self._left) > _REMEMBERED:
            self._left.popitem(last=False)
        self._promised.pop(address, None)
        await self._free(address)

    def connected(self, address: IPv4Address) -> None:
        """The endpoint with this address has its port."""
        self._promised.pop(address, None)

    async def _claim_any(self, pool: Pool, container: str) -> IPv4Address:
        """Claim the first available address of a small range."""
        reason = ""
        for address in pool.range:
            if others := [ident for ident in self._holders(address) if not ident.startswith(f"{_HOLDER}:")]:
                reason = f"address {address} is in use on this host, as {others[0]}"
                continue
            try:
                await self.claim(pool, address, container)
                return address
            except (IpamError, PluginError) as error:
                reason = str(error)
        raise PluginError(f"--ip-range {pool.range} has no free address: {reason}")

    async def _take(self, pool: Pool, address: IPv4Address, container: str) -> None:
        while True:
            port = await asyncio.to_thread(self._endpoints.holder, str(address))
            if port is not None:
                raise PluginError(f"address {address} is in use on this host, at {port}: choose another --ip")
            if self._promised.get(address, 0.0) <= _now():
                break
            await asyncio.sleep(_PROMISE_POLL_S)
        for ident in self._holders(address):
            if ident.startswith(_HOST):
                raise PluginError(f"address {address} is in use on this host, as {ident}: choose another --ip")
        self._promised[address] = _now() + _PROMISE_S + _ADDRESS_LIMIT_S
        try:
            # The interface of its previous owner no longer exists.
            await self._free(address)
            cidr = Cidr(address, pool.subnet.prefixlen)
            await self._ipam.claim(self._ident(container), cidr, is_container=True, timeout=_ADDRESS_LIMIT_S)
        except BaseException:
            del self._promised[address]
            raise
        self._promised[address] = _now() + _PROMISE_S

    def _former(self, pool: Pool, container: str) -> IPv4Address | None:
        """The address that the container had in this pool, if nobody else has it now."""
        left = self._left.get((pool.ident, container))
        address = None if left is None or (not container and left.at + _RESTART_S < _now()) else left.address
        if address is None and container:
            # The router or the host ended before the container did: the state file still has it.
            held = (
                cidr.addr
                for ident, each in self._ipam.owned().items()
                if _container(ident) == container
                for cidr in each.cidrs
            )
            address = next((each for each in held if isinstance(each, IPv4Address) and each in pool.range), None)
        if address is None or self._promised.get(address, 0.0) > _now():
            return None
        return (
            address if all(container and _container(ident) == container for ident in self._holders(address)) else None
        )

    def _ident(self, container: str) -> str:
        return f"{_HOLDER}:{container}:{self._token()}"

    def _holders(self, address: IPv4Address) -> list[str]:
        """The identifiers on this host that have an address."""
        return [ident for ident, held in self._ipam.owned().items() if any(c.addr == address for c in held.cidrs)]

    async def _free(self, address: IPv4Address) -> None:
        for ident in self._holders(address):
            await self._ipam.free(ident, address)


def _has_small_range(pool: Pool) -> bool:
    """Whether `--ip-range` is too small for the allocator, which omits the first and last address of a range."""
    return pool.range.num_addresses < MIN_SUBNET_ADDRESSES <= pool.subnet.num_addresses


def _container(ident: str) -> str:
    """The name of the container in an identifier; empty for one without, or of another kind."""
    words = ident.split(":")
    return words[1] if len(words) == 3 and words[0] == _HOLDER else ""


def _now() -> float:
    return asyncio.get_running_loop().time()
