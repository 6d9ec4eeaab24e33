"""Probes the kernels of peers whose routers are away or silent, and keeps our own kernel able to answer.

The replies prolong retained entries (`fastdp.retention`), and keep a link on fastdp while the peer's router is
suspended. Source: docs/protocol/vxlan.md, "Kernel probes".
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Collection, Sequence

from fastdp import udp
from fastdp.codec import packet, probe_request
from fastdp.forwarder import FastForwarder
from fastdp.kernel import Kernel, interface
from fastdp.maps import KEY, ROUTER, Route, host_text
from fastdp.retention import PROBE_INTERVAL_S
from fastdp.table import KernelTable
from mesh.base.names import PeerName


class KernelProbes:
    """One round of probes each second. `links` returns the current fast links; `mtu` is the bridge's, in bytes."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        ourself: PeerName,
        kernel: Kernel,
        table: KernelTable,
        links: Callable[[], Sequence[FastForwarder]],
        mtu: int,
    ) -> None:
        self._loop = loop
        self._ourself = ourself
        self._kernel = kernel
        self._table = table
        self._links = links
        self._request = probe_request(mtu)
        self._timer: asyncio.TimerHandle | None = None
        self._passwords: frozenset[bytes] | None = None
        self._password_hash = ROUTER.unpack(kernel.maps["router"].get(KEY.pack(0)) or bytes(ROUTER.size))[1]
        # For each retained neighbour, the number of frames that had arrived from it at the last round.
        self._frames: dict[int, int] = {}

    def start(self) -> None:
        """Begin the rounds."""
        self._run_round()

    def stop(self) -> None:
        """End the rounds; the kernel goes on answering."""
        if self._timer is not None:
            self._timer.cancel()

    def set_passwords(self, passwords: Collection[bytes]) -> None:
        """Record the passwords that the router accepts, at its start and after each change.

        A retained peer has no connection on which it could prove that it knows a new password.
        """
        hashes = b"".join(hashlib.blake2b(password).digest() for password in sorted(passwords))
        password_hash = hashlib.blake2b(hashes, digest_size=8).digest() if passwords else bytes(8)
        if self._passwords is None and password_hash != self._password_hash:
            self._table.retention.limit_to_grace()
        elif self._passwords is not None and self._passwords.difference(passwords):
            self._table.retention.revoke_all()
            self._table.outdated()
        self._passwords, self._password_hash = frozenset(passwords), password_hash

    def handle_reply(self, short: int, hop: bytes, name: PeerName, router_away: bool) -> None:
        """The kernel of the peer with this short id has answered, by way of the neighbour at `hop`."""
        self._table.retention.record_answer(short, name, router_away=router_away)
        for link in self._links():
            if link.peer == name and link.route.hop == hop and link.link.is_overdue(self._loop.time()):
                link.probe_answered()

    def _run_round(self) -> None:
        self._timer = self._loop.call_later(PROBE_INTERVAL_S, self._run_round)
        now, table = self._loop.time(), self._table
        record = ROUTER.pack(int(now * 1e9), self._password_hash, self._ourself.to_bytes(6, "big"))
        self._kernel.maps["router"].set(KEY.pack(0), record)
        if table.retention.count_round():
            table.outdated()
        targets = table.retained()
        self._count_traffic(targets)
        for link in self._links():
            if link.link.is_overdue(now) and (short := table.short(link.peer)) is not None:
                targets[short] = link.route
        for short, route in targets.items():
            self._send_probe(short, route)

    def _count_traffic(self, retained: dict[int, Route]) -> None:
        """Take frames from a neighbour as an answer: kernels of earlier releases, or without BPF, give no other."""
        before = self._frames
        self._frames = {short: self._kernel.traffic(to.link).frames_in for short, to in retained.items() if to.near}
        for short, frames in self._frames.items():
            if frames > before.get(short, frames):
                self._table.retention.record_answer(short, None, router_away=False)

    def _send_probe(self, short: int, route: Route) -> None:
        ourself = self._table.short(self._ourself)
        # A device is named after its UDP port.
        port = interface(route.device).rpartition("-")[2]
        if ourself is None or not port.isdecimal():
            return
        ends = host_text(route.local), host_text(route.hop), int(port)
        # A probe that cannot be sent is a lost probe.
        with contextlib.suppress(OSError), udp.connected(*ends) as sock:
            sock.send(packet(ourself, short, self._request))
