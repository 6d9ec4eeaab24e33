"""Tells the eBPF programs how to put packets on the underlay themselves: routed directly, or in a VXLAN header.

Each unencrypted link with a usable next hop (`fastdp.next_hops`) has an entry in the kernel. The entry permits
encapsulation in eBPF, and direct routing while its probes pass (`fastdp.direct_link`). Both are leases: without this
router's renewal, the VXLAN device takes over within 3 s. No entry is written until this host has a container.

A link in use is probed once a second. Idle links take turns, so their leases may end; their first packets then use
VXLAN, and the kernel's count of those packets brings the link back into use. Source: docs/direct-routing.md.
"""

import asyncio
import contextlib
import logging
import random
import socket
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from fastdp.direct_codec import FEATURE, ON_LINK, ROUTED, ProbeMarker, encode_direct_probe, parse_direct_reply
from fastdp.direct_link import DirectPath, DirectState
from fastdp.forwarder import FastForwarder
from fastdp.maps import format_host
from fastdp.next_hops import Ends, NextHop, NextHopWatch, resolve_next_hops
from fastdp.offload import Offload
from fastdp.offload_maps import KernelLink
from fastdp.timing import TIMING
from fastdp.underlay_programs import UnderlayPrograms
from mesh.base.names import PeerName, format_peer_name
from mesh.overlay.bindings import BindingTable

if TYPE_CHECKING:
    from fastdp.report_types import DirectReport

_TICKS_PER_ROUND = round(TIMING.direct_round / TIMING.kernel_poll)
_TICKS_PER_RETRY = round(TIMING.next_hop_retry / TIMING.kernel_poll)
# IP families by the length of their addresses, in the order of `KernelLink.direct_until`.
_FAMILIES = {4: "IPv4", 16: "IPv6"}
_NO_ADDRESSES = "this host or the peer has no container address"
_NOT_RESOLVED = NextHop("the next hop is not known yet")


class UnderlayOptions(NamedTuple):
    """`direct_routing` is the flag's value. `encapsulate` lets cached flows get their VXLAN header in eBPF."""

    direct_routing: str
    encapsulate: bool

    @property
    def needs_program(self) -> bool:
        return self.direct_routing != "off" or self.encapsulate


@dataclass(slots=True, eq=False)
class _Neighbour:
    """One link. `refusal` is why it never routes directly, and `entry` what the kernel has under `short_id`."""

    link: FastForwarder
    ends: Ends
    refusal: str
    hop: NextHop = _NOT_RESOLVED
    paths: dict[int, DirectPath] = field(default_factory=dict)
    short_id: int | None = None
    entry: KernelLink | None = None
    usable: bool = False
    may_send: bool = True
    packets: int = 0
    in_use_until: float = 0.0
    fallbacks: int = 0


class UnderlayLinks:
    """The entries of all links. `short_id` returns a peer's, and `mtu` is the bridge's, in bytes."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        offload: Offload,
        options: UnderlayOptions,
        ourself: PeerName,
        short_id: Callable[[PeerName], int | None],
        mtu: int,
        log: logging.Logger,
    ) -> None:
        self._loop = loop
        self._offload = offload
        self._options = options
        self._ourself = ourself
        self._short_id = short_id
        self._mtu = mtu
        self._log = log
        self._bindings = BindingTable(ourself)
        self._neighbours: dict[PeerName, _Neighbour] = {}
        self._idle_turns: deque[_Neighbour] = deque()
        self._probing: set[_Neighbour] = set()
        # Until when the entries of ended links, and the inherited ones, still accept packets; by short id.
        self._lingering = dict.fromkeys(offload.list_links(), loop.time() + TIMING.direct_linger)
        self._ticks, self._serials = count(), count(1)
        self._watch: NextHopWatch | None = None
        self._socket: socket.socket | None = None
        self._hops: dict[Ends, NextHop] = {}
        self._outdated: set[Ends] = set()
        self._job: asyncio.Future[dict[Ends, NextHop]] | None = None
        self.programs = UnderlayPrograms(offload, log, encapsulate=options.encapsulate)
        # When the interfaces that no link uses lose the program.
        self._sweep_at: float | None = loop.time() + TIMING.direct_linger
        self._problem = ""

    def features(self) -> Mapping[str, str]:
        mode = self._options.direct_routing
        return {} if mode == "off" else {FEATURE: ROUTED if mode == "routed" else ON_LINK}

    def set_bindings(self, bindings: BindingTable) -> None:
        """Take the addresses of probes from this table."""
        self._bindings = bindings

    def close(self) -> None:
        """Close our sockets. The kernel's entries expire."""
        self.programs.close()
        if self._job is not None:
            self._job.remove_done_callback(self._on_resolved)
        if self._watch is not None:
            self._watch.close()
        if self._socket is not None:
            self._socket.close()

    # --- links ---

    def add_link(self, link: FastForwarder) -> None:
        """Begin with a confirmed link, which replaces an older one to the same peer."""
        if (previous := self._neighbours.get(link.peer)) is not None:
            self.remove_link(previous.link, linger=True)
        ends = Ends(ip_address(format_host(link.route.local)), ip_address(format_host(link.route.next_hop)))
        neighbour = self._neighbours[link.peer] = _Neighbour(link, ends, self._find_refusal(link))
        if link.esp is None:
            self._outdated.add(ends)
        else:
            self.drop_lingering()
        if not neighbour.refusal:
            self._idle_turns.appendleft(neighbour)
        self._update(neighbour)

    def _find_refusal(self, link: FastForwarder) -> str:
        if link.esp is not None:
            return "the link is encrypted"
        if self._options.direct_routing == "off":
            return "--direct-routing off"
        if link.features.get(FEATURE) not in (ON_LINK, ROUTED):
            return "the peer does not offer it"
        return ""

    def remove_link(self, link: FastForwarder, *, linger: bool) -> None:
        """Stop sending to a peer. With `linger`, its direct packets are accepted until its lease has surely ended."""
        neighbour = self._neighbours.get(link.peer)
        if neighbour is None or neighbour.link is not link:
            return
        del self._neighbours[link.peer]
        self._probing.discard(neighbour)
        if neighbour in self._idle_turns:
            self._idle_turns.remove(neighbour)
        self._withdraw_entry(neighbour, linger=linger)

    def stop_cleartext(self) -> None:
        """Leave the current links to the VXLAN device: the router has a password now, and will replace them."""
        self.drop_lingering()
        for neighbour in self._neighbours.values():
            neighbour.may_send = False
            self._update(neighbour)

    def drop_lingering(self) -> None:
        """Accept direct packets only from peers that have a link."""
        self._lingering = dict.fromkeys(self._lingering, 0.0)
        self._expire_lingering(self._loop.time())

    def _expire_lingering(self, now: float) -> None:
        for short_id in [short_id for short_id, until in self._lingering.items() if until <= now]:
            del self._lingering[short_id]
            self._offload.delete_link(short_id)

    # --- the kernel's entries, and the status ---

    def _find_obstacle(self, neighbour: _Neighbour) -> str:
        """Return why this host neither accepts nor sends direct packets on a link, or ""."""
        if neighbour.refusal:
            return neighbour.refusal
        if self._socket is None:
            return self._problem or _NO_ADDRESSES
        if neighbour.hop.problem or not neighbour.hop.is_gateway:
            return neighbour.hop.problem
        if self._options.direct_routing != "routed":
            return "the peer is behind a gateway"
        return "" if neighbour.link.features[FEATURE] == ROUTED else "the peer lacks --direct-routing routed"

    def _update(self, neighbour: _Neighbour) -> None:
        """Bring a link's entry and status in line with what is known about it."""
        link, hop, obstacle = neighbour.link, neighbour.hop, self._find_obstacle(neighbour)
        neighbour.usable = neighbour.may_send and not link.reason
        if obstacle or not neighbour.usable:
            neighbour.paths.clear()
        short_id, encapsulate = self._short_id(link.peer), self._options.encapsulate and neighbour.usable
        if short_id != neighbour.short_id:
            self._withdraw_entry(neighbour, linger=False)
            neighbour.short_id = short_id
        if short_id is None or link.esp is not None or hop.problem or (obstacle and not encapsulate):
            self._withdraw_entry(neighbour, linger=True)
        else:
            ipv4, ipv6 = (neighbour.paths[size].lease if size in neighbour.paths else 0.0 for size in _FAMILIES)
            local, remote = map(str, neighbour.ends)
            entry = KernelLink(
                link.peer, hop.ifindex, link.link.required_mtu, hop.own_mac, hop.mac, local, remote,
                link.port, token=link.connection_uid, encapsulate=encapsulate, accept=not obstacle,
                routed=hop.is_gateway, direct_until=(ipv4, ipv6),
            )  # fmt: skip
            if entry != neighbour.entry:
                self._offload.set_link(short_id, entry)
                neighbour.entry = entry
                self._lingering.pop(short_id, None)
        link.direct = any(path.state is DirectState.DIRECT for path in neighbour.paths.values())
        link.direct_reason = obstacle or _explain_paths(neighbour)

    def _withdraw_entry(self, neighbour: _Neighbour, *, linger: bool) -> None:
        entry, short_id, neighbour.entry = neighbour.entry, neighbour.short_id, None
        if entry is None or short_id is None:
            return
        # After a collision, the short id may have passed to another neighbour.
        if any(other.entry is not None and other.short_id == short_id for other in self._neighbours.values()):
            return
        if linger and entry.accept:
            # Without the token, probes are not reflected, which ends the peer's lease.
            self._offload.set_link(short_id, entry._replace(token=0, encapsulate=False, direct_until=(0.0, 0.0)))
            self._lingering[short_id] = self._loop.time() + TIMING.direct_linger
        else:
            self._offload.delete_link(short_id)

    def describe_links(self) -> list["DirectReport"]:
        counters = self._offload.read_direct_counters() if self._watch is not None else {}
        reports: list[DirectReport] = []
        for name, neighbour in self._neighbours.items():
            sent, received, _ = counters.get(neighbour.link.route.link, (0, 0, 0))
            report: DirectReport = {
                "Peer": format_peer_name(name),
                "InUse": neighbour.link.direct,
                "Reason": neighbour.link.direct_reason,
                "Interface": neighbour.hop.interface,
                "NextHop": neighbour.hop.mac.hex(":"),
                "Encapsulates": neighbour.entry is not None and neighbour.entry.encapsulate,
                "Fallbacks": neighbour.fallbacks,
                "Sent": sent,
                "Received": received,
            }
            reports.append(report)
        return reports

    # --- periodic work ---

    def tick(self) -> None:
        """Do what is due. Call it at the interval `TIMING.kernel_poll`."""
        now, tick = self._loop.time(), next(self._ticks)
        phase = tick % _TICKS_PER_ROUND
        if tick % _TICKS_PER_RETRY == 0:
            self._outdated.update(ends for ends, hop in self._hops.items() if hop.problem)
        if self._lingering:
            self._expire_lingering(now)
        if self._watch is None and self._neighbours and self._bindings.own():
            self._open_sockets()
        if self._watch is not None:
            # Notifications wait for a running job, whose result they may outdate.
            if self._job is None:
                self._outdated |= self._watch.read_outdated(self._hops)
            if not phase:
                self._renew_entries()
                self._note_traffic(now)
            self._start_rounds(phase, now)
            for neighbour in tuple(self._probing):
                self._send_probes(neighbour, now)
        self._start_job(now)

    def _renew_entries(self) -> None:
        if self.programs.attached:
            self._offload.renew(self._loop.time())

    def _open_sockets(self) -> None:
        if not self._options.needs_program:
            return
        try:
            self._watch = NextHopWatch()
            if self._options.direct_routing != "off":
                self._socket = _open_packet_socket()
        except OSError as error:
            if not self._problem:
                self._log.warning("fastdp: no direct routing without netlink and packet sockets: %s", error)
            self._problem = f"unable to open a netlink or packet socket: {error.strerror}"
        for neighbour in self._neighbours.values():
            self._update(neighbour)

    def _note_traffic(self, now: float) -> None:
        """Find the links in use, and those whose short id or health has changed."""
        counters = self._offload.read_direct_counters() if self._idle_turns else {}
        for name, neighbour in self._neighbours.items():
            usable = neighbour.may_send and not neighbour.link.reason
            if usable != neighbour.usable or self._short_id(name) != neighbour.short_id:
                self._update(neighbour)
            traffic = counters.get(neighbour.link.route.link)
            if traffic is not None and traffic.sent + traffic.missed != neighbour.packets:
                neighbour.packets, neighbour.in_use_until = traffic.sent + traffic.missed, now + TIMING.direct_idle
            elif not neighbour.paths and self._bindings.full_state(name) and self._bindings.own():
                # The first round does not wait for the link's turn.
                neighbour.in_use_until = max(neighbour.in_use_until, now + TIMING.direct_round)

    # --- probes ---

    def _start_rounds(self, phase: int, now: float) -> None:
        """Start this tick's share of the rounds: a quarter of the links in use, and one idle link."""
        due = [
            neighbour
            for neighbour in self._idle_turns
            if (neighbour.short_id or 0) % _TICKS_PER_ROUND == phase and _is_busy(neighbour, now)
        ]
        # A small mesh leaves some ticks without an idle link, so that none is probed more than once a round.
        if phase < len(self._idle_turns):
            self._idle_turns.rotate(-1)
            if not _is_busy(idle := self._idle_turns[-1], now):
                due.append(idle)
        for neighbour in due:
            if neighbour.usable and neighbour.entry is not None and neighbour.entry.accept:
                for size in _FAMILIES:
                    neighbour.paths.setdefault(size, DirectPath()).start_round(next(self._serials) & 0xFFFFFFFF, now)
                self._probing.add(neighbour)

    def _send_probes(self, neighbour: _Neighbour, now: float) -> None:
        """Make the next attempt of a link's open rounds."""
        self._probing.discard(neighbour)
        own_id, link, hop = self._short_id(self._ourself), neighbour.link, neighbour.hop
        for size, path in tuple(neighbour.paths.items()):
            if path.serial is None or own_id is None or neighbour.short_id is None:
                continue
            sources = self._list_addresses(self._ourself, size)
            if not sources or not (destinations := self._list_addresses(link.peer, size)):
                del neighbour.paths[size]
                continue
            serial, was_direct = path.serial, path.state is DirectState.DIRECT
            if (attempt := path.attempt(sources, destinations, now)) is not None:
                self._probing.add(neighbour)
                for kind in attempt.kinds:
                    marker = ProbeMarker(own_id, neighbour.short_id, link.connection_uid, serial, kind)
                    ends, entropy = (attempt.source, attempt.destination), random.getrandbits(32)
                    self._send_frame(hop, encode_direct_probe(marker, hop.mac + hop.own_mac, *ends, self._mtu, entropy))
            elif was_direct:
                neighbour.fallbacks += 1
                link.log_event(f"direct routing gives way to VXLAN: {_explain_paths(neighbour)}")
                # The cause may be a change that netlink does not report.
                self._outdated.add(neighbour.ends)
        self._update(neighbour)

    def _list_addresses(self, host: PeerName, size: int) -> Collection[bytes]:
        addresses = self._bindings.full_state(host)
        return [address for address in addresses if len(address) == size and len(self._bindings.claims(address)) == 1]

    def _send_frame(self, hop: NextHop, frame: bytes) -> None:
        # A probe that cannot be sent is a lost probe.
        with contextlib.suppress(OSError):
            if self._socket is not None:
                self._socket.sendto(frame, (hop.interface, int.from_bytes(frame[12:14], "big")))

    def on_reply(self, peer: PeerName, frame: bytes) -> None:
        """Handle a probe that a peer's kernel has reflected."""
        neighbour, marker = self._neighbours.get(peer), parse_direct_reply(frame)
        if neighbour is None or marker is None or marker.connection_uid != neighbour.link.connection_uid:
            return
        for size, path in neighbour.paths.items():
            had_failed = path.state is DirectState.FAILED
            if path.on_reply(marker.serial, marker.kind):
                if had_failed:
                    neighbour.link.log_event(f"direct routing of {_FAMILIES[size]} works again")
                self._update(neighbour)
                return

    # --- next hops and the program on their interfaces; netlink and the verifier may block ---

    def _start_job(self, now: float) -> None:
        sweep = self._sweep_at is not None and now >= self._sweep_at and not self._lingering
        # Until a link uses an interface, any may be the right one.
        sweep = sweep and (not self._options.needs_program or bool(self._list_used_interfaces()))
        if self._job is not None or not (sweep or (self._outdated and self._watch is not None)):
            return
        current = {neighbour.ends for neighbour in self._neighbours.values() if neighbour.link.esp is None}
        self._hops = {ends: hop for ends, hop in self._hops.items() if ends in current}
        outdated: dict[Ends, NextHop | None] = {}
        if self._watch is not None:
            outdated, self._outdated = {ends: self._hops.get(ends) for ends in self._outdated & current}, set()
        used = self._list_used_interfaces() if sweep else None
        self._sweep_at = None if sweep else self._sweep_at
        self._job = self._loop.run_in_executor(None, self._resolve_and_attach, outdated, used)
        self._job.add_done_callback(self._on_resolved)

    def _list_used_interfaces(self) -> set[int]:
        return {hop.ifindex for hop in self._hops.values() if not hop.problem}

    def _resolve_and_attach(
        self, outdated: Mapping[Ends, NextHop | None], used: set[int] | None
    ) -> dict[Ends, NextHop]:
        """Find next hops, and put the program on their interfaces. Remove it from all others except the `used` ones."""
        try:
            hops = resolve_next_hops(outdated) if outdated else {}
        except OSError as error:
            hops = dict.fromkeys(outdated, NextHop(f"unable to look up the next hop: {error.strerror}"))
        needed = {hop.ifindex for hop in hops.values() if not hop.problem}
        for ifindex in needed:
            if problem := self.programs.attach(ifindex):
                hops |= {ends: hop._replace(problem=problem) for ends, hop in hops.items() if hop.ifindex == ifindex}
        if used is not None:
            self.programs.keep_only(used | needed)
        return hops

    def _on_resolved(self, job: asyncio.Future[dict[Ends, NextHop]]) -> None:
        self._job = None
        self._hops |= job.result()
        self._renew_entries()
        if self._sweep_at is None and self.programs.attached - self._list_used_interfaces():
            # On a port of the bridge or bond that is now in use, the program would drop direct packets as forged.
            self._sweep_at = self._loop.time() + TIMING.direct_linger
        # One MAC address for several hosts is a gateway that answers ARP requests for them, as in some clouds.
        holders = Counter(mac for _, mac in {(hop.address, hop.mac) for hop in self._hops.values()})
        for neighbour in self._neighbours.values():
            hop = self._hops.get(neighbour.ends)
            if hop is None or neighbour.link.esp is not None:
                continue
            hop = hop._replace(is_gateway=hop.is_gateway or holders[hop.mac] > 1)
            if hop != neighbour.hop:
                # Another next hop is another path, which must be proven anew.
                neighbour.hop, neighbour.paths = hop, {}
                self._update(neighbour)


def _open_packet_socket() -> socket.socket:
    # With protocol 0 it receives nothing, and so costs other packets nothing.
    return socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)


def _is_busy(neighbour: _Neighbour, now: float) -> bool:
    """Return whether a link needs a round each second."""
    return now < neighbour.in_use_until or any(path.is_undecided for path in neighbour.paths.values())


def _explain_paths(neighbour: _Neighbour) -> str:
    """Return why a link without obstacles does not route every IP family directly, or ""."""
    if not neighbour.may_send:
        return "the router has a password"
    if not neighbour.usable:
        return "fastdp does not work"
    if not neighbour.paths:
        return _NO_ADDRESSES
    reasons = []
    for size, path in neighbour.paths.items():
        if path.lost:
            reasons.append(f"{_FAMILIES[size]} probes are lost ({', '.join(kind.name for kind in path.lost)})")
        elif path.state is not DirectState.DIRECT:
            reasons.append(f"{_FAMILIES[size]} is being probed")
    return "; ".join(reasons)
