"""Advertises the IP and MAC addresses of this host's containers to the mesh, and announces addresses that move.

1. `weave_py.host.bridge.address_monitor` reports what changed on the bridge. For a pod, only addresses that its
   anti-spoofing filter allows count (`filter_updates`).
2. An address is advertised (`mesh.gossip.replication`) only if its container answers a probe for it. A real server
   behind a direct-routing balancer has the shared address, but does not answer.
3. A new address is announced, since containers that knew its previous place would go on using that; but only if nobody
   else in the whole network answers for it. So an announcement never takes traffic from another owner.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections import Counter
from collections.abc import Collection
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.names import PeerName, format_peer_name, peer_label
from mesh.gossip.replication import Replica
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import CHANNEL, BindingCodec
from mesh.tcp import MeshService
from weave_py.daemon.components.filter_updates import FilterUpdates
from weave_py.daemon.components.mac_owners import MacOwners
from weave_py.daemon.takeover import CONNECTIONS_FIRST_S
from weave_py.host.bridge.address_monitor import BridgeAddresses, Interface
from weave_py.host.containers.address_probe import find_owners
from weave_py.host.containers.gratuitous_arp import announce_for

# A container's start brings dozens of notifications, and its runtime waits meanwhile.
_SETTLE_S = 0.1
# The interval of attempts after an error, and of probes for addresses that got no answer or are duplicates.
_RETRY_S = 5.0
# The wait for answers from this host's containers, and from the whole network.
_LOCAL_WAIT_S, _NETWORK_WAIT_S = 0.05, 0.3
# An address that had another place within the first time is announced three times at the second interval, in case
# frames are lost. After that the containers' neighbour timers have run out (`linux.sysctl`).
_MOVED_S, _REPEAT_S, _ANNOUNCEMENTS = 60.0, 3.0, 3
# A duplicate that is younger may be a move.
_LASTING_S = 15.0


class _Claim(NamedTuple):
    """An address of a container, or of the bridge itself, with the index of its port or of the bridge."""

    port: int
    address: bytes
    mac: bytes


class Bindings:
    """The bindings of a router."""

    def __init__(self, bridge: str, mesh: MeshService, log: logging.Logger) -> None:
        self._bridge = bridge
        self._mesh = mesh
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._macs = MacOwners()
        # The MAC addresses that filters block, and whether that may still end when their owner withdraws them.
        self._blocked_macs: set[bytes] = set()
        self._awaits_mac = False
        self.table = BindingTable(mesh.router.ourself, self._changed)
        self.replica = Replica(CHANNEL, mesh.router.open_channel, BindingCodec(), self.table)
        # The claims whose containers have answered, and the addresses that several of them have.
        self._verified: set[_Claim] = set()
        self._local_duplicates: set[bytes] = set()
        # Since when an address has been a duplicate; when it was withdrawn, the oldest first.
        self._duplicates: dict[bytes, float] = {}
        self._withdrawn: dict[bytes, float] = {}
        # For each address to be announced: when, and how many times.
        self._announcements: dict[bytes, tuple[float, int]] = {}
        self._scan_due, self._announcement_due = asyncio.Event(), asyncio.Event()
        self._problem = ""

    async def follow(self) -> None:
        """Advertise and announce this host's addresses, until cancelled."""
        filters = FilterUpdates(self.find_mac_owner, time.monotonic())
        await asyncio.sleep(CONNECTIONS_FIRST_S)
        await asyncio.gather(self._advertise_addresses(filters), self._announce_addresses())

    def document(self) -> dict[str, object]:
        """The report's object `Bindings`."""
        claims = {address: sorted(self.table.claims(address)) for address in self._duplicates}
        return {
            "Own": len(self.table.own()),
            "Known": len(self.table),
            "Contested": {
                str(ip_address(address)): list(map(format_peer_name, hosts))
                for address, hosts in claims.items()
                if len(hosts) > 1
            },
            "Duplicates": {
                str(ip_address(address)): list(map(self._label_host, claims[address]))
                for address in self.lasting_duplicates()
            },
            "DuplicateMACs": {mac.hex(":"): hosts for mac, hosts in self._list_duplicate_macs().items()},
            "Problems": [self._problem] if self._problem else [],
        }

    def lasting_duplicates(self) -> list[bytes]:
        """The addresses that several containers, of this host or of several, have had for longer than a move takes."""
        return [address for address, since in self._duplicates.items() if self._loop.time() - since >= _LASTING_S]

    def find_mac_owner(self, mac: bytes, port: int | None = None) -> str:
        """Where a MAC address is in use, apart from this port; empty if nowhere. Blocks. Raises OSError."""
        if hosts := self._macs.find_hosts(mac):
            return " and ".join(map(self._label_host, hosts))
        # Virtual machines, macvlan devices and the containers of Weave Net have no bindings.
        with Rtnetlink() as host:
            bridge = host.link(self._bridge)
            behind = None if bridge is None else host.find_port_of(bridge.index, mac)
        if behind in (None, port) or self._macs.was_withdrawn(mac, time.monotonic()):
            return ""
        return f"bridge {self._bridge}"

    def _list_duplicate_macs(self) -> dict[bytes, list[str]]:
        """The MAC addresses that several interfaces have, including those that a filter blocks, with their hosts."""
        lasting = self._macs.list_duplicates(time.monotonic() - _LASTING_S)
        found = {mac: set(self._macs.find_hosts(mac)) for mac in lasting}
        for mac in self._blocked_macs:
            if hosts := self._macs.find_hosts(mac):
                found[mac] = {*hosts, self.table.ourself}
        return {mac: list(map(self._label_host, sorted(hosts))) for mac, hosts in found.items()}

    def _label_host(self, host: PeerName) -> str:
        return peer_label(host, self._mesh.topology.nickname(host))

    def _report_problem(self, error: Exception) -> None:
        problem = f"addresses of this host's containers are neither announced nor checked for duplicates: {error}"
        if not self._problem:
            self._log.warning("%s", problem)
        self._problem = problem

    def _changed(self, address: bytes) -> None:
        now, claims = self._loop.time(), self.table.claims(address)
        self._macs.update(address, [(host, self.table.whole(host)[address]) for host in claims], time.monotonic())
        if self._awaits_mac:
            self._scan_due.set()
        if len(claims) > 1 or address in self._local_duplicates:
            if address not in self._duplicates:
                self._duplicates[address] = now
                self._scan_due.set()
        elif self._duplicates.pop(address, None) is not None:
            # Containers may have learned the other owner meanwhile.
            self._plan_announcement(address, _ANNOUNCEMENTS)
        if not claims:
            self._withdrawn.pop(address, None)
            self._withdrawn[address] = now
            while now - self._withdrawn[oldest := next(iter(self._withdrawn))] > _MOVED_S:
                del self._withdrawn[oldest]

    # --- advertising ---

    async def _advertise_addresses(self, filters: FilterUpdates) -> None:
        try:
            addresses = BridgeAddresses(self._bridge)
        except HostError as error:
            self._report_problem(error)
            return
        interfaces: dict[int, Interface | None] = {}
        # What is there at the start has not moved.
        first = True
        with contextlib.closing(addresses):
            while True:
                self._scan_due.clear()
                try:
                    interfaces |= await asyncio.to_thread(_scan, addresses, filters)
                    self._blocked_macs = {found.mac for found in filters.blocked.values()}
                    self._awaits_mac = bool(filters.waiting)
                    interfaces = {port: found for port, found in interfaces.items() if found is not None}
                    claims = {
                        _Claim(port, address, found.mac)
                        for port, found in interfaces.items()
                        if found is not None
                        for address in found.addresses
                    }
                    await self._verify_claims(claims, addresses.index, announce=not first)
                except OSError as error:
                    self._report_problem(error)
                    self._publish(set())
                    interfaces, first, addresses.index = {}, True, None
                    await asyncio.sleep(_RETRY_S)
                    continue
                self._problem, first = "", False
                in_doubt = claims != self._verified or not self._duplicates.keys().isdisjoint(self.table.own())
                self._loop.add_reader(addresses.fileno(), self._scan_due.set)
                try:
                    await _wait(self._scan_due, _RETRY_S if in_doubt or self._awaits_mac else None)
                finally:
                    self._loop.remove_reader(addresses.fileno())
                await asyncio.sleep(_SETTLE_S)

    async def _verify_claims(self, claims: set[_Claim], bridge: int | None, *, announce: bool) -> None:
        """Probe new, unanswered and duplicate addresses, and publish those that are answered. Raises OSError."""
        probed = {
            claim
            for claim in claims
            if claim.port != bridge and (claim not in self._verified or claim.address in self._duplicates)
        }
        answered = await asyncio.to_thread(_probe_ports, self._bridge, probed) if probed else set()
        new, previous = answered - self._verified, set(self.table.own())
        self._publish((claims - probed) | answered)
        for _, address, _ in new if announce else ():
            moved = address in previous or address in self._withdrawn
            self._plan_announcement(address, _ANNOUNCEMENTS if moved else 1)

    def _publish(self, verified: set[_Claim]) -> None:
        owners = Counter(address for address, _ in {(claim.address, claim.mac) for claim in verified})
        previous, self._local_duplicates = self._local_duplicates, {each for each, count in owners.items() if count > 1}
        self._verified = verified
        ports = Counter(mac for _, mac in {(claim.port, claim.mac) for claim in verified})
        self._macs.set_local_duplicates((mac for mac, count in ports.items() if count > 1), time.monotonic())
        if changes := self.table.set_own({claim.address: claim.mac for claim in sorted(verified)}):
            self.replica.publish(changes)
        for address in previous ^ self._local_duplicates:
            self._changed(address)

    # --- announcing ---

    def _plan_announcement(self, address: bytes, times: int) -> None:
        if address in self.table.own():
            self._announcements[address] = self._loop.time(), times
            self._announcement_due.set()

    async def _announce_addresses(self) -> None:
        while True:
            next_at = min((at for at, _ in self._announcements.values()), default=None)
            await _wait(self._announcement_due, None if next_at is None else next_at - self._loop.time())
            self._announcement_due.clear()
            now, own = self._loop.time(), self.table.own()
            due = {address: times for address, (at, times) in self._announcements.items() if at <= now}
            for address, times in due.items():
                del self._announcements[address]
                if times > 1:
                    self._announcements[address] = now + _REPEAT_S, times - 1
            if macs := {each: own[each] for each in due if each in own and each not in self._duplicates}:
                try:
                    await asyncio.to_thread(_announce_sole_owners, self._bridge, macs)
                except OSError as error:
                    self._log.warning("unable to announce new addresses on %s: %s", self._bridge, error)


async def _wait(event: asyncio.Event, timeout: float | None) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()


def _probe_ports(bridge: str, claims: Collection[_Claim]) -> set[_Claim]:
    """The claims whose containers answer a probe that is sent to their ports alone. Raises OSError."""
    probes = []
    for claim in claims:
        # The port may be gone already; a notification then follows.
        with contextlib.suppress(OSError):
            probes.append((socket.if_indextoname(claim.port), claim.address))
    answers = find_owners(bridge, probes, _LOCAL_WAIT_S, {(claim.address, claim.mac) for claim in claims})
    return {claim for claim in claims if (claim.address, claim.mac) in answers}


def _announce_sole_owners(bridge: str, macs: dict[bytes, bytes]) -> None:
    """Announce the addresses for which only these MAC addresses answer in the whole network. Raises OSError."""
    answers = find_owners(bridge, [(bridge, address) for address in macs], _NETWORK_WAIT_S)
    owners = Counter(address for address, _ in answers)
    sole = [(address, mac) for address, mac in macs.items() if (address, mac) in answers and owners[address] == 1]
    announce_for(bridge, [(mac, ip_interface(address)) for address, mac in sole])


def _scan(addresses: BridgeAddresses, filters: FilterUpdates) -> dict[int, Interface | None]:
    """The changes on the bridge. Raises OSError."""
    changes = {**filters.blocked, **addresses.changes()}
    with Rtnetlink() as host:
        bridge = host.link_at(addresses.index) if addresses.index else None
        for port, found in changes.items():
            filters.forget_port(port)
            if found is None or bridge is None or port == bridge.index:
                continue
            changes[port] = None
            # The port may be gone already; a notification then follows.
            with contextlib.suppress(OSError):
                permitted = filters.select_permitted(host, port, found, time.monotonic())
                changes[port] = None if found.mac.hex(":") == bridge.mac else permitted
    return changes
