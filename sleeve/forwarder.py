"""Sleeve on one connection.

This module chooses the send path of a frame, answers frames that are too big, and connects the link's state machine to
the clock and the log. Packing, encryption and sockets are in `sleeve.path.PacketPath`. Source: docs/protocol/sleeve.md.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from ipaddress import ip_address
from math import inf
from typing import Protocol

from mesh.base.interfaces import AttrValue, ConnectionParams
from mesh.base.names import PeerName, address_text, peer_label
from mesh.base.probing import Prober
from mesh.base.timers import LinkTimer
from mesh.overlay.bridge_mtu import MAX_MTU, parse_announced_mtu
from mesh.overlay.datapath_selection import OVERLAYS_FEATURE
from mesh.overlay.fragment import fragment, fragment6
from mesh.overlay.frames import ETHERNET_HEADER, is_ipv6, is_special, parse_ipv4_header
from mesh.overlay.icmp import IPV6_MIN_MTU, build_frag_needed, build_packet_too_big
from mesh.overlay.interfaces import ForwarderEvents, FrameSink, LinkTraffic
from sleeve.ecn import ECN_FEATURE
from sleeve.link import Address, SleeveLink
from sleeve.path import AEGIS, FRAME_OVERHEAD, DatagramError, PacketPath
from sleeve.pmtu import MIN_MTU, PathMtu
from sleeve.probes import SleeveProber
from sleeve.timing import TIMING
from sleeve.udp import interface_mtu, path_mtu

# After rekeying, the previous key is accepted this long. A peer that has not confirmed the new key by then is gone.
_PREVIOUS_KEY_LIFETIME_S = 60.0
# At most this many oversize frames wait for a check of a reduced path MTU.
_OVERSIZE_FRAMES = 64
# The default MTUs of a bridge with fastdp and with sleeve alone, in all releases and in Weave Net (or above).
_FASTDP_MTU, _SLEEVE_ONLY_MTU = 1376, 65521
_UDP_HEADER = 8
_IPV4_HEADER = 20
_IPV6_HEADER = 40
# Oversize frames wait this long for a check of a reduced path MTU. For the hold-off they get no further check.
_OVERSIZE_WAIT_S, _OVERSIZE_HOLDOFF_S = 1.0, 0.02


def _find_peer_limit(features: Mapping[str, str], own_mtu: int) -> int:
    """Return the MTU of a peer's bridge if it is below ours, else `MAX_MTU`.

    A peer that announces none drops what exceeds it. It is assumed to have our `--mtu`, or else its default.
    """
    mtu = parse_announced_mtu(features)
    if mtu is None and own_mtu >= _SLEEVE_ONLY_MTU and "fastdp" in features.get(OVERLAYS_FEATURE, "").split():
        mtu = _FASTDP_MTU
    return mtu if mtu is not None and mtu < own_mtu else MAX_MTU


class ForwarderOwner(Protocol):
    """The data path (`sleeve.datapath.SleeveDataPath`), as its forwarders use it."""

    loop: asyncio.AbstractEventLoop
    log: logging.Logger
    ourself: PeerName
    mtu: int
    packets: PacketPath
    ciphers: dict[str, str]
    sink: FrameSink
    revision: int
    on_address_learned: Callable[[PeerName], None]
    on_link_moved: Callable[[PeerName, Address], None]

    def register(self, forwarder: SleeveForwarder) -> None: ...

    def unregister(self, forwarder: SleeveForwarder) -> None: ...


class SleeveForwarder:
    """Sleeve on one connection (`Forwarder`, `Standby`, `Confining`, `LinkEffects`, `ChannelEvents`)."""

    def __init__(self, path: ForwarderOwner, params: ConnectionParams, events: ForwarderEvents) -> None:
        self._path = path
        self._events = events
        self.peer = params.remote
        self._label = peer_label(params.remote, params.remote_nickname)
        self._local = params.local_address[0]
        cipher = next((name for feature, name in path.ciphers.items() if params.features.get(feature) == AEGIS), "")
        self.channel = path.packets.open_channel(params, self, cipher)
        self.cipher = self.channel.cipher
        # These effects of the link need no help from the forwarder.
        self.send_control = events.send_control
        self.heartbeat_age = self.channel.heartbeat_age
        headers = (_IPV6_HEADER if ":" in params.remote_address[0] else _IPV4_HEADER) + _UDP_HEADER
        self.mtu = PathMtu(headers + self.channel.overhead + FRAME_OVERHEAD + ETHERNET_HEADER, headers)
        self._peer_limit = _find_peer_limit(params.features, path.mtu)
        remote = params.remote_address if params.outbound or params.punched else None
        self.link = SleeveLink(
            self,
            params.connection_uid,
            self.mtu,
            remote,
            pinned=params.punched,
            tests_ecn=ECN_FEATURE in params.features,
        )
        if remote is not None:
            self.channel.set_remote(remote)
        ends, peer_detects = (path.ourself, self.peer), not params.is_weave_net
        self._prober = SleeveProber(self.link, self.channel, self.send_special, ends, peer_detects=peer_detects)
        self._link_timer = LinkTimer(path.loop, self.link, self._apply_link_state, TIMING.round_deadline)
        # The path's limits, as last passed to the channel.
        self._limits: tuple[int, int, bool] | None = None
        self._stopped = self._copies_ecn = False
        self._old_key_timer: asyncio.TimerHandle | None = None
        self._sealed_before = 0
        # The channel's `bytes-out` at the last round, plus the special frames since then.
        self._bytes_accounted = 0
        self._oversize: list[tuple[PeerName, PeerName, bytes, bool]] = []
        self._oversize_timer: asyncio.TimerHandle | None = None
        self._refused_at = -inf
        # The count of "foreign-address" when the peer's address was last learned. Frames may precede the heartbeat.
        self.foreign_before_move = 0

    @property
    def counts(self) -> Mapping[str, int]:
        """Counters of this link's frames and datagrams, by name."""
        return self.channel.counts

    @property
    def _packet_limit(self) -> int:
        """The largest IP packet that both the path and the peer's bridge take."""
        return min(self.mtu.mtu, self._peer_limit)

    @property
    def _sends_oversize_whole(self) -> bool:
        """Whether the underlay may fragment a larger packet, which the peer then gets in one piece."""
        return self.link.fragments_pass and self._peer_limit == MAX_MTU

    def read_traffic(self) -> LinkTraffic:
        names = "bytes-in", "bytes-out", "datagrams-in", "datagrams-out", "frames-in", "frames-out"
        return LinkTraffic(*map(self.channel.read_count, names))

    # --- calls from the data path selection ---

    def confirm(self) -> None:
        if self._stopped:
            return
        self.channel.listen()
        self._path.register(self)
        self.link.confirm(self._path.loop.time())
        self._link_timer.arm()

    def on_control_message(self, tag: int, payload: bytes) -> None:
        if self._stopped:
            return
        self._prober.on_control_message(tag, payload)
        self.link.on_control(tag, payload, self._path.loop.time())
        self._apply_link_state()

    def list_probers(self) -> Sequence[Prober]:
        return (self._prober,)

    def relax_heartbeats(self, relaxed: bool) -> None:
        self.link.is_relaxed = relaxed

    def set_slow_heartbeats(self, slow: bool) -> None:
        self.link.is_slow = slow

    def set_asleep(self, asleep: bool) -> None:
        self.link.set_asleep(asleep, self._path.loop.time())
        self._apply_link_state()

    def confine(self, addresses: Collection[bytes] | None) -> None:
        self.channel.confine(addresses)

    def on_selected(self) -> None:
        # Another data path may have failed because the path MTU has shrunk.
        if self.link.established and not self._stopped:
            self.check_mtu(self._path.loop.time())

    def accept_new_key(self, key: bytes) -> None:
        if self._old_key_timer is not None:
            self._old_key_timer.cancel()
        if not self._stopped:
            self.channel.accept_new_key(key)

    def send_with_new_key(self) -> None:
        if not self._stopped:
            self.channel.send_with_new_key()
            self._sealed_before += self.count_encrypted_packets()
            self._old_key_timer = self._path.loop.call_later(_PREVIOUS_KEY_LIFETIME_S, self.channel.forget_key)

    def count_encrypted_packets(self) -> int:
        return self.channel.read_count("datagrams-out") + self.channel.read_count("datagrams-in") - self._sealed_before

    def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        if self._old_key_timer is not None:
            self._old_key_timer.cancel()
        if self._oversize_timer is not None:
            self._oversize_timer.cancel()
        self._oversize.clear()
        self.link.stop()
        self._link_timer.stop()
        self._path.unregister(self)
        self.channel.close()

    def accepts(self, source: PeerName, destination: PeerName) -> bool:
        return True

    @property
    def reason(self) -> str:
        return self.link.reason

    def attrs(self) -> Mapping[str, AttrValue]:
        attrs: dict[str, AttrValue] = {"name": "sleeve", "mtu": self.mtu.mtu}
        if self.channel.encrypted:
            attrs["encrypted"] = True
        return attrs

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        """Send one frame; its DF flag and size choose the send path (docs/protocol/sleeve.md, "Oversize frames")."""
        channel = self.channel
        if self._stopped or self.link.remote is None:
            channel.count_event("awaiting-contact")
            return
        if is_special(frame):
            # The peer would mistake such a frame for one of our heartbeats or probes.
            channel.count_event("foreign-special")
            return
        if len(frame) <= self._packet_limit + ETHERNET_HEADER:
            self._send_fitting(source, destination, frame)
            return
        self._send_any_size(source, destination, frame, broadcast, may_wait=True)
        self._apply_link_state()

    # --- frames that may exceed the path MTU ---

    def _send_fitting(self, source: PeerName, destination: PeerName, frame: bytes) -> None:
        header = parse_ipv4_header(frame)
        df = header is not None and (header.df or not self._sends_oversize_whole)
        self.channel.send(source, destination, frame, df=df)

    def _send_any_size(
        self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool, *, may_wait: bool
    ) -> None:
        channel, mtu, size = self.channel, self._packet_limit, len(frame) - ETHERNET_HEADER
        if size <= mtu:
            self._send_fitting(source, destination, frame)
            return
        header, v6 = parse_ipv4_header(frame), is_ipv6(frame)
        # IPv6 senders go no lower than its minimum: a smaller link has to fragment (RFC 8200, section 5).
        # A flood is carried in any case, since no ICMP error may answer a packet to a group (RFC 1122, 3.2.2).
        refused = not broadcast and (header.df if header is not None else v6 and size > IPV6_MIN_MTU)
        if refused and may_wait and self._await_check():
            if len(self._oversize) < _OVERSIZE_FRAMES:
                self._oversize.append((source, destination, frame, broadcast))
            else:
                channel.count_event("too-big")
        elif header is None:
            if refused:
                self._send_icmp_error(source, destination, build_packet_too_big(frame, max(mtu, IPV6_MIN_MTU)))
            # The kernel fragments datagrams to the size that it knows, which a reduced path may not carry.
            must_fragment = self.mtu.reduced or mtu < IPV6_MIN_MTU or size > self._peer_limit
            pieces = fragment6(frame, mtu) if v6 and must_fragment else []
            for piece in pieces or (frame,):
                channel.send(source, destination, piece, df=False)
        elif refused:
            self._send_icmp_error(source, destination, build_frag_needed(frame, mtu))
        elif self._sends_oversize_whole:
            channel.send(source, destination, frame, df=False)
        else:
            for piece in fragment(frame, mtu):
                channel.send(source, destination, piece, df=True)
            if not self.link.fragments_pass:
                self.link.on_frame_fragmented(self._path.loop.time())

    def _await_check(self) -> bool:
        """Check a reduced path MTU before a frame is refused. Return whether the frame has to wait for the result.

        A sender caches an ICMP error for ten minutes, so none may report the size of a path that has healed.
        """
        now = self._path.loop.time()
        if self._oversize_timer is None and now - self._refused_at >= _OVERSIZE_HOLDOFF_S:
            self.link.read_kernel_mtus(now)
            if self.mtu.reduced:
                self.link.check_mtu(now)
                self._oversize_timer = self._path.loop.call_later(_OVERSIZE_WAIT_S, self._release_oversize)
            else:
                self._refused_at = now
        return self._oversize_timer is not None

    def _release_oversize(self) -> None:
        if self._oversize_timer is not None:
            self._oversize_timer.cancel()
        waiting, self._oversize, self._oversize_timer = self._oversize, [], None
        self._refused_at = self._path.loop.time()
        for source, destination, frame, broadcast in waiting:
            self._send_any_size(source, destination, frame, broadcast, may_wait=False)

    def _send_icmp_error(self, source: PeerName, destination: PeerName, icmp_error: bytes | None) -> None:
        """Return an ICMP error to the frame's source, as if its destination had sent it."""
        if icmp_error is None:
            return
        self.channel.count_event("too-big")
        ourself = self._path.ourself
        if source == ourself:
            self._path.sink.on_received(destination, source, icmp_error)
        else:
            # With the destination as its source, the error could fail an RPF check. Our peer name is also our bridge's
            # MAC address.
            self._path.sink.on_received(ourself, source, icmp_error[:6] + ourself.to_bytes(6, "big") + icmp_error[12:])

    # --- effects of the link's state machine ---

    def send_special(self, frame: bytes, df: bool) -> None:
        if self.link.remote is not None:
            self._bytes_accounted += self.channel.overhead + FRAME_OVERHEAD + len(frame)
            self.channel.send_alone(self._path.ourself, self.peer, frame, df)

    def set_remote(self, remote: Address) -> None:
        self.channel.set_remote(remote)
        self.foreign_before_move = self.channel.read_count("foreign-address")
        self._path.on_address_learned(self.peer)
        self._path.on_link_moved(self.peer, remote)

    def on_established(self) -> None:
        self._path.revision += 1
        self._events.on_established()

    def on_health_changed(self, healthy: bool) -> None:
        self._path.revision += 1
        if healthy:
            self._log_event("works again")
        self._events.on_health_changed(healthy)

    def query_kernel_mtus(self) -> tuple[int, int] | None:
        remote = self.link.remote
        if remote is None:
            return None
        # The connection's address may no longer be ours; the channel then lets the kernel choose one, too.
        for local in (self._local, None):
            cached = path_mtu(remote, local)
            if cached is not None:
                return interface_mtu(remote, local) or cached, cached
        # The kernel reports nothing about a link-local address without its scope.
        return (IPV6_MIN_MTU, IPV6_MIN_MTU) if ip_address(remote[0]).is_link_local and ":" in remote[0] else None

    def on_mtu_verified(self, mtu: int) -> None:
        self._log_event("Effective MTU verified at %d", mtu)

    # --- calls from the data path's round ---

    def send_round_heartbeat(self, now: float, *, includes_slow: bool) -> bool:
        """Send a heartbeat. Return whether the frames since the last round may have filled a large datagram."""
        if (
            not includes_slow
            and self.link.may_skip_round
            and self.channel.read_count("bytes-out") == self._bytes_accounted
        ):
            return False
        self.link.on_heartbeat_round(now, includes_slow=includes_slow)
        if self.link.misses_heartbeat(now):
            self._prober.on_heartbeat_missed()
        self._apply_link_state()
        sent = self.channel.read_count("bytes-out")
        in_use, self._bytes_accounted = sent - self._bytes_accounted > MIN_MTU, sent
        return in_use

    def check_mtu(self, now: float) -> None:
        """Confirm the path MTU, and probe for a larger one."""
        self.link.check_mtu(now)
        self._apply_link_state()

    # --- calls from NAT traversal ---

    def move(self, remote: Address) -> None:
        self.link.move(remote, self._path.loop.time())
        self._apply_link_state()

    # --- events of the channel ---

    def on_special_frame(self, source: PeerName, destination: PeerName, frame: bytes, sender: Address) -> None:
        if self._prober.on_special_frame(source, destination, frame):
            return
        if source != self.peer or destination != self._path.ourself or self._stopped:
            self.channel.count_event("foreign-special")
            return
        self.link.on_special_frame(frame, sender, self._path.loop.time())
        self._apply_link_state()

    def on_activity(self) -> None:
        self._prober.on_activity()

    def on_keepalive(self, number: int) -> None:
        self._prober.on_keepalive(number)

    def on_datagram_too_big(self, path_mtu: int) -> None:
        if not self._stopped:
            self.link.read_kernel_mtus(self._path.loop.time())
            self._apply_link_state()

    def on_malformed(self, error: DatagramError, sender: Address, number: int) -> None:
        self._log_event("%s from %s (%d so far)", error, address_text(sender), number)

    def on_send_status(self, reason: str | None) -> None:
        if reason is None:
            self._log_event("sending works again")
        else:
            self._log_event("cannot send (%s); still trying", reason.replace("-", " "))

    def _log_event(self, text: str, *values: object) -> None:
        remote = "<awaiting contact>" if self.link.remote is None else address_text(self.link.remote)
        self._path.log.info("sleeve ->[%s|%s]: " + text, remote, self._label, *values)

    # --- after every event ---

    def _apply_link_state(self) -> None:
        limits = self.mtu.max_payload, self._packet_limit, self._sends_oversize_whole
        if limits != self._limits:
            self._limits = limits
            self._path.revision += 1
            self.channel.set_limits(*limits)
        if self.link.ecn.is_valid != self._copies_ecn:
            self._copies_ecn = self.link.ecn.is_valid
            self.channel.copy_ecn(self._copies_ecn)
        if self._oversize and not self.mtu.probing:
            self._release_oversize()
        self._link_timer.arm()
