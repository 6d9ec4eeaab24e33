"""The bridge's TAP port, through which sleeve reads and writes frames.

The device exists as long as the process that holds its descriptor: a killed router leaves nothing behind, and a second
one finds the name taken. Ports of data paths are isolated from each other, so the bridge forwards nothing from one to
another.
Source: Linux, tuntap.rst.
"""

import errno
import fcntl
import os
import socket
import struct
from collections.abc import Callable

from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from linux.sysctl import refuse_advertisements, silence
from weave_py.host.bridge.device import error_text

TAP_NAME = "vethwe-sleeve"
CONTROL_NAME = "vethwe-ctl"
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_TUNSETIFINDEX = 0x400454DA
_IFF_TAP, _IFF_NO_PI, _IFF_VNET_HDR, _IFF_TUN_EXCL = 0x0002, 0x1000, 0x4000, 0x8000
_IFREQ = struct.Struct("16sH22x")
_TX_QUEUE_FRAMES = 1000


def open_tap(bridge: str, mtu: int, name: str = TAP_NAME, *, unknown: bool = True) -> int:
    """Create a TAP port on the bridge, up, with this MTU (octets); returns its non-blocking descriptor.

    Raises HostError.

    Frames have a virtio-net header of 10 octets. No offload is enabled, so the kernel delivers complete frames.
    `unknown`: whether the bridge floods frames for unknown addresses to this port.
    """
    return _open(name, _IFF_VNET_HDR, lambda: join(bridge, mtu, name, unknown=unknown))


def open_control(mtu: int, name: str = CONTROL_NAME) -> int:
    """A TAP, up and on no bridge, on which the kernel's programs pass frames to the router; its descriptor.

    Raises HostError.
    """
    return _open(name, 0, lambda: configure_control(mtu, name))


def recreate(descriptor: int, name: str, index: int) -> None:
    """Create a deleted TAP device again, down and without offloads. Raises HostError.

    Descriptor and interface index stay the same, so the threads and BPF maps that hold them need no update.
    """
    flags = _IFF_TAP | _IFF_NO_PI | _IFF_TUN_EXCL | (0 if name == CONTROL_NAME else _IFF_VNET_HDR)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFINDEX, struct.pack("i", index))
        fcntl.ioctl(descriptor, _TUNSETIFF, _IFREQ.pack(name.encode(), flags))
    except OSError as error:
        taken = error.errno == errno.EBUSY
        reason = f"another interface has its name or its index {index}" if taken else error_text(error)
        raise HostError(f"{name} is gone and cannot be created: {reason}") from error


def _open(name: str, flags: int, settle: Callable[[], None]) -> int:
    try:
        descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise HostError(f"unable to open /dev/net/tun: {error.strerror}; load the tun module") from error
    try:
        try:
            fcntl.ioctl(descriptor, _TUNSETIFF, _IFREQ.pack(name.encode(), _IFF_TAP | _IFF_NO_PI | flags))
        except OSError as error:
            if error.errno == errno.EBUSY:
                raise HostError(f"{name} is in use: another router runs here") from error
            raise
        fcntl.ioctl(descriptor, _TUNSETOFFLOAD, 0)
        settle()
    except BaseException as error:
        os.close(descriptor)
        if isinstance(error, OSError):
            raise HostError(f"unable to make {name}: {error_text(error)}") from error
        raise
    return descriptor


def configure_control(mtu: int, name: str = CONTROL_NAME) -> None:
    """Configure the device of `open_control`, and set it up. Raises OSError."""
    with Rtnetlink() as host:
        silence(name)
        refuse_advertisements(name)
        index = socket.if_nametoindex(name)
        host.set_mtu(index, mtu)
        host.set_queue(index, _TX_QUEUE_FRAMES)
        host.set_up(index)


def join(bridge: str, mtu: int, name: str = TAP_NAME, *, unknown: bool) -> None:
    """Add an existing device to the bridge with the flags that `open_tap` sets."""
    with Rtnetlink() as host:
        port, master = host.link(name), host.link(bridge)
        if master is None:
            raise HostError(f"bridge {bridge} does not exist")
        if port is None:
            raise HostError(f"{name} is gone")
        silence(name)
        refuse_advertisements(name)
        host.set_mtu(port.index, mtu)
        host.set_queue(port.index, _TX_QUEUE_FRAMES)
        host.set_master(port.index, master.index)
        host.set_port(port.index, **port_flags(unknown=unknown))
        host.set_up(port.index)


def port_flags(*, unknown: bool = True, floods: bool = True) -> dict[str, bool]:
    """The flags of a data path's bridge port. It gets unknown unicast if `unknown`, and other floods if `floods`."""
    flooding = {"unicast_flood": unknown, "mcast_flood": floods, "bcast_flood": floods}
    return {"isolated": True, "hairpin": False, "learning": True, **flooding}
