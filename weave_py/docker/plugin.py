"""Docker's network plugin: answers the calls of the engine's driver protocols; `weave_py.docker.ipam_driver` those for
addresses.

One object serves both driver names of Weave Net, `weavemesh` and `weave`. Address allocation frees an address after no
port of the bridge has had it for half a minute. So an endpoint that disappears without a call does not keep its
address. Source: Docker's documentation of plugins ("Docker network driver plugins", "IPAM driver plugins").
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from linux.errors import HostError
from linux.nft.wire import NftError
from weave_py.docker.calls import decode_call, read_cidr, read_mac, read_object, read_rows, read_text
from weave_py.docker.errors import PluginError
from weave_py.docker.interfaces import Addresses, Document, Endpoints, Networks
from weave_py.docker.ipam_driver import GLOBAL_SPACE, LOCAL_SPACE, IpamDriver
from weave_py.docker.options import FOREIGN_ADDRESSES, check_endpoint_options, parse_options, shown
from weave_py.host.containers.docker_port import guest_name
from weave_py.host.containers.multicast_filter import GROUPS
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import IpamError

MESH_DRIVER, GLOBAL_DRIVER = "weavemesh", "weave"
DRIVERS = (MESH_DRIVER, GLOBAL_DRIVER)
# For the engine to move an interface into its container.
_MOVE_LIMIT_S = 15.0
_MOVE_POLL_S = 0.05
_LOCAL_DEFAULT = "LocalDefault"
_CONNECTED = 1
# A message names at most this many options.
_SHOWN_PROBLEMS = 5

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
        self.ipam = None if addresses is None else IpamDriver(addresses, endpoints, log, token, families)
        # The endpoints of networks with the option multicast, by sandbox. The first one of each has the route.
        self._multicast: dict[str, list[str]] = {}
        self._sandboxes: dict[str, str] = {}
        self._settling: set[asyncio.Task[None]] = set()
        # The number of calls by name and outcome, for the report.
        self.calls: dict[tuple[str, str], int] = {}
        self._handlers: dict[str, _Handler] = {
            "Plugin.Activate": _constant(Implements=["NetworkDriver", "IpamDriver"]),
            "NetworkDriver.GetCapabilities": _constant(Scope="local", ConnectivityScope="global"),
            "IpamDriver.GetCapabilities": _constant(RequiresMACAddress=True, RequiresRequestReplay=False),
            "IpamDriver.GetDefaultAddressSpaces": _constant(
                LocalDefaultAddressSpace=LOCAL_SPACE, GlobalDefaultAddressSpace=GLOBAL_SPACE
            ),
            "IpamDriver.RequestPool": lambda call: self._require_ipam().request_pool(call),
            "IpamDriver.ReleasePool": _constant() if self.ipam is None else self.ipam.release_pool,
            "IpamDriver.RequestAddress": lambda call: self._require_ipam().request_address(call),
            "IpamDriver.ReleaseAddress": lambda call: self._require_ipam().release_address(call),
            "NetworkDriver.CreateNetwork": self._create_network,
            "NetworkDriver.DeleteNetwork": self._delete_network,
            "NetworkDriver.AllocateNetwork": self._allocate_network,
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
            "NetworkDriver.CreateNetwork": partial(self._create_network, swarm=True),
        }

    async def answer(self, call: str, body: bytes, *, swarm: bool = False) -> tuple[int, dict[str, Any]]:
        """The HTTP status and document for a call, which is named as in its path. A failure is `{"Err": text}`.

        `swarm`: the call comes from the managed plugin. Swarm allocates addresses itself.
        """
        handler = (self._for_swarm if swarm else self._handlers).get(call)
        if handler is None:
            return 404, {"Err": f"the plugin does not know {shown(call)}"}
        try:
            answer = await handler(decode_call(body))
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

    def _require_ipam(self) -> IpamDriver:
        if self.ipam is None:
            raise PluginError("the router allocates no addresses: start it with --ipalloc-range")
        return self.ipam

    def _handle_problems(self, problems: Sequence[str], *, strict: bool) -> None:
        """Refuse options that cannot be applied, or log that they are ignored."""
        text = "; ".join(problems[:_SHOWN_PROBLEMS])
        if problems and strict:
            raise PluginError(text)
        if problems:
            self._log.warning("Docker plugin: ignored: %s", text)

    # --- networks ---

    async def _allocate_network(self, call: Document) -> dict[str, Any]:
        """On a manager of a Swarm. The hosts get only the options that are in the answer."""
        return {"Options": dict(read_object(call, "Options"))}

    async def _create_network(self, call: Document, *, swarm: bool = False) -> dict[str, Any]:
        """Swarm allocates addresses itself. It also makes this call for old networks, so nothing is refused to it."""
        if self.ipam is not None:
            self.ipam.check_network(call)
        options, problems = parse_options(
            read_object(call, "Options"), await asyncio.to_thread(self._endpoints.bridge_mtu)
        )
        self._handle_problems(problems, strict=not swarm)
        pools = [*read_rows(call, "IPv4Data"), *read_rows(call, "IPv6Data")]
        docker_allocates = any(row.get("AddressSpace") == _LOCAL_DEFAULT for row in pools)
        if docker_allocates and not (swarm or options.foreign_addresses):
            raise PluginError(
                "addresses of this network would be Docker's own, the same on every host: add --ipam-driver weavemesh "
                "(in compose: ipam: {driver: weavemesh}), or -o " + FOREIGN_ADDRESSES + "=true if that is meant"
            )
        await self._networks.remember(read_text(call, "NetworkID"), options._replace(strict=not swarm))
        return {}

    async def _delete_network(self, call: Document) -> dict[str, Any]:
        await self._networks.forget(read_text(call, "NetworkID"))
        return {}

    # --- endpoints ---

    async def _create_endpoint(self, call: Document) -> dict[str, Any]:
        if not isinstance(call.get("Interface"), dict):
            raise PluginError("Not supported: creating an interface from within CreateEndpoint")
        interface = read_object(call, "Interface")
        asked, cidr = read_mac(interface, "MacAddress"), read_cidr(interface, "Address")
        network, endpoint = read_text(call, "NetworkID"), read_text(call, "EndpointID")
        options = await self._networks.options(network)
        problems, uncertain = check_endpoint_options(read_object(call, "Options"))
        self._handle_problems(problems, strict=options.strict)
        self._handle_problems(uncertain, strict=False)
        mac = await asyncio.to_thread(
            self._endpoints.create, network, endpoint, str(cidr or ""), asked, options.hairpin, options.mtu
        )
        if self.ipam is not None and cidr is not None:
            self.ipam.allocation.connected(cidr.ip)
        # The answer must not repeat a MAC address that the engine chose, since the engine takes that for a change.
        return {"Interface": {} if asked else {"MacAddress": mac}}

    async def _join(self, call: Document) -> dict[str, Any]:
        endpoint, sandbox = read_text(call, "EndpointID"), read_text(call, "SandboxKey")
        options = await self._networks.options(read_text(call, "NetworkID"))
        names = {"SrcName": guest_name(endpoint), "DstPrefix": options.interface_prefix}
        answer: dict[str, Any] = {"InterfaceName": names}
        if options.multicast and await self._join_multicast(endpoint, sandbox):
            answer["StaticRoutes"] = [{"Destination": GROUPS, "RouteType": _CONNECTED}]
        task = asyncio.get_running_loop().create_task(self._settle(endpoint, sandbox), name=endpoint)
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)
        return answer

    async def _join_multicast(self, endpoint: str, sandbox: str) -> bool:
        """Whether this endpoint gets the multicast route. The engine fails the container if it exists already.

        Engines before 28 join all endpoints before they create the namespace, so the kernel alone cannot show that.
        """
        members = self._multicast.setdefault(sandbox, [])
        if endpoint not in members:
            members.append(endpoint)
        self._sandboxes[endpoint] = sandbox
        return members[0] == endpoint and not await asyncio.to_thread(self._endpoints.has_multicast_route, sandbox)

    async def _leave_multicast(self, endpoint: str) -> None:
        """Move the multicast route of a deleted endpoint to the container's next one."""
        sandbox = self._sandboxes.pop(endpoint, None)
        if sandbox is None:
            return
        members = self._multicast[sandbox]
        members.remove(endpoint)
        if not members:
            del self._multicast[sandbox]
            return
        try:
            await asyncio.to_thread(self._endpoints.add_multicast_route, members[0], sandbox)
        except (HostError, OSError) as error:
            # Usually the container is ending.
            self._log.debug("Docker plugin: endpoint %s gets no multicast route: %s", members[0], error)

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
        except (HostError, NftError, OSError) as error:
            self._log.warning("Docker plugin: settings of endpoint %s are missing: %s", endpoint, error)
        except Exception:
            self._log.exception("Docker plugin: unexpected error while configuring endpoint %s", endpoint)

    async def _delete_endpoint(self, call: Document) -> dict[str, Any]:
        endpoint = read_text(call, "EndpointID")
        for task in self._settling:
            if task.get_name() == endpoint:
                task.cancel()
        await asyncio.to_thread(self._endpoints.delete, endpoint)
        await self._leave_multicast(endpoint)
        return {}


def _constant(**answer: Any) -> _Handler:
    async def handler(call: Document) -> dict[str, Any]:
        return dict(answer)

    return handler
