"""Helpers that join multicast groups and observe which hosts receive a group's frames."""

import contextlib
import itertools
import socket
import struct
import time
from collections.abc import Iterator

from lab.net import load_factor
from lab.router import socket_in
from tests.clusters import Cluster
from tests.frames import ETHERTYPE

GROUP, GROUP6 = "239.7.7.7", "ff05::1:77"
MAC, MAC6 = "01005e070707", "333300010077"


@contextlib.contextmanager
def member(container: str, group: str = GROUP) -> Iterator[socket.socket]:
    """Yield a socket that has joined a multicast group in the container."""
    is_ipv6 = ":" in group
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    with socket_in(container, socket.SOCK_DGRAM, family) as sock:
        sock.bind(("", 5010))
        if is_ipv6:
            request = socket.inet_pton(family, group) + struct.pack("@I", 0)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
        else:
            request = socket.inet_aton(group) + bytes(4)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
        yield sock


class Site:
    """One container on each host, with a packet socket that shows whether a frame reached that host."""

    def __init__(self, testbed: Cluster, stack: contextlib.ExitStack) -> None:
        self.containers = {number: testbed.container(number) for number in testbed.routers}
        self.sockets = {}
        self._sequence = itertools.count()
        for number, name in self.containers.items():
            sock = stack.enter_context(socket_in(name, socket.SOCK_RAW, socket.AF_PACKET))
            sock.bind(("ethwe", ETHERTYPE))
            sock.setblocking(False)
            self.sockets[number] = sock

    def reached(self, source: int, mac: str) -> set[int]:
        """Send a frame to a group, and return the other hosts that receive it."""
        header = bytes.fromhex(mac) + b"\x02\xdd\xdd\xdd\0" + bytes((source,)) + ETHERTYPE.to_bytes(2, "big")
        # The sequence number distinguishes a duplicate from a late frame of a previous call.
        frame = header + next(self._sequence).to_bytes(50, "big")
        self.sockets[source].send(frame)
        time.sleep(0.15 * load_factor())
        receivers = set()
        for number, sock in self.sockets.items():
            with contextlib.suppress(BlockingIOError):
                while True:
                    if sock.recv(2000) == frame and number != source:
                        assert number not in receivers, f"two copies at {number}"
                        receivers.add(number)
        return receivers
