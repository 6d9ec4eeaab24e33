"""This host's addresses in the overlay, with their packet rules, while the router runs.

An address and whether it is masqueraded are stored before it is set, so restarts and reboots restore it. An address
that was on the bridge already was exposed by Weave Net 2.8, with NAT, or left by an earlier cluster; the latter is
assumed if the ring gives it to another peer. The address on which names are served is on the bridge, but containers can
only ask for names there until it is exposed. Removed packet rules are restored.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from ipaddress import AddressValueError, IPv4Interface, IPv4Network, IPv6Interface, NetmaskValueError
from typing import Any

from linux.errors import HostError
from linux.netlink import conntrack
from mesh.base.scheduler import until_beat
from mesh.base.text import legible
from weave_py.config.settings import Settings
from weave_py.daemon.components import exposure6
from weave_py.daemon.errors import ExposeError as ExposeError
from weave_py.host.bridge import expose as host_expose
from weave_py.host.bridge.device import pin_mac
from weave_py.host.changes import HostChanges
from weave_py.host.firewall.rules import DockerBridge, Plan, Rules, is_unexposed
from weave_py.host.firewall.underlay_bridges import Underlay, find_underlay
from weave_py.http import listeners
from weave_py.ipam.inet6 import Families
from weave_py.store.store import Store, StoreError

_CHECK_INTERVAL_S = 10.0
# The shortest time between two checks, for programs that add many addresses.
_CHECK_PAUSE_S = 0.5
_NAMES = "address of names"
_RTMGRP_IPV4_IFADDR = 0x10


def plan_of(settings: Settings) -> Plan:
    """The packet rules that follow from the flags alone."""
    return Plan(
        settings.bridge,
        control_port=listeners.port_to_close(settings.http_address),
        mesh_port=settings.port,
        expect_npc=settings.expect_npc,
        no_masq_local=settings.no_masq_local,
        vxlan_port=settings.port + 1 if settings.fastdp else None,
    )


class Exposure:
    """The exposed addresses. Requests are handled one after another.

    With `settings`, the rules follow Docker's bridge and the underlay's. `list_peers` returns the IP addresses of the
    direct peers.
    """

    def __init__(
        self,
        plan: Plan,
        store: Store,
        log: logging.Logger,
        settings: Settings | None = None,
        list_peers: Callable[[], Collection[str]] = frozenset,
    ) -> None:
        self._rules = Rules(plan)
        self._settings = settings
        self._list_peers = list_peers
        self._peers: Collection[str] = frozenset()
        # Set when the result of `docker_address` changes; the task that waits for it clears it.
        self.docker_changed = asyncio.Event()
        self._store = store
        self._log = log
        # Held while addresses of the bridge change.
        self.turn = asyncio.Lock()
        self._obstacles: list[str] = []
        # Why the packet rules could not be restored; empty if they are in place.
        self.failure = ""
        # Addresses that were on the bridge before the router started and were not exposed through it.
        self.found: tuple[IPv4Interface, ...] = ()
        # Replaced if this router allocates addresses, since the prefix may depend on the ring.
        self.families: Callable[[], Families] = Families

    # --- start and regular checks ---

    async def start(self) -> None:
        """Restore the stored addresses and write the rules. Errors are logged; rules are tried again later."""
        self._peers = self._list_peers()
        try:
            await asyncio.to_thread(self._restore)
        except (HostError, StoreError, OSError) as error:
            self._log.error("%s", error)

    async def watch(self, interval: float = _CHECK_INTERVAL_S) -> None:
        """Check the rules every `interval` seconds if the host or the peers changed, until cancelled.

        A change of Docker's address is followed at once, since the engine then starts its containers.
        """
        with contextlib.closing(HostChanges()) as changes, _watch_addresses() as address_changed:
            wake = address_changed if self._settings and self._settings.docker_bridge else asyncio.Event()
            if self._find_docker() != self._rules.plan.docker:
                wake.set()
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(until_beat(interval, time.time())):
                        await wake.wait()
                wake.clear()
                previous_peers, self._peers = self._peers, self._list_peers()
                if changes.any() or self.failure or self._tracking_began() or self._peers != previous_peers:
                    previous_address = self.docker_address()
                    self.failure = await self._look(self.failure)
                    if self.docker_address() != previous_address:
                        self.docker_changed.set()
                    await asyncio.sleep(min(interval, _CHECK_PAUSE_S))

    async def _look(self, said: str) -> str:
        """Check the rules once. Returns the error, if there is one; `said`: the one before."""
        try:
            missing, obstacles = await asyncio.to_thread(self._check)
        except (HostError, OSError) as error:
            if str(error) != said:
                self._log.error("%s", error)
            return str(error)
        if missing:
            self._log.info("Reloading after iptables flush: %s", ", ".join(missing))
        for line in obstacles:
            if line not in self._obstacles:
                self._log.warning("%s", line)
        self._obstacles = obstacles
        return ""

    def _check(self) -> tuple[tuple[str, ...], list[str]]:
        """Restore missing rules, and find other programs' obstacles."""
        self._follow_host()
        return self._rules.check(), self._rules.obstacles()

    def _tracking_began(self) -> bool:
        """Whether the kernel tracks connections now, and the plan does not know it."""
        plan = self._rules.plan
        return plan.vxlan_port is not None and not plan.tracking and conntrack.active()

    def _follow_host(self) -> None:
        """Change the rules if the underlay or Docker's bridge did, or when connections begin to be tracked."""
        underlay = self._find_underlay()
        if underlay != self._rules.plan.underlay:
            self._rules.change(underlay=underlay)
        docker = self._find_docker()
        if docker != self._rules.plan.docker:
            if docker is not None:
                # Containers remember this MAC address, which otherwise changes with the bridge's ports.
                pin_mac(docker.name)
            self._rules.change(docker=docker)
        if not self._rules.plan.tracking and conntrack.active():
            self._rules.change(tracking=True)

    def _find_docker(self) -> DockerBridge | None:
        """Docker's bridge, once it has an address. Docker may start after this router."""
        name = "" if self._settings is None else self._settings.docker_bridge
        addresses = host_expose.on_bridge(name) if name else ()
        return DockerBridge(name, str(addresses[0].ip)) if addresses else None

    def _find_underlay(self) -> Underlay:
        settings = self._settings
        if settings is None:
            return Underlay()
        found = find_underlay(settings.bridge, settings.peer_bridges, settings.host, self._peers)
        before = self._rules.plan.underlay
        for bridge in found.bridges:
            if all(bridge.name != known.name for known in before.bridges):
                self._log.info("The mesh's ports are open to bridge %s (%s)", bridge.name, bridge.reason)
        for peer in found.peers:
            if peer not in before.peers:
                self._log.info("The mesh's ports are open to peer %s on bridge %s", peer.address, peer.bridge)
        return found

    def _restore(self) -> None:
        bridge = self._rules.plan.bridge
        stored = {IPv4Interface(row.cidr): row.masquerade for row in self._store.exposed()}
        present = host_expose.on_bridge(bridge)
        names = self._names() or self._recover_names_address([each for each in present if each not in stored])
        found = {address: True for address in present if address != names}
        self.found = tuple(address for address in found if address not in stored)
        exposed = {**found, **stored}
        six = exposure6.kept(bridge, exposed)
        plan = self._rules.plan._replace(exposed=exposed, exposed6=six, dns_only=names, tracking=conntrack.active())
        # The first rules have the exceptions already, so that a restart does not interrupt the underlay.
        self._rules = Rules(plan._replace(underlay=self._find_underlay()))
        try:
            self._rules.apply()
            self._follow_host()
        finally:
            for address in [*stored, *([] if names is None else [names])]:
                host_expose.add_address(bridge, address)

    def _recover_names_address(self, unknown: Sequence[IPv4Interface]) -> IPv4Interface | None:
        """After a loss of the state, the rules of the previous run show which address only served names."""
        address = next((each for each in unknown if is_unexposed(each.network)), None)
        if address is not None:
            self._store.set_flag(_NAMES, str(address))
        return address

    # --- requests ---

    async def expose(self, cidr: str, *, masquerade: bool) -> None:
        """Give this host an address in the overlay. Raises ExposeError."""
        address = _parse(cidr)
        await self._do("expose", lambda: self._expose(address, masquerade))
        await self.follow_families()

    async def hide(self, cidr: str) -> str:
        """Remove an address. Returns why it stays on the bridge, or an empty text.

        Raises ExposeError: 404 if it only serves names.
        """
        address = _parse(cidr)
        if address == self._rules.plan.dns_only and address not in (self._rules.plan.exposed or {}):
            raise ExposeError(f"{address} is not exposed: names are served there", 404)
        await self._do("hide", lambda: self._hide(address))
        await self.follow_families()
        return f"{address} stays on the bridge: names are served there" if address == self._names() else ""

    async def leave(self, address: IPv4Interface) -> None:
        """Remove an address that existed before, since the ring gives it to another peer. Raises ExposeError."""
        await self._do("take away", lambda: self._hide(address))
        await self.follow_families()
        self.found = tuple(other for other in self.found if other != address)

    async def serve_names(self, cidr: str) -> None:
        """Add the address on which names are served to the bridge. Raises ExposeError."""
        address = _parse(cidr)
        await self._do("serve names on", lambda: self._serve_names(address))
        await self.follow_families()

    async def withdraw_names(self) -> None:
        """Remove the address on which names were served from the bridge. Raises ExposeError."""
        await self._do("withdraw the address of names", self._withdraw_names)

    async def local(self, networks: Sequence[IPv4Network]) -> None:
        """Set the networks on this host, for `--no-masq-local`. Raises ExposeError."""
        await self._do("write the rules for", lambda: self._rules.change(local=tuple(networks)))
        await self.follow_families()

    async def follow_families(self) -> None:
        """Add the IPv6 addresses that belong to exposed ones, as soon as they are known. Raises ExposeError."""
        families = self.families()
        if exposure6.differs(self._rules.plan, families):
            await self._do("expose under IPv6", lambda: exposure6.follow(self._rules, families, self._log))

    def addresses(self) -> tuple[IPv4Interface | IPv6Interface, ...]:
        """The addresses that the bridge has or should have."""
        plan = self._rules.plan
        names = [] if plan.dns_only is None else [plan.dns_only]
        return tuple(dict.fromkeys([*(plan.exposed or {}), *names, *(plan.exposed6 or {})]))

    def exposed(self) -> tuple[IPv4Interface, ...]:
        """The exposed IPv4 addresses."""
        return tuple(self._rules.plan.exposed or {})

    def has_names_address(self) -> bool:
        """Whether the bridge has an address for the name server, from this run or an earlier one."""
        return self._rules.plan.dns_only is not None

    def docker_address(self) -> str:
        """The address of Docker's bridge, if there is one."""
        docker = self._rules.plan.docker
        return "" if docker is None else docker.address

    def report(self) -> dict[str, Any]:
        """The exposed addresses, obstacles on this host, and dropped packets from containers to the mesh's ports."""
        exposed = (self._rules.plan.exposed or {}).items()
        names, underlay = self._rules.plan.dns_only, self._rules.plan.underlay
        return {
            "Addresses": [{"Address": str(address), "Masquerade": nat} for address, nat in exposed],
            "Found": list(map(str, self.found)),
            "IPv6": list(map(str, self._rules.plan.exposed6 or {})),
            "NamesAddress": "" if names is None else str(names),
            "Obstacles": self._obstacles,
            "OpenBridges": [
                {"Name": legible(name), "Reason": reason.value, "HasContainers": containers}
                for name, reason, containers in underlay.bridges
            ],
            "BridgedPeers": [{"Bridge": legible(name), "Address": address} for name, address in underlay.peers],
            "Drops": {"to-mesh-ports": self._rules.dropped()},
        }

    async def _do(self, what: str, work: Callable[[], None]) -> None:
        async with self.turn:
            try:
                await asyncio.to_thread(work)
            except (HostError, StoreError) as error:
                raise ExposeError(f"unable to {what}: {error}") from error

    # --- in a thread ---

    def _expose(self, address: IPv4Interface, masquerade: bool) -> None:
        self._store.set_exposed(str(address), masquerade)
        host_expose.expose(self._rules, address, masquerade)

    def _hide(self, address: IPv4Interface) -> None:
        self._store.remove_exposed(str(address))
        if address == self._names():
            exposed = {**(self._rules.plan.exposed or {})}
            exposed.pop(address, None)
            self._rules.change(exposed=exposed)
        else:
            host_expose.hide(self._rules, address)

    def _serve_names(self, address: IPv4Interface) -> None:
        before = self._names()
        self._store.set_flag(_NAMES, str(address))
        self._rules.change(dns_only=address)
        host_expose.add_address(self._rules.plan.bridge, address)
        if before not in (None, address, *(self._rules.plan.exposed or {})):
            assert before is not None, "looked at above"
            host_expose.remove_address(self._rules.plan.bridge, before)

    def _withdraw_names(self) -> None:
        before = self._names()
        self._store.remove_flag(_NAMES)
        self._rules.change(dns_only=None)
        if before is not None and before not in (self._rules.plan.exposed or {}):
            host_expose.remove_address(self._rules.plan.bridge, before)

    def _names(self) -> IPv4Interface | None:
        stored = self._store.flag(_NAMES)
        return None if stored is None else IPv4Interface(stored)


@contextlib.contextmanager
def _watch_addresses() -> Iterator[asyncio.Event]:
    """Yield an event that is set whenever an IPv4 address of this host is added or removed."""
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE) as sock:

        def receive_notification() -> None:
            # An overflow of the socket also means that something changed.
            with contextlib.suppress(OSError):
                sock.recv(1)
            changed.set()

        sock.bind((0, _RTMGRP_IPV4_IFADDR))
        loop.add_reader(sock.fileno(), receive_notification)
        try:
            yield changed
        finally:
            loop.remove_reader(sock.fileno())


def _parse(cidr: str) -> IPv4Interface:
    try:
        if "/" not in cidr:
            raise ValueError
        return IPv4Interface(cidr)
    except (AddressValueError, NetmaskValueError, ValueError):
        raise ExposeError(f"unable to parse ip addr: invalid CIDR address: {cidr}", 400) from None
