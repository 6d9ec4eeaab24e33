"""The UDP port on which a replica receives signals, and answers probes (docs/protocol/clusters.md, "Probes")."""

import contextlib
import errno
import socket
import sys
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address

from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from weave_py.kubernetes.clusters.gateway.context import OwnPod
from weave_py.kubernetes.clusters.names import SIGNAL_PORT
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.waiting import watch_readable

PROBE, PROBE_REPLY = b"?", b"!"
_MAX_BYTES = 256
# By IP version: the option IP_RECVERR, and where its control message has the sender of an ICMP error. See ip(7).
_RECVERR = {4: (socket.IPPROTO_IP, 11), 6: (socket.IPPROTO_IPV6, 25)}
_OFFENDER = {4: slice(20, 24), 6: slice(24, 40)}


class SignalPort(Component):
    """The UDP port for the replicas' signals and the probes.

    The callbacks get the sender's address. `on_signal` gets only datagrams of this cluster.
    """

    def __init__(self, pod: OwnPod) -> None:
        self._pod = pod
        self._sockets: dict[int, socket.socket] = {}
        # These queue ICMP errors. They are polled, since libuv stops watching a socket that has an error.
        self._witness_sockets: dict[int, socket.socket] = {}
        self._cleanup = contextlib.ExitStack()
        self.on_signal: Callable[[str, bytes], None] = lambda sender, payload: None
        self.on_probe_reply: Callable[[str], None] = lambda sender: None

    async def start(self) -> None:
        for address in self._pod.addresses:
            udp = self._sockets[address.version] = self._open_socket(address, SIGNAL_PORT)
            self._cleanup.enter_context(watch_readable(udp.fileno(), partial(self._receive_datagram, udp)))
            self._witness_sockets[address.version] = self._open_socket(address, 0)
            self._witness_sockets[address.version].setsockopt(*_RECVERR[address.version], 1)

    def _open_socket(self, address: IPv4Address | IPv6Address, port: int) -> socket.socket:
        udp = socket.socket(FAMILY_BY_VERSION[address.version], socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._cleanup.enter_context(udp).bind((str(address), port))
        return udp

    async def stop(self) -> None:
        self._cleanup.close()

    def send_datagram(self, address: str, payload: bytes) -> None:
        """Send a datagram. An address that is invalid or unreachable is like one that does not answer."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            self._sockets[ip_address(address).version].sendto(payload, (address, SIGNAL_PORT))

    def probe_witness(self, address: str) -> None:
        with contextlib.suppress(OSError, KeyError):
            self._witness_sockets[ip_address(address).version].sendto(PROBE, (address, SIGNAL_PORT))

    def read_witness_replies(self) -> Iterator[str]:
        """The senders of "port unreachable" since the last call."""
        for version, udp in self._witness_sockets.items():
            with contextlib.suppress(BlockingIOError):
                while True:
                    for _, _, error in udp.recvmsg(1, _MAX_BYTES, socket.MSG_ERRQUEUE)[1]:
                        if int.from_bytes(error[:4], sys.byteorder) == errno.ECONNREFUSED:
                            yield str(ip_address(error[_OFFENDER[version]]))

    def _receive_datagram(self, udp: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            payload, (sender, *_) = udp.recvfrom(_MAX_BYTES)
            if payload == PROBE:
                self.send_datagram(sender, PROBE_REPLY)
            elif payload == PROBE_REPLY:
                self.on_probe_reply(sender)
            elif any(ip_address(sender) in pods for pods in self._pod.ranges):
                self.on_signal(sender, payload)
