"""Decides where each frame goes that comes from the local bridge or from a link.

Most frames are forwarded without this module, by the kernel's programs (fastdp/fastdp.bpf.c) or sleeve's core, which
follow the same rules. Frames that their tables do not cover come here:

1. `captured`: a frame from the local bridge goes to the peer behind its MAC address, or is flooded if that is unknown.
2. `received`: a frame from a link is put on the bridge, relayed, or both.

Floods and unicast frames follow the broadcast tree of the peer that captured them. A host accepts them only from its
parent in that tree (reverse path forwarding). However the routers' views differ, each host has a single parent, so a
frame can neither enter a cycle nor arrive twice. Unicast frames are checked too, since a flood for an unknown MAC
address looks like any of them. Source: docs/protocol/sleeve.md, "Forwarding".
"""

import logging
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from mesh.base.names import PeerName, format_peer_name, peer_label
from mesh.overlay.frames import ETHERNET_HEADER, frames_of, is_special
from mesh.overlay.interfaces import Bridge, Topology
from mesh.overlay.mac import Learned, MacTable
from mesh.overlay.table import TableWriter

_STP = b"\x01\x80\xc2\x00\x00\x00"
_GROUP = 0x01


class LinkSender(Protocol):
    """A working link to a neighbour."""

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None: ...


class _Budget:
    """Limits an action to a burst, then a slow rate, so that forged addresses cannot fill the log."""

    def __init__(self, burst: float = 100.0, per_second: float = 1.0) -> None:
        self._burst = self._left = burst
        self._per_second = per_second
        self._since = 0.0

    def take(self, now: float) -> bool:
        """Whether the action is allowed at `now`."""
        self._left = min(self._burst, self._left + (now - self._since) * self._per_second)
        self._since = now
        if self._left < 1:
            return False
        self._left -= 1
        return True


class FrameRouter:
    """The frame router of one node (`mesh.overlay.interfaces.FrameSink`). `clock`: monotonic seconds.

    Frames may be runs. `writer` keeps the table up to date by which the kernel or sleeve's core forwards most frames.
    `in_kernel(source, neighbour)`: whether the kernel sends the source's floods to the neighbour. `misled(address)`
    makes the bridge forget that an address is behind our port, and returns whether the bridge assumed so.
    """

    def __init__(
        self,
        topology: Topology,
        bridge: Bridge,
        link: Callable[[PeerName], LinkSender | None],
        *,
        clock: Callable[[], float],
        log: logging.Logger,
        packet_debug: bool = False,
        writer: TableWriter | None = None,
        in_kernel: Callable[[PeerName, PeerName], bool] = lambda source, hop: False,
        misled: Callable[[bytes], bool] = lambda mac: False,
    ) -> None:
        self._topology = topology
        self._ourself = topology.ourself
        self._bridge = bridge
        self._link = link
        self._clock = clock
        self._log = log
        self._packet_debug = packet_debug
        self.writer = writer
        self._upstream = topology.upstream if writer is None else writer.upstream
        self._in_kernel = in_kernel
        self._misled = misled
        if writer is None:
            self.macs = MacTable(self._ourself)
        else:
            self.macs = MacTable(self._ourself, changed=writer.table.address, seen=writer.table.seen)
        self.counts: Counter[str] = Counter()
        self._discoveries = _Budget()
        self._refusals = _Budget(burst=10.0, per_second=0.1)
        self._corrections = _Budget(burst=100.0, per_second=20.0)

    def captured(self, frame: bytes) -> None:
        """Forward a frame from the local bridge."""
        if len(frame) < ETHERNET_HEADER or is_special(frame):
            self.counts["malformed"] += 1
            return
        source, destination = frame[6:12], frame[:6]
        if not source[0] & _GROUP:
            now = self._clock()
            learned = self.macs.learn_local(source, now)
            if learned is Learned.REFUSED:
                self.counts["reflected"] += len(frames_of(frame))
                self._refuse(source, destination, now)
                return
            if learned is not Learned.KNOWN:
                self._discovered(learned)
                if self._discoveries.take(now):
                    self._log.debug("Discovered local MAC %s", source.hex(":"))
        if destination[0] & _GROUP:
            if destination == _STP:
                self.counts["stp"] += 1
                return
            self._flood(self._ourself, frame, served=True)
            return
        owner = self.macs.owner(destination)
        if owner is None:
            # If the bridge sent this frame to our port only, no link in the kernel has got it.
            alone = self._corrections.take(self._clock()) and self._misled(destination)
            self._flood(self._ourself, frame, served=not alone)
        elif owner == self._ourself:
            self.counts["local"] += len(frames_of(frame))
        else:
            self._relay(self._ourself, owner, frame)

    def received(self, source: PeerName, destination: PeerName, frame: bytes, by: PeerName | None = None) -> None:
        """Forward a frame from a link, captured at `source` and addressed to `destination`."""
        if len(frame) < ETHERNET_HEADER or is_special(frame):
            self.counts["malformed"] += 1
            return
        if not self._topology.knows(source) or not self._topology.knows(destination):
            self.counts["unknown-peer"] += 1
            return
        if source == self._ourself and by is not None:
            self.counts["from-ourself"] += 1
        if by is not None and by != self._upstream(source):
            self.counts["duplicate-flood" if frame[0] & _GROUP else "reverse-path"] += len(frames_of(frame))
            return
        if destination != self._ourself:
            self._relay(source, destination, frame)
            return
        self._learn_remote(frame[6:12], source)
        self._bridge.inject(frame)
        self.counts["injected"] += len(frames_of(frame))
        target = frame[:6]
        if target[0] & _GROUP or self.macs.owner(target) != self._ourself:
            self._flood(source, frame)

    def learned(self, mac: bytes, peer: PeerName) -> None:
        """The kernel saw a MAC address at a peer, or at ourselves."""
        if peer != self._ourself:
            self._learn_remote(mac, peer)
        elif not mac[0] & _GROUP:
            learned = self.macs.learn_local(mac, self._clock())
            if learned in (Learned.NEW, Learned.MOVED):
                self._discovered(learned)

    def rewrite_tables(self) -> None:
        """Write the routes again soon."""
        if self.writer is not None:
            self.writer.request()

    def forget(self, peer: PeerName) -> None:
        """Forget the addresses behind a peer: another table has them from now on."""
        self.macs.forget_peer(peer)

    def flooded(self, source: PeerName, frame: bytes, *, served: bool) -> None:
        """Flood a frame that the kernel put on the bridge to the next hops that the kernel did not serve."""
        if not self._topology.knows(source):
            self.counts["unknown-peer"] += 1
        else:
            self._flood(source, frame, served=served)

    def _learn_remote(self, mac: bytes, peer: PeerName) -> None:
        if mac[0] & _GROUP or peer == self._ourself:
            return
        now = self._clock()
        learned = self.macs.learn_remote(mac, peer, now)
        if learned is not Learned.KNOWN:
            self._discovered(learned)
            if self._discoveries.take(now):
                label = peer_label(peer, self._topology.nickname(peer))
                self._log.info("Discovered remote MAC %s at %s", mac.hex(":"), label)

    def _discovered(self, learned: Learned) -> None:
        self.counts["mac-moved" if learned is Learned.MOVED else "mac-new"] += 1
        if self.macs.evicted:
            self.counts["mac-evicted"] = self.macs.evicted

    def _refuse(self, source: bytes, destination: bytes, now: float) -> None:
        if self._refusals.take(now):
            owner = self.macs.owner(source)
            self._log.error(
                "Captured frame from MAC (%s) to (%s) associated with another peer %s",
                source.hex(":"),
                destination.hex(":"),
                "" if owner is None else format_peer_name(owner),
            )

    def _relay(self, source: PeerName, destination: PeerName, frame: bytes) -> None:
        hop = self._topology.unicast(destination)
        link = self._link(hop) if hop is not None else None
        if link is None:
            self.counts["no-route"] += len(frames_of(frame))
            return
        self._debug("relay", source, destination, frame)
        link.send(source, destination, frame, broadcast=False)

    def _flood(self, source: PeerName, frame: bytes, *, served: bool = False) -> None:
        if self.writer is not None:
            self.writer.flooded(source)
        for hop in self._topology.broadcast(source):
            if served and self._in_kernel(source, hop):
                continue
            link = self._link(hop)
            if link is None:
                self.counts["no-route"] += len(frames_of(frame))
            else:
                self._debug("flood", source, hop, frame)
                link.send(source, hop, frame, broadcast=True)

    def _debug(self, what: str, source: PeerName, destination: PeerName, frame: bytes) -> None:
        if self._packet_debug:
            ends = f"{format_peer_name(source)} -> {format_peer_name(destination)}"
            macs = f"{frame[6:12].hex(':')} -> {frame[:6].hex(':')}"
            for each in frames_of(frame):
                self._log.debug("%s %s: %s, %d bytes", what, ends, macs, len(each))
