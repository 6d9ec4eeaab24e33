"""Configures the eBPF programs to add the VXLAN header and to put packets on the underlay themselves.

Each unencrypted link with a usable next hop (`fastdp.underlay_hops`) has an entry in the kernel. The entries expire:
without this router's renewal, the VXLAN device takes over within 3 s. No entry is written until this host has a
container. Source: docs/internals/data-paths.md.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from fastdp.forwarder import FastForwarder
from fastdp.maps import format_host
from fastdp.next_hops import Ends, NextHop
from fastdp.offload import Offload
from fastdp.offload_maps import Acceptance, Exit, KernelLink
from fastdp.timing import TIMING
from fastdp.underlay_hops import UnderlayHops
from fastdp.underlay_programs import UnderlayPrograms
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import interval_scale
from mesh.overlay.bindings import BindingTable

if TYPE_CHECKING:
    from fastdp.report_types import DirectReport

# How often the interfaces that lead to neighbours are examined. A large mesh looks up its routes less often.
NEXT_HOP_REFRESH_S = 10.0
_TICKS_PER_REFRESH = round(NEXT_HOP_REFRESH_S / TIMING.kernel_poll)
_RENEWAL_S = 1.0
_TICKS_PER_RENEWAL = round(_RENEWAL_S / TIMING.kernel_poll)
_NOT_RESOLVED = NextHop("the next hop is not known yet")


class UnderlayOptions(NamedTuple):
    """What the programs on the underlay's interfaces may do."""

    direct_routing: str  # the value of --direct-routing
    encapsulate: bool  # packets get their VXLAN header in eBPF
    serves_esp: bool = False  # the kernel decrypts ESP before the programs (`fastdp.esp_offload`)

    @property
    def routes_directly(self) -> bool:
        return self.direct_routing != "off"

    @property
    def needs_program(self) -> bool:
        return self.routes_directly or self.encapsulate


@dataclass(slots=True, eq=False, repr=False)
class Neighbour:
    """One link, with its next hop and its entry in the kernel."""

    link: FastForwarder
    ends: Ends
    hop: NextHop = _NOT_RESOLVED
    short_id: int | None = None
    entry: KernelLink | None = None  # what the kernel has under `short_id`
    may_send: bool = True  # false once the router has got a password
    usable: bool = False  # the value of `is_working` when the entry was last updated

    @property
    def is_working(self) -> bool:
        return self.may_send and not self.link.reason


class UnderlayLinks:
    """The kernel's entries of all links. `short_id` returns a peer's short id, and `mtu` is the bridge's, in bytes."""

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
        self.mtu = mtu
        self._log = log
        # The containers' addresses, which the router sets.
        self.bindings = BindingTable(ourself)
        self._neighbours: dict[PeerName, Neighbour] = {}
        # When each entry without a link is deleted, by short id. The previous router's peers may still rely on them.
        self._lingering = dict.fromkeys(offload.list_links(), loop.time() + TIMING.direct_linger)
        self._ticks = count()
        self.programs = UnderlayPrograms(offload, log, encapsulate=options.encapsulate)
        self._hops = UnderlayHops(
            loop, self.programs, self._list_served_ends, self._on_resolved, needs_program=options.needs_program
        )
        # Why a socket could not be opened.
        self._problem = ""

    def features(self) -> Mapping[str, str]:
        """Return what the handshake announces. Encapsulation needs nothing from the peer."""
        return {}

    def on_reply(self, peer: PeerName, frame: bytes) -> None:
        """Handle a probe that a peer's kernel has reflected. Encapsulation sends none."""

    def close(self) -> None:
        """Close our sockets. The kernel's entries expire."""
        self.programs.close()
        self._hops.close()

    # --- links ---

    def add_link(self, link: FastForwarder) -> None:
        """Add a confirmed link, which replaces a previous one to the same peer."""
        if (previous := self._neighbours.get(link.peer)) is not None:
            self.remove_link(previous.link, linger=True)
        ends = Ends(ip_address(format_host(link.route.local)), ip_address(format_host(link.route.next_hop)), link.port)
        neighbour = self._neighbours[link.peer] = Neighbour(link, ends)
        if self._needs_hop(link):
            self._hops.mark_outdated(ends)
        if link.esp is not None:
            self.drop_lingering()
        self._start_neighbour(neighbour)
        self._update(neighbour)

    def _start_neighbour(self, neighbour: Neighbour) -> None:
        link = neighbour.link
        link.direct_reason = "--direct-routing off" if link.esp is None else "the link is encrypted"

    def remove_link(self, link: FastForwarder, *, linger: bool) -> None:
        """Stop sending to a peer. With `linger`, its entry may stay for as long as the peer needs it."""
        neighbour = self._neighbours.get(link.peer)
        if neighbour is not None and neighbour.link is link:
            del self._neighbours[link.peer]
            self._withdraw_entry(neighbour, linger=linger)

    def stop_cleartext(self) -> None:
        """Leave the current links to the VXLAN device: the router has a password now, and will replace them."""
        self.drop_lingering()
        for neighbour in self._neighbours.values():
            neighbour.may_send = False
            self._update(neighbour)

    def drop_lingering(self) -> None:
        """Delete all entries that have no link."""
        self._lingering = dict.fromkeys(self._lingering, 0.0)
        self._expire_lingering(self._loop.time())

    def _expire_lingering(self, now: float) -> None:
        for short_id in [short_id for short_id, until in self._lingering.items() if until <= now]:
            del self._lingering[short_id]
            self._offload.delete_link(short_id)

    # --- the kernel's entries, and the status ---

    def _update(self, neighbour: Neighbour) -> None:
        """Bring a link's entry in line with what is known about the link."""
        neighbour.usable = neighbour.is_working
        short_id = self._short_id(neighbour.link.peer)
        if short_id != neighbour.short_id:
            self._withdraw_entry(neighbour, linger=False)
            neighbour.short_id = short_id
        is_served = neighbour.link.esp is None and not neighbour.hop.problem
        if short_id is None or not is_served or (entry := self._plan_entry(neighbour)) is None:
            self._withdraw_entry(neighbour, linger=True)
        elif entry != neighbour.entry:
            self._offload.set_link(short_id, entry)
            neighbour.entry = entry
            self._lingering.pop(short_id, None)

    def _plan_entry(self, neighbour: Neighbour) -> KernelLink | None:
        """Return the entry of an unencrypted link with a next hop, or None if it needs none."""
        entry = self._make_entry(neighbour)
        return entry if entry.encapsulate else None

    def _make_entry(self, neighbour: Neighbour) -> KernelLink:
        link, ends, hop = neighbour.link, neighbour.ends, neighbour.hop
        return KernelLink(
            link.peer, Exit(hop.ifindex), link.link.full_path_mtu, str(ends.local), str(ends.remote), link.port,
            token=link.connection_uid, encapsulate=self._options.encapsulate and neighbour.usable,
            accept=Acceptance.NOTHING, routed=hop.is_gateway,
        )  # fmt: skip

    def _withdraw_entry(self, neighbour: Neighbour, *, linger: bool) -> None:
        entry, short_id, neighbour.entry = neighbour.entry, neighbour.short_id, None
        if entry is None or short_id is None:
            return
        # After a collision, the short id may have passed to another neighbour, whose entry this one overwrote.
        for other in self._neighbours.values():
            if other.entry is not None and other.short_id == short_id:
                self._offload.set_link(short_id, other.entry)
                return
        if linger:
            self._retire_entry(short_id, entry)
        else:
            self._offload.delete_link(short_id)

    def _retire_entry(self, short_id: int, entry: KernelLink) -> None:
        """Delete an entry as soon as the peer no longer needs it. The VXLAN device receives without one."""
        self._offload.delete_link(short_id)

    def describe_links(self) -> list[DirectReport]:
        counters = self._offload.read_direct_counters() if self._hops.is_open else {}
        reports: list[DirectReport] = []
        for name, neighbour in self._neighbours.items():
            sent, received, _ = counters.get(neighbour.link.route.link, (0, 0, 0))
            report: DirectReport = {
                "Peer": format_peer_name(name),
                "InUse": neighbour.link.direct,
                "Reason": neighbour.link.direct_reason,
                "Interface": neighbour.hop.interface,
                "NextHop": "",
                "Encapsulates": neighbour.entry is not None and neighbour.entry.encapsulate,
                "Fallbacks": 0,
                "Sent": sent,
                "Received": received,
            }
            reports.append(report)
        return reports

    # --- periodic work ---

    def tick(self) -> None:
        """Do what is due. Call it at the interval `TIMING.kernel_poll`."""
        now, tick = self._loop.time(), next(self._ticks)
        if tick % (_TICKS_PER_REFRESH * interval_scale(len(self._neighbours))) == 0:
            self._hops.mark_all_outdated()
        elif tick % _TICKS_PER_REFRESH == 0:
            self._hops.mark_samples_outdated()
        if self._lingering:
            self._expire_lingering(now)
        if self._options.needs_program and not self._hops.is_open and self._neighbours and self.bindings.own():
            self._start_serving()
        if self._hops.is_open:
            self._poll_links(tick, now)
        self._hops.start_job(now, may_prune=not self._lingering)

    def _start_serving(self) -> None:
        try:
            self._open_sockets()
        except OSError as error:
            if not self._problem:
                self._log.warning("fastdp: no direct routing without netlink and packet sockets: %s", error)
            self._problem = f"unable to open a netlink or packet socket: {error.strerror}"
        for neighbour in self._neighbours.values():
            self._update(neighbour)

    def _open_sockets(self) -> None:
        self._hops.open()

    def _poll_links(self, tick: int, now: float) -> None:
        """Renew the entries, and update those of the links whose short id or health has changed."""
        if tick % _TICKS_PER_RENEWAL:
            return
        self._renew_entries()
        for name, neighbour in self._neighbours.items():
            if neighbour.is_working != neighbour.usable or self._short_id(name) != neighbour.short_id:
                self._update(neighbour)

    def _renew_entries(self) -> None:
        if self.programs.attached:
            # If the previous router routed directly, its peers go on doing so until their paths expire.
            routes_directly = self._options.routes_directly or bool(self._lingering)
            self._offload.renew_links(self._loop.time(), routes_directly=routes_directly)

    # --- next hops ---

    def _needs_hop(self, link: FastForwarder) -> bool:
        """Return whether the link's interface needs the program. An encrypted link has no entry, and only receives."""
        return link.esp is None or self._options.serves_esp

    def _list_served_ends(self) -> set[Ends]:
        return {neighbour.ends for neighbour in self._neighbours.values() if self._needs_hop(neighbour.link)}

    def _on_resolved(self, hops: Mapping[Ends, NextHop]) -> None:
        self._renew_entries()
        for neighbour in self._neighbours.values():
            hop = hops.get(neighbour.ends, neighbour.hop)
            if hop != neighbour.hop and neighbour.link.esp is None:
                self._change_hop(neighbour, hop)

    def _change_hop(self, neighbour: Neighbour, hop: NextHop) -> None:
        neighbour.hop = hop
        self._update(neighbour)
