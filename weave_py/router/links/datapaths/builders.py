"""The list of data paths, in order of preference.

To add a data path, implement `mesh.overlay.interfaces.DataPath`, write a builder for it, and put the builder in
`BUILDERS`. No module outside this package names the class of a data path.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from fastdp.datapath import EbpfDataPath
from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from mesh.overlay.interfaces import DataPath, ForwardingTopology
from mesh.overlay.tcp_fallback import TcpFallback
from mesh.overlay.tcp_path import TcpDataPath, has_room
from mesh.tcp import LoopScheduler, MeshService
from sleeve.datapath import SleeveDataPath
from sleeve.path import PacketPath
from weave_py.router.bridge.repair import Restorer
from weave_py.router.links.datapaths.restorers import TapGuard, restore_control_tap
from weave_py.router.links.datapaths.setup import HostDatapath, read_underlay_options
from weave_py.shared.config.settings import Settings

# Without this limit the kernel would queue megabytes of frames ahead of gossip and heartbeats.
_KERNEL_BACKLOG = 32 << 10
# From linux/tcp.h. A Python that was built with old headers, as the Debian package's, lacks the constant.
_TCP_NOTSENT_LOWAT = 25


class TcpStreams:
    """The mesh's TCP streams on real sockets (`mesh.overlay.tcp_path.Streams`)."""

    def __init__(self, service: MeshService) -> None:
        self._service = service

    def has_room(self, peer: PeerName) -> bool:
        return has_room(self._service.router.connections.get(peer))

    def prepare_for_frames(self, peer: PeerName) -> None:
        connection = self._service.router.connections.get(peer)
        if connection is not None:
            self._service.set_tcp_option(connection, _TCP_NOTSENT_LOWAT, _KERNEL_BACKLOG)
            # Loss makes both the outer and the inner TCP back off, unless the outer one ignores it as BBR does.
            self._service.set_tcp_option(connection, socket.TCP_CONGESTION, b"bbr")


class BuildContext(NamedTuple):
    """What a builder may use."""

    loop: asyncio.AbstractEventLoop
    settings: Settings
    host: HostDatapath
    topology: ForwardingTopology
    packets: PacketPath
    restorers: list[Restorer]  # a builder appends what repairs its kernel objects
    bindings: BindingTable | None
    tap_guards: Sequence[TapGuard]  # these run for each recreated TAP device
    log: logging.Logger
    service: MeshService


# A builder returns None if its data path is turned off, or if this host cannot run it.
Builder = Callable[[BuildContext], DataPath | None]


def _build_ebpf_vxlan(context: BuildContext) -> DataPath | None:
    host, kernel = context.host, context.host.kernel
    if kernel is None:
        return None
    settings = context.settings
    path = EbpfDataPath(
        context.loop, context.topology, kernel, port=settings.port, mtu=host.mtu, encryption=host.encryption,
        log=context.log, underlay=read_underlay_options(settings),
    )  # fmt: skip
    path.table.retention.on_round = context.service.router.states.on_probe_round
    context.service.router.name_collisions.is_router_away = path.table.retention.is_router_away
    density = context.service.router.density
    path.table.is_sparse = lambda: density.is_sparse
    density.observers.append(lambda: path.table.on_outdated())
    restore_tap = partial(restore_control_tap, path, context.tap_guards)
    context.restorers.extend(
        (restore_tap, kernel.restore_programs, kernel.check_devices, path.underlay.programs.restore)
    )
    if context.bindings is not None:
        path.underlay.bindings = context.bindings
    return path


def _build_per_peer_vxlan(context: BuildContext) -> DataPath | None:
    host, port = context.host, context.settings.port
    if host.devices is None:
        return None
    context.restorers.extend((host.devices.repair_devices, host.devices.restore_ports))
    from fastdp.per_peer.datapath import PerPeerDataPath

    return PerPeerDataPath(
        context.loop, context.topology, host.devices, port=port, mtu=host.mtu, problem=host.problem, log=context.log
    )


def _build_sleeve(context: BuildContext) -> DataPath:
    host = context.host
    return SleeveDataPath(
        context.loop,
        context.topology,
        context.packets,
        mtu=host.mtu,
        log=context.log,
        has_room_for_aegis=host.has_room_for_aegis,
    )


def _build_tcp(context: BuildContext) -> DataPath | None:
    if not context.settings.tcp_fallback:
        return None
    path = TcpDataPath(TcpStreams(context.service))
    # The router keeps it alive as the gossiper of its channel.
    TcpFallback(context.service.router, path, LoopScheduler(context.loop))
    return path


# Control messages identify a data path by its position, so all releases must agree on this order.
BUILDERS: Sequence[Builder] = (_build_ebpf_vxlan, _build_per_peer_vxlan, _build_sleeve, _build_tcp)
