"""A program that delays the IPv4 packets routed into its TUN device. It replaces netem, which a kernel may lack.

Each line of its input is `SOURCE DESTINATION SECONDS`, and is acknowledged with an empty line. It exits at the end of
its input. Source: Linux's Documentation/networking/tuntap.rst.
"""

import contextlib
import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import sys
import time

DEVICE = "delay"
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
_ADDRESSES = slice(12, 20)
_BATCH = 64


def delay_packets() -> None:
    """Create the device, and return each packet to it after the delay for its pair of addresses."""
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    delays: dict[bytes, float] = {}
    queue: list[tuple[float, int, bytes]] = []
    order = itertools.count()
    while True:
        timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        if sys.stdin in select.select([tun, sys.stdin], [], [], timeout)[0]:
            if not (line := sys.stdin.readline()):
                return
            source, destination, seconds = line.split()
            delays[socket.inet_aton(source) + socket.inet_aton(destination)] = float(seconds)
            print(flush=True)
        with contextlib.suppress(BlockingIOError):
            for _ in range(_BATCH):
                packet = os.read(tun, 65535)
                if (delay := delays.get(packet[_ADDRESSES])) is not None:
                    heapq.heappush(queue, (time.monotonic() + delay, next(order), packet))
        while queue and queue[0][0] <= time.monotonic():
            os.write(tun, heapq.heappop(queue)[2])


if __name__ == "__main__":
    delay_packets()
