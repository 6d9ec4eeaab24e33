"""Writes our forwarding decisions into the kernel's maps (`mesh.overlay.interfaces.ForwardingTable`).

Only changes are written. The entry of a peer whose router is away is retained, with its flood tree, its place in other
trees and its MAC addresses, for as long as `fastdp.retention` allows. The same holds for the entries that a new router
finds in the maps. Source: docs/protocol/vxlan.md; docs/protocol/topology.md, "Routes".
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
from fastdp.retention import GRACE_S, Retained, Retention
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, PeerRoute, Topology

# Changes of routes with shorter pauses between them belong to one change of the topology.
_QUIET_S = 3.0
# The entry of a source whose floods have no next hop.
_LEAF = Tree((), sleeve=False)


class KernelMap(Protocol):
    """A map in the kernel (`linux.bpf.syscall.Map`)."""

    def get(self, key: bytes) -> bytes | None: ...

    def values(self) -> list[bytes]: ...

    def set(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None: ...

    def all_keys(self) -> list[bytes]: ...


class KernelTable:
    """The maps of one node. `fast(forwarder)` is a fast link's peer and route, None for any other link.

    `wired(forwarder, VNI)` is the index of a link's transmit device for this identifier, or 0; `tunnels`: the indices
    of all transmit devices. `clock` is monotonic, in seconds; `later` calls a function after some seconds.

    `outdated` is called when `routes` must be called again; `relearn` with each address in the kernel's table whose
    peer has come back.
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
        self._addresses: dict[PeerName, bytes] = {}
        # Addresses of the links that have ended since routes were written.
        self._ended: set[bytes] = set()
        self.retention = Retention()
        # Routes and trees from before the latest change of the topology, and when routes were last written.
        self._settled: tuple[dict[int, Route], dict[int, Tree]] = {}, {}
        self._written = self._settled_at = clock()
        # Short ids of peers with addresses that only the kernel knows.
        self._unlearned: set[int] = set()
        self.outdated: Callable[[], None] = lambda: None
        self.relearn: Callable[[bytes, PeerName], None] = lambda mac, owner: None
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
        self._unlearned = set(self._routes)
        for short, route in self._routes.items():
            if route.kind is Kind.FAST:
                self.retention.entries[short] = Retained(None, _trees_with(short, self._trees))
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
        if number is None:
            taken = set(self._counters.values())
            self._counters[address] = next((free for free in range(1, MAX_LINKS) if free not in taken), 0)
            self._maps["sources"].set(address, KEY.pack(self._counters[address]))
        return self._counters[address]

    def leave(self, address: bytes) -> None:
        """A link to this address has ended; its packets are accepted for a while."""
        self._sources[address] -= 1
        self._ended.add(address)
        if not self._sources[address]:
            self._hold(address)

    def admits(self, address: bytes) -> bool:
        """Whether the kernel exchanges packets with this host."""
        return address in self._sources

    def _hold(self, address: bytes) -> None:
        self._held[address] = self._clock() + GRACE_S
        self._later(GRACE_S + 0.01, self._expire)

    def _expire(self) -> None:
        """Refuse the packets of hosts that have had no link for the grace time, unless a retained entry needs them."""
        now, needed = self._clock(), {route.hop for route in self.retained().values()}
        for address in [address for address, until in self._held.items() if until <= now and address not in needed]:
            del self._held[address]
            if not self._sources[address]:
                del self._sources[address], self._counters[address]
                self._maps["sources"].delete(address)
                self._addresses = {peer: other for peer, other in self._addresses.items() if other != address}

    # --- forwarding table ---

    def start(self, sleeve: int, ctl: int, port: int) -> None:
        """Write the configuration with the indices of these interfaces."""
        former = self._config.ourself
        ourself = self._topology.short_id(self._topology.ourself)
        self._configure(Config(former if ourself is None else ourself, former, sleeve, ctl, port))

    def moved(self, device: int, index: int) -> None:
        """A VXLAN device was replaced: update all entries, also of peers without a link."""
        self._settled = {}, {}
        for short, route in self._routes.items():
            if route.device == device:
                self._routes[short] = route._replace(device=index)
                self._write_route(short, self._routes[short])

    def rewire(self) -> None:
        """Transmit devices were added or removed."""
        present = self._tunnels()
        self._unwire(lambda route: route.wired not in present)
        self.outdated()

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

    def routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        self._remember_settled()
        previous_owners = self.owners
        self._follow_short_ids([peer.name for peer in peers])
        wanted: dict[int, Route] = {}
        for name, forwarder, upstream in peers:
            short = self._short.get(name)
            if short is not None and forwarder is not None and name != self._topology.ourself:
                wanted[short] = self._route(name, short, forwarder)._replace(upstream=self._link_to(upstream))
                if short not in self._routes:
                    self.retention.readmit(name)
        wanted |= self._retain(wanted, previous_owners)
        for short in self._routes.keys() - wanted.keys():
            self._write_route(short, NO_ROUTE)
        for short, route in wanted.items():
            if route != self._routes.get(short):
                self._write_route(short, route)
        self._routes = wanted
        self._ended.clear()
        for short in [short for short in self._trees if short not in self.owners and short not in self._routes]:
            self._uproot(short)
        self._expire()
        self._reconcile_addresses()
        return {self.owners[short] for short, route in self.retained().items() if route.near and short in self.owners}

    def _link_to(self, neighbour: PeerName | None) -> int:
        address = None if neighbour is None else self._addresses.get(neighbour)
        return NO_LINK if address is None else self._counters[address] or NO_LINK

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
            self._settled = {}, {}
            self._configure(Config(ourself, config.ourself, config.sleeve, config.ctl, config.port))
        # An unknown peer keeps its addresses, since it may be served for a while.
        changed = {name for name in names if self._short.get(name) != before.get(name)}
        if changed:
            for mac, name in self._behind.items():
                if name in changed and name != self._topology.ourself:
                    self._write_remote(mac, name)

    def flood(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        short = self._short.get(source)
        if short is None or short in self.retention.entries:
            return
        ours = source == self._topology.ourself
        served = []
        for hop, forwarder in hops.items():
            neighbour = self._fast(forwarder)
            if neighbour is not None and hop in self._short and (ours or not neighbour[1].direct):
                served.append(self._short[hop])
        served += [hop for hop, entry in self.retention.entries.items() if short in entry.trees and hop not in served]
        del served[MAX_HOPS:]
        self._plant(short, Tree(tuple(served), not {self._short.get(hop) for hop in hops} <= set(served)))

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

    # --- peers whose routers are away ---

    def retained(self) -> dict[int, Route]:
        """The retained entries by short id."""
        return {short: self._routes[short] for short in self.retention.entries}

    def _remember_settled(self) -> None:
        """Copy the table before a change of the topology begins.

        Routers learn of a peer's loss link by link, and in different orders. Their last routes to it do not fit
        together, while those from before do.
        """
        now = self._clock()
        if now - self._written > _QUIET_S or now - self._settled_at > GRACE_S:
            self._settled, self._settled_at = (dict(self._routes), dict(self._trees)), now
        self._written = now

    def _retain(self, wanted: Mapping[int, Route], names: Mapping[int, PeerName]) -> dict[int, Route]:
        """The entries to keep instead of the `wanted` ones. `names`: the owners of short ids until now."""
        entries, kept = self.retention.entries, self.retained()
        for short, route in self._routes.items():
            if short not in entries and (last := self._last_route(short, route, wanted.get(short))) is not None:
                entries[short] = Retained(names.get(short), _trees_with(short, self._trees))
                kept[short] = last
        # Neighbours come first, since the entries behind a retained one wait for it.
        for short, entry in sorted(entries.items(), key=lambda item: not kept[item[0]].near):
            entry.has_detour = short in wanted
            if self.retention.is_over(entry) or self._is_replaced(short, entry, kept, wanted.get(short)):
                if self.retention.is_revoked(entry) and kept[short].near and kept[short].hop in self._held:
                    self._held[kept[short].hop] = self._clock()
                del entries[short], kept[short]
                self._unlearned.add(short)
            elif entry.has_detour and not kept[short].near:
                # Sleeve accepts this peer's floods from its parent in the topology, so the kernel needs the same.
                kept[short] = kept[short]._replace(upstream=wanted[short].upstream)
        return {short: route._replace(retained=True) for short, route in kept.items()}

    def _last_route(self, short: int, route: Route, wanted: Route | None) -> Route | None:
        """The route to retain if a peer has lost its link or its route; None if the kernel had no working one."""
        if route.near:
            return route._replace(upstream=0) if wanted is None or route.hop in self._ended else None
        if wanted is not None:
            return None
        routes, trees = self._settled
        settled = routes.get(short, NO_ROUTE)
        if settled.kind is Kind.FAST and self.admits(settled.hop) and not settled.near:
            self._plant(short, trees.get(short, _LEAF))
            return settled
        return route if route.kind is Kind.FAST else None

    def _is_replaced(self, short: int, entry: Retained, kept: Mapping[int, Route], wanted: Route | None) -> bool:
        """Whether a retained entry gives way to the topology's at once."""
        owner = self.owners.get(short)
        if owner is not None and entry.name not in (None, owner):
            return True
        if wanted is None or owner is None:
            return False
        if not kept[short].near:
            hop = kept[short].hop
            return wanted.kind is Kind.FAST or not any(route.near and route.hop == hop for route in kept.values())
        # Sleeve is established first, so a neighbour with a fast link is worth a short wait.
        has_fast_link = owner in self._addresses and self._sources[self._addresses[owner]] > 0
        return wanted.near or (self._topology.unicast(owner) == owner and not has_fast_link)

    # --- MAC addresses ---

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        if owner is None:
            previous = self._behind.pop(mac, None)
            if previous in self._short and not self._topology.knows(previous):
                # Whether its peer is retained is decided with the next routes.
                self._unlearned.add(self._short[previous])
            else:
                for name in ("remotes", "locals"):
                    self._maps[name].delete(mac_key(mac))
            return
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

    def _reconcile_addresses(self) -> None:
        """Hand over the addresses of peers that are back, and delete those of peers that are gone."""
        decided = self._unlearned - self.retention.entries.keys()
        self._unlearned -= decided
        remotes = self._maps["remotes"]
        for key in remotes.all_keys() if decided else ():
            value = remotes.get(key)
            short = NO_SHORT if value is None else unpack_address(value)[1]
            if short in decided and short in self._routes:
                self.relearn(key[:6], self.owners[short])
            elif short in decided and key[:6] not in self._behind:
                remotes.delete(key)

    def seen(self, mac: bytes) -> float:
        for name in ("remotes", "locals"):
            value = self._maps[name].get(mac_key(mac))
            if value is not None:
                return unpack_address(value)[0]
        return 0.0

    # --- status ---

    def shown(self) -> list[tuple[int, PeerName | None, Route]]:
        """(short id, its owner, route) of every peer in the table."""
        names = {short: entry.name for short, entry in self.retention.entries.items()} | self.owners
        return [(short, names.get(short), route) for short, route in sorted(self._routes.items())]


def _trees_with(hop: int, trees: Mapping[int, Tree]) -> frozenset[int]:
    """The sources whose floods go to this next hop."""
    return frozenset(source for source, tree in trees.items() if hop in tree.hops)
