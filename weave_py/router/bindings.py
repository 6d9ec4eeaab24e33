"""Advertises the IP and MAC addresses of this host's containers to the mesh, and announces addresses that move.

1. `host.bridge_addresses` reports what changed on the bridge. For a pod, only addresses that its anti-spoofing filter
   allows are advertised.
2. A container's new address is announced for it, since containers that knew its former place would go on using that.
3. `overlay.bindings_channel` exchanges the bindings with other hosts.
"""

import asyncio
import contextlib
import logging
from ipaddress import ip_address, ip_interface

from fastdp import guard
from host.announcement import announce_for
from host.bridge_addresses import BridgeAddresses, Interface
from host.errors import HostError
from host.rtnetlink import Rtnetlink
from mesh.names import PeerName, format_peer_name
from mesh.tcp import MeshService
from overlay.bindings import Binding, BindingTable
from overlay.bindings_channel import CHANNEL, BindingChannel
from weave_py.router.takeover import CONNECTIONS_FIRST_S

# A container's start brings dozens of notifications, and its runtime waits meanwhile.
_SETTLE_S = 0.1
_RETRY_S = 5.0


class Bindings:
    """The bindings of a router."""

    def __init__(self, bridge: str, mesh: MeshService, log: logging.Logger) -> None:
        self._bridge = bridge
        self._mesh = mesh
        self._log = log
        self._loop = asyncio.get_running_loop()
        self.table = BindingTable(mesh.router.ourself, self._uid_of, self._changed)
        self._channel = BindingChannel(self.table, self._loop.call_later, lambda: len(mesh.topology))
        self._unannounced: set[bytes] = set()
        # Our addresses that another host claims, too.
        self._shared: set[bytes] = set()
        self._due = asyncio.Event()
        self._problems: dict[str, str] = {}

    def start(self) -> None:
        """Join the gossip."""
        self._channel.speak(self._mesh.router.open_channel(CHANNEL, self._channel, digest=True))

    async def follow(self) -> None:
        """Follow this host's addresses and write the mesh's, until cancelled."""
        await asyncio.sleep(CONNECTIONS_FIRST_S)
        await asyncio.gather(self._tell(), self._answer())

    def document(self) -> dict[str, object]:
        """The report's object `Bindings`."""
        contested = {str(ip_address(address)): hosts for address, hosts in self.table.contested().items()}
        return {
            "Own": len(self.table.own()),
            "Known": len(self.table),
            "Contested": {address: sorted(map(format_peer_name, hosts)) for address, hosts in contested.items()},
            "Problems": sorted(self._problems.values()),
        }

    def _uid_of(self, name: PeerName) -> int | None:
        entry = self._mesh.topology.get(name)
        return None if entry is None else entry.uid

    def _complain(self, effect: str, error: Exception) -> None:
        if effect not in self._problems:
            self._log.warning("%s: %s", effect, error)
        self._problems[effect] = f"{effect}: {error}"

    # --- this host's addresses ---

    async def _tell(self) -> None:
        effect = "other hosts must ask for this host's addresses by ARP and neighbour discovery"
        try:
            addresses = BridgeAddresses(self._bridge)
        except HostError as error:
            self._complain(effect, error)
            return
        interfaces: dict[int, Interface] = {}
        # What is there at the start has not moved.
        first = True
        with contextlib.closing(addresses):
            while True:
                try:
                    changes = await asyncio.to_thread(_look, addresses)
                except OSError as error:
                    self._complain(effect, error)
                    self._channel.tell({})
                    interfaces, first, addresses.index = {}, True, None
                    await asyncio.sleep(_RETRY_S)
                    continue
                self._problems.pop(effect, None)
                for index, interface in changes.items():
                    former = interfaces.pop(index, None)
                    if interface is not None:
                        interfaces[index] = interface
                        if not first and index != addresses.index:
                            self._announce_soon(_new_addresses(former, interface))
                first = False
                self._channel.tell({address: mac for mac, held in interfaces.values() for address in held})
                await self._readable(addresses.fileno())
                await asyncio.sleep(_SETTLE_S)

    async def _readable(self, descriptor: int) -> None:
        readable = asyncio.Event()
        self._loop.add_reader(descriptor, readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(descriptor)

    def _announce_soon(self, addresses: set[bytes]) -> None:
        self._unannounced |= addresses
        self._due.set()

    # --- the mesh's addresses ---

    def _changed(self, address: bytes, binding: Binding | None) -> None:
        self._due.set()
        if binding is None and address in self.table.own():
            self._shared.add(address)
        elif address in self._shared:
            # Containers may have learned the other host's meanwhile.
            self._shared.remove(address)
            self._unannounced.add(address)

    async def _answer(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            await self._announce()

    async def _announce(self) -> None:
        addresses, self._unannounced, own = self._unannounced, set(), self.table.own()
        if moved := [(own[address], ip_interface(address)) for address in addresses if address in own]:
            try:
                await asyncio.to_thread(announce_for, self._bridge, moved)
            except OSError as error:
                self._log.warning("unable to announce new addresses on %s: %s", self._bridge, error)


def _look(addresses: BridgeAddresses) -> dict[int, Interface | None]:
    """The changes on the bridge. Raises OSError."""
    changes = addresses.changes()
    with Rtnetlink() as host:
        bridge = host.link_at(addresses.index) if addresses.index else None
        for port, found in changes.items():
            if found is None or bridge is None or port == bridge.index:
                continue
            changes[port] = None
            # The port may be gone already; a notification then follows.
            with contextlib.suppress(OSError):
                if found.mac.hex(":") != bridge.mac and (permitted := _permitted(port, found)) is not None:
                    changes[port] = permitted
    return changes


def _permitted(port: int, interface: Interface) -> Interface | None:
    """What the port's guard, if it has one, lets a container say by itself. Raises OSError."""
    held = guard.find(port)
    if held is None:
        return interface
    with contextlib.closing(held):
        allowed = held.read()
    if allowed.any_source:
        return interface
    own = {address.packed for address in allowed.addresses}
    kept = tuple(address for address in interface.addresses if address in own)
    return Interface(interface.mac, kept) if interface.mac == allowed.mac else None


def _new_addresses(former: Interface | None, now: Interface) -> set[bytes]:
    return set(now.addresses).difference(former.addresses if former is not None and former.mac == now.mac else ())
