"""libnetwork's IPAM driver (the calls `IpamDriver.*`): the address pools of networks, and the addresses in them.

The engine does not state what an address is for, so that is inferred. To create a network, it sends RequestPool, a
RequestAddress for the gateway and for each auxiliary address, and CreateNetwork. A request for an endpoint has a MAC
address among its options, unless the engine has cached the driver's capabilities from Weave Net.
Source: libnetwork, "IPAM Driver".
"""

import logging
import re
from collections import OrderedDict
from collections.abc import Callable
from ipaddress import IPv4Interface, IPv6Interface
from typing import Any

from weave_py.hosts.docker import pools
from weave_py.hosts.docker.allocation import EndpointAllocator
from weave_py.hosts.docker.calls import parse_address, parse_address6, read_cidr, read_object, read_objects, read_text
from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.interfaces import Document, FetchEngineState, FlagStore
from weave_py.hosts.docker.options import escape_text
from weave_py.hosts.docker.reservations import AUXILIARY, GATEWAY, Reservation, Reservations
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.service import Ipam

LOCAL_SPACE, GLOBAL_SPACE = "weavelocal", "weaveglobal"
_GATEWAY_KEY = "com.docker.network.gateway"
_MAC_KEY = "com.docker.network.endpoint.macaddress"
# The option with the container's name; engines before 29 do not send it.
_CONTAINER_KEY = "com.docker.network.endpoint.name"
_CONTAINER_NAME = re.compile(r"[A-Za-z0-9_.-]{1,255}")
_MAX_RECENT_ENDPOINTS = 1000
# The engine does not check this pool for overlaps with the host's routes.
_UNSPECIFIED_POOL = "0.0.0.0/0"


class IpamDriver:
    """Docker's IPAM driver.

    Methods with the argument `call` return the call's response, and raise PluginError and IpamError.
    """

    def __init__(
        self,
        addresses: Ipam,
        table: EndpointTable,
        endpoints: KernelEndpoints,
        fetch_state: FetchEngineState,
        log: logging.Logger,
        families: Callable[[], Families],
        store: FlagStore | None,
    ) -> None:
        self._addresses = addresses
        self._log = log
        self._families = families
        self.allocator = EndpointAllocator(addresses, table, endpoints, fetch_state, log, store)
        self.reservations = Reservations(addresses, families, log)
        # Recent IPv4 addresses by the MAC address of their endpoint, whose IPv6 address is requested in a second call.
        self._recent_addresses: OrderedDict[str, IPv4Interface] = OrderedDict()
        # The IDs of the pools whose network is being created.
        self._creating: set[str] = set()

    @property
    def _default_subnet(self) -> str:
        return str(self._addresses.default_subnet)

    # --- pools ---

    async def request_pool(self, call: Document) -> dict[str, Any]:
        """Return the pool for a new network. The response has a gateway, or the engine would allocate one."""
        for name in read_object(call, "Options"):
            raise PluginError(f"--ipam-opt {escape_text(name)} is not supported: the IPAM driver has no options")
        subnet, ip_range = read_text(call, "Pool"), read_text(call, "SubPool")
        if call.get("V6"):
            subnet6 = pools.make_pool6(subnet, ip_range, self._default_subnet, self._families())
            pool_id = pools.format_pool6_id(subnet6, derived=not subnet)
            self._creating.add(pool_id)
            return {"PoolID": pool_id, "Pool": str(subnet6), "Data": {_GATEWAY_KEY: str(subnet6)}}
        pool = pools.make_pool(subnet, ip_range, self._default_subnet)
        if problem := self.allocator.check_pool(pool):
            self._log.warning("Docker plugin: %s", problem)
        # If the host has a route to the default subnet, as after `weave expose`, the engine would retry forever.
        repeated = not subnet and pool.pool_id in self._creating
        self._creating.add(pool.pool_id)
        pool_cidr = _UNSPECIFIED_POOL if repeated else str(pool.subnet)
        return {"PoolID": pool.pool_id, "Pool": pool_cidr, "Data": {_GATEWAY_KEY: str(pool.subnet)}}

    async def release_pool(self, call: Document) -> dict[str, Any]:
        """Forget a pool. Nothing is stored for it."""
        self._creating.discard(read_text(call, "PoolID"))
        return {}

    def check_network(self, call: Document) -> None:
        """Validate the pools of a CreateNetwork call together, and mark their creation as complete."""
        pools4, pools6 = (
            [row for row in read_objects(call, name) if row.get("AddressSpace") in (LOCAL_SPACE, GLOBAL_SPACE)]
            for name in ("IPv4Data", "IPv6Data")
        )
        subnets = {read_text(row, "Pool") for row in (*pools4, *pools6)}
        self._creating = {pool_id for pool_id in self._creating if subnets.isdisjoint(pool_id.split("-")[1:2])}
        if not pools6:
            return
        if not pools4:
            raise PluginError("--ipv4=false is not supported: IPv6 addresses are derived from IPv4 addresses")
        if len(pools6) > 1:
            raise PluginError("a second IPv6 --subnet is not supported: addresses are derived from IPv4 addresses")
        subnet6, families = pools.parse_network6(read_text(pools6[0], "Pool")), self._families()
        default = families.derive_ipv6(IPv4Interface(self._default_subnet))
        # The pool of a network without an IPv6 subnet serves every IPv4 subnet.
        if default is None or subnet6 == default.network:
            return
        for row in pools4:
            subnet = read_cidr(row, "Pool")
            derived = families.derive_ipv6(subnet) if subnet and subnet.network.prefixlen else default
            if derived is not None and not derived.network.subnet_of(subnet6):
                raise PluginError(f"--subnet {subnet6} lacks the containers' addresses: give {derived.network}")

    # --- addresses ---

    async def request_address(self, call: Document) -> dict[str, Any]:
        """Allocate an address for an endpoint, or reserve a network's gateway or auxiliary address."""
        pool_id, requested = read_text(call, "PoolID"), read_text(call, "Address")
        options = read_object(call, "Options")
        mac = read_text(options, _MAC_KEY)
        is_gateway = options.get("RequestAddressType") == _GATEWAY_KEY
        is_reserved = bool(requested) and (is_gateway or (not options and pool_id in self._creating))
        kind = GATEWAY if is_gateway else AUXILIARY
        if is_gateway:
            self._log.info(
                "Docker plugin: --gateway %s is only reserved, and is no default route", escape_text(requested)
            )
        subnet6 = pools.parse_pool6(pool_id)
        if subnet6 is not None:
            if not is_reserved:
                derived = self._derive_address(mac, requested)
                subnet = derived.network if pools.has_derived_subnets(pool_id) else subnet6
                return {"Address": f"{derived.ip}/{subnet.prefixlen}"}
            await self.reservations.reserve(Reservation(kind, parse_address6(requested), subnet6.prefixlen))
            return {"Address": f"{requested}/{subnet6.prefixlen}"}
        pool = pools.parse_pool(pool_id, self._default_subnet)
        # The name only serves to find the previous address. It is validated because it becomes part of a stored ID.
        name = str(options.get(_CONTAINER_KEY) or "")
        container = name if _CONTAINER_NAME.fullmatch(name) else ""
        if not requested:
            address = await self.allocator.allocate(pool, container)
        elif is_reserved:
            address = parse_address(requested)
            await self.reservations.reserve(Reservation(kind, address, pool.subnet.prefixlen))
        else:
            address = parse_address(requested)
            await self.allocator.claim(pool, address, container)
        if mac:
            self._recent_addresses[mac] = IPv4Interface(pool.cidr(address))
            if len(self._recent_addresses) > _MAX_RECENT_ENDPOINTS:
                self._recent_addresses.popitem(last=False)
        return {"Address": pool.cidr(address)}

    def _derive_address(self, mac: str, requested: str) -> IPv6Interface:
        """Derive an endpoint's IPv6 address from the IPv4 address that it got in the preceding call."""
        address = self._recent_addresses.get(mac)
        derived = None if address is None else self._families().derive_ipv6(address)
        if address is None or derived is None:
            raise PluginError("IPv6 addresses are derived from IPv4 addresses: create the network with both")
        if requested and parse_address6(requested) != derived.ip:
            raise PluginError(f"{requested} does not belong to {address.ip}: leave --ip6 out, or give {derived.ip}")
        return derived

    async def release_address(self, call: Document) -> dict[str, Any]:
        """Free the address of an endpoint, or of a network that is being removed."""
        pool_id, text = read_text(call, "PoolID"), read_text(call, "Address")
        if pools.parse_pool6(pool_id) is not None:
            # An endpoint's IPv6 address is freed together with its IPv4 address.
            await self.reservations.release(parse_address6(text))
            return {}
        pool, address = pools.parse_pool(pool_id, self._default_subnet), parse_address(text)
        # A reserved address may be leased to another holder, who keeps it.
        was_reserved = await self.reservations.release(address)
        # The subnet's network address stands in for a missing gateway, and is never allocated.
        if not was_reserved and address != pool.subnet.network_address:
            await self.allocator.release(pool, address)
        return {}
