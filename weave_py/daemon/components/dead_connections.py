"""Deletes the conntrack entries of TCP connections whose container has gone without closing them.

Conntrack forgets such a connection after five minutes of unanswered data. For the flow cache that timeout is raised to
days (`weave_py.host.conntrack_settings`), so the router takes over. It deletes an address's entries once the address
has had no owner for five minutes, its last host is in the mesh, and nobody answers ARP or ND for it. The addresses of
a host that is out of reach are spared, since their connections survive a partition.
"""

import socket
from collections.abc import Callable, Collection

from linux.netlink.conntrack import Conntrack
from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from weave_py.daemon.timing import TIMING
from weave_py.host.containers.address_probe import find_owners


class AbandonedAddresses:
    """The addresses that have lost their owner. `is_in_mesh` says whether a host is reachable. Sans-IO."""

    def __init__(self, table: BindingTable, is_in_mesh: Callable[[PeerName], bool]) -> None:
        self._table = table
        self._is_in_mesh = is_in_mesh
        self._last_hosts: dict[bytes, PeerName] = {}
        # The addresses that lost their owner in the current period, and in the one before it.
        self._recent: set[bytes] = set()
        self._older: set[bytes] = set()
        self._period_end = 0.0

    def on_binding_changed(self, address: bytes) -> None:
        self._older.discard(address)
        self._recent.discard(address)
        if claims := self._table.claims(address):
            self._last_hosts[address] = claims[0]
        elif address in self._last_hosts:
            self._recent.add(address)

    def pop_due(self, now: float) -> list[bytes]:
        """Once in each period, return the addresses that have had no owner for a whole one."""
        if now < self._period_end:
            return []
        due, self._older, self._recent = self._older, self._recent, set()
        self._period_end = now + TIMING.dead_connection_period
        return [address for address in due if self._is_in_mesh(self._last_hosts.pop(address))]


def delete_connections(bridge: str, addresses: Collection[bytes]) -> int:
    """Delete the TCP entries of those addresses that nobody answers for, and count them. Blocks. Raises OSError."""
    answers = find_owners(bridge, [(bridge, address) for address in addresses], TIMING.network_probe_timeout)
    dead = set(addresses) - {address for address, _ in answers}
    with Conntrack() as conntrack:
        return sum(
            conntrack.delete_entry(entry)
            for entry in (conntrack.list_entries() if dead else ())
            if entry.original.protocol == socket.IPPROTO_TCP
            and not dead.isdisjoint((entry.original.source, entry.reply.source))
        )
