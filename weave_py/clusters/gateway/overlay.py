"""Finds out whether the active gateway reaches other nodes, which probes show only if the standby runs on one.

It queries the cluster's DNS pods there, since policies leave their port open. Their silence may still be their own
fault, so it is only reported: it fails no link, and moves no Lease.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping
from ipaddress import ip_address

from weave_py.clusters.gateway.context import OwnPod
from weave_py.runtime.component import Component

SERVER_PORT = 53
# A header with one question, for the TXT record of this name. Any response counts.
_QUERY = bytes.fromhex("0000 0100 0001 0000 0000 0000") + b"\x0bdns-version\x0aclusterset\x05local\0\0\x10\0\x01"
_ROUND_S, _SILENT_ROUNDS, _MAX_SERVERS = 3.0, 3, 3


class OverlayCheck(Component):
    """`list_servers` gives the address of a ready DNS pod for each node that has one."""

    name = "overlay-check"

    def __init__(self, pod: OwnPod, list_servers: Callable[[], Mapping[str, str]]) -> None:
        self._pod, self._list_servers = pod, list_servers
        # For each server that has ever answered, the number of queries since.
        self._missed: dict[str, int] = {}

    def is_cut_off(self) -> bool:
        return min(self._missed.values(), default=0) >= _SILENT_ROUNDS

    def record_round(self, answers: Mapping[str, bool]) -> None:
        counted = (server for server in answers if answers[server] or server in self._missed)
        self._missed = {server: 0 if answers[server] else self._missed[server] + 1 for server in counted}

    async def run(self) -> None:
        while True:
            servers = sorted(one for node, one in self._list_servers().items() if node != self._pod.node)[:_MAX_SERVERS]
            answers = await asyncio.gather(*map(_query_server, servers))
            self.record_round(dict(zip(servers, answers, strict=True)))
            await asyncio.sleep(_ROUND_S)


async def _query_server(address: str) -> bool:
    family = socket.AF_INET if ip_address(address).version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
        udp.connect((address, SERVER_PORT))
        udp.send(_QUERY)
        # The refusal of a server that restarts has crossed the overlay, too.
        with contextlib.suppress(ConnectionRefusedError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_recv(udp, 1), _ROUND_S)
        return True
    return False
