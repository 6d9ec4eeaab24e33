"""The UDP port on which a replica hears the other one, and answers probes (docs/protocol/clusters.md, "Probes")."""

import contextlib
import socket
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address

from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from weave_py.clusters.gateway.context import OwnPod
from weave_py.clusters.names import SIGNAL_PORT
from weave_py.runtime.component import Component
from weave_py.runtime.waiting import watch_readable

PROBE, PROBE_REPLY = b"?", b"!"
_MAX_BYTES = 256


class SignalPort(Component):
    """The callbacks get the sender's address. `on_signal` gets only datagrams of this cluster."""

    def __init__(self, pod: OwnPod) -> None:
        self._pod = pod
        self._sockets: dict[int, socket.socket] = {}
        self._cleanup = contextlib.ExitStack()
        self.on_signal: Callable[[str, bytes], None] = lambda sender, payload: None
        self.on_probe_reply: Callable[[str], None] = lambda sender: None

    async def start(self) -> None:
        for address in self._pod.addresses:
            udp = socket.socket(FAMILY_BY_VERSION[address.version], socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._sockets[address.version] = self._cleanup.enter_context(udp)
            udp.bind((str(address), SIGNAL_PORT))
            self._cleanup.enter_context(watch_readable(udp.fileno(), partial(self._receive_datagram, udp)))

    async def stop(self) -> None:
        self._cleanup.close()

    def send_datagram(self, address: str, payload: bytes) -> None:
        """An address that is invalid or unreachable is like one that does not answer."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            self._sockets[ip_address(address).version].sendto(payload, (address, SIGNAL_PORT))

    def _receive_datagram(self, udp: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            payload, (sender, *_) = udp.recvfrom(_MAX_BYTES)
            if payload == PROBE:
                self.send_datagram(sender, PROBE_REPLY)
            elif payload == PROBE_REPLY:
                self.on_probe_reply(sender)
            elif any(ip_address(sender) in pods for pods in self._pod.ranges):
                self.on_signal(sender, payload)
