"""Tears down pods' networks: CNI DEL, spooled releases, and CNI GC (CNI specification 1.1).

The kernel takes long to remove an interface, so a DEL is first spooled to disk, then acknowledged, and only then
carried out. After a crash, the next router completes what is in the spool. The address is freed last, so that no other
pod gets it while the interface exists.

Deleting pods is how a full disk is freed, so no DEL depends on a write. Without the spool it is carried out before it
is acknowledged. A release that cannot be stored stays in the endpoint's record, whose reconciliation repeats it.

`weave attach` leases its addresses under the container's ID, as ADD does for eth0. They stay while its port has them.
"""

import asyncio
import contextlib
import json
import logging
import os
import re
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Interface
from typing import Protocol

from linux.netlink.links import list_links
from weave_py.router.bridge.ports.pod_port import (
    FIRST_INTERFACE,
    IPAM_PLUGIN_PREFIX,
    PodPort,
    derive_owner_id,
    derive_weave_net_port_name,
    parse_pod_alias,
    parse_pod_name,
)
from weave_py.router.cni import pod
from weave_py.router.cni.config import NetworkConfig, decode_config, read_pod_name
from weave_py.router.cni.errors import INVALID_CONFIGURATION, TRY_AGAIN_LATER, CniError
from weave_py.router.cni.fields import read_text
from weave_py.router.cni.host_ports import HostPorts
from weave_py.router.cni.interfaces import AntiSpoofing
from weave_py.router.cni.locks import ContainerLocks
from weave_py.router.cni.spool import Spool, derive_file_name
from weave_py.router.cni.wire import ShimProtocolError, ShimRequest, ShimResponse, ShimRole
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.store.endpoint import Kind

_SPOOL_RETRY_S = 30.0  # between attempts to complete the spooled releases
# The network name in Weave Net's default configuration.
_WEAVE_NET_NETWORK = "weave"
# The form of the container IDs that runtimes give to pod sandboxes.
_SANDBOX_ID = re.compile(r"[0-9a-f]{64}")


class _UnstoredReleaseError(CniError):
    """An interface is gone, but its address is not free yet."""


class ThreadRunner(Protocol):
    def __call__[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Awaitable[T]: ...


def list_identifiers(request: ShimRequest) -> tuple[str, ...]:
    """List the IPAM identifiers that may hold an interface's addresses. New addresses get the first one.

    Weave Net uses the container ID alone, which is still the identifier of the first interface.
    """
    container, interface = request.getenv("CONTAINERID"), request.getenv("IFNAME")
    ident = derive_owner_id(container, interface)
    return (IPAM_PLUGIN_PREFIX + ident, ident) if request.role is ShimRole.IPAM else (ident,)


class Releaser:
    """Removes pods' interfaces and frees their addresses."""

    def __init__(
        self,
        bridge: str,
        endpoints: EndpointTable,
        spool: Spool,
        run_in_thread: ThreadRunner,
        locks: ContainerLocks,
        log: logging.Logger,
        filters: AntiSpoofing,
        host_ports: HostPorts,
    ) -> None:
        self._host_ports = host_ports
        self._filters = filters
        self._bridge = bridge
        self._endpoints = endpoints
        self._spool = spool
        self._run_in_thread = run_in_thread
        self._locks = locks
        self._log = log
        self._tasks: set[asyncio.Task[None]] = set()

    async def stop(self) -> None:
        """Wait for the releases that were acknowledged."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    # --- DEL ---

    async def delete(self, request: ShimRequest) -> ShimResponse:
        """Respond to a DEL. If the release can be spooled, it completes in the background."""
        container, interface = request.getenv("CONTAINERID"), request.getenv("IFNAME")
        owned = self._endpoints.leases.owned()
        deferred = request.role is ShimRole.NET and (
            derive_owner_id(container, interface) in owned or container in owned
        )
        if deferred:
            try:
                await self._run_in_thread(self._spool.store, request)
            except OSError as error:
                self._log.error("[cni] unable to spool a release, so DEL waits until it is complete: %s", error)
                deferred = False
        if not deferred:
            try:
                async with self._locks.hold(container):
                    return ShimResponse(warnings=tuple(await self._remove_attachment(request, request.netns_fd)))
            except _UnstoredReleaseError as error:
                self._log.warning("[cni] %s; trying again later", error)
                return ShimResponse(warnings=(f"{error}; the router tries again",))
        netns_fd = None if request.netns_fd is None else os.dup(request.netns_fd)
        task = asyncio.get_running_loop().create_task(self._release_in_background(request, netns_fd))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return ShimResponse(warnings=_warn_of_netns_error(request))

    async def _release_in_background(self, request: ShimRequest, netns_fd: int | None) -> None:
        try:
            async with self._locks.hold(request.getenv("CONTAINERID")):
                for warning in await self._remove_attachment(request, netns_fd):
                    self._log.debug("[cni] %s", warning)
        except CniError as error:
            self._log.warning("[cni] %s; trying again later", error)
        except Exception:
            # An unexpected error in one release must not stop the others. Its file stays for another attempt.
            self._log.exception("[cni] unexpected error during a release")
        finally:
            if netns_fd is not None:
                os.close(netns_fd)

    async def _remove_attachment(self, request: ShimRequest, netns_fd: int | None) -> list[str]:
        """Remove the interface, the address, and then the spool file. Returns a warning for each missing part.

        Raises CniError if the address cannot be freed now; then the spool file stays.
        """
        container, interface = request.getenv("CONTAINERID"), request.getenv("IFNAME")
        warnings, addresses = list(_warn_of_netns_error(request)), list[str]()
        if request.role is ShimRole.NET:
            await self._host_ports.remove(derive_owner_id(container, interface))
            bridge = self._read_bridge(request)
            addresses, missing = await self._run_in_thread(pod.detach_pod, netns_fd, bridge, container, interface)
            warnings += missing
            await self._filters.forget_removed_ports(container)
            self._endpoints.mark_ended(derive_owner_id(container, interface), Kind.CNI)
        owned = self._endpoints.leases.owned()
        ident = next((candidate for candidate in list_identifiers(request) if candidate in owned), "")
        try:
            if ident:
                await self._endpoints.release(ident)
            elif container in owned:
                # Weave Net holds the addresses of all interfaces of a container under one identifier.
                ipv4 = [IPv4Interface(cidr).ip for cidr in addresses if ":" not in cidr]
                await self._endpoints.release(container, ipv4)
            else:
                warnings.append(f"Delete: no addresses for {container}")
        except IpamError as error:
            text = f"unable to free the address of {_describe_owner(request)}: {error}"
            raise _UnstoredReleaseError(text, TRY_AGAIN_LATER) from error
        try:
            await self._run_in_thread(self._spool.remove, derive_file_name(request))
        except OSError as error:
            self._log.error("[cni] unable to remove a completed release: %s", error)
        return warnings

    def _read_bridge(self, request: ShimRequest) -> str:
        """Read the bridge from the configuration, or use the default, so that an invalid one stops no release."""
        with contextlib.suppress(CniError):
            return read_text(decode_config(request.configuration)[1], "bridge") or self._bridge
        return self._bridge

    # --- spooled releases ---

    async def run(self) -> None:
        """Complete the spooled releases now and periodically, until cancelled."""
        await Reconciler("cni-spool", self._drain_spool, self._log, interval=_SPOOL_RETRY_S).run()

    async def _drain_spool(self) -> None:
        """Complete the spooled releases. Those that fail stay in the spool."""
        try:
            names = await self._run_in_thread(self._spool.list_names)
        except OSError as error:
            self._log.error("[cni] unable to list the spooled releases: %s", error)
            return
        for name in names:
            request = await self._read_spooled(name)
            if request is None:
                continue
            try:
                async with self._locks.hold(request.getenv("CONTAINERID")):
                    await self.complete_spooled(name)
            except CniError as error:
                # The router cannot free addresses now, so the others would fail, too.
                self._log.warning("[cni] %d releases are still spooled: %s", len(names), error)
                return

    async def complete_spooled(self, name: str) -> None:
        """Complete a release if it is in the spool. The caller holds the container's lock. Raises CniError."""
        request = await self._read_spooled(name) if self._spool.contains(name) else None
        if request is not None:
            await self._remove_attachment(request, None)
            self._log.info("[cni] completed the spooled release of %s", _describe_owner(request))

    async def _read_spooled(self, name: str) -> ShimRequest | None:
        try:
            return await self._run_in_thread(self._spool.read, name)
        except FileNotFoundError:
            return None
        except (OSError, ShimProtocolError) as error:
            self._log.error("[cni] dropping the unreadable spooled release %s: %s", name, error)
            with contextlib.suppress(OSError):
                await self._run_in_thread(self._spool.remove, name)
            return None

    # --- GC ---

    async def collect_garbage(self, network: NetworkConfig) -> None:
        """GC: release the attachments of this network that the runtime does not list as valid. Raises CniError."""
        valid = network.valid_attachments
        if valid is None:
            raise CniError("cni.dev/valid-attachments is missing: nothing is released", INVALID_CONFIGURATION)
        ports = await self._run_in_thread(pod.list_pod_ports, network.bridge)
        for link, alias in ports:
            if alias and alias.belongs_to(network.name) and (alias.container, alias.interface) not in valid:
                name = parse_pod_name(link.altnames)
                await self._release_stale_attachment(network.bridge, alias.container, alias.interface, name)
        # Also release addresses whose container has no port, and addresses of Weave Net's ports, which have no alias.
        # A lease's network may be unknown, so the ports of every bridge count.
        aliases = {link.name: parse_pod_alias(link.alias) for link in await self._run_in_thread(list_links)}
        alive = {container for container, _ in valid} | {alias.container for alias in aliases.values() if alias}
        unaliased = {port for port, alias in aliases.items() if alias is None}
        for ident, leases in list(self._endpoints.leases.owned().items()):
            container, _, interface = ident.partition("@")
            if not _SANDBOX_ID.fullmatch(container) or leases.is_container or container in alive:
                continue
            has_weave_net_port = derive_weave_net_port_name(container) in unaliased
            recorded = next((record.network for record in self._endpoints.records.of_holder(ident, Kind.CNI)), None)
            owner = _WEAVE_NET_NETWORK if has_weave_net_port else recorded
            # A record that was imported from an alias has the digest of a long name.
            is_ours = owner is None or PodPort(owner, container, interface, "").belongs_to(network.name)
            if is_ours and not self._locks.is_held(container):
                await self._release_stale_attachment(network.bridge, container, interface or FIRST_INTERFACE)

    async def _release_stale_attachment(self, bridge: str, container: str, interface: str, name: str = "") -> None:
        variables = {"CNI_COMMAND": "DEL", "CNI_CONTAINERID": container, "CNI_IFNAME": interface}
        configuration = json.dumps({"cniVersion": "1.1.0", "bridge": bridge}).encode()
        async with self._locks.hold(container):
            await self._remove_attachment(ShimRequest(ShimRole.NET, variables, configuration), None)
        self._log.info("[cni] released %s of %s, which the runtime does not know", interface, name or container)


def _describe_owner(request: ShimRequest) -> str:
    ident = derive_owner_id(request.getenv("CONTAINERID"), request.getenv("IFNAME"))
    return read_pod_name(request.getenv("ARGS")) or ident


def _warn_of_netns_error(request: ShimRequest) -> tuple[str, ...]:
    if not request.netns_error or request.role is ShimRole.IPAM:
        return ()
    return (f'error removing interface "{request.getenv("IFNAME")}": {request.netns_error}',)
