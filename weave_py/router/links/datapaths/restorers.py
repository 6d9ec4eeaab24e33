"""Restores the data paths' TAP devices for `BridgeWatch`, after another program has removed them."""

import asyncio
from collections.abc import Callable, Iterable, Iterator

from fastdp.datapath import EbpfDataPath
from linux.netlink.links import get_link_by_index, interface_exists
from sleeve.path import SleevePort
from weave_py.router.bridge import tap
from weave_py.router.bridge.device import MAX_TAP_MTU
from weave_py.router.bridge.repair import BridgeSpec
from weave_py.router.links.datapaths.setup import HostDatapath

# A TAP guard gives a new TAP device its filters. It runs while the device is down, so that no frame precedes them.
TapGuard = Callable[[], object]


def restore_sleeve_tap(
    loop: asyncio.AbstractEventLoop,
    shape: BridgeSpec,
    port: SleevePort,
    host: HostDatapath,
    index: int,
    guards: Iterable[TapGuard],
) -> Iterator[str]:
    if not interface_exists(index):
        loop.call_soon_threadsafe(port.pause)
        tap.recreate_device(host.tap, tap.TAP_NAME, index)
        loop.call_soon_threadsafe(port.resume)
        yield f"{tap.TAP_NAME} was gone"
        if host.kernel is not None:
            host.kernel.offload.protect_new_tap(index)
        for guard in guards:
            guard()
        tap.join_bridge(shape.bridge, shape.mtu, flood_unknown=shape.flood_port is None)


def restore_control_tap(path: EbpfDataPath, guards: Iterable[TapGuard]) -> Iterator[str]:
    loop, kernel = path.loop, path.kernel
    link = get_link_by_index(kernel.control_ifindex)
    if link is None:
        # A descriptor without a device is always readable.
        loop.call_soon_threadsafe(loop.remove_reader, kernel.control_fd)
        tap.recreate_device(kernel.control_fd, tap.CONTROL_NAME, kernel.control_ifindex)
        loop.call_soon_threadsafe(loop.add_reader, kernel.control_fd, path.read_upcalls)
        for guard in guards:
            guard()
    if link is None or not link.up:
        tap.configure_control(MAX_TAP_MTU)
        yield f"{tap.CONTROL_NAME} was {'gone' if link is None else 'down'}"
