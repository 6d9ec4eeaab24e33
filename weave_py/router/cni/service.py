"""Handles the CNI commands ADD, CHECK, DEL, GC and STATUS (CNI specification 1.1). The shim itself handles VERSION.

Calls for one container are serialized. An ADD that fails, or whose caller has disconnected, is rolled back.

Network policy knows an interface by the container ID and the addresses of its ADD. A later ADD with others would leave
the first addresses without rules, and give new ones to a running pod before they have any. With a policy it is refused.

A runtime sends DEL after a refused ADD, which must leave another network's interface of that name. Any other DEL counts
whatever network it names, since the configuration may have been renamed while the pod ran.
"""

import asyncio
import contextlib
import json
import logging
import re
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Interface, IPv4Network, ip_interface
from typing import Any

from weave_py.router.bridge.ports.identity import Identity
from weave_py.router.bridge.ports.pod_names import name_port
from weave_py.router.bridge.ports.pod_port import PodPort, derive_owner_id
from weave_py.router.cni import dual_stack, pod
from weave_py.router.cni.addressing import MacClaims, obtain_address
from weave_py.router.cni.check import check_addresses, check_interface
from weave_py.router.cni.config import (
    NetworkConfig,
    decode_config,
    parse_cni_args,
    parse_config,
    read_pod_name,
    select_ipam_fields,
)
from weave_py.router.cni.errors import INVALID_VARIABLE, NOT_AVAILABLE, TRY_AGAIN_LATER, UNSUPPORTED_FIELD, CniError
from weave_py.router.cni.fields import read_object
from weave_py.router.cni.host_port_rules import read_requested_ports
from weave_py.router.cni.host_ports import HostPorts
from weave_py.router.cni.interfaces import AntiSpoofing, ChooseGateway, PreviousOwners
from weave_py.router.cni.locks import ContainerLocks
from weave_py.router.cni.options import InterfaceOptions, read_ipam_options, read_options
from weave_py.router.cni.release import Releaser, list_identifiers
from weave_py.router.cni.reload import ReloadedNames
from weave_py.router.cni.result import AddResult, render_error, render_result
from weave_py.router.cni.spool import Spool, derive_file_name
from weave_py.router.cni.start_check import Prerequisite, StartCheck
from weave_py.router.cni.wire import ShimRequest, ShimResponse, ShimRole
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Cidr, IpamError
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.store.endpoint import ATTACHED_KINDS, NO_PORT, Kind

_RING_TIMEOUT_S = 3.0  # for STATUS to create the first address ring; the runtime retries after a failure
_NAMING_DELAY_S = 0.01  # from the end of ADD until its port is named; by then the response has been sent
_THREADS = 8
# The pods that route to other clusters. Forwarding grants nothing while their anti-spoofing filter permits no alias.
_GATEWAY_POD_PREFIX = "kube-system/weave-gateway-"
# This many distinct warnings are logged, each once. The runtime gets all of them.
_MAX_LOGGED_WARNINGS = 64
_MAX_REFUSED_ADDS = 1024
_ATTACHMENT = ("CONTAINERID", "NETNS", "IFNAME")
_REQUIRED_VARIABLES = {"ADD": _ATTACHMENT, "CHECK": _ATTACHMENT, "DEL": ("CONTAINERID", "IFNAME"), "": ("COMMAND",)}
_COMMANDS = frozenset(("ADD", "DEL", "CHECK", "STATUS", "GC"))
_INTERFACE_NAME = re.compile(r"[^\s/:%@\ufffd]+")
_MAX_INTERFACE_BYTES = 15
_CONTAINER_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
_IPAM_DISABLED = "addresses are not allocated: the router was started without --ipalloc-range"


class CniService:
    """Handles CNI calls.

    `calls` counts the calls by command and outcome (`ok`, `failed`).
    `serve_subnet` gets the subnet of each new interface whose gateway is this host.
    """

    def __init__(
        self,
        bridge: str,
        endpoints: EndpointTable,
        gateway: ChooseGateway,
        spool: Spool,
        log: logging.Logger,
        filters: AntiSpoofing,
        start_check: StartCheck,
        families: Callable[[], Families] = Families,
        previous_owners: PreviousOwners | None = None,
        *,
        host_ports: HostPorts,
        serve_subnet: Callable[[IPv4Network], Awaitable[None]] | None = None,
    ) -> None:
        self._serve_subnet = serve_subnet
        self._host_ports = host_ports
        dns, is_node = endpoints.leases.dns, endpoints.host.is_node
        self._names = None if is_node or dns is None else ReloadedNames(dns)
        # Runtimes other than the kubelet disconnect a running container from one of its networks.
        self._backup_routes = not is_node
        self._endpoints = endpoints
        self._bridge = bridge
        self._addresses = endpoints.leases.ipam
        self._gateway = gateway
        self._spool = spool
        self._log = log
        self._filters = filters
        self._start_check = start_check
        self._policy = start_check.policy
        self._families = families
        self._previous_owners = previous_owners
        self._workers = ThreadPoolExecutor(_THREADS, "cni")
        self._locks = ContainerLocks()
        self._macs = MacClaims(filters)
        self.calls: Counter[tuple[str, str]] = Counter()
        self._logged_warnings: set[str] = set()
        self._refused_adds: deque[tuple[str, str, str]] = deque(maxlen=_MAX_REFUSED_ADDS)
        self._releaser: Releaser | None = None
        if self._addresses is not None:
            self._releaser = Releaser(
                bridge, endpoints, spool, self._run_in_thread, self._locks, log, filters, host_ports
            )

    # --- start and stop ---

    async def run_releases(self) -> None:
        """Complete the spooled releases, until cancelled."""
        if self._releaser is not None:
            await self._releaser.run()

    async def stop(self) -> None:
        """Wait for the releases that were acknowledged."""
        if self._releaser is not None:
            await self._releaser.stop()
        self._workers.shutdown(wait=False)

    # --- calls ---

    async def handle_request(self, request: ShimRequest) -> ShimResponse:
        """Handle and count one call. The caller closes the namespace's descriptor. Never raises."""
        response = await self._handle_call(request)
        command = request.getenv("COMMAND")
        self.calls[command if command in _COMMANDS else "other", "failed" if response.status else "ok"] += 1
        return response

    async def _handle_call(self, request: ShimRequest) -> ShimResponse:
        version, missing = "", _list_missing_variables(request)
        warnings = tuple(f"{name} env variable missing" for name in missing)
        try:
            if missing:
                raise CniError(f"required env variables missing: {', '.join(missing)}", INVALID_VARIABLE)
            _check_names(request)
            version, document = decode_config(request.configuration)
            try:
                return await self._dispatch_command(request, version, document)
            except CniError:
                if request.getenv("COMMAND") == "ADD":
                    self._refused_adds.append(_identify_attachment(request, document))
                raise
        except CniError as error:
            return ShimResponse(render_error(version, error), warnings, 1)
        except Exception:
            # An unexpected error in one call must not stop the router.
            subject = read_pod_name(request.getenv("ARGS")) or request.getenv("CONTAINERID") or "the network"
            self._log.exception("[cni] unexpected error during %s of %s", request.getenv("COMMAND"), subject)
            return ShimResponse(render_error(version, CniError("internal error; see the router's log")), (), 1)

    async def _dispatch_command(self, request: ShimRequest, version: str, document: dict[str, Any]) -> ShimResponse:
        command, arguments = request.getenv("COMMAND"), request.getenv("ARGS")
        if request.role is ShimRole.PORTMAP:
            # The ports end with the DEL of weave-net, which follows. This response keeps the shim from calling portmap.
            return await self._add_host_ports(request, document) if command == "ADD" else ShimResponse()
        if command == "DEL":
            # The configuration is not validated, because a pod whose ADD was refused must be deletable too.
            return await self._handle_del(request, _identify_attachment(request, document))
        creates_interface = request.role is ShimRole.NET
        fields = document if creates_interface else select_ipam_fields(document)
        network = parse_config(version, fields, arguments, self._bridge)
        if command == "ADD":
            if creates_interface:
                options = read_options(version, document, arguments)
            else:
                options = read_ipam_options(document, arguments)
            self._log_warnings(options.warnings)
            async with self._locks.hold(request.getenv("CONTAINERID")):
                result = await self._handle_add(request, network, options)
            return ShimResponse(render_result(version, result), options.warnings)
        if command == "STATUS":
            await self._handle_status()
        elif self._releaser is None:
            raise CniError(_IPAM_DISABLED)
        elif command == "CHECK":
            await self._handle_check(request, network)
        elif creates_interface:
            await self._releaser.collect_garbage(network)
        return ShimResponse()

    async def _handle_del(self, request: ShimRequest, attachment: tuple[str, str, str]) -> ShimResponse:
        if self._releaser is None:
            raise CniError(_IPAM_DISABLED)
        if attachment in self._refused_adds and await self._run_in_thread(
            pod.is_in_other_network, self._bridge, *attachment
        ):
            return ShimResponse(
                warnings=(f"interface {request.getenv('IFNAME')} belongs to another network, and stays",)
            )
        if self._names is not None:
            self._names.save_names(request, time.monotonic())
        response = await self._releaser.delete(request)
        if self._policy is not None:
            await self._policy.report_removal(_identify_pod(request))
        return response

    # --- ADD ---

    async def _handle_add(self, request: ShimRequest, network: NetworkConfig, options: InterfaceOptions) -> AddResult:
        if self._addresses is None or self._releaser is None:
            raise CniError(_IPAM_DISABLED)
        if request.role is ShimRole.NET:
            if network.delegate:
                text = f'ipam type "{network.delegate}" is not supported: the router allocates addresses itself; '
                raise CniError(f'{text}remove ipam.type, or set it to "weave-ipam"', UNSUPPORTED_FIELD)
            pod.check_namespace(_require_netns(request))
            if parse_cni_args(request.getenv("ARGS")).get("K8S_POD_NAMESPACE"):
                obstacle = await self._start_check.confirm_obstacle()
                if obstacle is not None and obstacle.is_lasting:
                    raise CniError(obstacle.text, TRY_AGAIN_LATER)
            # The router restores its own bridge, so only a configured bridge or MTU can be wrong.
            if network.bridge != self._bridge or network.mtu is not None:
                await self._run_in_thread(pod.check_bridge, network.bridge, network.mtu)
        # A spooled release of the same interface must complete first, or it would remove the new interface.
        await self._releaser.complete_spooled(derive_file_name(request))
        return await self._lease_and_attach(self._addresses, request, network, options)

    async def _lease_and_attach(
        self, addresses: Ipam, request: ShimRequest, network: NetworkConfig, options: InterfaceOptions
    ) -> AddResult:
        owned, candidates = addresses.owned(), list_identifiers(request)
        ident = next((candidate for candidate in candidates if candidate in owned), candidates[0])
        leased = owned[ident].cidrs if ident in owned else ()
        attached = {
            ip for record in self._endpoints.records.of_holder(ident, *ATTACHED_KINDS) for ip in record.addresses
        }
        existing = [lease for lease in leased if lease.addr not in attached]
        # A lease of weave-ipam has no port on the bridge, and so no record. It ends only with DEL.
        table, number, cidr, is_new = self._endpoints, 0, None, False
        if request.role is ShimRole.NET:
            number = table.open_request(Kind.CNI, Identity(ident), network=network.name)
        try:
            cidr = await obtain_address(
                addresses, ident, network, options, self._families(), attached, table.is_expiring
            )
            is_new = cidr.addr not in {lease.addr for lease in existing}
            if is_new and existing and self._policy is not None and request.role is ShimRole.NET:
                text = f"interface {request.getenv('IFNAME')} of the container is already attached with {existing[0]}"
                raise CniError(f"{text}: delete it first, or choose another CNI_IFNAME for a further address")
            if is_new:
                await self._clear_address(cidr)
            async with self._macs.hold(addresses, options, is_new=not existing):
                result, port = await self._attach_interface(request, network, options, cidr)
        except BaseException:
            table.close_request(ident, number)
            if cidr is not None and is_new:
                with contextlib.suppress(IpamError):
                    await table.release(ident, [cidr.addr])
            if cidr is not None and not existing and request.role is ShimRole.NET:
                await self._withdraw_announcement(request, network.bridge)
            raise
        table.close_request(ident, number, port, network=network.name)
        return result

    async def _add_host_ports(self, request: ShimRequest, document: dict[str, Any]) -> ShimResponse:
        """Handle an ADD of `weave-portmap`, which returns the result of the earlier plugins."""
        container, result = request.getenv("CONTAINERID"), read_object(document, "prevResult")
        async with self._locks.hold(container):
            await self._host_ports.add(
                derive_owner_id(container, request.getenv("IFNAME")), read_requested_ports(document)
            )
        return ShimResponse(json.dumps(result).encode())

    async def _withdraw_announcement(self, request: ShimRequest, bridge: str) -> None:
        """Have the rules of a failed ADD removed, unless they belong to an interface that exists."""
        names = request.getenv("CONTAINERID"), request.getenv("IFNAME")
        if self._policy is not None and not await self._run_in_thread(pod.has_port, bridge, *names):
            await self._policy.report_removal(_identify_pod(request))

    async def _clear_address(self, cidr: Cidr) -> None:
        try:
            if self._previous_owners is not None:
                await self._previous_owners.clear_address(cidr)
        except OSError as error:
            text = f"unable to delete the conntrack entries of the previous owner of {cidr.addr}: {error}"
            raise CniError(text, TRY_AGAIN_LATER) from error

    async def _attach_interface(
        self, request: ShimRequest, network: NetworkConfig, options: InterfaceOptions, cidr: Cidr
    ) -> tuple[AddResult, int]:
        """Attach the pod, and return the result and its port. A failure or cancellation rolls the attachment back."""
        address, gateway, families = IPv4Interface(str(cidr)), network.gateway, self._families()
        if request.role is ShimRole.IPAM:
            addresses = dual_stack.pair_with_gateways(
                families, address, dual_stack.choose_gateways(families, gateway, None)
            )
            return AddResult(addresses, dual_stack.select_routes(network.routes), {}), NO_PORT
        bridge_address, is_own_bridge = None, network.bridge == self._bridge
        if (gateway is None and not network.routes) or (families.prefix and is_own_bridge):
            bridge_address = await self._gateway(network.bridge, address.network)
        if gateway is None and not network.routes:
            gateway = bridge_address
        # Only the router's own bridge has an IPv6 address of this host, so other bridges offer no IPv6 gateway.
        gateway_by_family = dual_stack.choose_gateways(families, gateway, bridge_address if is_own_bridge else None)
        addresses = dual_stack.pair_with_gateways(families, address, gateway_by_family)
        routes = dual_stack.plan_routes(network.routes, addresses)
        port = PodPort(network.name, request.getenv("CONTAINERID"), request.getenv("IFNAME"), str(cidr))
        mac = (options.mac or b"").hex(":")
        settings = pod.VethSettings(
            network.bridge, network.mtu, network.hairpin, mac, is_own_bridge, exclusive=self._policy is not None
        )
        netns_fd, sandbox = _require_netns(request), request.getenv("NETNS")
        cidrs = [ip.address for ip in addresses]
        attaching = self._run_in_thread(pod.attach_pod, netns_fd, sandbox, port, settings, cidrs, routes)
        enforcing = asyncio.create_task(self._enforce_policy(request, [str(cidr.ip) for cidr in cidrs], attaching))
        try:
            # A thread cannot be cancelled, so wait for it in any case, and remove what it created.
            interfaces, attachment = await asyncio.shield(attaching)
            await self._configure_port(request, interfaces[1].name, options)
            if self._backup_routes:
                await self._run_in_thread(pod.add_backup_routes, netns_fd, port.interface, routes)
            if self._serve_subnet and is_own_bridge and network.gateway is None and not network.routes:
                await self._serve_subnet(address.network)
            await enforcing
        except BaseException:
            enforcing.cancel()
            await asyncio.gather(enforcing, asyncio.wait([attaching]), return_exceptions=True)
            if attaching.exception() is None and attaching.result()[1].created:
                await self._run_in_thread(pod.detach_pod, netns_fd, network.bridge, port.container, port.interface)
                await self._filters.forget_removed_ports(port.container)
            raise
        if self._names is not None:
            self._names.restore_names(request, [str(cidr.ip) for cidr in cidrs], time.monotonic())
        if name := read_pod_name(request.getenv("ARGS")):
            self._name_port_later(interfaces[1].name, name)
        reported_routes = dual_stack.select_routes(network.routes) if network.routes else routes
        return AddResult(
            addresses, reported_routes, network.dns, interfaces, network.prev_result
        ), attachment.host_index

    async def _enforce_policy[T](
        self, request: ShimRequest, addresses: list[str], attaching: asyncio.Future[T]
    ) -> None:
        """Have the pod's rules written while its port is created, and return once they are in force for that port."""
        if self._policy is not None:
            await self._policy.announce_pod(addresses, _identify_pod(request))
            await asyncio.shield(attaching)
            await self._policy.wait_until_enforced(addresses, _identify_pod(request))

    def _name_port_later(self, port: str, name: str) -> None:
        """Store a pod's name at its port once the runtime has its response, since no packet depends on it."""

        def store_name() -> None:
            try:
                name_port(port, name)
            except OSError as error:
                self._log.warning("[cni] unable to name the port %s after pod %s: %s", port, name, error)

        loop = asyncio.get_running_loop()
        loop.call_later(_NAMING_DELAY_S, loop.run_in_executor, None, store_name)

    async def _configure_port(self, request: ShimRequest, port: str, options: InterfaceOptions) -> None:
        await self._filters.protect_pod(port, options.exemption)
        if read_pod_name(request.getenv("ARGS")).startswith(_GATEWAY_POD_PREFIX):
            await self._run_in_thread(pod.enable_forwarding, _require_netns(request))
        if options.ingress or options.egress:
            limits = (request.getenv("IFNAME"), options.ingress, options.egress)
            await self._run_in_thread(pod.limit_bandwidth, _require_netns(request), port, *limits)

    def _log_warnings(self, warnings: tuple[str, ...]) -> None:
        for warning in warnings:
            if warning not in self._logged_warnings and len(self._logged_warnings) < _MAX_LOGGED_WARNINGS:
                self._logged_warnings.add(warning)
                self._log.warning("[cni] %s", warning)

    # --- CHECK and STATUS ---

    async def _handle_check(self, request: ShimRequest, network: NetworkConfig) -> None:
        assert self._addresses is not None, "the caller has checked it"
        owned = self._addresses.owned()
        names = (*list_identifiers(request), request.getenv("CONTAINERID"))
        cidrs = [ip_interface(str(cidr)) for ident in names if ident in owned for cidr in owned[ident].cidrs]
        leased = {str(address.ip) for cidr in cidrs for address in self._families().interfaces(cidr)}
        interface = request.getenv("IFNAME")
        check_addresses(request.getenv("CONTAINERID"), interface, leased, network.prev_result)
        if request.role is ShimRole.NET:
            state = await self._run_in_thread(pod.inspect_interface, _require_netns(request), network.bridge, interface)
            check_interface(interface, network, leased, state)

    async def _handle_status(self) -> None:
        if self._addresses is None:
            raise CniError(_IPAM_DISABLED, NOT_AVAILABLE)
        if not self._addresses.ready:
            # Runtimes start no pod until STATUS succeeds, so no other request would create the ring.
            with contextlib.suppress(IpamError):
                await self._addresses.wait_for_ring(timeout=_RING_TIMEOUT_S)
        obstacle = await self._start_check.find_obstacle()
        # A failed STATUS makes the Node NotReady, which removes its pods from their Services and then evicts them.
        # Running pods work without weave-npc, so only ADD and the Node's condition report that obstacle.
        if obstacle is not None and obstacle.missing is Prerequisite.RING:
            raise CniError(obstacle.text, NOT_AVAILABLE)

    def _run_in_thread[**P, T](
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._workers, partial(function, *args, **kwargs))


def _list_missing_variables(request: ShimRequest) -> tuple[str, ...]:
    required = _REQUIRED_VARIABLES.get(request.getenv("COMMAND"), ())
    return tuple(f"CNI_{name}" for name in required if not request.getenv(name))


def _check_names(request: ShimRequest) -> None:
    command, container, interface = map(request.getenv, ("COMMAND", "CONTAINERID", "IFNAME"))
    if command not in _COMMANDS:
        raise CniError(f"unknown CNI_COMMAND: {command}", INVALID_VARIABLE)
    if container and not _CONTAINER_ID.fullmatch(container):
        raise CniError(f"invalid CNI_CONTAINERID: {container!r}", INVALID_VARIABLE)
    too_long = len(interface.encode()) > _MAX_INTERFACE_BYTES
    if interface and (too_long or not _INTERFACE_NAME.fullmatch(interface) or interface in (".", "..")):
        raise CniError(f"invalid CNI_IFNAME: {interface!r}", INVALID_VARIABLE)


def _require_netns(request: ShimRequest) -> int:
    if request.netns_fd is None:
        path, reason = request.getenv("NETNS"), request.netns_error or "no descriptor was sent"
        raise CniError(f'error accessing namespace "{path}": {reason} (CNI_NETNS)', INVALID_VARIABLE)
    return request.netns_fd


def _identify_attachment(request: ShimRequest, document: dict[str, Any]) -> tuple[str, str, str]:
    """Return the container, the interface and the network's name, also for an invalid configuration."""
    return request.getenv("CONTAINERID"), request.getenv("IFNAME"), str(document.get("name") or "")


def _identify_pod(request: ShimRequest) -> dict[str, str]:
    """Identify a pod for network policy: its CNI_ARGS, and the sandbox and name of its interface."""
    interface = f"{request.getenv('CONTAINERID')}/{request.getenv('IFNAME')}"
    return {**parse_cni_args(request.getenv("ARGS")), "interface": interface}
