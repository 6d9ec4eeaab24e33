"""Decides where each frame from the local bridge or from a link goes.

Most frames are forwarded without this module, by the eBPF programs (fastdp/fastdp.bpf.c) or sleeve's C extension, which
follow the same rules. Frames that their tables do not cover come here:

1. `on_captured`: a frame from the local bridge goes to the peer behind its MAC address; unknown ones are flooded.
2. `on_received`: a frame from a link is fitted to the bridge's MTU, and put on the bridge, relayed, or both.

Floods and unicast frames follow the broadcast tree of the peer that captured them. A host accepts them only from its
parent in that tree (reverse path forwarding, RPF). Even while routers disagree about the topology, each host has one
parent, so a frame can neither loop nor arrive twice. When the parent changes, floods are dropped for a hold-down time,
since the copy from the new parent may be slower than that from the previous one.

Unicast that was not flooded exists only once, and may have taken a faster relay (`mesh.topology.relays`). It is
delivered from any neighbour that marks the copies of a flood, but is not passed on. While its destination is awaited
(`mesh.topology.awaited`), it waits in a queue.
Source: docs/protocol/sleeve.md, "Forwarding"; docs/protocol/relays.md.
"""

import logging
from collections import Counter
from collections.abc import Callable

from mesh.base.names import PeerName, format_peer_name, peer_label, peer_name_to_bytes
from mesh.base.rate_limit import TokenBucket
from mesh.overlay.bridge_mtu import MAX_MTU, fit_frame
from mesh.overlay.datapath_selection import FLOODED, DataPathConnection
from mesh.overlay.frames import ETHERNET_HEADER, is_special
from mesh.overlay.guests import Guests, is_own_frame
from mesh.overlay.interfaces import BridgePort, ForwardingTopology
from mesh.overlay.mac import DeliveredAnnouncements, LearnResult, MacTable, is_announcement
from mesh.overlay.table import DrainHold, TableWriter
from mesh.overlay.waiting import WaitingFrames
from mesh.topology.awaited import AwaitedPeers

_STP = b"\x01\x80\xc2\x00\x00\x00"
_GROUP = 0x01
# The source of ICMP errors for local senders. The bridge would move a real address to sleeve's port.
_ERROR_SOURCE = b"\xfe\xff\xff\xff\xff\xfe"


class FrameRouter:
    """The frame router of one host (`mesh.overlay.interfaces.KernelSink`). `clock` is monotonic, in seconds.

    `writer` updates the table by which the kernel or sleeve's C extension forwards most frames.
    `kernel_floods(source, neighbour)` returns whether the kernel may have sent a queued flood to the neighbour.
    `evict_from_fdb(mac)` removes the bridge's FDB entry for an address on our port, and returns whether there was one.
    `marks_floods(neighbour)` returns whether the neighbour marks flooded unicast. `new_macs` holds the addresses that
    the kernel has just learned. `mtu` is the bridge's. Without `awaited`, no frame waits.

    With `peer_macs_only`, the mesh connects routers whose MAC addresses are their peer names. Nothing is flooded then,
    and no peer can claim the address of another.
    """

    def __init__(
        self,
        topology: ForwardingTopology,
        bridge: BridgePort,
        link: Callable[[PeerName], DataPathConnection | None],
        *,
        clock: Callable[[], float],
        log: logging.Logger,
        packet_debug: bool = False,
        writer: TableWriter | None = None,
        kernel_floods: Callable[[PeerName, PeerName], bool] = lambda source, hop: False,
        evict_from_fdb: Callable[[bytes], bool] = lambda mac: False,
        marks_floods: Callable[[PeerName], bool] = lambda neighbour: False,
        new_macs: DrainHold[bytes] | None = None,
        mtu: int = MAX_MTU,
        awaited: AwaitedPeers | None = None,
    ) -> None:
        self._topology = topology
        self._ourself = topology.ourself
        self._bridge = bridge
        self._find_link = link
        self._clock = clock
        self._log = log
        self._packet_debug = packet_debug
        self.writer = writer
        self._upstream = topology.upstream if writer is None else writer.upstream
        self._kernel_floods = kernel_floods
        self._evict_from_fdb = evict_from_fdb
        self._marks_floods = marks_floods
        self._new_macs = new_macs
        self.mtu = mtu
        if writer is None:
            self.macs = MacTable(self._ourself)
        else:
            self.macs = MacTable(self._ourself, changed=writer.table.set_mac_owner, seen=writer.table.read_last_seen)
        self._awaited = awaited
        self._waiting = WaitingFrames()
        if awaited is not None:
            awaited.observers.append(self._on_wait_changed)
        # The peers behind the MAC addresses that the previous router knew. They apply until an address is learned.
        self.inherited_owners: dict[bytes, PeerName] = {}
        self._announcements = DeliveredAnnouncements()
        # None unless the kernel runs the eBPF programs.
        self._read_kernel_macs: Callable[[], None] | None = None
        self.peer_macs_only = False
        # Called with the peer of each captured unicast frame (`mesh.peering.demands`).
        self.on_demand: Callable[[PeerName], None] = lambda peer: None
        self.guests: Guests = {}
        self.counts: Counter[str] = Counter()
        # These rate limits keep forged addresses from filling the log, or from causing a netlink request each.
        self._discovery_log_limit = TokenBucket(100, 1)
        self._reflection_log_limit = TokenBucket(10, 0.1)
        self._eviction_limit = TokenBucket(100, 20)

    def on_captured(self, frame: bytes) -> None:
        if len(frame) < ETHERNET_HEADER or is_special(frame):
            self.counts["malformed"] += 1
            return
        source, destination = frame[6:12], frame[:6]
        if self.peer_macs_only and not self._admit_peer_frame(self._ourself, int.from_bytes(destination), frame):
            return
        if not source[0] & _GROUP:
            if is_announcement(frame) and self._accept_move(frame):
                return
            now = self._clock()
            learned = self.macs.learn_local(source, now)
            if learned is LearnResult.REFUSED:
                self.counts["reflected"] += 1
                self._log_reflection(source, destination, now)
                return
            if learned is not LearnResult.KNOWN:
                self._count_learned(learned)
                if self._discovery_log_limit.take(now):
                    self._log.debug("Discovered local MAC %s", source.hex(":"))
        if destination[0] & _GROUP:
            if destination == _STP:
                self.counts["stp"] += 1
                return
            self._flood_frame(self._ourself, frame, served=True)
            return
        owner = self.macs.owner(destination) or self._find_inherited_owner(destination)
        if owner is None:
            # If the bridge had an FDB entry, it sent this frame to our port only, and the kernel's links have not got
            # it.
            was_in_fdb = self._eviction_limit.take(self._clock()) and self._evict_from_fdb(destination)
            self._flood_frame(self._ourself, frame, served=not was_in_fdb)
        elif owner == self._ourself:
            self.counts["local"] += 1
        elif self._was_flooded_to(owner, destination):
            self.counts["duplicate-flood"] += 1
        else:
            self._relay_frame(self._ourself, owner, frame)

    def _find_inherited_owner(self, mac: bytes) -> PeerName | None:
        owner = self.inherited_owners.get(mac)
        return owner if owner is not None and self._is_valid_destination(owner) else None

    def _is_valid_destination(self, peer: PeerName) -> bool:
        return self._topology.knows(peer) or peer in (self._awaited or ())

    def _accept_move(self, announcement: bytes) -> bool:
        """Move a remote address here and flood its announcement, unless that is a reflection. Return whether it did."""
        mac = announcement[6:12]
        if self._read_kernel_macs is not None and self.macs.owner(mac) != self._ourself:
            self._read_kernel_macs()
        now = self._clock()
        if self.macs.owner(mac) in (None, self._ourself) or self._announcements.is_reflection(announcement, now):
            return False
        self._count_learned(self.macs.learn_local(mac, now, is_genuine=True))
        # The eBPF programs have dropped their copy, or they would have reported the move. Per-peer VXLAN drops none.
        self._flood_frame(self._ourself, announcement, served=self._read_kernel_macs is None)
        return True

    def _admit_peer_frame(self, source: PeerName, destination: int, frame: bytes) -> bool:
        """Return whether a frame's addresses are the names of these known peers, and then learn its destination."""
        peer, target = PeerName(destination), frame[:6]
        is_known = self._topology.knows(peer) and not target[0] & _GROUP
        if not is_known or frame[:12] != peer_name_to_bytes(peer) + peer_name_to_bytes(source):
            self.counts["foreign-mac" if is_known else "unknown-peer"] += 1
            return False
        if peer == self._ourself:
            self.macs.learn_local(target, self._clock())
        else:
            self.macs.learn_remote(target, peer, self._clock())
        return True

    def _was_flooded_to(self, owner: PeerName, mac: bytes) -> bool:
        """Return whether the kernel may have flooded a queued frame towards `owner`, before it learned the address."""
        if self._new_macs is None or mac not in self._new_macs:
            return False
        hop = self._topology.unicast(owner)
        return hop is not None and self._kernel_floods(self._ourself, hop)

    def on_received(self, source: PeerName, destination: PeerName, frame: bytes, by: PeerName | None = None) -> None:
        if len(frame) < ETHERNET_HEADER or is_special(frame):
            self.counts["malformed"] += 1
            return
        if by is not None and by in self.guests and not (source == by and is_own_frame(frame, by, self.guests[by])):
            self.counts["guest"] += 1
            return
        if self.peer_macs_only and not self._admit_peer_frame(source, destination, frame):
            return
        flooded = destination == FLOODED and by is not None and self._marks_floods(by)
        if flooded:
            destination = self._ourself
        if not self._topology.knows(source) or not self._is_valid_destination(destination):
            self.counts["unknown-peer"] += 1
            return
        if source == self._ourself and by is not None:
            self.counts["from-ourself"] += 1
        if by is not None and self._may_be_second_copy(source, frame, flooded=flooded):
            self.counts["duplicate-flood"] += 1
            return
        from_parent = True
        if by is not None and by != self._upstream(source):
            from_parent = False
            is_copy = flooded or frame[0] & _GROUP
            if is_copy or destination != self._ourself or source == self._ourself or not self._marks_floods(by):
                self.counts["duplicate-flood" if is_copy else "reverse-path"] += 1
                return
        if len(frame) <= self.mtu + ETHERNET_HEADER:
            self._forward_received(source, destination, frame, from_parent=from_parent)
            return
        is_for_others = destination == self._ourself and self.macs.owner(frame[:6]) not in (None, self._ourself)
        flooded = flooded or is_for_others or bool(frame[0] & _GROUP)
        for piece in self._fit_to_bridge(source, frame, flooded=flooded):
            self._forward_received(source, destination, piece, from_parent=from_parent)

    def _fit_to_bridge(self, source: PeerName, frame: bytes, *, flooded: bool) -> list[bytes]:
        """Return the frames to forward in place of this one, and send the ICMP error that is due."""
        pieces, error = fit_frame(frame, self.mtu, flooded=flooded)
        self.counts["over-bridge-mtu"] += 1
        if error is not None:
            self._return_error(source, error)
        return pieces

    def on_oversize(
        self, source: PeerName, destination: PeerName, frame: bytes, hop: PeerName, mtu: int, *, flooded: bool
    ) -> None:
        pieces, error = fit_frame(frame, mtu, flooded=flooded)
        self.counts["over-link-mtu"] += 1
        if error is not None:
            self._return_error(source, error)
        if (link := self._find_link(hop)) is not None:
            for piece in pieces:
                # Only IP can be fragmented, but sleeve carries any frame.
                link.send(source, destination, piece, flooded, skip_preferred=piece is frame)

    def _return_error(self, source: PeerName, error: bytes) -> None:
        if source == self._ourself:
            self._bridge.inject(error[:6] + _ERROR_SOURCE + error[12:])
        else:
            # The frame's destination may be behind another peer. Our peer name is also our bridge's MAC address.
            self._relay_frame(self._ourself, source, error[:6] + peer_name_to_bytes(self._ourself) + error[12:])

    def _forward_received(self, source: PeerName, destination: PeerName, frame: bytes, *, from_parent: bool) -> None:
        if destination != self._ourself:
            self._relay_frame(source, destination, frame)
            return
        self._learn_remote(frame[6:12], source)
        if is_announcement(frame):
            self._announcements.record(frame, self._clock())
        self._bridge.inject(frame)
        self.counts["injected"] += 1
        target = frame[:6]
        if from_parent and (target[0] & _GROUP or self.macs.owner(target) != self._ourself):
            self._flood_frame(source, frame)

    def _may_be_second_copy(self, source: PeerName, frame: bytes, *, flooded: bool) -> bool:
        """Return whether the frame is a flood that the previous parent of `source` may have delivered already."""
        if self.writer is None:
            return False
        if flooded:
            # Marked copies are queued without an RPF check, so their hold-down lasts until the queues have been read.
            return self.writer.has_new_parent(source)
        return bool(frame[0] & _GROUP) and self.writer.is_held_down(source)

    def on_mac_learned(self, mac: bytes, peer: PeerName) -> None:
        if peer != self._ourself:
            if self._new_macs is not None and self.macs.owner(mac) is None:
                self._new_macs.add_keys((mac,))
            self._learn_remote(mac, peer)
        elif not mac[0] & _GROUP:
            learned = self.macs.learn_local(mac, self._clock(), is_genuine=True)
            if learned is not LearnResult.KNOWN:
                self._count_learned(learned)

    def set_kernel_readers(
        self, read_macs: Callable[[], None], read_announcement_time: Callable[[bytes], float | None]
    ) -> None:
        self._read_kernel_macs = read_macs
        self._announcements.read_kernel_time = read_announcement_time

    def rewrite_tables(self, peer: PeerName | None = None) -> None:
        if self.writer is not None:
            self.writer.request_write(peer)

    def forget_peer_macs(self, peer: PeerName) -> None:
        self.macs.forget_peer(peer)

    def on_flood_upcall(self, source: PeerName, frame: bytes, *, served: bool) -> None:
        if not self._topology.knows(source):
            self.counts["unknown-peer"] += 1
        else:
            self._flood_frame(source, frame, served=served)

    def _learn_remote(self, mac: bytes, peer: PeerName) -> None:
        if mac[0] & _GROUP or peer == self._ourself:
            return
        now = self._clock()
        learned = self.macs.learn_remote(mac, peer, now)
        if learned is not LearnResult.KNOWN:
            self._count_learned(learned)
            if self._discovery_log_limit.take(now):
                label = peer_label(peer, self._topology.nickname(peer))
                self._log.debug("Discovered remote MAC %s at %s", mac.hex(":"), label)

    def _count_learned(self, learned: LearnResult) -> None:
        self.counts["mac-moved" if learned is LearnResult.MOVED else "mac-new"] += 1
        if self.macs.evicted:
            self.counts["mac-evicted"] = self.macs.evicted

    def _log_reflection(self, source: bytes, destination: bytes, now: float) -> None:
        if self._reflection_log_limit.take(now):
            owner = self.macs.owner(source)
            self._log.error(
                "Captured frame from MAC (%s) to (%s) associated with another peer %s",
                source.hex(":"),
                destination.hex(":"),
                "" if owner is None else format_peer_name(owner),
            )

    def _relay_frame(self, source: PeerName, destination: PeerName, frame: bytes) -> None:
        link, awaited = self._find_route(destination), self._awaited
        if source == self._ourself:
            self.on_demand(destination)
        if awaited is not None and link is None and self._topology.knows(destination):
            awaited.on_route_missing(destination)
        if awaited is None or destination not in awaited:
            self._send_unicast(link, source, destination, frame)
        elif dropped := self._waiting.add(source, destination, frame):
            self.counts["no-route"] += dropped

    def _find_route(self, destination: PeerName) -> DataPathConnection | None:
        hop = self._topology.unicast(destination)
        return None if hop is None else self._find_link(hop)

    def _send_unicast(
        self, link: DataPathConnection | None, source: PeerName, destination: PeerName, frame: bytes
    ) -> None:
        if link is None:
            self.counts["no-route"] += 1
        else:
            self._log_packet("relay", source, destination, frame)
            link.send(source, destination, frame, broadcast=False)

    def _on_wait_changed(self, peer: PeerName) -> None:
        has_said_goodbye = self._awaited is not None and self._awaited.has_said_goodbye(peer)
        if self.writer is not None and has_said_goodbye and not self._kernel_floods(self._ourself, peer):
            # The peer receives only for a moment longer, which a paced write may miss.
            self.writer.write_routes()
        else:
            self.rewrite_tables()
        if peer not in (self._awaited or ()):
            link = self._find_route(peer)
            for source, frame in self._waiting.take(peer):
                self._send_unicast(link, source, peer, frame)

    def take_waiting_captured(self) -> list[bytes]:
        """Empty the queues, and return the frames that came from the local bridge."""
        peers = self._awaited.list_peers() if self._awaited else ()
        return [frame for peer in peers for source, frame in self._waiting.take(peer) if source == self._ourself]

    def _flood_frame(self, source: PeerName, frame: bytes, *, served: bool = False) -> None:
        if self.writer is not None:
            self.writer.ensure_flood_tree(source)
        for hop in self._topology.broadcast(source):
            if served and self._kernel_floods(source, hop):
                continue
            link = self._find_link(hop)
            if link is None:
                self.counts["no-route"] += 1
            else:
                self._log_packet("flood", source, hop, frame)
                link.send(source, hop, frame, broadcast=True)

    def _log_packet(self, action: str, source: PeerName, destination: PeerName, frame: bytes) -> None:
        if self._packet_debug:
            peers = f"{format_peer_name(source)} -> {format_peer_name(destination)}"
            macs = f"{frame[6:12].hex(':')} -> {frame[:6].hex(':')}"
            self._log.debug("%s %s: %s, %d bytes", action, peers, macs, len(frame))
