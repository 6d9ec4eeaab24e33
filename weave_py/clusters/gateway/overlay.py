"""Finds out whether the active gateway reaches other nodes, which probes show only if the standby runs on one.

Otherwise it queries the cluster's DNS pods there, since policies leave their port open. Their silence moves no Lease:
it may be their own fault, and no replica on another node could do better.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping
from ipaddress import ip_address

from weave_py.clusters.names import DNS_PORT
from weave_py.runtime.component import Component

SERVER_PORT = 53
_ROUND_S, _SILENT_ROUNDS, _MAX_SERVERS = 3.0, 3, 3


class OverlayCheck(Component):
    """`list_servers` gives, by node, a ready system pod with a port. `find_standby` is that of `LeaderLease`."""

    name = "overlay-check"

    def __init__(
        self, node: str, list_servers: Callable[[int], Mapping[str, str]], find_standby: Callable[[], tuple[str, bool]]
    ) -> None:
        self._node, self._list_servers, self._find_standby = node, list_servers, find_standby
        self._silent_rounds = 0

    def is_cut_off(self) -> bool:
        return self._silent_rounds >= _SILENT_ROUNDS

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_ROUND_S)
            await self.query_servers()

    async def query_servers(self) -> None:
        is_probed = self._find_standby()[0] and self._list_servers(DNS_PORT).keys() - {self._node}
        servers = (
            [] if is_probed else [ip for node, ip in self._list_servers(SERVER_PORT).items() if node != self._node]
        )
        answers = await asyncio.gather(*map(_query_server, servers[:_MAX_SERVERS]))
        self._silent_rounds = self._silent_rounds + 1 if answers and not any(answers) else 0


async def _query_server(address: str) -> bool:
    # Imported late, since most gateways have a standby on another node.
    from dnslib import DNSRecord

    family = socket.AF_INET if ip_address(address).version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
        udp.connect((address, SERVER_PORT))
        udp.send(DNSRecord.question("dns-version.clusterset.local", "TXT").pack())
        # The refusal of a server that restarts has crossed the overlay, too.
        with contextlib.suppress(ConnectionRefusedError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_recv(udp, 1), _ROUND_S)
        return True
    return False
