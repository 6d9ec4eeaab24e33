"""Ends pods' networks: DEL, releases that waited for a router, and GC.

A DEL is first written to disk, then answered, then carried out, since the kernel takes long to remove an interface.
After a crash the next router carries out what is on disk. The address is freed last, so no other pod gets it while the
interface exists. Source: CNI specification 1.1, "GC".
"""

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import IPv4Interface
from typing import Protocol, TypeVar

from weave_py.cni import pod
from weave_py.cni.config import Network, version_of
from weave_py.cni.errors import INVALID_CONFIGURATION, TRY_AGAIN_LATER, CniError
from weave_py.cni.fields import read_text
from weave_py.cni.interfaces import Addresses, AntiSpoofing
from weave_py.cni.locks import ContainerLocks
from weave_py.cni.spool import Spool, name_of
from weave_py.cni.wire import Answer, Request, Role, WireError
from weave_py.host.containers.pod_port import FIRST_INTERFACE, owner
from weave_py.ipam.interfaces import IpamError, Unavailable

# Seconds between two attempts at waiting releases.
_DRAIN_INTERVAL_S = 30.0
# The network name in Weave Net's own configuration, and the CNI_ARGS by which runtimes name a pod.
_OLD_NETWORK = "weave"
_SANDBOX = re.compile(r"[0-9a-f]{64}")
T = TypeVar("T")


class Run(Protocol):
    """Runs a blocking function in a thread."""

    def __call__(self, work: Callable[[], T], /) -> Awaitable[T]: ...


def idents(request: Request) -> tuple[str, ...]:
    """The identifiers that may hold an interface's addresses; the first one is used for new addresses.

    Weave Net uses the container's id alone, which is still the identifier of the first interface.
    """
    container, interface = request.variable("CONTAINERID"), request.variable("IFNAME")
    own = owner(container, interface)
    if request.role is Role.IPAM:
        return (f"ipam:{own}", own)
    return (own,)


class Releases:
    """Carries out releases."""

    def __init__(
        self,
        bridge: str,
        addresses: Addresses,
        spool: Spool,
        run: Run,
        locks: ContainerLocks,
        log: logging.Logger,
        filters: AntiSpoofing,
    ) -> None:
        self._filters = filters
        self._bridge = bridge
        self._addresses = addresses
        self._spool = spool
        self._run = run
        self._locks = locks
        self._log = log
        self._under_way: set[asyncio.Task[None]] = set()

    async def stop(self) -> None:
        """Carry out the releases that were answered."""
        if self._under_way:
            await asyncio.wait(self._under_way)

    # --- DEL ---

    async def delete(self, request: Request) -> Answer:
        """Answer a DEL. The release itself may follow later."""
        container, interface = request.variable("CONTAINERID"), request.variable("IFNAME")
        owned = self._addresses.owned()
        later = request.role is Role.NET and (owner(container, interface) in owned or container in owned)
        if later:
            try:
                await self._run(partial(self._spool.keep, request))
            except OSError as error:
                self._log.error("[cni] unable to store a release, the call waits for it: %s", error)
                later = False
        if not later:
            async with self._locks.of(container):
                return Answer(notes=tuple(await self._release(request, request.namespace)))
        descriptor = None if request.namespace is None else os.dup(request.namespace)
        task = asyncio.get_running_loop().create_task(self._afterwards(request, descriptor))
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)
        return Answer(notes=_obstacle(request))

    async def _afterwards(self, request: Request, descriptor: int | None) -> None:
        try:
            async with self._locks.of(request.variable("CONTAINERID")):
                for note in await self._release(request, descriptor):
                    self._log.debug("[cni] %s", note)
        except CniError as error:
            self._log.warning("[cni] %s; trying again later", error)
        except Exception:
            # An unexpected error of one release must not stop the others; its file stays for another attempt.
            self._log.exception("[cni] unexpected error during a release")
        finally:
            if descriptor is not None:
                os.close(descriptor)

    async def _release(self, request: Request, descriptor: int | None) -> list[str]:
        """Remove interface and address. Missing parts give a note each. The file, if there is one, is removed last.

        Raises CniError if the address cannot be freed now: then the file stays, or the runtime asks again.
        """
        container, interface = request.variable("CONTAINERID"), request.variable("IFNAME")
        notes, had = list(_obstacle(request)), list[str]()
        if request.role is Role.NET:
            look = partial(pod.disconnect, descriptor, self._bridge_of(request), container, interface)
            had, odd = await self._run(look)
            notes += odd
            await self._filters.cover()
        owned = self._addresses.owned()
        ident = next((each for each in idents(request) if each in owned), "")
        try:
            if ident:
                await self._addresses.delete(ident)
            elif container in owned:
                # Weave Net holds the addresses of all interfaces of a container under one identifier.
                for text in (each for each in had if ":" not in each):
                    await self._addresses.free(container, IPv4Interface(text).ip)
            else:
                notes.append(f"Delete: no addresses for {container}")
        except Unavailable as error:
            text = f"unable to free the address of {owner(container, interface)}: {error}"
            raise CniError(text, TRY_AGAIN_LATER) from error
        except IpamError as error:
            notes.append(str(error))
        try:
            await self._run(partial(self._spool.remove, name_of(request)))
        except OSError as error:
            self._log.error("[cni] unable to remove a completed release: %s", error)
        return notes

    def _bridge_of(self, request: Request) -> str:
        """The bridge named in the configuration.

        If that cannot be read, the default one, so that the release still happens.
        """
        with contextlib.suppress(CniError):
            return read_text(version_of(request.configuration)[1], "bridge") or self._bridge
        return self._bridge

    # --- releases on disk ---

    async def follow(self) -> None:
        """Carry out waiting releases now and every half minute, until cancelled."""
        while True:
            await self.drain()
            await asyncio.sleep(_DRAIN_INTERVAL_S)

    async def drain(self) -> None:
        """Carry out the waiting releases. Those that fail are tried again later."""
        try:
            names = await self._run(self._spool.waiting)
        except OSError as error:
            self._log.error("[cni] unable to read the stored releases: %s", error)
            return
        for name in names:
            request = await self._read(name)
            if request is None:
                continue
            try:
                async with self._locks.of(request.variable("CONTAINERID")):
                    await self.do_waiting(name)
            except CniError as error:
                # The router cannot free addresses now, so the others would fail, too.
                self._log.warning("[cni] %d releases wait: %s", len(names), error)
                return

    async def do_waiting(self, name: str) -> None:
        """Carry out a release if it waits; the caller holds the container's lock.

        Raises CniError if it must be tried later.
        """
        request = await self._read(name)
        if request is not None:
            await self._release(request, None)
            self._log.info("[cni] %s was released afterwards", owner_of(request))

    async def _read(self, name: str) -> Request | None:
        try:
            return await self._run(partial(self._spool.read, name))
        except FileNotFoundError:
            return None
        except (OSError, WireError) as error:
            self._log.error("[cni] a release that waited is dropped: %s: %s", name, error)
            with contextlib.suppress(OSError):
                await self._run(partial(self._spool.remove, name))
            return None

    # --- GC ---

    async def collect(self, network: Network) -> None:
        """Release the attachments of this network that the runtime does not list as valid. Raises CniError."""
        if network.valid is None:
            raise CniError("cni.dev/valid-attachments is missing: nothing is released", INVALID_CONFIGURATION)
        ports = await self._run(partial(pod.pods, network.bridge))
        for _, who in ports:
            if who is not None and who.is_of(network.name) and (who.container, who.interface) not in network.valid:
                await self._forget(who.container, who.interface)
        # Also release addresses whose container has no port, and those of Weave Net's ports, which name no network.
        alive = {container for container, _ in network.valid} | {who.container for _, who in ports if who is not None}
        silent = {link.name for link, who in ports if who is None}
        for ident, held in list(self._addresses.owned().items()):
            container, _, interface = ident.partition("@")
            if not _SANDBOX.fullmatch(container) or held.is_container or container in alive:
                continue
            foreign = pod.old_port(container) in silent and network.name != _OLD_NETWORK
            if not foreign and not self._locks.busy(container):
                await self._forget(container, interface or FIRST_INTERFACE)

    async def _forget(self, container: str, interface: str) -> None:
        variables = {"CNI_COMMAND": "DEL", "CNI_CONTAINERID": container, "CNI_IFNAME": interface}
        async with self._locks.of(container):
            await self._release(Request(Role.NET, variables, b""), None)
        self._log.info("[cni] released %s of %s, which the runtime does not know", interface, container)


def owner_of(request: Request) -> str:
    """The interface of a request, for log lines."""
    return owner(request.variable("CONTAINERID"), request.variable("IFNAME"))


def _obstacle(request: Request) -> tuple[str, ...]:
    if not request.obstacle or request.role is Role.IPAM:
        return ()
    return (f'error removing interface "{request.variable("IFNAME")}": {request.obstacle}',)
