"""Configures the eBPF programs to put packets on the underlay themselves: routed directly, or in a VXLAN header.

Each unencrypted link with a usable next hop (`fastdp.underlay_hops`) has an entry in the kernel. The entry permits
encapsulation in eBPF, and direct routing while its probes pass (`fastdp.direct_prober`). Both are leases: without this
router's renewal, the VXLAN device takes over within 3 s. No entry is written until this host has a container.

Direct packets leave the way that VXLAN does: each round of probes begins with a VXLAN packet, and the programs report
its interface and MAC addresses. Source: docs/internals/data-paths.md.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from fastdp.codec import encode_probe_request
from fastdp.direct_codec import FEATURE, ON_LINK, ROUTED
from fastdp.direct_link import DirectState
from fastdp.direct_prober import TICKS_PER_ROUND, DirectProber
from fastdp.forwarder import FastForwarder
from fastdp.maps import format_host
from fastdp.next_hops import Ends, NextHop
from fastdp.offload import Offload
from fastdp.offload_maps import Acceptance, Exit, KernelLink
from fastdp.timing import TIMING
from fastdp.underlay_hops import UnderlayHops
from fastdp.underlay_neighbour import FAMILIES, NO_ADDRESSES, Neighbour
from fastdp.underlay_programs import UnderlayPrograms
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import interval_scale
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bridge_mtu import parse_announced_mtu

if TYPE_CHECKING:
    from fastdp.report_types import DirectReport

# How often the interfaces that lead to neighbours are examined. A large mesh looks up its routes less often.
NEXT_HOP_REFRESH_S = 10.0
_TICKS_PER_REFRESH = round(NEXT_HOP_REFRESH_S / TIMING.kernel_poll)
_IN_USE_S = 30.0  # how long after its last packet a link counts as in use


class UnderlayOptions(NamedTuple):
    """`direct_routing` is the flag's value. `encapsulate` lets packets get their VXLAN header in eBPF."""

    direct_routing: str
    encapsulate: bool

    @property
    def needs_program(self) -> bool:
        return self.direct_routing != "off" or self.encapsulate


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
        self._short_id = short_id
        self._log = log
        self._neighbours: dict[PeerName, Neighbour] = {}
        # Until when the entries of ended links, and the inherited ones, still accept packets; by short id.
        self._lingering = dict.fromkeys(offload.list_links(), loop.time() + TIMING.direct_linger)
        self._older_links_until = loop.time() + TIMING.direct_linger
        self._ticks = count()
        self.programs = UnderlayPrograms(offload, log, encapsulate=options.encapsulate)
        self._hops = UnderlayHops(
            loop, self.programs, self._list_unencrypted_ends, self._on_resolved, needs_program=options.needs_program
        )
        self._prober = DirectProber(ourself, short_id, mtu, self._confirm_exit, self._update)
        self._problem = ""

    def features(self) -> Mapping[str, str]:
        mode = self._options.direct_routing
        return {} if mode == "off" else {FEATURE: ROUTED if mode == "routed" else ON_LINK}

    def set_mtu(self, mtu: int) -> None:
        self._prober.mtu = mtu

    def set_bindings(self, bindings: BindingTable) -> None:
        """Take the addresses of probes from this table."""
        self._prober.bindings = bindings

    def close(self) -> None:
        """Close our sockets. The kernel's entries expire."""
        self.programs.close()
        self._hops.close()
        self._prober.close()

    # --- links ---

    def add_link(self, link: FastForwarder) -> None:
        """Begin with a confirmed link, which replaces an older one to the same peer."""
        if (previous := self._neighbours.get(link.peer)) is not None:
            self.remove_link(previous.link, linger=True)
        ends = Ends(ip_address(format_host(link.route.local)), ip_address(format_host(link.route.next_hop)), link.port)
        neighbour = self._neighbours[link.peer] = Neighbour(link, ends, self._find_refusal(link))
        if link.esp is None:
            self._hops.mark_outdated(ends)
        else:
            self.drop_lingering()
        if not neighbour.refusal:
            self._prober.add_neighbour(neighbour)
        self._update(neighbour)

    def _find_refusal(self, link: FastForwarder) -> str:
        if link.esp is not None:
            return "the link is encrypted"
        if self._options.direct_routing == "off":
            return "--direct-routing off"
        if link.features.get(FEATURE) not in (ON_LINK, ROUTED):
            return "the peer does not offer it"
        # Only the VXLAN device fits a packet to the receiver's bridge.
        if parse_announced_mtu(link.features) != self._prober.mtu:
            return "the peer has another MTU"
        return ""

    def remove_link(self, link: FastForwarder, *, linger: bool) -> None:
        """Stop sending to a peer. With `linger`, its direct packets are accepted until its lease has surely ended."""
        neighbour = self._neighbours.get(link.peer)
        if neighbour is None or neighbour.link is not link:
            return
        del self._neighbours[link.peer]
        self._prober.remove_neighbour(neighbour)
        self._withdraw_entry(neighbour, linger=linger)

    def stop_cleartext(self) -> None:
        """Leave the current links to the VXLAN device: the router has a password now, and will replace them."""
        self.drop_lingering()
        for neighbour in self._neighbours.values():
            neighbour.may_send = False
            self._update(neighbour)

    def drop_lingering(self) -> None:
        """Accept direct packets only from peers that have a link."""
        self._offload.clear_older_links()
        self._lingering = dict.fromkeys(self._lingering, 0.0)
        self._expire_lingering(self._loop.time())

    def _expire_lingering(self, now: float) -> None:
        for short_id in [short_id for short_id, until in self._lingering.items() if until <= now]:
            del self._lingering[short_id]
            self._offload.delete_link(short_id)

    # --- the kernel's entries, and the status ---

    def _find_obstacle(self, neighbour: Neighbour) -> str:
        """Return why this host neither reflects probes nor sends direct packets on a link, or ""."""
        if neighbour.refusal:
            return neighbour.refusal
        if not self._prober.is_open:
            return self._problem or NO_ADDRESSES
        if problem := neighbour.hop.problem or neighbour.hop.shaper:
            return problem
        if neighbour.is_diverted:
            return f"VXLAN packets do not leave through {neighbour.hop.interface}: IPsec or a routing rule applies"
        if neighbour.exit is None:
            return "the next hop is not known yet"
        if not neighbour.is_routed:
            return ""
        if self._options.direct_routing != "routed":
            return "the peer is behind a gateway"
        return "" if neighbour.link.features[FEATURE] == ROUTED else "the peer lacks --direct-routing routed"

    def _update(self, neighbour: Neighbour) -> None:
        """Bring a link's entry and status in line with what is known about it."""
        link, hop, obstacle = neighbour.link, neighbour.hop, self._find_obstacle(neighbour)
        neighbour.usable = neighbour.may_send and not link.reason
        if obstacle or not neighbour.usable:
            neighbour.forget_paths()
        short_id = self._short_id(link.peer)
        encapsulate = self._options.encapsulate and neighbour.usable
        if short_id != neighbour.short_id:
            self._withdraw_entry(neighbour, linger=False)
            neighbour.short_id = short_id
        if short_id is None or link.esp is not None or hop.problem or (neighbour.refusal and not encapsulate):
            self._withdraw_entry(neighbour, linger=True)
        else:
            ipv4, ipv6 = (neighbour.paths[size].lease if size in neighbour.paths else 0.0 for size in FAMILIES)
            # After an obstacle has appeared, the peer goes on sending until its lease ends.
            accept = Acceptance.PACKETS if neighbour.exit else Acceptance.NOTHING
            entry = KernelLink(
                link.peer, neighbour.exit or Exit(hop.ifindex), link.link.full_path_mtu, str(neighbour.ends.local),
                str(neighbour.ends.remote), link.port, token=link.connection_uid, encapsulate=encapsulate,
                accept=accept if obstacle else Acceptance.PROBES_TOO, routed=neighbour.is_routed,
                direct_until=(ipv4, ipv6), epoch=neighbour.epoch,
            )  # fmt: skip
            if entry != neighbour.entry:
                self._offload.set_link(short_id, entry)
                neighbour.entry = entry
                self._lingering.pop(short_id, None)
        link.direct = any(path.state is DirectState.DIRECT for path in neighbour.paths.values())
        link.direct_reason = obstacle or neighbour.explain_paths()

    def _withdraw_entry(self, neighbour: Neighbour, *, linger: bool) -> None:
        entry, short_id, neighbour.entry = neighbour.entry, neighbour.short_id, None
        if entry is None or short_id is None:
            return
        # After a collision, the short id may have passed to another neighbour, whose entry this one overwrote.
        for other in self._neighbours.values():
            if other.entry is not None and other.short_id == short_id:
                self._offload.set_link(short_id, other.entry)
                return
        if linger and entry.accept:
            # Probes are no longer reflected, which ends the peer's lease.
            accepting = entry._replace(accept=Acceptance.PACKETS, encapsulate=False, direct_until=(0.0, 0.0))
            self._offload.set_link(short_id, accepting)
            self._lingering[short_id] = self._loop.time() + TIMING.direct_linger
        else:
            self._offload.delete_link(short_id)

    def describe_links(self) -> list["DirectReport"]:
        counters = self._offload.read_direct_counters() if self._hops.is_open else {}
        reports: list[DirectReport] = []
        for name, neighbour in self._neighbours.items():
            sent, received, _ = counters.get(neighbour.link.route.link, (0, 0, 0))
            report: DirectReport = {
                "Peer": format_peer_name(name),
                "InUse": neighbour.link.direct,
                "Reason": neighbour.link.direct_reason,
                "Interface": neighbour.hop.interface,
                "NextHop": neighbour.exit.next_hop_mac.hex(":") if neighbour.exit else "",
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
        phase = tick % TICKS_PER_ROUND
        if self._offload.has_older_links:
            # Our programs would replace those that accept the last direct packets after an upgrade.
            if now < self._older_links_until:
                return
            self._offload.clear_older_links()
        if tick % (_TICKS_PER_REFRESH * interval_scale(len(self._neighbours))) == 0:
            self._hops.mark_all_outdated()
        elif tick % _TICKS_PER_REFRESH == 0:
            self._hops.mark_samples_outdated()
        if self._lingering:
            self._expire_lingering(now)
        if not self._hops.is_open and self._neighbours and self._prober.bindings.own():
            self._open_sockets()
        if self._hops.is_open:
            if not phase:
                self._renew_entries()
                self._note_traffic(now)
            self._prober.tick(phase, now)
        self._hops.start_job(now, may_sweep=not self._lingering)

    def _renew_entries(self) -> None:
        if self.programs.attached:
            # After a restart without direct routing, peers go on sending until their leases end.
            routes_directly = self._options.direct_routing != "off" or bool(self._lingering)
            self._offload.renew_links(self._loop.time(), routes_directly=routes_directly)

    def _open_sockets(self) -> None:
        if not self._options.needs_program:
            return
        try:
            self._hops.open()
            if self._options.direct_routing != "off":
                self._prober.open()
        except OSError as error:
            if not self._problem:
                self._log.warning("fastdp: no direct routing without netlink and packet sockets: %s", error)
            self._problem = f"unable to open a netlink or packet socket: {error.strerror}"
        for neighbour in self._neighbours.values():
            self._update(neighbour)

    def _note_traffic(self, now: float) -> None:
        """Find the links in use, and those whose short id or health has changed."""
        counters = self._offload.read_direct_counters() if self._prober.has_neighbours else {}
        bindings = self._prober.bindings
        for name, neighbour in self._neighbours.items():
            usable = neighbour.may_send and not neighbour.link.reason
            if usable != neighbour.usable or self._short_id(name) != neighbour.short_id:
                self._update(neighbour)
            if neighbour.refusal:
                continue
            traffic = counters.get(neighbour.link.route.link)
            if traffic is not None and traffic.sent + traffic.missed != neighbour.packets:
                neighbour.packets, neighbour.in_use_until = traffic.sent + traffic.missed, now + _IN_USE_S
            elif not neighbour.paths and bindings.full_state(name) and bindings.own():
                # The first round does not wait for the link's turn.
                neighbour.in_use_until = max(neighbour.in_use_until, now + TIMING.direct_round)

    # --- results of probes and look-ups ---

    def on_reply(self, peer: PeerName, frame: bytes) -> None:
        """Handle a probe that a peer's kernel has reflected."""
        if (neighbour := self._neighbours.get(peer)) is not None:
            self._prober.on_reply(neighbour, frame)

    def _confirm_exit(self, neighbour: Neighbour) -> bool:
        """Send a VXLAN packet, and note how it leaves the host. Return whether the link may be probed."""
        if neighbour.entry is None or neighbour.short_id is None:
            return False
        now = self._loop.time()
        neighbour.link.send_special(encode_probe_request(0))
        way, sent_at = self._offload.read_sighting(neighbour.short_id)
        was_diverted = neighbour.is_diverted
        neighbour.is_diverted = now - sent_at > TIMING.kernel_poll or way.ifindex != neighbour.hop.ifindex
        has_moved = not neighbour.is_diverted and way != neighbour.exit
        if has_moved:
            neighbour.exit = way
            neighbour.forget_paths()
            self._update_sharers(way)
        elif neighbour.is_diverted != was_diverted:
            self._update(neighbour)
        if has_moved or (neighbour.is_diverted and not was_diverted):
            self._hops.mark_outdated(neighbour.ends)
        return not self._find_obstacle(neighbour)

    def _update_sharers(self, way: Exit) -> None:
        """Update the links with this exit. One MAC address for several hosts is a gateway that answers ARP for them."""
        sharers = [neighbour for neighbour in self._neighbours.values() if neighbour.exit == way]
        for neighbour in sharers:
            neighbour.shares_exit = len({other.ends.remote for other in sharers}) > 1
            self._update(neighbour)

    def _list_unencrypted_ends(self) -> set[Ends]:
        return {neighbour.ends for neighbour in self._neighbours.values() if neighbour.link.esp is None}

    def _on_resolved(self, hops: Mapping[Ends, NextHop]) -> None:
        self._renew_entries()
        for neighbour in self._neighbours.values():
            hop = hops.get(neighbour.ends, neighbour.hop)
            if hop != neighbour.hop and neighbour.link.esp is None:
                neighbour.hop = hop
                neighbour.forget_paths()
                self._update(neighbour)
