"""Probes the kernels of peers whose routers are away or silent, and keeps our own kernel able to answer probes.

The replies prolong retained entries (`fastdp.retention`), and keep a link on fastdp while the peer's router is
suspended. Source: docs/protocol/vxlan.md, "Kernel probes".
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Collection, Mapping

from fastdp import udp
from fastdp.codec import encode_packet, encode_probe_request
from fastdp.forwarder import FastForwarder
from fastdp.kernel import AttachedPrograms
from fastdp.maps import KEY, ROUTER, KernelRoute, LinkCounters, format_host
from fastdp.table import KernelTable
from fastdp.timing import TIMING
from linux.netlink.links import interface_name
from mesh.base.names import PeerName
from mesh.overlay.icmp import IPV6_MIN_MTU


class KernelProbes:
    """Runs the rounds of probes. `links` has the current fastdp links, and `mtu` is the bridge's, in bytes."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        ourself: PeerName,
        kernel: AttachedPrograms,
        table: KernelTable,
        links: Mapping[PeerName, FastForwarder],
        mtu: int,
    ) -> None:
        self._loop = loop
        self._ourself = ourself
        self._kernel = kernel
        self._table = table
        self._links = links
        # The path to a retained peer may have narrow links.
        self._retained_mtu = min(mtu, IPV6_MIN_MTU)
        self._timer: asyncio.TimerHandle | None = None
        self._passwords: frozenset[bytes] | None = None
        self._password_hash = ROUTER.unpack(kernel.maps["router"].get(KEY.pack(0)) or bytes(ROUTER.size))[1]
        # For each retained neighbour, the number of frames that had arrived from it at the last round.
        self._frames_in: dict[int, int] = {}

    def stop(self) -> None:
        """End the rounds. The kernel continues to answer."""
        if self._timer is not None:
            self._timer.cancel()

    def set_passwords(self, passwords: Collection[bytes], holders: Collection[PeerName]) -> None:
        """Record the passwords that the router accepts, at its start and after each change.

        A retained peer has no connection on which it could prove that it knows a new password. `holders` have done so.
        """
        hashes = b"".join(hashlib.blake2b(password).digest() for password in sorted(passwords))
        password_hash = hashlib.blake2b(hashes, digest_size=8).digest() if passwords else bytes(8)
        if self._passwords is None and password_hash != self._password_hash:
            self._table.retention.limit_to_grace()
        elif self._passwords is not None and self._passwords.difference(passwords):
            self._table.retention.revoke_all(holders)
            self._table.on_outdated()
        self._passwords, self._password_hash = frozenset(passwords), password_hash

    def on_reply(self, short_id: int, next_hop: bytes, name: PeerName, router_away: bool) -> None:
        """Note that the kernel of the peer with this short id has answered, through the neighbour at `next_hop`."""
        link = self._links.get(name)
        if link is not None and link.route.next_hop != next_hop:
            link = None
        awaits_router = router_away or (link is not None and link.link.is_pending)
        self._table.retention.record_answer(short_id, name, awaits_router=awaits_router)
        if link is not None and link.link.is_overdue(self._loop.time()):
            link.poll_reply()

    def run_round(self) -> None:
        """Refresh our liveness record, age the retained entries, send the probes, and schedule the next round."""
        self._timer = self._loop.call_later(TIMING.probe_interval, self.run_round)
        now, table = self._loop.time(), self._table
        record = ROUTER.pack(int(now * 1e9), self._password_hash, self._ourself.to_bytes(6, "big"))
        self._kernel.maps["router"].set(KEY.pack(0), record)
        if table.retention.count_round():
            table.on_outdated()
        retained = table.list_retained()
        self._count_traffic(retained)
        targets = {short_id: (route, self._retained_mtu) for short_id, route in retained.items()}
        for link in self._links.values():
            if link.link.is_overdue(now) and (short_id := table.short_id(link.peer)) is not None:
                link.poll_reply()
                targets[short_id] = link.route, link.link.mtu.both_ways
        for short_id, (route, mtu) in targets.items():
            self._send_probe(short_id, route, mtu)

    def _count_traffic(self, retained: dict[int, KernelRoute]) -> None:
        """Count frames from a neighbour as an answer: a kernel without eBPF gives no other."""
        previous = self._frames_in
        neighbours = {short_id: route for short_id, route in retained.items() if route.is_neighbour}
        counters = self._kernel.read_totals() if neighbours else b""
        self._frames_in = {
            short_id: LinkCounters.unpack(counters, route.link).frames_in for short_id, route in neighbours.items()
        }
        for short_id, frames in self._frames_in.items():
            if frames > previous.get(short_id, frames):
                self._table.retention.record_answer(short_id, None, awaits_router=False)

    def _send_probe(self, short_id: int, route: KernelRoute, mtu: int) -> None:
        own_id = self._table.short_id(self._ourself)
        # A device is named after its UDP port.
        port = interface_name(route.device).rpartition("-")[2]
        if own_id is None or not port.isdecimal():
            return
        ends = format_host(route.local), format_host(route.next_hop), int(port)
        # A probe that cannot be sent is a lost probe.
        with contextlib.suppress(OSError), udp.connect_socket(*ends) as sock:
            sock.send(encode_packet(own_id, short_id, encode_probe_request(mtu)))
