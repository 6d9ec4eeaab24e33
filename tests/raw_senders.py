"""The ways in which a process with CAP_NET_RAW can write a frame to an interface. Call them in its namespace."""

import ctypes
import errno
import itertools
import mmap
import socket
import struct

from lab.router import wait_until

_SOL_PACKET, _PACKET_VNET_HDR, _PACKET_QDISC_BYPASS = 263, 15, 20
_NEEDS_CHECKSUM, _GSO_UDP = 1, 3
_AF_XDP, _SOL_XDP, _XDP_COPY = 44, 283, 2
_MMAP_OFFSETS, _TX_RING, _UMEM_REG, _FILL_RING, _COMPLETION_RING = 1, 3, 4, 5, 6
_TX_RING_OFFSET = 0x80000000
_IDENTIFICATIONS = itertools.count(1, 16)


def _send_with_options(interface, content, *options):
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as sock:
        for option in options:
            sock.setsockopt(_SOL_PACKET, option, 1)
        sock.sendto(content, (interface, 0x0800))


def send_plainly(interface, frame):
    _send_with_options(interface, frame)


def send_past_qdisc(interface, frame):
    _send_with_options(interface, frame, _PACKET_QDISC_BYPASS)


def send_in_segments(interface, frame):
    """The kernel cuts an IPv4 datagram of over 200 bytes into fragments, which have no socket."""
    header = struct.pack("=BBHHHH", _NEEDS_CHECKSUM, _GSO_UDP, 42, 200, 34, 6)
    # Each datagram needs an identification of its own. The kernel corrects the checksum.
    _send_with_options(
        interface, header + frame[:18] + next(_IDENTIFICATIONS).to_bytes(2) + frame[20:], _PACKET_VNET_HDR
    )


def send_by_xdp(interface, frame):
    with socket.socket(_AF_XDP, socket.SOCK_RAW, 0) as sock, mmap.mmap(-1, mmap.PAGESIZE) as memory:
        memory.write(frame)
        start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        sock.setsockopt(_SOL_XDP, _UMEM_REG, struct.pack("=QQII", start, mmap.PAGESIZE, 2048, 0))
        for ring in (_FILL_RING, _COMPLETION_RING, _TX_RING):
            sock.setsockopt(_SOL_XDP, ring, 1)
        producer, _, descriptors = struct.unpack_from("=3Q", sock.getsockopt(_SOL_XDP, _MMAP_OFFSETS, 128), 32)
        with mmap.mmap(sock.fileno(), descriptors + 16, offset=_TX_RING_OFFSET) as ring:
            struct.pack_into("=QII", ring, descriptors, 0, len(frame), 0)
            struct.pack_into("=I", ring, producer, 1)
        wait_until("the kernel has released the previous socket's queue", lambda: _bind_xdp(sock, interface), 60)
        sock.send(b"", socket.MSG_DONTWAIT)


def _bind_xdp(sock, interface):
    address = struct.pack("=HHIII", _AF_XDP, _XDP_COPY, socket.if_nametoindex(interface), 0, 0)
    is_bound = ctypes.CDLL(None, use_errno=True).bind(sock.fileno(), address, len(address)) == 0
    assert is_bound or ctypes.get_errno() == errno.EBUSY
    return is_bound


def has_xdp_sockets():
    try:
        socket.socket(_AF_XDP, socket.SOCK_RAW, 0).close()
    except OSError:
        return False
    return True
