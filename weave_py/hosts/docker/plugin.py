"""Docker's network plugin: dispatches libnetwork's remote driver calls, and implements the network driver.

One object serves both of Weave Net's driver names, `weavemesh` and `weave`. The IPAM driver is in `ipam_driver.py`. An
endpoint that disappears without a call does not leak its address, because IPAM frees an address that no port of the
bridge has had for half a minute. Source: Docker's "Docker network driver plugins" and "IPAM driver plugins".
"""

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from linux.errors import HostError
from linux.nft.wire import NftError
from weave_py.hosts.docker.calls import (
    decode_call,
    parse_address6,
    read_cidr,
    read_mac,
    read_object,
    read_objects,
    read_text,
)
from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.interfaces import Document, EngineState, FetchEngineState, FlagStore, NetworkStore
from weave_py.hosts.docker.ipam_driver import GLOBAL_SPACE, LOCAL_SPACE, IpamDriver
from weave_py.hosts.docker.options import FOREIGN_ADDRESSES, check_endpoint_options, escape_text, parse_options
from weave_py.hosts.docker.timing import TIMING
from weave_py.router.bridge.ports.docker_port import derive_guest_name
from weave_py.router.bridge.ports.multicast_filter import MULTICAST_RANGE
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import IpamError

MESH_DRIVER, GLOBAL_DRIVER = "weavemesh", "weave"
DRIVERS = (MESH_DRIVER, GLOBAL_DRIVER)
_DOCKER_ADDRESS_SPACE = "LocalDefault"
_ROUTE_TYPE_CONNECTED = 1
# A message names at most this many options.
_MAX_LISTED_PROBLEMS = 5

_Handler = Callable[[Document], Awaitable[dict[str, Any]]]


async def _fetch_empty_state() -> EngineState:
    return EngineState()


class NetworkDriver:
    """The network driver. Its `ipam` is None if the router runs without IPAM."""

    def __init__(
        self,
        table: EndpointTable,
        endpoints: KernelEndpoints,
        networks: NetworkStore,
        log: logging.Logger,
        families: Callable[[], Families] = Families,
        fetch_state: FetchEngineState = _fetch_empty_state,
        store: FlagStore | None = None,
    ) -> None:
        self._endpoints = endpoints
        self._networks = networks
        self._log = log
        ipam = table.leases.ipam
        self.ipam = None if ipam is None else IpamDriver(ipam, table, endpoints, fetch_state, log, families, store)
        # The endpoints of networks with the option multicast, by sandbox. The first one of each has the route.
        self._multicast: dict[str, list[str]] = {}
        self._sandboxes: dict[str, str] = {}
        self._configure_tasks: set[asyncio.Task[None]] = set()
        # The number of calls by name and outcome, for the report.
        self.calls: Counter[tuple[str, str]] = Counter()
        self._handlers: dict[str, _Handler] = {
            "Plugin.Activate": _respond_with(Implements=["NetworkDriver", "IpamDriver"]),
            "NetworkDriver.GetCapabilities": _respond_with(Scope="local", ConnectivityScope="global"),
            "IpamDriver.GetCapabilities": _respond_with(RequiresMACAddress=True, RequiresRequestReplay=False),
            "IpamDriver.GetDefaultAddressSpaces": _respond_with(
                LocalDefaultAddressSpace=LOCAL_SPACE, GlobalDefaultAddressSpace=GLOBAL_SPACE
            ),
            "IpamDriver.RequestPool": lambda call: self._require_ipam().request_pool(call),
            "IpamDriver.ReleasePool": _respond_with() if self.ipam is None else self.ipam.release_pool,
            "IpamDriver.RequestAddress": lambda call: self._require_ipam().request_address(call),
            "IpamDriver.ReleaseAddress": lambda call: self._require_ipam().release_address(call),
            "NetworkDriver.CreateNetwork": self._create_network,
            "NetworkDriver.DeleteNetwork": self._delete_network,
            "NetworkDriver.AllocateNetwork": self._allocate_network,
            "NetworkDriver.FreeNetwork": _respond_with(),
            "NetworkDriver.CreateEndpoint": self._create_endpoint,
            "NetworkDriver.EndpointOperInfo": _respond_with(Value={}),
            "NetworkDriver.Join": self._join_sandbox,
            "NetworkDriver.Leave": self._leave_sandbox,
            "NetworkDriver.DeleteEndpoint": self._delete_endpoint,
            "NetworkDriver.DiscoverNew": _respond_with(),
            "NetworkDriver.DiscoverDelete": _respond_with(),
            "NetworkDriver.ProgramExternalConnectivity": _respond_with(),
            "NetworkDriver.RevokeExternalConnectivity": _respond_with(),
        }
        self._swarm_handlers: dict[str, _Handler] = {
            **self._handlers,
            "NetworkDriver.GetCapabilities": _respond_with(Scope="global", ConnectivityScope="global"),
            "NetworkDriver.CreateNetwork": partial(self._create_network, swarm=True),
        }

    async def handle_call(self, call: str, body: bytes, *, swarm: bool = False) -> tuple[int, dict[str, Any]]:
        """Handle the call named in a request's path. Returns the HTTP status and body; a failure is `{"Err": text}`.

        `swarm` is set for calls through the managed plugin.
        """
        handler = (self._swarm_handlers if swarm else self._handlers).get(call)
        if handler is None:
            return 404, {"Err": f"the plugin does not know {escape_text(call)}"}
        try:
            response = await handler(decode_call(body))
        except (PluginError, IpamError, HostError) as error:
            self.calls[call, "failed"] += 1
            self._log.warning("Docker plugin: %s: %s", call, error)
            return 500, {"Err": str(error)}
        self.calls[call, "answered"] += 1
        return 200, response

    async def stop(self) -> None:
        """Stop configuring interfaces."""
        for task in self._configure_tasks:
            task.cancel()
        await asyncio.gather(*self._configure_tasks, return_exceptions=True)

    def _require_ipam(self) -> IpamDriver:
        if self.ipam is None:
            raise PluginError("the router allocates no addresses: start it with --ipalloc-range")
        return self.ipam

    def _handle_problems(self, problems: Sequence[str], *, strict: bool) -> None:
        """Refuse options that cannot be applied, or log that they are ignored."""
        text = "; ".join(problems[:_MAX_LISTED_PROBLEMS])
        if problems and strict:
            raise PluginError(text)
        if problems:
            self._log.warning("Docker plugin: ignored: %s", text)

    # --- networks ---

    async def _allocate_network(self, call: Document) -> dict[str, Any]:
        """Answer a Swarm manager's call. The other hosts get only the options that the response repeats."""
        return {"Options": dict(read_object(call, "Options"))}

    async def _create_network(self, call: Document, *, swarm: bool = False) -> dict[str, Any]:
        """Store the options. Swarm is never refused: it has its own IPAM, and repeats the call for old networks."""
        if self.ipam is not None:
            self.ipam.check_network(call)
        options, problems = parse_options(
            read_object(call, "Options"), await asyncio.to_thread(self._endpoints.bridge_mtu)
        )
        self._handle_problems(problems, strict=not swarm)
        pools = [*read_objects(call, "IPv4Data"), *read_objects(call, "IPv6Data")]
        docker_allocates = any(row.get("AddressSpace") == _DOCKER_ADDRESS_SPACE for row in pools)
        if docker_allocates and not (swarm or options.foreign_addresses):
            raise PluginError(
                "Docker would allocate the same addresses on every host: add --ipam-driver weavemesh "
                f"(in compose: ipam: {{driver: weavemesh}}), or -o {FOREIGN_ADDRESSES}=true if that is intended"
            )
        await self._networks.store_options(read_text(call, "NetworkID"), options._replace(strict=not swarm))
        return {}

    async def _delete_network(self, call: Document) -> dict[str, Any]:
        await self._networks.delete_options(read_text(call, "NetworkID"))
        return {}

    # --- endpoints ---

    async def _create_endpoint(self, call: Document) -> dict[str, Any]:
        if not isinstance(call.get("Interface"), dict):
            raise PluginError("Not supported: creating an interface from within CreateEndpoint")
        interface = read_object(call, "Interface")
        requested_mac, cidr = read_mac(interface, "MacAddress"), read_cidr(interface, "Address")
        network, endpoint = read_text(call, "NetworkID"), read_text(call, "EndpointID")
        options = await self._networks.load_options(network)
        problems, uncertain = check_endpoint_options(read_object(call, "Options"))
        self._handle_problems(problems, strict=options.strict)
        self._handle_problems(uncertain, strict=False)
        ipv6 = read_text(interface, "AddressIPv6").partition("/")[0]
        create = partial(self._endpoints.create, network, endpoint, str(cidr or ""), requested_mac)
        mac = await asyncio.to_thread(create, options.hairpin, options.mtu, ipv6 and str(parse_address6(ipv6)))
        if self.ipam is not None and cidr is not None:
            self.ipam.allocator.confirm_address(cidr.ip)
        # The response must not repeat a MAC address that the engine chose, because the engine treats that as a change.
        return {"Interface": {} if requested_mac else {"MacAddress": mac}}

    async def _join_sandbox(self, call: Document) -> dict[str, Any]:
        endpoint, sandbox = read_text(call, "EndpointID"), read_text(call, "SandboxKey")
        options = await self._networks.load_options(read_text(call, "NetworkID"))
        names = {"SrcName": derive_guest_name(endpoint), "DstPrefix": options.interface_prefix}
        response: dict[str, Any] = {"InterfaceName": names}
        if options.multicast and await self._join_multicast(endpoint, sandbox):
            response["StaticRoutes"] = [{"Destination": MULTICAST_RANGE, "RouteType": _ROUTE_TYPE_CONNECTED}]
        # The existing route may come from `weave attach`, whose removal the plugin does not see.
        needs_backup = "StaticRoutes" not in response and self._multicast.get(sandbox) == [endpoint]
        configure = self._configure_endpoint(endpoint, sandbox, backup_route=needs_backup)
        task = asyncio.get_running_loop().create_task(configure, name=endpoint)
        self._configure_tasks.add(task)
        task.add_done_callback(self._configure_tasks.discard)
        return response

    async def _join_multicast(self, endpoint: str, sandbox: str) -> bool:
        """Whether this endpoint gets the multicast route. A second such route would fail the container's start.

        Engines before 28 join all endpoints before they create the sandbox, so checking the kernel is not enough.
        """
        members = self._multicast.setdefault(sandbox, [])
        if endpoint not in members:
            members.append(endpoint)
        self._sandboxes[endpoint] = sandbox
        return members[0] == endpoint and not await asyncio.to_thread(self._endpoints.has_multicast_route, sandbox)

    def _leave_multicast(self, endpoint: str) -> None:
        if (sandbox := self._sandboxes.pop(endpoint, None)) is not None:
            self._multicast[sandbox].remove(endpoint)
            if not self._multicast[sandbox]:
                del self._multicast[sandbox]

    async def _leave_sandbox(self, call: Document) -> dict[str, Any]:
        """Pass the multicast route on to the container's next endpoint, which an earlier router may have joined."""
        endpoint = read_text(call, "EndpointID")
        try:
            for sibling in await asyncio.to_thread(self._endpoints.list_siblings, endpoint):
                if (await self._networks.load_options(sibling.network)).multicast:
                    await asyncio.to_thread(self._endpoints.add_multicast_route, sibling.endpoint)
                    break
        except (PluginError, HostError, OSError) as error:
            # Usually the container is exiting.
            self._log.debug("Docker plugin: endpoint %s passes no multicast route on: %s", endpoint, error)
        return {}

    async def _configure_endpoint(self, endpoint: str, sandbox: str, *, backup_route: bool) -> None:
        """Configure the interface once it is in its container. `backup_route` adds a further multicast route.

        The wait occupies no thread, because many containers may start at once and other calls need the threads.
        It lasts as long as the endpoint, since a busy engine may take minutes.
        """
        attempts = itertools.count(1)
        try:
            while not await asyncio.to_thread(self._endpoints.configure_sandbox, endpoint, sandbox):
                await asyncio.sleep(TIMING.sandbox_poll.delay(next(attempts)))
            if backup_route:
                await asyncio.to_thread(self._endpoints.add_multicast_route, endpoint)
        except (HostError, NftError, OSError) as error:
            self._log.warning("Docker plugin: unable to configure endpoint %s: %s", endpoint, error)
        except Exception:
            self._log.exception("Docker plugin: unexpected error while configuring endpoint %s", endpoint)

    async def _delete_endpoint(self, call: Document) -> dict[str, Any]:
        endpoint = read_text(call, "EndpointID")
        for task in self._configure_tasks:
            if task.get_name() == endpoint:
                task.cancel()
        await asyncio.to_thread(self._endpoints.delete, endpoint)
        self._leave_multicast(endpoint)
        return {}


def _respond_with(**response: Any) -> _Handler:
    async def handler(call: Document) -> dict[str, Any]:
        return dict(response)

    return handler
