"""Answers the engine's calls `IpamDriver.*`: address pools of networks, and addresses in them.

The engine does not state what an address is for. It creates a network by RequestPool, a RequestAddress for the gateway
and for each auxiliary address, and CreateNetwork. Requests for endpoints have a MAC address among their options, except
from an engine that last asked Weave Net for the driver's capabilities. Source: libnetwork, "IPAM Driver".
"""

import logging
import re
from collections import OrderedDict
from collections.abc import Callable
from ipaddress import IPv4Interface, IPv6Interface
from typing import Any

from weave_py.docker.allocation import Allocation
from weave_py.docker.calls import parse_address, parse_address6, read_cidr, read_object, read_rows, read_text
from weave_py.docker.errors import PluginError
from weave_py.docker.interfaces import Addresses, Document, Endpoints
from weave_py.docker.options import shown
from weave_py.docker.pools import (
    has_derived_subnets,
    make_pool,
    make_pool6,
    parse_network6,
    parse_pool,
    parse_pool6,
    pool6_ident,
)
from weave_py.docker.reservations import AUXILIARY, GATEWAY, Reservation, Reservations
from weave_py.ipam.inet6 import Families

LOCAL_SPACE, GLOBAL_SPACE = "weavelocal", "weaveglobal"
_GATEWAY = "com.docker.network.gateway"
_MAC = "com.docker.network.endpoint.macaddress"
# The name of the container; engines before 29 do not send it.
_CONTAINER = "com.docker.network.endpoint.name"
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,255}")
# The engine asks for an endpoint's IPv4 address, then in a second call for its IPv6 address.
_LATEST = 1000
# The engine does not compare this pool with the host's routes.
_UNSPECIFIED_POOL = "0.0.0.0/0"


class IpamDriver:
    """The methods that take a call return its answer, and raise PluginError and IpamError."""

    def __init__(
        self,
        addresses: Addresses,
        endpoints: Endpoints,
        log: logging.Logger,
        token: Callable[[], str],
        families: Callable[[], Families],
    ) -> None:
        self._addresses = addresses
        self._log = log
        self._families = families
        self.allocation = Allocation(addresses, endpoints, log, token)
        self.reservations = Reservations(addresses, families, log)
        # The latest IPv4 addresses by the MAC address of their endpoint, for the call that asks for the IPv6 address.
        self._latest: OrderedDict[str, IPv4Interface] = OrderedDict()
        # The identifiers of the pools whose network is being created.
        self._creating: set[str] = set()

    @property
    def _default_subnet(self) -> str:
        return str(self._addresses.default_subnet)

    # --- pools ---

    async def request_pool(self, call: Document) -> dict[str, Any]:
        """A pool for a new network. Without a gateway in the answer, the engine would allocate an address for it."""
        for name in read_object(call, "Options"):
            raise PluginError(f"--ipam-opt {shown(name)} is not supported: the IPAM driver has no options")
        subnet, part = read_text(call, "Pool"), read_text(call, "SubPool")
        if call.get("V6"):
            subnet6 = make_pool6(subnet, part, self._default_subnet, self._families())
            ident = pool6_ident(subnet6, derived=not subnet)
            self._creating.add(ident)
            return {"PoolID": ident, "Pool": str(subnet6), "Data": {_GATEWAY: str(subnet6)}}
        pool = make_pool(subnet, part, self._default_subnet)
        if problem := self.allocation.check(pool):
            self._log.warning("Docker plugin: %s", problem)
        # If the host has a route to the default subnet, as after `weave expose`, the engine asks again without end.
        repeated = not subnet and pool.ident in self._creating
        self._creating.add(pool.ident)
        answered = _UNSPECIFIED_POOL if repeated else str(pool.subnet)
        return {"PoolID": pool.ident, "Pool": answered, "Data": {_GATEWAY: str(pool.subnet)}}

    async def release_pool(self, call: Document) -> dict[str, Any]:
        """Nothing is stored for a pool."""
        self._creating.discard(read_text(call, "PoolID"))
        return {}

    def check_network(self, call: Document) -> None:
        """Check the pools of a CreateNetwork call together, which ends their creation."""
        four, six = (
            [row for row in read_rows(call, name) if row.get("AddressSpace") in (LOCAL_SPACE, GLOBAL_SPACE)]
            for name in ("IPv4Data", "IPv6Data")
        )
        subnets = {read_text(row, "Pool") for row in (*four, *six)}
        self._creating = {ident for ident in self._creating if subnets.isdisjoint(ident.split("-")[1:2])}
        if not six:
            return
        if not four:
            raise PluginError("--ipv4=false is not supported: IPv6 addresses are derived from IPv4 addresses")
        if len(six) > 1:
            raise PluginError("a second IPv6 --subnet is not supported: addresses are derived from IPv4 addresses")
        subnet6, families = parse_network6(read_text(six[0], "Pool")), self._families()
        default = families.derived(IPv4Interface(self._default_subnet))
        # The pool of a network without an IPv6 subnet serves every IPv4 subnet.
        if default is None or subnet6 == default.network:
            return
        for row in four:
            subnet = read_cidr(row, "Pool")
            derived = families.derived(subnet) if subnet and subnet.network.prefixlen else default
            if derived is not None and not derived.network.subnet_of(subnet6):
                raise PluginError(f"--subnet {subnet6} lacks the containers' addresses: give {derived.network}")

    # --- addresses ---

    async def request_address(self, call: Document) -> dict[str, Any]:
        """An address for an endpoint, or the reservation of a network's own address."""
        ident, wanted, options = read_text(call, "PoolID"), read_text(call, "Address"), read_object(call, "Options")
        mac = read_text(options, _MAC)
        is_gateway = options.get("RequestAddressType") == _GATEWAY
        is_reserved = bool(wanted) and (is_gateway or (not options and ident in self._creating))
        kind = GATEWAY if is_gateway else AUXILIARY
        if is_gateway:
            self._log.info("Docker plugin: --gateway %s is only reserved, and is no default route", shown(wanted))
        subnet6 = parse_pool6(ident)
        if subnet6 is not None:
            if not is_reserved:
                derived = self._derive_address(mac, wanted)
                return {"Address": str(derived) if has_derived_subnets(ident) else f"{derived.ip}/{subnet6.prefixlen}"}
            await self.reservations.reserve(Reservation(kind, parse_address6(wanted), subnet6.prefixlen))
            return {"Address": f"{wanted}/{subnet6.prefixlen}"}
        pool = parse_pool(ident, self._default_subnet)
        # The name only helps to find the former address, and becomes part of a stored identifier.
        name = str(options.get(_CONTAINER) or "")
        container = name if _NAME.fullmatch(name) else ""
        if not wanted:
            address = await self.allocation.allocate(pool, container)
        elif is_reserved:
            address = parse_address(wanted)
            await self.reservations.reserve(Reservation(kind, address, pool.subnet.prefixlen))
        else:
            address = parse_address(wanted)
            await self.allocation.claim(pool, address, container)
        if mac:
            self._latest[mac] = IPv4Interface(pool.cidr(address))
            if len(self._latest) > _LATEST:
                self._latest.popitem(last=False)
        return {"Address": pool.cidr(address)}

    def _derive_address(self, mac: str, wanted: str) -> IPv6Interface:
        """The IPv6 address that belongs to the IPv4 address that the endpoint got just before."""
        address = self._latest.get(mac)
        derived = None if address is None else self._families().derived(address)
        if address is None or derived is None:
            raise PluginError("IPv6 addresses are derived from IPv4 addresses: create the network with both")
        if wanted and parse_address6(wanted) != derived.ip:
            raise PluginError(f"{wanted} does not belong to {address.ip}: leave --ip6 out, or give {derived.ip}")
        return derived

    async def release_address(self, call: Document) -> dict[str, Any]:
        """Free the address of an endpoint, or of a network that is removed."""
        ident, text = read_text(call, "PoolID"), read_text(call, "Address")
        if parse_pool6(ident) is not None:
            # That of an endpoint is freed with its IPv4 address.
            await self.reservations.release(parse_address6(text))
            return {}
        pool, address = parse_pool(ident, self._default_subnet), parse_address(text)
        await self.reservations.release(address)
        # The subnet's own address replaces a missing gateway, and is never allocated.
        if address != pool.subnet.network_address:
            await self.allocation.release(pool, address)
        return {}
