"""Restores the kernel objects of the data paths for `BridgeWatch`: TAP devices and BPF programs."""

import asyncio
import socket
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from fastdp.datapath import FastDataPath
from fastdp.kernel import present
from fastdp.per_peer import DirectDataPath
from linux.netlink.links import by_index
from sleeve.path import Port
from weave_py.daemon.datapaths.per_peer_devices import DirectDevices
from weave_py.host.bridge import tap
from weave_py.host.bridge.device import MAX_TAP_MTU
from weave_py.host.bridge.repair import Shape

# A restorer runs in a thread. It repairs kernel objects, and returns a description of each fault that it repaired.
Restorer = Callable[[], Iterable[str]]


def list_restorers(shape: Shape, port: Port, descriptor: int, fast: object) -> list[Restorer]:
    """The restorers of a router with this TAP port, its descriptor, and this fast data path."""
    loop, index = asyncio.get_running_loop(), socket.if_nametoindex(tap.TAP_NAME)
    restorers: list[Restorer] = [partial(restore_sleeve_tap, loop, shape, port, descriptor, index)]
    if isinstance(fast, FastDataPath):
        restorers += [
            partial(restore_control_tap, fast),
            fast.kernel.restore_programs,
            fast.kernel.check_devices,
            fast.tunnels.check_devices,
        ]
    elif isinstance(fast, DirectDataPath) and isinstance(fast.interfaces, DirectDevices):
        restorers.append(fast.interfaces.restore_ports)
    return restorers


def restore_sleeve_tap(
    loop: asyncio.AbstractEventLoop, shape: Shape, port: Port, descriptor: int, index: int
) -> Iterator[str]:
    if not present(index):
        loop.call_soon_threadsafe(port.pause)
        tap.recreate(descriptor, tap.TAP_NAME, index)
        loop.call_soon_threadsafe(port.resume)
        yield f"{tap.TAP_NAME} was gone"
        tap.join(shape.bridge, shape.mtu, unknown=shape.floods is None)


def restore_control_tap(fast: FastDataPath) -> Iterator[str]:
    loop, kernel = fast.loop, fast.kernel
    link = by_index(kernel.ctl_index)
    if link is None:
        # A descriptor without a device is always readable.
        loop.call_soon_threadsafe(loop.remove_reader, kernel.ctl)
        tap.recreate(kernel.ctl, tap.CONTROL_NAME, kernel.ctl_index)
        loop.call_soon_threadsafe(loop.add_reader, kernel.ctl, fast.read_upcalls)
    if link is None or not link.up:
        tap.configure_control(MAX_TAP_MTU)
        yield f"{tap.CONTROL_NAME} was {'gone' if link is None else 'down'}"
