"""Builds the data paths, and presents them to the rest of the daemon as one object.

Frames enter from the bridge's TAP port or from a link. Most are forwarded by a data path's own table. The rest reach
the `FrameRouter`, which sends them over the data path that `DataPathSelection` has chosen for the next hop.

Their report includes the sections that show how peers are reached: `Paths`, `NAT` and `Failover`.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from fastdp.datapath import EbpfDataPath
from fastdp.forwarder import VxlanDataPath
from fastdp.inherited import stop_flooding
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import Pacer, until_aligned_tick
from mesh.nat.interfaces import DatagramPort
from mesh.overlay.bindings import BindingTable
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.guests import Guests
from mesh.overlay.interfaces import DataPath, KernelForwardingTable, LinkTraffic, MtuNegotiation
from mesh.overlay.peer_paths import PeerPath, list_peer_paths
from mesh.overlay.table import DrainHold, TableChain, TableWriter
from mesh.router import Router
from mesh.tcp import MeshService
from sleeve.datapath import SleeveDataPath
from sleeve.path import SleevePort
from sleeve.select_path import open_packet_path
from weave_py.router.bridge.neighbour_tables import enlarge_neighbour_tables
from weave_py.router.bridge.repair import BridgeSpec
from weave_py.router.bridge.tap import TAP_NAME, SleevePortFdb
from weave_py.router.bridge.vxlan.external import PREFIX
from weave_py.router.links.datapaths.builders import BUILDERS, BuildContext, Builder
from weave_py.router.links.datapaths.inherited import remove_devices, retire_datapath
from weave_py.router.links.datapaths.restorers import TapGuard, restore_sleeve_tap
from weave_py.router.links.datapaths.setup import HostDatapath
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.runtime.reconciler import Reconciler

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import ForwardingReport, PathReport

# How often old MAC addresses are aged out.
_MAC_EXPIRY_S = 60.0


def build_sections(router: Router) -> ForwardingReport:
    nat = router.nat.status()
    return {
        "Paths": [_describe_path(router, path) for path in list_peer_paths(router)] or None,
        "NAT": {
            "Traversal": nat.enabled,
            "BehindNAT": nat.behind_nat,
            "LocalAddresses": list(nat.local_addresses),
            "PublicAddresses": list(nat.public_hosts),
            "ReflexiveAddresses": list(nat.reflexive_addresses),
            "Mapping": nat.mapping.value,
            "PreservesPort": nat.preserves_port,
            "AcceptsConnections": nat.accepts_connections,
        },
        "Server": router.config.is_server,
        "Failover": dict(sorted(router.failover.counts.items())),
    }


def _describe_path(router: Router, path: PeerPath) -> PathReport:
    def format_label(name: PeerName | None) -> str:
        return "" if name is None else router.nickname(name) or format_peer_name(name)

    status = router.failover.read_status(path.peer)
    return {
        "Peer": format_peer_name(path.peer),
        "NickName": router.nickname(path.peer),
        "Kind": path.kind.value,
        "Via": format_label(path.via),
        "InsteadOf": format_label(path.instead_of),
        "Reason": path.reason,
        "Address": path.address,
        "Targets": list(path.targets),
        "Connected": path.peer in router.connections,
        "AcrossNAT": path.across_nat,
        "RoundTripSeconds": None if status is None else status.round_trip,
        "Loss": None if status is None else status.loss,
    }


class UdpBindError(OSError):
    """The router's UDP port cannot be bound."""


class DataPaths:
    """All data paths of a router, attached to the mesh and to the bridge. `build_datapaths` creates it."""

    def __init__(
        self,
        paths: Sequence[DataPath],
        context: BuildContext,
        service: MeshService,
        tap: SleevePort,
        bridge_shape: BridgeSpec,
    ) -> None:
        self._paths = paths
        self._context = context
        self._service = service
        self._tap = tap
        self._demand_poll: asyncio.TimerHandle | None = None
        # The configuration of the bridge that these data paths need. Those who repair it share this object.
        self.bridge_shape = bridge_shape
        # The functions that repair the data paths' kernel objects, for `BridgeWatch`.
        self.restorers = context.restorers
        # Called when sleeve has learned a neighbour's address.
        self.on_sleeve_moved: Callable[[PeerName], None] = lambda name: None
        self._vxlan = [path for path in paths if isinstance(path, VxlanDataPath)]
        self.has_fastdp = bool(self._vxlan)
        self.has_per_peer_devices = context.host.devices is not None
        self._sleeve = next(path for path in paths if isinstance(path, SleeveDataPath))
        self._sleeve.on_address_learned = lambda name: self.on_sleeve_moved(name)
        self.find_sleeve_address = self._sleeve.find_link_address
        # Programs that serve only the flow cache are not offered to peers, so they admit and send no VXLAN.
        self._offered = [path for path in paths if not (context.host.fastdp_problem and path in self._vxlan)]
        self._selection = DataPathSelection(
            self._offered,
            log=context.log,
            peer_gone=lambda name: self.frames.macs.forget_peer(name),
            unavailable_reason=f"no fastdp: {problem}" if (problem := context.host.fastdp_problem) else "",
        )
        self.frames: FrameRouter = self._build_frame_router()
        self.frames.on_demand = service.router.demands.on_relayed
        service.router.listing.on_direct_changed = self.frames.rewrite_tables
        for path in paths:
            path.attach(self.frames)
            if isinstance(path, DatagramPort):
                service.router.nat.attach_port(path)
        service.attach_overlay(self._selection)
        self.frames.rewrite_tables()
        tap.start(self.frames.on_captured, context.packets.flush)

    def _build_frame_router(self) -> FrameRouter:
        context, topology = self._context, self._context.topology
        packet_debug = context.settings.packet_debug
        tables = [path.table for path in self._paths if path.table is not None]
        kernel_tables = [table for table in tables if isinstance(table, KernelForwardingTable)]
        # To be logged, a frame must pass the frame router. Only the frames that the kernel carries are exempt.
        chain = TableChain(kernel_tables if packet_debug else tables, topology.ourself, context.loop.call_later)
        writer = None
        if chain.tables:
            pacer = Pacer(context.loop, time.thread_time, peers=lambda: len(self._service.topology))
            writer = TableWriter(
                topology,
                self._selection.find_connection,
                chain,
                pacer,
                clock=time.monotonic,
                all_trees=bool(kernel_tables),
                new_parents=DrainHold(context.loop.call_later),
                awaited=self._service.router.awaited,
            )
            self._selection.on_changed = chain.handovers.on_released = writer.request_write
            self._service.router.density.observers.append(partial(self._follow_density, writer, chain))
        return FrameRouter(
            topology,
            self._tap,
            self._selection.find_connection,
            clock=context.loop.time,
            log=context.log,
            packet_debug=packet_debug,
            writer=writer,
            kernel_floods=chain.may_have_flooded,
            evict_from_fdb=SleevePortFdb(context.log).delete_entry if kernel_tables else lambda mac: False,
            marks_floods=self._selection.marks_floods,
            new_macs=DrainHold(context.loop.call_later),
            mtu=context.host.mtu,
            awaited=self._service.router.awaited,
        )

    def _follow_density(self, writer: TableWriter, chain: TableChain) -> None:
        """While the mesh is sparse, pass on the tables' reports of relayed frames."""
        router, loop = self._service.router, self._context.loop

        def poll() -> None:
            self._demand_poll = loop.call_later(until_aligned_tick(self._service.timing.demand_poll, time.time()), poll)
            for name in chain.take_relayed():
                router.demands.on_relayed(name)

        writer.call_soon = loop.call_soon if router.density.is_sparse else None
        if router.density.is_sparse:
            poll()
        elif self._demand_poll is not None:
            self._demand_poll.cancel()

    def negotiate_mtu(self, negotiation: MtuNegotiation) -> None:
        self._selection.mtu_negotiation = negotiation
        for path in self._vxlan:
            path.on_unannounced_mtu = negotiation.on_unannounced_mtu

    def set_mtu(self, mtu: int) -> None:
        """Change the MTU of later links, and the one to which the bridge is repaired."""
        self.bridge_shape.mtu = self.frames.mtu = mtu
        if (devices := self._context.host.devices) is not None:
            devices.mtu = mtu
        self._sleeve.set_mtu(mtu)
        for path in self._vxlan:
            path.set_mtu(mtu)

    def list_vxlan_hosts(self) -> set[str]:
        return {host for path in self._vxlan for host in path.list_hosts()}

    def list_vxlan_ports(self) -> set[int]:
        """Return the UDP ports at which the kernel accepts VXLAN, or is about to."""
        return {port for path in self._vxlan for port in (*path.list_ports(), *path.link_ports)}

    def set_passwords(self, passwords: Sequence[bytes], holders: Collection[PeerName], *, encrypts: bool) -> None:
        """Accept these passwords from now on."""
        for path in self._paths:
            path.set_passwords(passwords, holders, encrypts=encrypts)

    def drop_peer(self, name: PeerName) -> None:
        """Stop forwarding to a peer that was removed from the mesh (`weave rmpeer`)."""
        for path in self._paths:
            path.drop_peer(name)
        self._service.router.states.on_removed(name)

    def expel_peer(self, name: PeerName) -> None:
        """Refuse at once all traffic on the ended links of a peer that is no longer trusted (`weave revoke`)."""
        for path in self._vxlan:
            path.expel_peer(name)

    def set_guests(self, guests: Guests, *, is_guest: bool) -> None:
        """Confine the links of these other peers. `is_guest` says whether this host is one too."""
        self.frames.guests = guests
        self._selection.set_guests(guests, is_guest=is_guest)

    def restore_rules(self) -> None:
        """Restore the data paths' own packet rules, after a change of the host's ruleset."""
        for path in self._paths:
            if isinstance(path, EbpfDataPath):
                path.restore_rules()

    def stop_capture(self) -> None:
        """Leave the bridge's further frames in the TAP port, for the next router."""
        self._tap.stop_capture()

    def close(self) -> None:
        """Close all sockets and the TAP port. The kernel continues to forward."""
        if self._demand_poll is not None:
            self._demand_poll.cancel()
        for path in reversed(self._paths):
            path.close()
        self._tap.close()

    # --- background tasks ---

    async def maintain_tables(self) -> None:
        """Enlarge the kernel's neighbour tables, then age out MAC addresses until cancelled."""
        enlarge_neighbour_tables(self._context.log)

        async def maintain() -> None:
            while self.frames.macs.expire(self._context.loop.time()):
                await asyncio.sleep(0)

        await Reconciler("mac-expiry", maintain, self._context.log, interval=_MAC_EXPIRY_S).run()

    async def retire_inherited(self) -> None:
        """Remove the previous router's kernel data path once sleeve has taken over. Returns at once without one."""
        context = self._context
        if context.host.inherited is not None:
            remove = partial(remove_devices, context.settings.bridge)
            await retire_datapath(context.host.inherited.hosts, self._list_next_hop_addresses, remove, context.log)

    def _list_next_hop_addresses(self) -> set[str]:
        router = self._service.router
        return {
            connection.remote[0]
            for connection in router.connections.values()
            if connection.established and router.routes.unicast.get(connection.name) == connection.name
        }

    # --- statistics ---

    def read_traffic(self) -> dict[PeerName, LinkTraffic]:
        """Return the traffic of each neighbour, summed over all data paths."""
        totals: dict[PeerName, LinkTraffic] = {}
        for path in self._paths:
            for link in path.links():
                peer, traffic = link.peer, link.read_traffic()
                totals[peer] = totals[peer].plus(traffic) if peer in totals else traffic
        return totals

    def find_cipher(self, peer: PeerName) -> str:
        """Return the cipher of the data path that carries a neighbour's frames, or "" if there is none."""
        connection = self._selection.find_connection(peer)
        return "" if connection is None or connection.forwarder is None else connection.forwarder.cipher

    @property
    def revision(self) -> object:
        """A value that compares unequal to its predecessor when the `attrs` of a connection may have changed."""
        return [path.revision for path in self._paths]

    async def prepare_report(self) -> None:
        for path in self._offered:
            if isinstance(path, EbpfDataPath):
                await path.prepare_report()

    def report(self, *, lists: bool = True) -> dict[str, object]:
        """Return the data paths' sections of the report's `Router`; with `lists`, also the kernel's tables."""
        sections: dict[str, object] = {"Fastdp": None, "FastdpProblem": self._context.host.fastdp_problem}
        sections["ESPProblem"] = self._context.host.encryption.problem
        for path in self._offered:
            sections.update(path.report(lists=lists) if isinstance(path, EbpfDataPath) else path.report())
        sections.update(build_sections(self._service.router))
        return sections


def build_datapaths(
    settings: Settings,
    host: HostDatapath,
    service: MeshService,
    log: logging.Logger,
    builders: Sequence[Builder] = BUILDERS,
    *,
    bindings: BindingTable | None = None,
    tap_guards: Sequence[TapGuard] = (),
) -> DataPaths:
    """Build every data path that this host can run, and start forwarding. Call it before the mesh starts.

    Raises UdpBindError, or SettingsError if WEAVE_SLEEVE asks for an implementation that is not available.
    """
    loop = asyncio.get_running_loop()
    if host.inherited is not None:
        with contextlib.suppress(OSError):
            stop_flooding(f"{PREFIX}{settings.port + 1}")
    try:
        packets = open_packet_path(loop, service.router.ourself, settings.host, settings.port, log)
    except OSError as error:
        raise UdpBindError(*error.args) from error
    except ValueError as error:
        raise SettingsError(str(error)) from error
    context = BuildContext(loop, settings, host, service.router, packets, [], bindings, tap_guards, log, service)
    tap, tap_index = packets.open_port(host.tap), socket.if_nametoindex(TAP_NAME)
    shape = _describe_bridge(context)
    context.restorers.append(partial(restore_sleeve_tap, loop, shape, tap, host, tap_index, context.tap_guards))
    paths = [path for build in builders if (path := build(context)) is not None]
    return DataPaths(paths, context, service, tap, shape)


def _describe_bridge(context: BuildContext) -> BridgeSpec:
    settings, host = context.settings, context.host
    flood_port = settings.port + 1 if host.kernel is not None else None
    return BridgeSpec(settings.bridge, format_peer_name(context.topology.ourself), host.mtu, flood_port)
