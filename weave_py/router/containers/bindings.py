"""Advertises the IP-to-MAC bindings of this host's containers, and sends gratuitous ARPs for addresses that move.

1. `weave_py.router.bridge.address_monitor` reports what changed on the bridge. For a pod, only addresses that its
   anti-spoofing filter allows are advertised (`filter_updates`). Other containers' filters follow their addresses
   (`container_filters`).
2. An address is advertised (`mesh.gossip.replication`) only if its container answers an ARP or ND probe for it. A real
   server behind a direct-routing load balancer has the shared address, but does not answer.
3. A new address is announced by gratuitous ARP or unsolicited neighbour advertisement, since containers would go on
   using its cached MAC address. That happens only if nobody else in the whole network answers for it, so an
   announcement never takes traffic from another owner.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from ipaddress import ip_address, ip_interface
from typing import Any, NamedTuple

from linux.errors import HostError
from linux.netlink.links import interface_name
from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.names import PeerName, format_peer_name, peer_label
from mesh.gossip.replication import Replica
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import CHANNEL, BindingCodec
from mesh.router import Router
from weave_py.router.bridge.address_monitor import AddressMonitor, InterfaceAddresses
from weave_py.router.bridge.ports.address_probe import find_owners
from weave_py.router.bridge.ports.gratuitous_arp import announce_bindings
from weave_py.router.containers.container_filters import ContainerFilters
from weave_py.router.containers.filter_updates import FilterUpdates
from weave_py.router.containers.mac_owners import MacOwners
from weave_py.router.containers.problems import BINDINGS_NOT_ADVERTISED
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report, SubjectDigest, Tasks
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

_LOCAL_PROBE_TIMEOUT_S = 0.05  # for answers from this host's containers
_NETWORK_PROBE_TIMEOUT_S = 0.3  # for answers from the whole network
_MOVE_WINDOW_S = 60.0  # after this, containers' neighbour entries have expired (`linux.sysctl`)
_ANNOUNCEMENT_INTERVAL_S = 3.0  # between the gratuitous ARPs for an address that moved
_DUPLICATE_AFTER_S = 15.0  # a younger duplicate may be a move
# An address that has moved is announced this many times, in case frames are lost.
_ANNOUNCEMENTS = 3


class _Claim(NamedTuple):
    """An address of a container, or of the bridge itself, with the index of its port or of the bridge."""

    port: int
    address: bytes
    mac: bytes


class Bindings(Component):
    """The bindings of the whole mesh, and duplicate address detection."""

    _replica: Replica[Any]
    _addresses: AddressMonitor
    _filters: FilterUpdates

    def __init__(self, bridge: str, router: Router, log: logging.Logger, proc: str = "/proc") -> None:
        self._bridge = bridge
        self._containers = ContainerFilters(proc, log)
        self._router = router
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._macs = MacOwners()
        # The first scan does not announce the ports that precede this router, since their addresses have not moved.
        self._inherited_ports: set[int] = set()
        with contextlib.suppress(OSError):
            self._inherited_ports = {index for index, _ in socket.if_nameindex()}
        # The MAC addresses that anti-spoofing filters block, and whether a filter waits for one to be withdrawn.
        self._blocked_macs: set[bytes] = set()
        self._awaits_mac = False
        self.table = BindingTable(router.ourself, self._on_binding_changed)
        # The claims whose containers have answered, and the addresses that several of them have.
        self._verified: set[_Claim] = set()
        self._local_duplicates: set[bytes] = set()
        # Since when each address has been a duplicate, and when each was withdrawn (the oldest first).
        self._duplicates: dict[bytes, float] = {}
        self._withdrawn: dict[bytes, float] = {}
        # For each address to be announced: when, and how many times.
        self._announcements: dict[bytes, tuple[float, int]] = {}
        self._announcer = Reconciler("gratuitous-arp", self._announce_addresses, log)
        self._interfaces: dict[int, InterfaceAddresses] = {}
        self._scanner = Reconciler(
            "bindings",
            self._scan_addresses,
            log,
            settle=TIMING.binding_settle,
            retry=TIMING.binding_retry,
            failure=BINDINGS_NOT_ADVERTISED,
        )
        # The port of each of this host's addresses; 0 for those of the bridge itself.
        self.ports: dict[bytes, int] = {}
        # Each is called with an address whose claims or port have changed.
        self.observers: list[Callable[[bytes], None]] = []

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = Replica(CHANNEL, open_channel, BindingCodec(), self.table)

    def list_tasks(self) -> Tasks:
        # The router's start time is fixed here, so that a restart of the task does not let pods change their MAC again.
        advertise = partial(self._advertise_addresses, time.monotonic())
        return {"bindings": advertise, "gratuitous-arp": self._announcer.run}

    def digests(self) -> dict[str, SubjectDigest]:
        return {"bindings": SubjectDigest(*self._replica.summary())}

    def report(self, detail: Detail) -> Report:
        claims = {address: sorted(self.table.claims(address)) for address in self._duplicates}
        error = self._scanner.problem.error
        return {
            "Bindings": {
                "Own": len(self.table.own()),
                "Known": len(self.table),
                "Contested": {
                    str(ip_address(address)): list(map(format_peer_name, hosts))
                    for address, hosts in claims.items()
                    if len(hosts) > 1
                },
                "Duplicates": {
                    str(ip_address(address)): list(map(self._label_host, claims[address]))
                    for address in self.list_duplicates()
                },
                "DuplicateMACs": {mac.hex(":"): hosts for mac, hosts in self._list_duplicate_macs().items()},
                "Truncated": list(map(self._label_host, sorted(self.table.truncated))),
                "Filtered": self._containers.report(),
                "Problems": [BINDINGS_NOT_ADVERTISED.text.format(error=error)] if error else [],
            }
        }

    def list_duplicates(self) -> list[bytes]:
        """Return the addresses that several containers, on any hosts, have had for longer than a move takes."""
        before = self._loop.time() - _DUPLICATE_AFTER_S
        return [address for address, since in self._duplicates.items() if since <= before]

    def find_mac_owner(self, mac: bytes, port: int | None = None) -> str:
        """Return where a MAC address is in use, apart from this port; empty if nowhere. Blocks. Raises OSError."""
        if hosts := self._macs.find_hosts(mac):
            return " and ".join(map(self._label_host, hosts))
        # The bindings of a host end with its router, but its pods keep running. A new pod (no port yet) must wait.
        last_host = self._macs.find_last_host(mac, time.monotonic())
        if port is None and last_host is not None and not self._router.knows(last_host):
            return f"{self._label_host(last_host)}, whose router is away"
        # Virtual machines, macvlan devices and the containers of Weave Net have no bindings.
        with Rtnetlink() as host:
            bridge = host.get_link(self._bridge)
            fdb_port = None if bridge is None else host.find_fdb_port(bridge.index, mac)
        if fdb_port in (None, port) or self._macs.was_withdrawn(mac, time.monotonic()):
            return ""
        return f"bridge {self._bridge}"

    def _list_duplicate_macs(self) -> dict[bytes, list[str]]:
        """Return the hosts of each MAC address that several interfaces have, even if a filter blocks one of them."""
        lasting = self._macs.list_duplicates(time.monotonic() - _DUPLICATE_AFTER_S)
        duplicates = {mac: set(self._macs.find_hosts(mac)) for mac in lasting}
        for mac in self._blocked_macs:
            if hosts := self._macs.find_hosts(mac):
                duplicates[mac] = {*hosts, self.table.ourself}
        return {mac: list(map(self._label_host, sorted(hosts))) for mac, hosts in duplicates.items()}

    def _label_host(self, host: PeerName) -> str:
        return peer_label(host, self._router.nickname(host))

    def _on_binding_changed(self, address: bytes) -> None:
        now, claims = self._loop.time(), self.table.claims(address)
        self._macs.update(address, [(host, self.table.full_state(host)[address]) for host in claims], time.monotonic())
        self._notify_observers(address)
        if self._awaits_mac:
            self._scanner.wake()
        if len(claims) > 1 or address in self._local_duplicates:
            if address not in self._duplicates:
                self._duplicates[address] = now
                self._scanner.wake()
        elif self._duplicates.pop(address, None) is not None:
            # Containers may have learned the other owner meanwhile.
            self._plan_announcement(address, _ANNOUNCEMENTS)
        if not claims:
            self._withdrawn.pop(address, None)
            self._withdrawn[address] = now
            while now - self._withdrawn[oldest := next(iter(self._withdrawn))] > _MOVE_WINDOW_S:
                del self._withdrawn[oldest]

    def _notify_observers(self, address: bytes) -> None:
        for observer in self.observers:
            observer(address)

    # --- advertising ---

    async def _advertise_addresses(self, router_started: float) -> None:
        await asyncio.sleep(TIMING.startup_deferral)
        self._filters, self._interfaces = FilterUpdates(self.find_mac_owner, router_started), {}
        try:
            self._addresses = AddressMonitor(self._bridge)
        except HostError as error:
            self._scanner.problem.set_error(str(error))
            return
        with contextlib.closing(self._addresses):
            await self._scanner.run([self._addresses.fileno()])

    async def _scan_addresses(self) -> None:
        try:
            changes = await asyncio.to_thread(_scan_bridge, self._addresses, self._filters, self._containers)
            if (delay := self._containers.plan_retry(time.monotonic())) is not None:
                self._scanner.wake(max(delay, TIMING.binding_settle))
            interfaces = self._interfaces | changes
            self._blocked_macs = {interface.mac for interface in self._filters.blocked.values()}
            self._awaits_mac = bool(self._filters.waiting)
            self._interfaces = {port: interface for port, interface in interfaces.items() if interface is not None}
            claims = {
                _Claim(port, address, interface.mac)
                for port, interface in self._interfaces.items()
                for address in interface.addresses
            }
            await self._verify_claims(claims, self._addresses.index)
        except OSError:
            self._publish_claims(set(), None)
            self._interfaces, self._addresses.index = {}, None
            raise
        in_doubt = claims != self._verified or not self._duplicates.keys().isdisjoint(self.table.own())
        if in_doubt or self._awaits_mac:
            self._scanner.wake(TIMING.binding_retry)

    async def _verify_claims(self, claims: set[_Claim], bridge: int | None) -> None:
        """Probe new, unanswered and duplicate addresses, and publish those that are answered. Raises OSError."""
        probed = {
            claim
            for claim in claims
            if claim.port != bridge and (claim not in self._verified or claim.address in self._duplicates)
        }
        answered = await asyncio.to_thread(_probe_ports, self._bridge, probed) if probed else set()
        new, previous = answered - self._verified, set(self.table.own())
        self._publish_claims((claims - probed) | answered, bridge)
        for address in {claim.address for claim in new if claim.port not in self._inherited_ports}:
            moved = address in previous or address in self._withdrawn
            self._plan_announcement(address, _ANNOUNCEMENTS if moved else 1)
        self._inherited_ports.clear()

    def _publish_claims(self, verified: set[_Claim], bridge: int | None) -> None:
        owners = Counter(address for address, _ in {(claim.address, claim.mac) for claim in verified})
        duplicates = {address for address, count in owners.items() if count > 1}
        previous, self._local_duplicates = self._local_duplicates, duplicates
        self._verified = verified
        ports = Counter(mac for _, mac in {(claim.port, claim.mac) for claim in verified})
        self._macs.set_local_duplicates((mac for mac, count in ports.items() if count > 1), time.monotonic())
        previous_ports = self.ports
        self.ports = {claim.address: 0 if claim.port == bridge else claim.port for claim in sorted(verified)}
        for address, _ in self.ports.items() - previous_ports.items():
            self._notify_observers(address)
        if changes := self.table.set_own({claim.address: claim.mac for claim in sorted(verified)}):
            self._replica.publish(changes)
        for address in previous ^ self._local_duplicates:
            self._on_binding_changed(address)

    # --- gratuitous ARP ---

    def _plan_announcement(self, address: bytes, times: int) -> None:
        if address in self.table.own():
            self._announcements[address] = self._loop.time(), times
            self._announcer.wake()

    async def _announce_addresses(self) -> None:
        now, own = self._loop.time(), self.table.own()
        due = {address: times for address, (at, times) in self._announcements.items() if at <= now}
        for address, times in due.items():
            del self._announcements[address]
            if times > 1:
                self._announcements[address] = now + _ANNOUNCEMENT_INTERVAL_S, times - 1
        if macs := {address: own[address] for address in due if address in own and address not in self._duplicates}:
            try:
                await asyncio.to_thread(_announce_sole_owners, self._bridge, macs, dict(self.ports))
            except OSError as error:
                self._log.warning("unable to announce new addresses on %s: %s", self._bridge, error)
        if self._announcements:
            self._announcer.wake(min(at for at, _ in self._announcements.values()) - self._loop.time())


def _probe_ports(bridge: str, claims: Collection[_Claim]) -> set[_Claim]:
    """Return the claims whose containers answer a probe that is sent to their ports alone. Raises OSError."""
    # A port may be gone already; a notification then follows.
    probes = [(port, claim.address) for claim in claims if (port := interface_name(claim.port))]
    expected = {(claim.address, claim.mac) for claim in claims}
    answers = find_owners(bridge, probes, _LOCAL_PROBE_TIMEOUT_S, expected)
    return {claim for claim in claims if (claim.address, claim.mac) in answers}


def _announce_sole_owners(bridge: str, macs: dict[bytes, bytes], ports: dict[bytes, int]) -> None:
    """Announce the addresses for which only these MAC addresses answer in the whole network. Raises OSError.

    `ports` has the port of each address, or 0 for the bridge's own.
    """
    answers = find_owners(bridge, [(bridge, address) for address in macs], _NETWORK_PROBE_TIMEOUT_S)
    owners = Counter(address for address, _ in answers)
    sole = [(address, mac) for address, mac in macs.items() if (address, mac) in answers and owners[address] == 1]
    # A MAC address that has moved to another host has answered from there, and an announcement would pull it back.
    claims = {_Claim(ports[address], address, mac) for address, mac in sole if ports.get(address)}
    moved = {claim.address for claim in claims - _probe_ports(bridge, claims)} if claims else set()
    sole = [(address, mac) for address, mac in sole if address not in moved]
    announce_bindings(bridge, [(mac, ip_interface(address), answers[address, mac]) for address, mac in sole])


def _scan_bridge(
    addresses: AddressMonitor, filters: FilterUpdates, containers: ContainerFilters
) -> dict[int, InterfaceAddresses | None]:
    """Return the changed interfaces by port; None for one that has nothing to advertise. Raises OSError."""
    changes = {**filters.blocked, **addresses.read_changes()}
    with Rtnetlink() as host:
        bridge = host.get_link_by_index(addresses.index) if addresses.index else None
        containers.update(host, changes, time.monotonic())
        for port, interface in changes.items():
            filters.forget_port(port)
            if interface is None or bridge is None or port == bridge.index:
                continue
            changes[port] = None
            # The port may be gone already; a notification then follows.
            with contextlib.suppress(OSError):
                permitted = filters.select_permitted(host, port, interface, time.monotonic())
                changes[port] = None if interface.mac.hex(":") == bridge.mac else permitted
    return changes
