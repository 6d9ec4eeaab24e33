"""Docker's network plugin: answers all calls of the engine's driver protocol.

One object serves both driver names of Weave Net, `weavemesh` and `weave`. Address allocation frees an address after no
port of the bridge has had it for half a minute. So an endpoint that disappears without a call does not keep its
address. Source: Docker's documentation of plugins ("Docker network driver plugins", "IPAM driver plugins").
"""

import asyncio
import json
import logging
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from ipaddress import AddressValueError, IPv4Address, IPv4Interface, IPv6Address, IPv6Network
from typing import Any

from host.docker_port import guest_name
from host.errors import HostError
from ipam.inet6 import Families
from ipam.interfaces import IpamError
from moby.allocation import Allocation
from moby.errors import PluginError
from moby.interfaces import Addresses, Document, Endpoints, Networks
from moby.options import FOREIGN_ADDRESSES, parse_options
from moby.pools import make_pool, make_pool6, parse_pool, parse_pool6, pool6_ident

MESH_DRIVER, GLOBAL_DRIVER = "weavemesh", "weave"
DRIVERS = (MESH_DRIVER, GLOBAL_DRIVER)
INTERFACE = "ethwe"
MULTICAST_GROUPS = "224.0.0.0/4"
# For the engine to move an interface into its container.
_MOVE_LIMIT_S = 15.0
_MOVE_POLL_S = 0.05
_GATEWAY = "com.docker.network.gateway"
_LOCAL_DEFAULT = "LocalDefault"
_CONNECTED = 1
_MAC = "com.docker.network.endpoint.macaddress"
# The name of the container; engines before 29 do not send it.
_CONTAINER = "com.docker.network.endpoint.name"
# The engine asks for an endpoint's IPv4 address, then in a second call for its IPv6 address.
_LATEST = 1000

_Handler = Callable[[Document], Awaitable[dict[str, Any]]]


class Plugin:
    """The driver. `addresses` is None if the router allocates none."""

    def __init__(
        self,
        addresses: Addresses | None,
        endpoints: Endpoints,
        networks: Networks,
        log: logging.Logger,
        token: Callable[[], str] = lambda: secrets.token_hex(8),
        families: Callable[[], Families] = Families,
    ) -> None:
        self._endpoints = endpoints
        self._networks = networks
        self._log = log
        self._allocation = None if addresses is None else Allocation(addresses, endpoints, log, token)
        self._families = families
        # The latest IPv4 addresses by the MAC address of their endpoint, for the call that asks for the IPv6 address.
        self._latest: OrderedDict[str, IPv4Address] = OrderedDict()
        self._settling: set[asyncio.Task[None]] = set()
        # The number of calls by name and outcome, for the report.
        self.calls: dict[tuple[str, str], int] = {}
        self._handlers: dict[str, _Handler] = {
            "Plugin.Activate": _constant(Implements=["NetworkDriver", "IpamDriver"]),
            "NetworkDriver.GetCapabilities": _constant(Scope="local", ConnectivityScope="global"),
            "IpamDriver.GetCapabilities": _constant(RequiresMACAddress=True, RequiresRequestReplay=False),
            "IpamDriver.GetDefaultAddressSpaces": _constant(
                LocalDefaultAddressSpace="weavelocal", GlobalDefaultAddressSpace="weaveglobal"
            ),
            "IpamDriver.RequestPool": self._request_pool,
            "IpamDriver.ReleasePool": _constant(),
            "IpamDriver.RequestAddress": self._request_address,
            "IpamDriver.ReleaseAddress": self._release_address,
            "NetworkDriver.CreateNetwork": self._create_network,
            "NetworkDriver.DeleteNetwork": self._delete_network,
            "NetworkDriver.AllocateNetwork": _constant(Options={}),
            "NetworkDriver.FreeNetwork": _constant(),
            "NetworkDriver.CreateEndpoint": self._create_endpoint,
            "NetworkDriver.EndpointOperInfo": _constant(Value={}),
            "NetworkDriver.Join": self._join,
            "NetworkDriver.Leave": _constant(),
            "NetworkDriver.DeleteEndpoint": self._delete_endpoint,
            "NetworkDriver.DiscoverNew": _constant(),
            "NetworkDriver.DiscoverDelete": _constant(),
            "NetworkDriver.ProgramExternalConnectivity": _constant(),
            "NetworkDriver.RevokeExternalConnectivity": _constant(),
        }
        self._for_swarm: dict[str, _Handler] = {
            **self._handlers,
            "NetworkDriver.GetCapabilities": _constant(Scope="global", ConnectivityScope="global"),
            "NetworkDriver.CreateNetwork": partial(self._create_network, foreign=True),
        }

    async def answer(self, call: str, body: bytes, *, swarm: bool = False) -> tuple[int, dict[str, Any]]:
        """The HTTP status and document for a call, which is named as in its path. A failure is `{"Err": text}`.

        `swarm`: the call comes from the managed plugin. Swarm allocates addresses itself.
        """
        handler = (self._for_swarm if swarm else self._handlers).get(call)
        if handler is None:
            return 404, {"Err": f"the plugin does not know {call}"}
        try:
            answer = await handler(_document(body))
        except (PluginError, IpamError, HostError) as error:
            self._count(call, "failed")
            self._log.warning("Docker plugin: %s: %s", call, error)
            return 500, {"Err": str(error)}
        self._count(call, "answered")
        return 200, answer

    async def stop(self) -> None:
        """Stop configuring interfaces."""
        for task in self._settling:
            task.cancel()
        await asyncio.gather(*self._settling, return_exceptions=True)

    def _count(self, call: str, outcome: str) -> None:
        self.calls[call, outcome] = self.calls.get((call, outcome), 0) + 1

    # --- addresses ---

    @property
    def _given(self) -> Allocation:
        if self._allocation is None:
            raise PluginError("the router allocates no addresses: start it with --ipalloc-range")
        return self._allocation

    @property
    def _default_subnet(self) -> str:
        return self._given.default_subnet

    async def _request_pool(self, call: Document) -> dict[str, Any]:
        if call.get("V6"):
            subnet = make_pool6(_text(call, "Pool"), _text(call, "SubPool"), self._default_subnet, self._families())
            return {"PoolID": pool6_ident(subnet), "Pool": str(subnet), "Data": {_GATEWAY: str(subnet)}}
        pool = make_pool(_text(call, "Pool"), _text(call, "SubPool"), self._default_subnet)
        self._given.check(pool)
        # Without a gateway in the answer, the engine allocates an address of the pool for it.
        return {"PoolID": pool.ident, "Pool": str(pool.subnet), "Data": {_GATEWAY: str(pool.subnet)}}

    async def _request_address(self, call: Document) -> dict[str, Any]:
        ident, wanted, given = _text(call, "PoolID"), _text(call, "Address"), call.get("Options")
        options = given if isinstance(given, Mapping) else {}
        mac, container = _text(options, _MAC), _text(options, _CONTAINER)
        subnet6 = parse_pool6(ident)
        if subnet6 is not None:
            return {"Address": self._address6(subnet6, mac, wanted)}
        pool = parse_pool(ident, self._default_subnet)
        if wanted:
            address = _address(wanted)
            if options.get("RequestAddressType") == _GATEWAY:
                await self._given.reserve_gateway(pool, address)
            else:
                await self._given.claim(pool, address, container)
        else:
            address = await self._given.allocate(pool, container)
        if mac:
            self._latest[mac] = address
            if len(self._latest) > _LATEST:
                self._latest.popitem(last=False)
        return {"Address": pool.cidr(address)}

    def _address6(self, subnet: IPv6Network, mac: str, wanted: str) -> str:
        """The IPv6 address that belongs to the IPv4 address that the endpoint got just before."""
        address = self._latest.get(mac)
        derived = None if address is None else self._families().derived(IPv4Interface(address))
        if derived is None:
            raise PluginError("IPv6 addresses are derived from IPv4 addresses: create the network with both")
        if wanted and IPv6Address(wanted) != derived.ip:
            raise PluginError(f"{wanted} does not belong to {address}: leave --ip6 out, or give {derived.ip}")
        return f"{derived.ip}/{subnet.prefixlen}"

    async def _release_address(self, call: Document) -> dict[str, Any]:
        if parse_pool6(_text(call, "PoolID")) is not None:
            # IPv6 addresses are freed with their IPv4 address.
            return {}
        pool = parse_pool(_text(call, "PoolID"), self._default_subnet)
        address = _address(_text(call, "Address"))
        # The subnet's own address replaces a missing gateway, and is never allocated.
        if address != pool.subnet.network_address:
            await self._given.release(pool, address)
        return {}

    # --- networks ---

    async def _create_network(self, call: Document, *, foreign: bool = False) -> dict[str, Any]:
        """`foreign`: addresses are not allocated by the mesh."""
        given = call.get("Options")
        options = parse_options(given if isinstance(given, Mapping) else {})
        for name in options.unknown:
            self._log.warning("Docker plugin: unrecognized option: %s", name)
        pools = [*_rows(call, "IPv4Data"), *_rows(call, "IPv6Data")]
        docker_allocates = any(row.get("AddressSpace") == _LOCAL_DEFAULT for row in pools)
        if docker_allocates and not (foreign or options.foreign_addresses):
            raise PluginError(
                "addresses of this network would be Docker's own, the same on every host: add --ipam-driver weavemesh "
                "(in compose: ipam: {driver: weavemesh}), or -o " + FOREIGN_ADDRESSES + "=true if that is meant"
            )
        await self._networks.remember(_text(call, "NetworkID"), multicast=options.multicast, hairpin=options.hairpin)
        return {}

    async def _delete_network(self, call: Document) -> dict[str, Any]:
        await self._networks.forget(_text(call, "NetworkID"))
        return {}

    # --- endpoints ---

    async def _create_endpoint(self, call: Document) -> dict[str, Any]:
        interface = call.get("Interface")
        if not isinstance(interface, Mapping):
            raise PluginError("Not supported: creating an interface from within CreateEndpoint")
        asked = _text(interface, "MacAddress")
        network, endpoint = _text(call, "NetworkID"), _text(call, "EndpointID")
        address = _text(interface, "Address")
        hairpin = await self._networks.has_hairpin(network)
        mac = await asyncio.to_thread(self._endpoints.create, network, endpoint, address, asked, hairpin)
        if self._allocation is not None:
            self._allocation.connected(address)
        # The answer must not repeat a MAC address that the engine chose, since the engine takes that for a change.
        return {"Interface": {} if asked else {"MacAddress": mac}}

    async def _join(self, call: Document) -> dict[str, Any]:
        endpoint, sandbox = _text(call, "EndpointID"), _text(call, "SandboxKey")
        answer: dict[str, Any] = {"InterfaceName": {"SrcName": guest_name(endpoint), "DstPrefix": INTERFACE}}
        if await self._networks.has_multicast(_text(call, "NetworkID")):
            answer["StaticRoutes"] = [{"Destination": MULTICAST_GROUPS, "RouteType": _CONNECTED}]
        task = asyncio.get_running_loop().create_task(self._settle(endpoint, sandbox), name=endpoint)
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)
        return answer

    async def _settle(self, endpoint: str, sandbox: str) -> None:
        """Configure the interface once it is in its container.

        The wait occupies no thread: many containers may start at once, and other calls need the threads.
        """
        try:
            async with asyncio.timeout(_MOVE_LIMIT_S):
                while not await asyncio.to_thread(self._endpoints.settle, endpoint, sandbox):
                    await asyncio.sleep(_MOVE_POLL_S)
        except TimeoutError:
            self._log.warning("Docker plugin: endpoint %s is not in its container after %g s", endpoint, _MOVE_LIMIT_S)
        except (HostError, OSError) as error:
            self._log.warning("Docker plugin: settings of endpoint %s are missing: %s", endpoint, error)

    async def _delete_endpoint(self, call: Document) -> dict[str, Any]:
        endpoint = _text(call, "EndpointID")
        for task in self._settling:
            if task.get_name() == endpoint:
                task.cancel()
        await asyncio.to_thread(self._endpoints.delete, endpoint)
        return {}


def _constant(**answer: Any) -> _Handler:
    async def handler(call: Document) -> dict[str, Any]:
        return dict(answer)

    return handler


def _document(body: bytes) -> Document:
    """The arguments of a call; empty if the call has no body."""
    if not body:
        return {}
    try:
        document = json.loads(body)
    except ValueError as error:
        raise PluginError("the call's body is not JSON") from error
    if not isinstance(document, dict):
        raise PluginError("the call's body is not a JSON object")
    return document


def _text(document: Mapping[str, object], name: str) -> str:
    value = document.get(name) or ""
    if not isinstance(value, str):
        raise PluginError(f"{name} is no text")
    return value


def _rows(document: Document, name: str) -> list[Mapping[str, object]]:
    rows = document.get(name)
    return [row for row in rows if isinstance(row, Mapping)] if isinstance(rows, list) else []


def _address(text: str) -> IPv4Address:
    try:
        return IPv4Address(text)
    except AddressValueError as error:
        raise PluginError(f"{text} is no IPv4 address") from error
