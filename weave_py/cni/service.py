"""Answers the CNI plugin's calls: ADD, CHECK, DEL, GC and STATUS. The plugin itself answers VERSION.

Calls for one container are handled one after another. An ADD that fails, or whose caller is gone, leaves nothing
behind.
Source: CNI specification 1.1.
"""

import asyncio
import contextlib
import logging
import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Interface, ip_interface
from typing import Any, TypeVar

from weave_py.cni import pod
from weave_py.cni.check import check_addresses, check_interface
from weave_py.cni.config import Network, cni_arguments, parse, select_ipam_fields, version_of
from weave_py.cni.dual_stack import assigned, gateways, given_routes, requested, routes_for
from weave_py.cni.errors import INVALID_VARIABLE, NOT_AVAILABLE, TRY_AGAIN_LATER, UNSUPPORTED_FIELD, CniError
from weave_py.cni.interfaces import Addresses, AntiSpoofing, Gateway, Policy
from weave_py.cni.locks import ContainerLocks
from weave_py.cni.options import Options, read_ipam_options, read_options
from weave_py.cni.release import Releases, idents
from weave_py.cni.result import Result, render, render_error
from weave_py.cni.spool import Spool, name_of
from weave_py.cni.wire import Answer, Request, Role
from weave_py.host.containers.pod_port import PodPort
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Cidr, IpamError, Unavailable

_THREADS = 8
# Seconds for allocating an address; the plugin waits longer.
_ADDRESS_LIMIT_S = 90.0
# Seconds for the connected peers to agree on the first ring; after a failure the runtime asks again.
_RING_LIMIT_S = 3.0
# Attempts at a requested MAC address, whose previous owner may have been deleted just now, and their interval.
_MAC_ATTEMPTS, _MAC_RETRY_S = 20, 0.1
# So many different warnings are logged, each once. The runtime gets all of them.
_MAX_LOGGED_WARNINGS = 64
_ATTACHMENT = ("CONTAINERID", "NETNS", "IFNAME")
_REQUIRED = {"ADD": _ATTACHMENT, "CHECK": _ATTACHMENT, "DEL": ("CONTAINERID", "IFNAME"), "": ("COMMAND",)}
_VERBS = frozenset(("ADD", "DEL", "CHECK", "STATUS", "GC"))
_INTERFACE = re.compile(r"[^\s/:%@\ufffd]+")
_MAX_INTERFACE_BYTES = 15
_CONTAINER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
_NO_ADDRESSES = "addresses are not allocated: the router was started without --ipalloc-range"
T = TypeVar("T")


class CniService:
    """Answers calls. `addresses`: None if the router allocates none; `policy`: network policy to wait for, or None.

    `calls` counts by verb and outcome (`ok`, `failed`).
    """

    def __init__(
        self,
        bridge: str,
        addresses: Addresses | None,
        gateway: Gateway,
        spool: Spool,
        log: logging.Logger,
        filters: AntiSpoofing,
        policy: Policy | None = None,
        families: Callable[[], Families] = Families,
    ) -> None:
        self._bridge = bridge
        self._addresses = addresses
        self._gateway = gateway
        self._spool = spool
        self._log = log
        self._filters = filters
        self._policy = policy
        self._families = families
        self._workers = ThreadPoolExecutor(_THREADS, "cni")
        self._locks = ContainerLocks()
        self.calls: Counter[tuple[str, str]] = Counter()
        self._logged_warnings: set[str] = set()
        self._releases = (
            None if addresses is None else Releases(bridge, addresses, spool, self._run, self._locks, log, filters)
        )

    # --- start and stop ---

    async def follow(self) -> None:
        """Carry out waiting releases, until cancelled."""
        if self._releases is not None:
            await self._releases.follow()

    async def stop(self) -> None:
        """Carry out the releases that were answered."""
        if self._releases is not None:
            await self._releases.stop()
        self._workers.shutdown(wait=False)

    # --- calls ---

    async def answer(self, request: Request) -> Answer:
        """Answer one call. The caller closes the descriptor. Never raises."""
        answer = await self._answer(request)
        command = request.variable("COMMAND")
        self.calls[command if command in _VERBS else "other", "failed" if answer.status else "ok"] += 1
        return answer

    async def _answer(self, request: Request) -> Answer:
        version, missing = "", _missing(request)
        notes = tuple(f"{name} env variable missing" for name in missing)
        try:
            if missing:
                raise CniError(f"required env variables missing: {', '.join(missing)}", INVALID_VARIABLE)
            _check_names(request)
            version, document = version_of(request.configuration)
            return await self._do(request, version, document)
        except CniError as error:
            return Answer(render_error(version, error), notes, 1)
        except Exception:
            # An unexpected error of one call must not stop the router.
            self._log.exception("[cni] unexpected error during %s", request.variable("COMMAND"))
            return Answer(render_error(version, CniError("internal error; see the router's log")), (), 1)

    async def _do(self, request: Request, version: str, document: dict[str, Any]) -> Answer:
        command, arguments = request.variable("COMMAND"), request.variable("ARGS")
        if command == "DEL":
            # The configuration is not validated: a pod whose ADD was refused must be deletable as well.
            return await self._delete(request)
        creates_interface = request.role is Role.NET
        own = document if creates_interface else select_ipam_fields(document)
        network = parse(version, own, arguments, self._bridge)
        if command == "ADD":
            if creates_interface:
                options = read_options(version, document, arguments)
            else:
                options = read_ipam_options(document, arguments)
            self._log_warnings(options.warnings)
            async with self._locks.of(request.variable("CONTAINERID")):
                return Answer(render(version, await self._add(request, network, options)), options.warnings)
        if command == "STATUS":
            await self._status()
        elif self._releases is None:
            raise CniError(_NO_ADDRESSES)
        elif command == "CHECK":
            await self._check(request, network)
        elif creates_interface:
            await self._releases.collect(network)
        return Answer()

    async def _delete(self, request: Request) -> Answer:
        if self._releases is None:
            raise CniError(_NO_ADDRESSES)
        answer = await self._releases.delete(request)
        if self._policy is not None:
            await self._policy.gone(_pod(request))
        return answer

    # --- ADD ---

    async def _add(self, request: Request, network: Network, options: Options) -> Result:
        if self._addresses is None or self._releases is None:
            raise CniError(_NO_ADDRESSES)
        addresses = self._addresses
        if request.role is Role.NET:
            if network.delegate:
                text = f'ipam type "{network.delegate}" is not supported: the router gives addresses itself; '
                raise CniError(f'{text}leave ipam.type out, or say "weave-ipam"', UNSUPPORTED_FIELD)
            await self._run(partial(pod.check_place, _namespace(request), network.bridge, network.mtu))
        # A waiting release of the same interface must be carried out before.
        await self._releases.do_waiting(name_of(request))
        before = addresses.owned()
        ident = next((each for each in idents(request) if each in before), idents(request)[0])
        had = before[ident].cidrs if ident in before else ()
        cidr = await self._address(addresses, ident, network)
        try:
            if not had:
                await self._check_mac_unused(options)
            return await self._finish(request, network, options, cidr)
        except BaseException:
            if cidr.addr not in {held.addr for held in had}:
                with contextlib.suppress(IpamError):
                    await addresses.free(ident, cidr.addr)
            raise

    async def _address(self, addresses: Addresses, ident: str, network: Network) -> Cidr:
        """The address for an interface: a requested one, the one that it has, or a new one. Raises CniError."""
        try:
            subnet = addresses.subnet(network.subnet) if network.subnet else addresses.default_subnet
            static = requested(network, self._families(), subnet.prefix_len)
            if not static:
                return await addresses.allocate(ident, subnet, timeout=_ADDRESS_LIMIT_S)
            text = static if "/" in static else f"{static}/{subnet.prefix_len}"
            cidr = addresses.cidr(text)
            await addresses.claim(ident, cidr, timeout=_ADDRESS_LIMIT_S)
            return cidr
        except Unavailable as error:
            raise CniError(f"unable to allocate IP address: {error}", TRY_AGAIN_LATER) from error
        except IpamError as error:
            raise CniError(f"unable to allocate IP address: {error}") from error

    async def _finish(self, request: Request, network: Network, options: Options, cidr: Cidr) -> Result:
        """Connect the pod and build the result. If the call is cancelled, everything is undone."""
        address, gateway, families = IPv4Interface(str(cidr)), network.gateway, self._families()
        if request.role is Role.IPAM:
            addresses = assigned(families, address, gateways(families, gateway, None))
            return Result(addresses, given_routes(network.routes), {})
        # Another bridge has no IPv6 address of ours, so nothing leads out there.
        own = None
        if (gateway is None and not network.routes) or (families.prefix and network.bridge == self._bridge):
            own = await self._gateway(network.bridge, address.network)
        if gateway is None and not network.routes:
            gateway = own
        ways = gateways(families, gateway, own if network.bridge == self._bridge else None)
        addresses = assigned(families, address, ways)
        routes = routes_for(network.routes, addresses)
        port = PodPort(network.name, request.variable("CONTAINERID"), request.variable("IFNAME"), str(cidr))
        place = pod.Place(network.bridge, network.mtu, network.hairpin, (options.mac or b"").hex(":"))
        sandbox = request.variable("NETNS")
        given = [each.address for each in addresses]
        connecting = asyncio.ensure_future(
            self._run(partial(pod.connect, _namespace(request), sandbox, port, place, given, routes))
        )
        try:
            # A thread cannot be stopped: wait for it even if cancelled, and remove what it made.
            interfaces, _ = await asyncio.shield(connecting)
            await self._configure_port(request, interfaces[1].name, options)
            if self._policy is not None:
                await self._policy.ready([str(each.ip) for each in given], _pod(request))
        except BaseException:
            await asyncio.wait([connecting])
            if connecting.exception() is None and connecting.result()[1]:
                undo = partial(pod.disconnect, request.namespace, network.bridge, port.container, port.interface)
                await self._run(undo)
                await self._filters.cover()
            raise
        shown = given_routes(network.routes) if network.routes else routes
        return Result(addresses, shown, network.dns, interfaces, network.previous)

    async def _check_mac_unused(self, options: Options) -> None:
        """Refuse another interface's MAC address, since Multus lets a pod's author request any. Raises CniError."""
        if options.mac is None or options.mac_declared or options.exemption.covers(options.mac):
            return
        for _ in range(_MAC_ATTEMPTS):
            if not (owner := await self._filters.find_mac_owner(options.mac)):
                return
            await asyncio.sleep(_MAC_RETRY_S)
        raise CniError(f"MAC address {options.mac.hex(':')} is in use on {owner}: choose another", TRY_AGAIN_LATER)

    async def _configure_port(self, request: Request, port: str, options: Options) -> None:
        await self._filters.protect(port, options.exemption)
        if options.ingress or options.egress:
            limits = (request.variable("IFNAME"), options.ingress, options.egress)
            await self._run(partial(pod.limit_bandwidth, _namespace(request), port, *limits))

    def _log_warnings(self, warnings: tuple[str, ...]) -> None:
        for warning in warnings:
            if warning not in self._logged_warnings and len(self._logged_warnings) < _MAX_LOGGED_WARNINGS:
                self._logged_warnings.add(warning)
                self._log.warning("[cni] %s", warning)

    # --- CHECK and STATUS ---

    async def _check(self, request: Request, network: Network) -> None:
        assert self._addresses is not None, "looked at before"
        owned = self._addresses.owned()
        names = (*idents(request), request.variable("CONTAINERID"))
        cidrs = [ip_interface(str(cidr)) for ident in names if ident in owned for cidr in owned[ident].cidrs]
        held = {str(each.ip) for cidr in cidrs for each in self._families().interfaces(cidr)}
        interface = request.variable("IFNAME")
        check_addresses(request.variable("CONTAINERID"), interface, held, network.previous)
        if request.role is Role.NET:
            found = await self._run(partial(pod.inspect, _namespace(request), network.bridge, interface))
            check_interface(interface, network, held, found)

    async def _status(self) -> None:
        if self._addresses is None:
            raise CniError(_NO_ADDRESSES, NOT_AVAILABLE)
        if not self._addresses.ready:
            # Runtimes start no pod before STATUS succeeds, so no other request would create the ring.
            with contextlib.suppress(IpamError):
                await self._addresses.prime(timeout=_RING_LIMIT_S)
        if not self._addresses.ready:
            text = "no address can be allocated yet: the peers have no address ring; see 'weave status ipam'"
            raise CniError(text, NOT_AVAILABLE)

    async def _run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._workers, work)


def _missing(request: Request) -> tuple[str, ...]:
    required = _REQUIRED.get(request.variable("COMMAND"), ())
    return tuple(f"CNI_{name}" for name in required if not request.variable(name))


def _check_names(request: Request) -> None:
    command, container, interface = map(request.variable, ("COMMAND", "CONTAINERID", "IFNAME"))
    if command not in _VERBS:
        raise CniError(f"unknown CNI_COMMAND: {command}", INVALID_VARIABLE)
    if container and not _CONTAINER.fullmatch(container):
        raise CniError(f"invalid CNI_CONTAINERID: {container!r}", INVALID_VARIABLE)
    too_long = len(interface.encode()) > _MAX_INTERFACE_BYTES
    if interface and (too_long or not _INTERFACE.fullmatch(interface) or interface in (".", "..")):
        raise CniError(f"invalid CNI_IFNAME: {interface!r}", INVALID_VARIABLE)


def _namespace(request: Request) -> int:
    if request.namespace is None:
        path, reason = request.variable("NETNS"), request.obstacle or "no descriptor was sent"
        raise CniError(f'error accessing namespace "{path}": {reason} (CNI_NETNS)', INVALID_VARIABLE)
    return request.namespace


def _pod(request: Request) -> dict[str, str]:
    """The pod in CNI_ARGS, with the interface and the sandbox."""
    interface = f"{request.variable('CONTAINERID')}/{request.variable('IFNAME')}"
    return {**cni_arguments(request.variable("ARGS")), "interface": interface}
