"""Extends the links' entries in the kernel (`fastdp.underlay`) with the permission to route directly.

A *refusal*, such as a peer without the feature, lasts as long as its link, which then only encapsulates. An *obstacle*,
such as a traffic shaper, comes and goes. A link with neither is probed (`fastdp.direct.prober`), and routes directly
while its probes pass.

Direct packets leave the way that VXLAN does: each round of probes begins with a VXLAN packet, and the programs report
its *exit*, which is its interface and MAC addresses. Source: docs/internals/data-paths.md.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from fastdp.codec import encode_probe_request
from fastdp.direct.codec import FEATURE, ON_LINK, ROUTED
from fastdp.direct.neighbour import FAMILIES, NO_ADDRESSES, DirectNeighbour
from fastdp.direct.path import DirectState
from fastdp.direct.prober import TICKS_PER_ROUND, DirectProber
from fastdp.forwarder import FastForwarder
from fastdp.next_hops import NextHop
from fastdp.offload import Offload
from fastdp.offload_maps import Acceptance, Exit, KernelLink
from fastdp.timing import TIMING
from fastdp.underlay import Neighbour, UnderlayLinks, UnderlayOptions
from mesh.base.names import PeerName
from mesh.overlay.bridge_mtu import parse_announced_mtu

if TYPE_CHECKING:
    from fastdp.report_types import DirectReport

_IN_USE_S = 30.0  # how long after its last packet a link counts as in use


class DirectLinks(UnderlayLinks):
    """The kernel's entries of all links, on a router with `--direct-routing`."""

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
        super().__init__(loop, offload, options, ourself, short_id, mtu, log)
        # The links without a refusal.
        self._direct: dict[PeerName, DirectNeighbour] = {}
        self._prober = DirectProber(self, ourself, short_id, self._confirm_exit, lambda one: self._update(one.underlay))

    def features(self) -> Mapping[str, str]:
        return {FEATURE: ROUTED if self._options.direct_routing == "routed" else ON_LINK}

    def close(self) -> None:
        super().close()
        self._prober.close()

    # --- links ---

    def _start_neighbour(self, neighbour: Neighbour) -> None:
        link = neighbour.link
        if link.esp is not None:
            super()._start_neighbour(neighbour)
        elif link.features.get(FEATURE) not in (ON_LINK, ROUTED):
            link.direct_reason = "the peer does not offer it"
        elif parse_announced_mtu(link.features) != self.mtu:
            # Only the VXLAN device fits a packet to the receiver's bridge.
            link.direct_reason = "the peer has another MTU"
        else:
            direct = self._direct[link.peer] = DirectNeighbour(neighbour)
            self._prober.add_neighbour(direct)

    def remove_link(self, link: FastForwarder, *, linger: bool) -> None:
        direct = self._direct.get(link.peer)
        if direct is not None and direct.link is link:
            self._prober.remove_neighbour(self._direct.pop(link.peer))
        super().remove_link(link, linger=linger)

    def _change_hop(self, neighbour: Neighbour, hop: NextHop) -> None:
        if direct := self._direct.get(neighbour.link.peer):
            direct.forget_paths()
        super()._change_hop(neighbour, hop)

    # --- the kernel's entries, and the status ---

    def _find_obstacle(self, direct: DirectNeighbour) -> str:
        """Return why this host neither reflects probes nor sends direct packets on a link, or ""."""
        hop = direct.underlay.hop
        if not self._prober.is_open:
            return self._problem or NO_ADDRESSES
        if problem := hop.problem or hop.shaper:
            return problem
        if direct.is_diverted:
            return f"VXLAN packets do not leave through {hop.interface}: IPsec or a routing rule applies"
        if direct.exit is None:
            return "the next hop is not known yet"
        if not direct.is_routed:
            return ""
        if self._options.direct_routing != "routed":
            return "the peer is behind a gateway"
        return "" if direct.link.features[FEATURE] == ROUTED else "the peer lacks --direct-routing routed"

    def _update(self, neighbour: Neighbour) -> None:
        link = neighbour.link
        if (direct := self._direct.get(link.peer)) is None:
            super()._update(neighbour)
            return
        obstacle = self._find_obstacle(direct)
        if obstacle or not neighbour.is_working:
            direct.forget_paths()
        super()._update(neighbour)
        link.direct = any(path.state is DirectState.DIRECT for path in direct.paths.values())
        link.direct_reason = obstacle or direct.explain_paths()

    def _plan_entry(self, neighbour: Neighbour) -> KernelLink | None:
        if (direct := self._direct.get(neighbour.link.peer)) is None:
            return super()._plan_entry(neighbour)
        ipv4, ipv6 = (direct.paths[size].valid_until if size in direct.paths else 0.0 for size in FAMILIES)
        entry = self._make_entry(neighbour)
        entry = entry._replace(routed=direct.is_routed, direct_until=(ipv4, ipv6), epoch=direct.epoch)
        if direct.exit is None:
            return entry
        # After an obstacle has appeared, the peer goes on sending until its path expires.
        accept = Acceptance.PACKETS if self._find_obstacle(direct) else Acceptance.PROBES_TOO
        return entry._replace(exit=direct.exit, accept=accept)

    def _retire_entry(self, short_id: int, entry: KernelLink) -> None:
        """Accept the peer's direct packets until its path has surely expired, which unreflected probes bring about."""
        if not entry.accept:
            super()._retire_entry(short_id, entry)
            return
        accepting = entry._replace(accept=Acceptance.PACKETS, encapsulate=False, direct_until=(0.0, 0.0))
        self._offload.set_link(short_id, accepting)
        self._lingering[short_id] = self._loop.time() + TIMING.direct_linger

    def describe_links(self) -> list[DirectReport]:
        reports = super().describe_links()
        for name, report in zip(self._neighbours, reports, strict=True):
            if direct := self._direct.get(name):
                report["NextHop"] = direct.exit.next_hop_mac.hex(":") if direct.exit else ""
                report["Fallbacks"] = direct.fallbacks
        return reports

    # --- probes ---

    def _open_sockets(self) -> None:
        super()._open_sockets()
        self._prober.open()

    def _poll_links(self, tick: int, now: float) -> None:
        super()._poll_links(tick, now)
        phase = tick % TICKS_PER_ROUND
        if not phase and self._direct:
            self._find_links_in_use(now)
        self._prober.tick(phase, now)

    def _find_links_in_use(self, now: float) -> None:
        counters = self._offload.read_direct_counters()
        for name, direct in self._direct.items():
            traffic = counters.get(direct.link.route.link)
            if traffic is not None and traffic.sent + traffic.missed != direct.packets:
                direct.packets, direct.in_use_until = traffic.sent + traffic.missed, now + _IN_USE_S
            elif not direct.paths and self.bindings.full_state(name) and self.bindings.own():
                # The first round does not wait for the link's turn.
                direct.in_use_until = max(direct.in_use_until, now + TIMING.direct_round)

    def on_reply(self, peer: PeerName, frame: bytes) -> None:
        if direct := self._direct.get(peer):
            self._prober.on_reply(direct, frame)

    def _confirm_exit(self, direct: DirectNeighbour) -> bool:
        """Send a VXLAN packet, and note how it leaves the host. Return whether the link may be probed."""
        neighbour = direct.underlay
        if neighbour.entry is None or neighbour.short_id is None:
            return False
        now = self._loop.time()
        direct.link.send_special(encode_probe_request(0))
        way, sent_at = self._offload.read_sighting(neighbour.short_id)
        was_diverted = direct.is_diverted
        direct.is_diverted = now - sent_at > TIMING.kernel_poll or way.ifindex != neighbour.hop.ifindex
        has_moved = not direct.is_diverted and way != direct.exit
        if has_moved:
            direct.exit = way
            direct.forget_paths()
            self._update_sharers(way)
        elif direct.is_diverted != was_diverted:
            self._update(neighbour)
        if has_moved or (direct.is_diverted and not was_diverted):
            self._hops.mark_outdated(neighbour.ends)
        return not self._find_obstacle(direct)

    def _update_sharers(self, way: Exit) -> None:
        """Update the links with this exit. One MAC address for several hosts is a gateway that answers ARP for them."""
        sharers = [direct for direct in self._direct.values() if direct.exit == way]
        for direct in sharers:
            direct.shares_exit = len({other.underlay.ends.remote for other in sharers}) > 1
            self._update(direct.underlay)
