"""The traffic that depends on the size of the mesh: ARP requests, flows to new nodes, and exchanges with all nodes."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Sequence

from bench.namespaces import enter_namespace
from bench.node.layout import Pod, make_mac
from bench.node.remote_kernels import COUNTED, LocalMacs, encode_arp_request
from bench.node.services import PORT
from lab.net import run_ip

_MESSAGE = bytes(200)
_TIMEOUT_S = 20.0
_DATAGRAM_INTERVAL_S, _DATAGRAMS_AFTER_CHANGE = 0.01, 50


def ask_for_address(local: Pod, remote: Pod, macs: LocalMacs) -> None:
    """Broadcast an ARP request from a local pod, as its kernel does for an address that it has not used for a while."""
    source = local.addresses[0].packed
    with enter_namespace(local.name):
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with sock:
        request = encode_arp_request(source, remote.addresses[0].packed, mac=macs.get(source))
        sock.sendto(request + COUNTED, ("eth0", 0))


class Exchanges:
    """One local pod's TCP connections to `servers`, each of which is opened by its first exchange."""

    def __init__(self, client: Pod, servers: Sequence[Pod], macs: LocalMacs) -> None:
        self._client, self._macs = client, macs
        self._sockets: dict[Pod, socket.socket | None] = {}
        # All namespaces together may have only 1,024 neighbour entries that are not permanent.
        addresses = (pod.addresses[0] for pod in servers)
        run_ip(
            client.name, *(f"neigh replace {one} lladdr {make_mac(one.packed).hex(':')} dev eth0" for one in addresses)
        )

    async def exchange(self, server: Pod) -> None:
        """Send a message and await its echo, unless the previous one is still on its way. Raises OSError."""
        loop = asyncio.get_running_loop()
        if server in self._sockets and self._sockets[server] is None:
            return
        sock, self._sockets[server] = self._sockets.get(server), None
        async with asyncio.timeout(_TIMEOUT_S):
            if sock is None:
                ask_for_address(self._client, server, self._macs)
                await asyncio.sleep(0.5)
                with enter_namespace(self._client.name):
                    sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                await loop.sock_connect(sock, (str(server.addresses[0]), PORT))
            await loop.sock_sendall(sock, _MESSAGE)
            await loop.sock_recv(sock, len(_MESSAGE))
        self._sockets[server] = sock


async def time_new_flow(client: Pod, server: Pod, is_direct: Callable[[], bool]) -> tuple[float, int]:
    """Echo datagrams until they pass directly, and some more. Returns the seconds until then, and the number lost."""
    with enter_namespace(client.name):
        sender = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with sender, socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as echo:
        echo.bind((str(server.addresses[0]), 0))
        started, missing = time.monotonic(), 0

        async def step(*, sends: bool) -> None:
            nonlocal missing
            if sends:
                sender.sendto(_MESSAGE, echo.getsockname())
                missing += 1
            await asyncio.sleep(_DATAGRAM_INTERVAL_S)
            with contextlib.suppress(BlockingIOError):
                while True:
                    echo.sendto(*echo.recvfrom(len(_MESSAGE)))
            with contextlib.suppress(BlockingIOError):
                while sender.recv(len(_MESSAGE)):
                    missing -= 1

        while not is_direct() and time.monotonic() < started + _TIMEOUT_S:
            await step(sends=True)
        seconds = time.monotonic() - started
        for number in range(2 * _DATAGRAMS_AFTER_CHANGE):
            await step(sends=number < _DATAGRAMS_AFTER_CHANGE)
        return seconds, missing
