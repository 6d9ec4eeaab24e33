"""Allocates the mesh's addresses to Docker's endpoints. The engine's requests do not identify the endpoint.

A request takes over a lease only if it is Docker's (`_belongs_to_docker`), and neither an endpoint of the engine nor
an interface on the bridge has the address. Every other lease is refused. From our response until the endpoint exists,
an address is pending, and requests for it wait.

A restarted container gets its previous address if that is free. Docker 29 and later name the container in the
request; with earlier engines, a request right after a release is assumed to be a restart. That applies only to an
address that is known to be dynamic. A container with `--ip` asks for its address explicitly, so a request without one
is another's; and a lease without that mark, such as one that was rebuilt from the bridge, may be of either kind.
"""

import asyncio
import contextlib
import logging
import secrets
from collections import OrderedDict
from collections.abc import Mapping
from ipaddress import IPv4Address
from typing import Any, NamedTuple

from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.interfaces import EngineState, FetchEngineState, FlagStore
from weave_py.hosts.docker.pools import Pool
from weave_py.hosts.docker.static_addresses import StaticAddresses
from weave_py.hosts.docker.timing import TIMING
from weave_py.router.bridge.ports.owners import ENDPOINT_HOLDER_PREFIX, HolderKind, classify_holder
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.interfaces import Cidr, IpamError, Lease
from weave_py.shared.ipam.ranges import MIN_SUBNET_ADDRESSES, Subnet
from weave_py.shared.ipam.service import Ipam

_RESTART_WINDOW_S = 5.0  # from ReleaseAddress to the next RequestAddress during `docker restart`
# This suffix ends the identifier of an address that was given by `--ip`.
_STATIC_SUFFIX = "-static"
_MAX_RELEASED = 1000


class _Release(NamedTuple):
    """An address that a container released, and the event loop's time of the release."""

    address: IPv4Address
    at: float


class EndpointAllocator:
    """Allocates the addresses of one host's endpoints. All methods raise PluginError and IpamError."""

    def __init__(
        self,
        ipam: Ipam,
        table: EndpointTable,
        endpoints: KernelEndpoints,
        fetch_state: FetchEngineState,
        log: logging.Logger,
        store: FlagStore | None,
    ) -> None:
        self._fetch_state = fetch_state
        self._ipam = ipam
        self._table = table
        self._endpoints = endpoints
        self._log = log
        self._pending_until: dict[IPv4Address, float] = {}
        # The holders whose lease may exist before IPAM has returned its address.
        self._allocating: set[str] = set()
        # The addresses in use that are known not to come from `--ip`.
        self._dynamic: set[IPv4Address] = set()
        self.static = StaticAddresses(store, log)
        # The releases by pool ID and container name; the name is empty if the engine does not send it.
        self._releases: OrderedDict[tuple[str, str], _Release] = OrderedDict()

    def check_pool(self, pool: Pool) -> str:
        """Explain why only containers with `--ip` can use a pool; empty if all can. An invalid pool is an IpamError."""
        if _has_small_range(pool):
            subnet = Subnet(pool.range.network_address, pool.range.prefixlen)
        else:
            subnet = self._ipam.parse_subnet(str(pool.range))
        if subnet.overlaps(self._ipam.universe):
            return ""
        return (
            f"subnet {pool.range} is outside the routers' --ipalloc-range {self._ipam.universe}: "
            "give the network a subnet in that range, or each container an --ip"
        )

    async def allocate(self, pool: Pool, container: str) -> IPv4Address:
        """Allocate a container's previous address if possible, or else any free one."""
        if problem := self.check_pool(pool):
            raise PluginError(problem)
        address = await self._lease_address(pool, container)
        self._dynamic.add(address)
        await self.static.discard(address)
        return address

    async def _lease_address(self, pool: Pool, container: str) -> IPv4Address:
        previous = self._find_previous_address(pool, container)
        if previous is not None and previous not in self.static:
            try:
                await self._claim_unused(pool, previous, self._make_ident(container))
                return previous
            except (IpamError, PluginError) as error:
                self._log.info("Docker plugin: %s gets another address: %s", container or "a container", error)
        if _has_small_range(pool):
            return await self._claim_any(pool, container)
        # Each request gets its own identifier, because a container may have several endpoints.
        subnet = self._ipam.parse_subnet(str(pool.range))
        ident = self._make_ident(container)
        self._allocating.add(ident)
        try:
            cidr = await self._ipam.allocate(
                ident, subnet, is_container=True, avoid=self.static.list_ranges(subnet), timeout=TIMING.ipam_timeout
            )
        finally:
            self._allocating.remove(ident)
        assert isinstance(cidr.addr, IPv4Address), "these pools are IPv4"
        self._pending_until[cidr.addr] = _loop_time() + TIMING.pending_address
        return cidr.addr

    async def claim(self, pool: Pool, address: IPv4Address, container: str) -> None:
        """Allocate the address given by `--ip`, unless another container on this host has it."""
        await self._claim_unused(pool, address, self._make_ident(container) + _STATIC_SUFFIX)
        self._dynamic.discard(address)
        await self.static.add(address)

    async def classify_addresses(self, container: Mapping[str, Any]) -> None:
        """Learn from the engine's description of a running container which addresses an earlier router chose."""
        for endpoint in _list_endpoints(container):
            if (text := endpoint.get("IPAddress")) and self._ipam.universe.contains(address := IPv4Address(text)):
                if _get_static_address(endpoint):
                    await self.static.add(address)
                else:
                    self._dynamic.add(address)

    async def record_static_addresses(self, container: Mapping[str, Any]) -> None:
        """Learn a stopped container's `--ip`, unless another container has it and would lose it at a restart."""
        for endpoint in _list_endpoints(container):
            # The engine may validate the text only when the container starts.
            with contextlib.suppress(ValueError):
                address = IPv4Address(_get_static_address(endpoint))
                if self._ipam.universe.contains(address) and self._ipam.find_holder(address) is None:
                    await self.static.add(address)

    async def release(self, pool: Pool, address: IPv4Address) -> None:
        """Free the address of an endpoint that the engine has deleted, unless a port still has it."""
        holder = self._ipam.find_holder(address)
        # Weave Net's plugin leases its addresses anonymously.
        if holder and not (
            self._ipam.owned()[holder].is_container or classify_holder(holder, address) is HolderKind.ANONYMOUS
        ):
            return
        port = await asyncio.to_thread(self._endpoints.find_port, str(address))
        if port is not None:
            self._log.warning("Docker plugin: address %s stays allocated, since %s still has it", address, port)
            return
        if self._ipam.find_holder(address) not in (holder, None):
            # Another endpoint has claimed the address meanwhile.
            return
        container = _parse_container(holder or "")
        may_return = bool(container) or address in self._dynamic
        self._dynamic.discard(address)
        if holder and may_return and not holder.endswith(_STATIC_SUFFIX) and address in pool.range:
            self._releases[pool.pool_id, container] = _Release(address, _loop_time())
            self._releases.move_to_end((pool.pool_id, container))
        while len(self._releases) > _MAX_RELEASED:
            self._releases.popitem(last=False)
        self._pending_until.pop(address, None)
        await self._free_address(address)

    def confirm_address(self, address: IPv4Address) -> None:
        """Record that the endpoint with this address has its port, so the address is no longer pending."""
        self._pending_until.pop(address, None)

    async def _claim_any(self, pool: Pool, container: str) -> IPv4Address:
        """Claim the first available address of a small range."""
        reason = ""
        for address in sorted(pool.range, key=lambda address: address in self.static):
            try:
                await self._claim_unused(pool, address, self._make_ident(container))
                return address
            except (IpamError, PluginError) as error:
                reason = str(error)
        raise PluginError(f"--ip-range {pool.range} has no free address: {reason}")

    async def _claim_unused(self, pool: Pool, address: IPv4Address, holder: str) -> None:
        if pool.subnet.prefixlen < 31 and address in (pool.subnet.network_address, pool.subnet.broadcast_address):
            raise PluginError(f"no container can have {address}, the first or last address of {pool.subnet}")
        await self._await_unused(address)
        self._pending_until[address] = _loop_time() + TIMING.pending_address + TIMING.ipam_timeout
        try:
            await self._free_address(address)
            cidr = Cidr(address, pool.subnet.prefixlen)
            await self._ipam.claim(holder, cidr, is_container=True, timeout=TIMING.ipam_timeout)
        except BaseException:
            self._pending_until.pop(address, None)
            raise
        self._pending_until[address] = _loop_time() + TIMING.pending_address

    async def _await_unused(self, address: IPv4Address) -> None:
        """Repeat `_check_unused` until the address was neither pending nor changed its holder during the check."""
        while True:
            holder, was_pending = self._ipam.find_holder(address), self._is_pending(address)
            await self._check_unused(address, holder)
            if not (was_pending or self._is_pending(address)) and self._ipam.find_holder(address) == holder:
                return
            await asyncio.sleep(TIMING.endpoint_poll)

    def _is_pending(self, address: IPv4Address) -> bool:
        is_allocating = self._ipam.find_holder(address) in self._allocating
        return is_allocating or self._pending_until.get(address, 0.0) > _loop_time()

    async def _check_unused(self, address: IPv4Address, holder: str | None) -> None:
        """Refuse an address that is in use, or whose lease is not Docker's."""
        refusal = f"address {address} is in use on this host"
        engine = await self._fetch_state() if holder else EngineState()
        if address in engine.addresses:
            raise PluginError(f"{refusal}, by another of Docker's containers: choose another --ip")
        if port := await asyncio.to_thread(self._endpoints.find_port, str(address), search_all=bool(holder)):
            raise PluginError(f"{refusal}, at {port}: choose another --ip")
        lease = self._ipam.owned().get(holder or "")
        if holder and lease and not _belongs_to_docker(holder, address, lease, engine):
            is_host = classify_holder(holder, address) is HolderKind.HOST
            remedy = "" if is_host else f", or end that lease by the API's DELETE /ip/{holder}/{address}"
            raise PluginError(f"{refusal}, as {holder}: choose another --ip{remedy}")

    def _find_previous_address(self, pool: Pool, container: str) -> IPv4Address | None:
        """Find the address that the container had in this pool, if no other container has it now."""
        address = None
        release = self._releases.get((pool.pool_id, container))
        if release is not None and (container or _loop_time() <= release.at + _RESTART_WINDOW_S):
            address = release.address
        elif container:
            # If the router or the host went down before the container did, the state file still has the address.
            owned = self._ipam.owned()
            leased = (
                cidr.addr for ident in owned if _parse_container(ident) == container for cidr in owned[ident].cidrs
            )
            address = next((ip for ip in leased if isinstance(ip, IPv4Address) and ip in pool.range), None)
        if address is None or self._is_pending(address):
            return None
        holder = self._ipam.find_holder(address)
        is_available = holder is None or (container and _parse_container(holder) == container)
        return address if is_available else None

    def _make_ident(self, container: str) -> str:
        return f"{ENDPOINT_HOLDER_PREFIX}{container}:{secrets.token_hex(8)}"

    async def _free_address(self, address: IPv4Address) -> None:
        if holder := self._ipam.find_holder(address):
            await self._table.release(holder, [address])


def _belongs_to_docker(holder: str, address: IPv4Address, lease: Lease, engine: EngineState) -> bool:
    """Whether a lease is for one of the engine's endpoints or stopped containers.

    Weave Net's plugin leases anonymously; `adopt_anonymous_leases` marks those whose endpoint the engine lists.
    """
    is_endpoint = classify_holder(holder, address) in (HolderKind.ENDPOINT, HolderKind.ANONYMOUS)
    return lease.is_container and (is_endpoint or holder in engine.stopped)


def _has_small_range(pool: Pool) -> bool:
    """Whether `--ip-range` is too small for the allocator, which omits the first and last address of a range."""
    return pool.range.num_addresses < MIN_SUBNET_ADDRESSES <= pool.subnet.num_addresses


def _parse_container(ident: str) -> str:
    """Extract the container's name from an identifier; empty if it has none, or is not one of ours."""
    parts = ident.split(":")
    return parts[1] if len(parts) == 3 and ident.startswith(ENDPOINT_HOLDER_PREFIX) else ""


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


def _list_endpoints(container: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return list(filter(None, ((container.get("NetworkSettings") or {}).get("Networks") or {}).values()))


def _get_static_address(endpoint: Mapping[str, Any]) -> str:
    """Return the value of `--ip`, or an empty text."""
    return (endpoint.get("IPAMConfig") or {}).get("IPv4Address") or ""
