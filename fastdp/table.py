"""Writes our forwarding decisions into the kernel's maps (`overlay.interfaces.ForwardingTable`).

Only changes are written. A peer that becomes unreachable keeps its entries for a while: its router may be restarting
while its kernel goes on forwarding. After a neighbour's control connection has ended, a route over another neighbour is
used only if it still exists when that neighbour had time to notice the loss. The same holds for entries that a new
router finds in the maps. Source: docs/protocol/vxlan.md; docs/protocol/topology.md, "Routes".
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from fastdp.codec import SHORT_MASK, vni
from fastdp.maps import (
    KEY,
    MAX_HOPS,
    MAX_LINKS,
    NO_LINK,
    NO_ROUTE,
    NO_SHORT,
    Config,
    Kind,
    Route,
    Tree,
    mac_key,
    pack_address,
    unpack_address,
)
from mesh.names import PeerName
from overlay.interfaces import Forwarder, PeerRoute, Topology

GRACE_S = 30.0
# Another router that has lost the same peer announces it within a second or two.
_HEARSAY_S = 2.0
_SWEEP_S = 1.0
# The entry of a source whose floods have no next hop.
_LEAF = Tree((), sleeve=False)


class KernelMap(Protocol):
    """A map in the kernel (`bpf.syscall.Map`)."""

    def get(self, key: bytes) -> bytes | None: ...

    def values(self) -> list[bytes]: ...

    def set(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None: ...

    def all_keys(self) -> list[bytes]: ...


class KernelTable:
    """The maps of one node. `fast(forwarder)` is a fast link's peer and route, None for any other link.

    `wired(forwarder, VNI)` is the index of a link's transmit device for this identifier, or 0; `tunnels`: the indices
    of all transmit devices. `clock` is monotonic, in seconds; `later` calls a function after some seconds.
    """

    def __init__(
        self,
        maps: Mapping[str, KernelMap],
        topology: Topology,
        fast: Callable[[Forwarder], tuple[PeerName, Route] | None],
        *,
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], object],
        keep: Callable[[bytes], bool] = lambda hop: True,
        wired: Callable[[Forwarder, int], int] = lambda forwarder, number: 0,
        tunnels: Callable[[], Collection[int]] = tuple,
    ) -> None:
        self._maps = maps
        self._topology = topology
        self._fast = fast
        self._clock = clock
        self._later = later
        self._wired = wired
        self._tunnels = tunnels
        self._short: dict[PeerName, int] = {}
        self.owners: dict[int, PeerName] = {}
        self._behind: dict[bytes, PeerName] = {}
        # For each address: the number of links to it, and the index of their counters.
        self._sources: dict[bytes, int] = {}
        self._counters: dict[bytes, int] = {}
        # Addresses of next hops whose links have ended but that are still served, and until when.
        self._held: dict[bytes, float] = {}
        # Neighbours whose last link has ended, by address, and until when routes over others are not trusted.
        self._ended: dict[bytes, tuple[PeerName, float]] = {}
        # Unreachable peers that frames are still sent to, and until when.
        self._missing: dict[int, float] = {}
        self._forgotten: dict[bytes, None] = {}
        self._sweeping = False
        self._hops: Sequence[PeerRoute] = ()
        self._addresses: dict[PeerName, bytes] = {}
        # Next hops of our floods that have no link now, but are still served.
        self._lingering: list[int] = []
        self._adopt(keep)

    def _adopt(self, keep: Callable[[bytes], bool]) -> None:
        """Take over the valid entries of the previous router, except those of next hops that are not in `keep`."""
        self._config = Config.unpack(self._maps["config"].get(KEY.pack(0)))
        self._routes: dict[int, Route] = {}
        # A router writes the configuration first: without one, the maps are new.
        for short, value in enumerate(self._maps["peers"].values() if self._config.port else ()):
            if value != bytes(len(value)):
                route = self._routes[short] = Route.unpack(value)
                if route.kind is Kind.FAST and not keep(route.hop):
                    del self._routes[short]
                    self._maps["peers"].set(KEY.pack(short), NO_ROUTE.pack())
        self._trees = {}
        for key in self._maps["trees"].all_keys():
            tree = self._maps["trees"].get(key)
            # Earlier releases stored the trees of multicast groups under numbers that are no short ids.
            if KEY.unpack(key)[0] > SHORT_MASK:
                self._maps["trees"].delete(key)
            elif tree is not None:
                self._trees[KEY.unpack(key)[0]] = Tree.unpack(tree)
        # Flood trees of the previous router; they are kept up to date once we have written them.
        self._inherited = set(self._trees)
        if self._inherited:
            self._later(GRACE_S, self._disinherit)
        self._unwire(lambda route: route.wired not in self._tunnels())
        found = []
        for address in self._maps["sources"].all_keys():
            if keep(address):
                found.append(address)
            else:
                self._maps["sources"].delete(address)
        self._sources = dict.fromkeys(found, 0)
        for address in found:
            number = KEY.unpack(self._maps["sources"].get(address) or KEY.pack(0))[0]
            self._counters[address] = number
            self._hold(address)

    def _disinherit(self) -> None:
        """Remove the previous router's trees that are out of date: the next flood of such a source comes to Python."""
        for short in self._inherited:
            self._uproot(short)
        self._inherited.clear()

    def short(self, name: PeerName) -> int | None:
        """The short id of a peer; None if it owns none."""
        # The table does not have a newly introduced peer yet.
        known = self._short.get(name)
        return self._topology.short_id(name) if known is None else known

    def serves(self, source: PeerName, hop: PeerName) -> bool:
        """Whether the kernel sends the floods of a source to this neighbour."""
        tree, short = self._trees.get(self._short.get(source, NO_SHORT)), self._short.get(hop)
        return tree is not None and short in tree.hops and self._routes.get(short, NO_ROUTE).kind is Kind.FAST

    # --- permitted senders ---

    def admit(self, address: bytes, peer: PeerName) -> int:
        """Accept packets from this host. Returns the index of its traffic counters."""
        self._addresses[peer] = address
        number = self._sources.get(address)
        self._sources[address] = (number or 0) + 1
        self._ended.pop(address, None)
        if number is None:
            taken = set(self._counters.values())
            self._counters[address] = next((free for free in range(1, MAX_LINKS) if free not in taken), 0)
            self._maps["sources"].set(address, KEY.pack(self._counters[address]))
        return self._counters[address]

    def leave(self, address: bytes, peer: PeerName) -> None:
        """A link to this peer's address has ended; its packets are accepted for a while."""
        self._sources[address] -= 1
        if not self._sources[address]:
            self._hold(address)
            self._ended[address] = peer, self._clock() + _HEARSAY_S
            self._later(_HEARSAY_S + 0.01, self._believe)

    def _believe(self) -> None:
        self._ended = {address: ended for address, ended in self._ended.items() if ended[1] > self._clock()}
        self.routes(self._hops)

    def _hold(self, address: bytes) -> None:
        self._held[address] = self._clock() + GRACE_S
        self._later(GRACE_S + 0.01, self._expire)

    def _expire(self) -> None:
        now = self._clock()
        over = [address for address, until in self._held.items() if until <= now]
        for address in over:
            del self._held[address]
            if not self._sources[address]:
                del self._sources[address], self._counters[address]
                self._maps["sources"].delete(address)
        if over:
            self._sweep()
            self.routes(self._hops)
            ourself = self._trees.get(self._config.ourself)
            if ourself is not None:
                fast = (hop for hop in ourself.hops if self._routes.get(hop, NO_ROUTE).kind is Kind.FAST)
                self._plant(self._config.ourself, Tree(tuple(fast), ourself.sleeve))

    # --- forwarding table ---

    def start(self, sleeve: int, ctl: int, port: int) -> None:
        """Write the configuration with the indices of these interfaces."""
        former = self._config.ourself
        ourself = self._topology.short_id(self._topology.ourself)
        self._configure(Config(former if ourself is None else ourself, former, sleeve, ctl, port))

    def moved(self, device: int, index: int) -> None:
        """A VXLAN device was replaced: update all entries, also of peers without a link."""
        for short, route in self._routes.items():
            if route.device == device:
                self._routes[short] = route._replace(device=index)
                self._write_route(short, self._routes[short])

    def rewire(self) -> None:
        """Transmit devices were added or removed."""
        present = self._tunnels()
        self._unwire(lambda route: route.wired not in present)
        self.routes(self._hops)

    def tunnels_used(self) -> Collection[int]:
        """The indices of the transmit devices that entries refer to."""
        return {route.wired for route in self._routes.values()}

    def _unwire(self, which: Callable[[Route], bool]) -> None:
        """Remove the transmit device from the matching routes."""
        for short, route in self._routes.items():
            if route.wired and which(route):
                self._routes[short] = route._replace(wired=0)
                self._write_route(short, self._routes[short])

    def _configure(self, config: Config) -> None:
        if config != self._config:
            self._config = config
            self._maps["config"].set(KEY.pack(0), config.pack())

    def routes(self, hops: Sequence[PeerRoute]) -> Collection[PeerName]:
        self._hops = hops
        self._follow_short_ids([name for name, _, _ in hops])
        wanted: dict[int, Route] = {}
        for name, forwarder, upstream in hops:
            short = self._short.get(name)
            if short is None or name == self._topology.ourself:
                continue
            if forwarder is not None:
                wanted[short] = self._route(name, short, forwarder)._replace(upstream=self._link_to(upstream))
                self._missing.pop(short, None)
        # A neighbour may still have another link, for example of sleeve.
        gone = {address for address, (peer, _) in self._ended.items() if self._topology.unicast(peer) != peer}
        for short, route in self._routes.items():
            if short not in wanted:
                wanted[short] = route if route.kind is Kind.FAST and self._is_awaited(short) else NO_ROUTE
            elif route.hop in gone:
                wanted[short] = route
        for short, route in wanted.items():
            if route != self._routes.get(short, NO_ROUTE):
                self._write_route(short, route)
        self._routes = {short: route for short, route in wanted.items() if route is not NO_ROUTE}
        for short in [short for short in self._trees if short not in self.owners and short not in self._routes]:
            self._uproot(short)
        return ()

    def _link_to(self, neighbour: PeerName | None) -> int:
        address = None if neighbour is None else self._addresses.get(neighbour)
        return NO_LINK if address is None else self._counters.get(address) or NO_LINK

    def _is_awaited(self, short: int) -> bool:
        """Whether an unreachable peer may come back soon."""
        now = self._clock()
        if short not in self._missing:
            self._missing[short] = now + GRACE_S
            self._later(GRACE_S + 0.01, self._give_up)
        return self._missing[short] > now

    def _give_up(self) -> None:
        self.routes(self._hops)
        self._missing = {short: until for short, until in self._missing.items() if until > self._clock()}
        self._sweep()

    def _is_served(self, route: Route) -> bool:
        """Whether a route uses a link that ended a moment ago."""
        return route.kind is Kind.FAST and route.hop in self._held

    def _route(self, name: PeerName, short: int, forwarder: Forwarder) -> Route:
        """The entry for a peer that is reached over a link."""
        neighbour = self._fast(forwarder)
        if neighbour is None:
            return Route(Kind.SLEEVE)
        hop, route = neighbour
        if hop == name:
            return route._replace(wired=self._wired(forwarder, vni(self._config.ourself, short)), near=True)
        return Route(Kind.SLEEVE) if route.direct else route

    def _follow_short_ids(self, names: Sequence[PeerName]) -> None:
        """Update the owners of short ids; if several peers claim one, the lowest name owns it."""
        owners: dict[int, PeerName] = {}
        for name in sorted(names):
            short = self._topology.short_id(name)
            if short is not None:
                owners.setdefault(short, name)
        self.owners = owners
        before, self._short = self._short, {name: short for short, name in owners.items()}
        ourself = self._short.get(self._topology.ourself)
        if ourself is not None and ourself != self._config.ourself:
            config = self._config
            self._unwire(lambda route: True)  # These devices send with the old short id.
            self._configure(Config(ourself, config.ourself, config.sleeve, config.ctl, config.port))
        # An unknown peer keeps its addresses, since it may be served for a while.
        changed = {name for name in names if self._short.get(name) != before.get(name)}
        if changed:
            for mac, name in self._behind.items():
                if name in changed and name != self._topology.ourself:
                    self._write_remote(mac, name)

    def flood(self, source: PeerName, links: Mapping[PeerName, Forwarder]) -> None:
        hops = list(links.values())
        short = self._short.get(source)
        if short is None:
            return
        self._inherited.discard(short)
        if source == self._topology.ourself:
            live = {self._short.get(neighbour[0]) for neighbour in map(self._fast, hops) if neighbour is not None}
            self._lingering = [hop for hop in self._served(self._trees.get(short, _LEAF).hops) if hop not in live]
        self._plant(short, self._tree(source, hops))

    def _tree(self, source: PeerName, hops: Sequence[Forwarder]) -> Tree:
        """The entry for frames of a source that go to these next hops."""
        ours = source == self._topology.ourself
        neighbours = (neighbour for neighbour in map(self._fast, hops) if neighbour is not None)
        fast = [peer for peer, route in neighbours if ours or not route.direct]
        known = [self._short[peer] for peer in fast if peer in self._short]
        sleeve = len(known) < len(hops)
        if ours:
            known += [hop for hop in self._served(self._lingering) if hop not in known]
        return Tree(tuple(known[:MAX_HOPS]), sleeve or len(known) > MAX_HOPS)

    def _served(self, hops: Sequence[int]) -> tuple[int, ...]:
        """The next hops among these whose links ended a moment ago."""
        return tuple(hop for hop in hops if self._is_served(self._routes.get(hop, NO_ROUTE)))

    def _plant(self, short: int, tree: Tree) -> None:
        former = self._trees.get(short)
        if former != tree:
            self._trees[short] = tree
            self._maps["trees"].set(KEY.pack(short), tree.pack())
            self._follow_leaf(short, former)

    def _uproot(self, short: int) -> None:
        former = self._trees.pop(short, None)
        if former is not None:
            self._maps["trees"].delete(KEY.pack(short))
            self._follow_leaf(short, former)

    def _follow_leaf(self, short: int, former: Tree | None) -> None:
        """A peer's flood tree became empty or is no longer: update its `leaf` flag."""
        if short in self._routes and (former == _LEAF) != (self._trees.get(short) == _LEAF):
            self._write_route(short, self._routes[short])

    def _write_route(self, short: int, route: Route) -> None:
        self._maps["peers"].set(KEY.pack(short), route.pack(leaf=self._trees.get(short) == _LEAF))

    # --- MAC addresses ---

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        if owner is None:
            if self._routes.get(self._short_behind(mac), NO_ROUTE).kind is not Kind.FAST:
                self._remove(mac)
                return
            # A peer's addresses are forgotten just before its link ends. Only then is it known whether it stays served.
            self._forgotten[mac] = None
            if not self._sweeping:
                self._sweeping = True
                self._later(_SWEEP_S, self._sweep)
            return
        self._forgotten.pop(mac, None)
        self._behind[mac] = owner
        if owner == self._topology.ourself:
            self._maps["locals"].set(mac_key(mac), pack_address(self._clock(), NO_SHORT))
            self._maps["remotes"].delete(mac_key(mac))
        else:
            self._write_remote(mac, owner)
            self._maps["locals"].delete(mac_key(mac))

    def _write_remote(self, mac: bytes, owner: PeerName) -> None:
        short = self._short.get(owner, NO_SHORT)
        self._maps["remotes"].set(mac_key(mac), pack_address(self._clock(), short))

    def _remove(self, mac: bytes) -> None:
        self._behind.pop(mac, None)
        for name in ("remotes", "locals"):
            self._maps[name].delete(mac_key(mac))

    def _sweep(self) -> None:
        """Remove forgotten addresses, except those of peers that frames are still sent to."""
        self._sweeping = False
        for mac in list(self._forgotten):
            short = self._short_behind(mac)
            if short not in self._missing and not self._is_served(self._routes.get(short, NO_ROUTE)):
                del self._forgotten[mac]
                self._remove(mac)

    def _short_behind(self, mac: bytes) -> int:
        """The short id of the peer to which the kernel sends frames for an address."""
        value = self._maps["remotes"].get(mac_key(mac))
        return NO_SHORT if value is None else unpack_address(value)[1]

    def seen(self, mac: bytes) -> float:
        for name in ("remotes", "locals"):
            value = self._maps[name].get(mac_key(mac))
            if value is not None:
                return unpack_address(value)[0]
        return 0.0

    # --- status ---

    def shown(self) -> list[tuple[int, PeerName | None, Route]]:
        """(short id, its owner, route) of every peer in the table."""
        return [(short, self.owners.get(short), route) for short, route in sorted(self._routes.items())]
