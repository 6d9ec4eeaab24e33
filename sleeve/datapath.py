"""The data path `sleeve`: creates a forwarder for each connection, runs their heartbeat rounds, and reports on them."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from mesh.base.interfaces import SLOW_HEARTBEAT_S, ConnectionParams, OverlayError
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import until_aligned_tick
from mesh.overlay.bridge_mtu import MAX_MTU, MTU_FEATURE
from mesh.overlay.interfaces import ForwarderEvents, ForwardingTopology, FrameSink, PathTraits
from sleeve.ecn import ECN_FEATURE
from sleeve.forwarder import SleeveForwarder
from sleeve.link import Address
from sleeve.path import AEGIS, AEGIS_OR_SECRETBOX, PacketPath
from sleeve.timing import TIMING
from sleeve.udp import find_source

if TYPE_CHECKING:
    from sleeve.report_types import SleeveLinkReport, SleeveReport


class SleeveDataPath:
    """All sleeve links (`mesh.overlay.interfaces.DataPath`, `mesh.nat.interfaces.DatagramPort`).

    `mtu` is the bridge's, in bytes.
    """

    # The receiver of arriving frames; `attach` sets it before the first connection.
    sink: FrameSink
    name = "sleeve"
    traits = PathTraits(serves_guests=True)

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        topology: ForwardingTopology,
        packets: PacketPath,
        *,
        log: logging.Logger,
        mtu: int = MAX_MTU,
        has_room_for_aegis: bool = True,
    ) -> None:
        self.loop = loop
        self.ourself = topology.ourself
        self.log = log
        self.packets = packets
        # The ciphers other than secretbox, by their handshake feature. A link uses the first that both ends announce.
        self.ciphers: dict[str, str] = {}
        if packets.cipher == AEGIS:
            if has_room_for_aegis:
                self.ciphers["SleeveAEAD"] = AEGIS
            self.ciphers["SleeveShortTag"] = AEGIS_OR_SECRETBOX
        self.set_mtu(mtu)
        self.table = packets.table
        self._links: dict[PeerName, SleeveForwarder] = {}
        # The sum of the counters of links that have ended.
        self.ended_counts: Counter[str] = Counter()
        # This number increases whenever `attrs` or `reason` of a link changes.
        self.revision = 0
        self.on_link_moved: Callable[[PeerName, Address], None] = lambda peer, address: None
        self.on_address_learned: Callable[[PeerName], None] = lambda peer: None
        self._round_timer: asyncio.TimerHandle | None = None

    def set_mtu(self, mtu: int) -> None:
        """Follow a change of the bridge's MTU. It applies to later links."""
        self.mtu = mtu
        self.packets.set_bridge_mtu(mtu)

    def attach(self, sink: FrameSink) -> None:
        self.sink = sink
        self.packets.attach(sink)
        self._schedule_round()

    @property
    def counts(self) -> Counter[str]:
        """Counters that belong to no single link."""
        return self.packets.counts

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> SleeveForwarder:
        address = params.remote_address[0]
        if not self.packets.can_reach(address):
            raise OverlayError(f"no UDP socket of ours reaches {address}")
        return SleeveForwarder(self, params, events)

    def features(self) -> Mapping[str, str]:
        return {MTU_FEATURE: str(self.mtu), ECN_FEATURE: "1", **dict.fromkeys(self.ciphers, AEGIS)}

    def set_passwords(self, passwords: Sequence[bytes], holders: Collection[PeerName], *, encrypts: bool) -> None:
        """Do nothing: sleeve uses only the session keys of its connections."""

    def drop_peer(self, name: PeerName) -> None:
        """Do nothing: no state of sleeve outlives a connection."""

    def report(self) -> Mapping[str, object]:
        links: list[SleeveLinkReport] = [
            {
                "Peer": format_peer_name(link.peer),
                "Cipher": link.cipher or None,
                "MTU": link.mtu.mtu,
                "MTUVerified": link.mtu.verified,
                "FragmentsPass": link.link.fragments_pass,
                "Counts": dict(sorted(link.counts.items())),
                "ForeignBeforeMove": link.foreign_before_move,
            }
            for link in self._links.values()
        ]
        section: SleeveReport = {
            "Implementation": self.packets.name,
            "Counts": dict(sorted(self.counts.items())),
            "Ended": dict(sorted(self.ended_counts.items())),
            "Links": links or None,
        }
        return {"Sleeve": section}

    def links(self) -> Sequence[SleeveForwarder]:
        return list(self._links.values())

    def flush(self) -> None:
        """Send all waiting frames. It is called after each batch of frames."""
        self.packets.flush()

    def _run_round(self) -> None:
        """Send the heartbeats of all links and check the path MTUs of those in use, in one wake-up."""
        self._schedule_round()
        now = self.loop.time()
        # All routers choose the same round, so their heartbeats arrive together.
        includes_slow = (time.time() + TIMING.heartbeat / 2) % SLOW_HEARTBEAT_S < TIMING.heartbeat
        for link in self.links():
            if link.send_round_heartbeat(now, includes_slow=includes_slow):
                link.check_mtu(now)

    def _schedule_round(self) -> None:
        self._round_timer = self.loop.call_later(until_aligned_tick(TIMING.heartbeat, time.time()), self._run_round)

    def close(self) -> None:
        if self._round_timer is not None:
            self._round_timer.cancel()
        self.packets.close()

    def register(self, forwarder: SleeveForwarder) -> None:
        self._links[forwarder.peer] = forwarder

    def unregister(self, forwarder: SleeveForwarder) -> None:
        self.ended_counts.update(forwarder.counts)
        if self._links.get(forwarder.peer) is forwarder:
            del self._links[forwarder.peer]
            self.revision += 1

    # --- the port, as NAT traversal shares it ---

    def share_port(
        self,
        token: bytes,
        on_datagram: Callable[[bytes, Address], None],
        on_link_moved: Callable[[PeerName, Address], None],
    ) -> None:
        self.packets.divert_datagrams(token, on_datagram)
        self.on_link_moved = on_link_moved

    def send_datagram(self, datagram: bytes, destination: Address, ttl: int | None) -> None:
        self.packets.send_datagram(datagram, destination, ttl)

    def find_source(self, destination: Address) -> str | None:
        sock = self.packets.find_socket(destination[0])
        return None if sock is None else find_source(sock, destination)

    def find_link_address(self, peer: PeerName) -> Address | None:
        return self._links[peer].link.remote if peer in self._links else None

    def move_link(self, peer: PeerName, address: Address) -> None:
        if peer in self._links and self._links[peer].link.pinned:
            self._links[peer].move(address)
