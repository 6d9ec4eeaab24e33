"""Writes forwarding decisions into the eBPF maps (`mesh.overlay.interfaces.KernelForwardingTable`). Sans-IO.

Only changes are written. The entry of a peer whose router is away is retained for as long as `fastdp.retention` allows,
with its flood tree, its place in other trees, and its MAC addresses. So are the entries that a new router inherits.
Source: docs/protocol/vxlan.md; docs/protocol/topology.md, "Routes".
"""

from collections.abc import Callable, Collection, Mapping, Sequence

from fastdp import maps
from fastdp.maps import (
    KEY,
    NO_LINK,
    NO_ROUTE,
    NO_SHORT_ID,
    FloodTree,
    KernelMap,
    KernelPathKind,
    KernelRoute,
    ProgramConfig,
    adopt_trees,
    mac_key,
    replace_tree,
)
from fastdp.offload_maps import pack_binding_host
from fastdp.retention import RetainedEntry, Retention
from fastdp.timing import TIMING
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, ForwardingTopology, PeerRoute
from mesh.overlay.mac import MAX_PER_PEER

# Route changes with shorter pauses between them belong to one change of the topology.
_TOPOLOGY_QUIET_S = 3.0
# The entry of a source whose floods have no next hop.
_LEAF = FloodTree((), sleeve=False)


class KernelTable:
    """The maps of one host. `clock` is monotonic, and `later` calls a function after some seconds.

    `resolve_link` returns the peer and route of a fastdp link, and None for any other. `may_inherit` decides whether
    inherited entries for a next hop stay.
    """

    def __init__(
        self,
        kernel_maps: Mapping[str, KernelMap],
        topology: ForwardingTopology,
        resolve_link: Callable[[Forwarder], tuple[PeerName, KernelRoute] | None],
        *,
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], object],
        may_inherit: Callable[[bytes], bool] = lambda hop: True,
    ) -> None:
        self._maps = kernel_maps
        self._topology = topology
        self._resolve_link = resolve_link
        self._clock = clock
        self._later = later
        self._short_ids: dict[PeerName, int] = {}
        self.owners: dict[int, PeerName] = {}
        self._mac_owners: dict[bytes, PeerName] = {}
        # For each permitted sender's address: the number of links to it, and the index of their counters.
        self._link_counts: dict[bytes, int] = {}
        self._counter_indexes: dict[bytes, int] = {}
        # The addresses of next hops that are still accepted although their links have ended, and until when.
        self._held_until: dict[bytes, float] = {}
        self._addresses: dict[PeerName, bytes] = {}
        # Addresses of the links that have ended since routes were written.
        self._ended: set[bytes] = set()
        # Addresses through which nothing may be retained when routes are next written.
        self._expelled: set[bytes] = set()
        self._hold_downs: dict[int, float] = {}
        self.retention = Retention()
        # Routes and trees from before the latest change of the topology, and when routes were last written.
        self._settled: tuple[dict[int, KernelRoute], dict[int, FloodTree]] = {}, {}
        self._written_at = self._settled_at = clock()
        # The MAC addresses that only the kernel knows, by the short id of their peer.
        self._unlearned: dict[int, set[bytes]] = {}
        # Called when `routes` must be called again, and for each MAC in the kernel's table whose peer has come back.
        self.on_outdated: Callable[[], None] = lambda: None
        self.on_relearned: Callable[[bytes, PeerName], None] = lambda mac, owner: None
        # Called after a MAC address has moved to another peer, or a peer's short id has changed.
        self.on_owner_changed: Callable[[], None] = lambda: None
        # While this returns True, the kernel sends ARP requests to their targets' owners.
        self.is_sparse: Callable[[], bool] = lambda: False
        # The content of the map `short_ids`; None until the inherited entries have been deleted.
        self._owner_ids: Mapping[PeerName, int] | None = None
        self._adopt_entries(may_inherit)

    def _adopt_entries(self, may_inherit: Callable[[bytes], bool]) -> None:
        """Adopt the entries of the previous router, unless `may_inherit` rejects their next hop."""
        self._config = ProgramConfig.unpack(self._maps["config"].get(KEY.pack(0)))
        self._routes: dict[int, KernelRoute] = {}
        # A router writes the configuration first: without one, the maps are new.
        for short_id, value in self._maps["peers"].read_nonzero().items() if self._config.vxlan_ifindex else ():
            route = self._routes[short_id] = KernelRoute.unpack(value)
            if route.kind is KernelPathKind.FAST and not may_inherit(route.next_hop):
                self._delete_route(short_id)
        self._trees = adopt_trees(self._maps["trees"])
        for key in self._maps["remotes"].list_keys():
            if (entry := self._maps["remotes"].get(key)) is not None:
                self.add_unlearned(key[:6], maps.unpack_address(entry)[1])
        for short_id, route in self._routes.items():
            if route.kind is KernelPathKind.FAST:
                trees = _find_trees_with(short_id, self._trees)
                self.retention.entries[short_id] = RetainedEntry(None, trees, route.is_neighbour)
        for address in self._maps["sources"].list_keys():
            if may_inherit(address):
                self._link_counts[address] = 0
                self._counter_indexes[address] = KEY.unpack(self._maps["sources"].get(address) or KEY.pack(0))[0]
                self._hold_source(address)
            else:
                self._maps["sources"].delete(address)

    def short_id(self, name: PeerName) -> int | None:
        """Return the short id of a peer, or None if it owns none."""
        # A peer that has just joined is not in the table yet.
        return self._short_ids[name] if name in self._short_ids else self._topology.short_id(name)

    def floods_to(self, source: PeerName, hop: PeerName) -> bool:
        tree, short_id = self._trees.get(self._find_entry_id(source)), self._find_entry_id(hop)
        return (
            tree is not None
            and short_id in tree.hops
            and self._routes.get(short_id, NO_ROUTE).kind is KernelPathKind.FAST
        )

    def _find_entry_id(self, name: PeerName) -> int:
        """Return the short id of a peer's entries. One that has just joined may have retained entries."""
        if name in self._short_ids:
            return self._short_ids[name]
        short_id = self._topology.short_id(name)
        return NO_SHORT_ID if short_id is None or short_id in self.owners else short_id

    # --- permitted senders ---

    def admit_source(self, address: bytes, peer: PeerName) -> int:
        """Accept packets from a host. Return the index of its traffic counters."""
        self._addresses[peer] = address
        link_count = self._link_counts.get(address)
        self._link_counts[address] = (link_count or 0) + 1
        if link_count is None:
            taken = set(self._counter_indexes.values())
            self._counter_indexes[address] = next((free for free in range(1, maps.MAX_LINKS) if free not in taken), 0)
            self._maps["sources"].set(address, KEY.pack(self._counter_indexes[address]))
        return self._counter_indexes[address]

    def release_source(self, address: bytes) -> None:
        """Record that a link to this address has ended. Its packets are accepted for the grace period."""
        self._link_counts[address] -= 1
        self._ended.add(address)
        if not self._link_counts[address]:
            self._hold_source(address)

    def expel_peer(self, name: PeerName) -> set[bytes]:
        """Refuse and return the addresses without a link that may be this peer's, and drop the entries behind them.

        An inherited address is among them, since only its own kernel's answers identify its owner.
        """
        proved = {address for peer, address in self._addresses.items() if peer != name}
        addresses = {address for address, count in self._link_counts.items() if not count} - proved
        self._expelled |= addresses
        self._held_until |= dict.fromkeys(addresses, self._clock())
        self.on_outdated()
        return addresses

    def is_admitted(self, address: bytes) -> bool:
        """Return whether the kernel exchanges packets with a host."""
        return address in self._link_counts

    def list_admitted(self) -> list[bytes]:
        return list(self._link_counts)

    def _hold_source(self, address: bytes) -> None:
        self._held_until[address] = self._clock() + TIMING.grace
        self._later(TIMING.grace + 0.01, self._expire_sources)

    def _expire_sources(self) -> None:
        """Refuse hosts that have had no link for the grace period, unless a retained entry needs them."""
        now, needed = self._clock(), {route.next_hop for route in self.list_retained().values()}
        for address in {address for address, until in self._held_until.items() if until <= now} - needed:
            del self._held_until[address]
            if not self._link_counts[address]:
                del self._link_counts[address], self._counter_indexes[address]
                self._maps["sources"].delete(address)
                self._addresses = {peer: other for peer, other in self._addresses.items() if other != address}

    # --- forwarding table ---

    def write_config(self, sleeve_ifindex: int, control_ifindex: int, vxlan_ifindex: int) -> None:
        previous = self._config.ourself
        ourself = self._topology.short_id(self._topology.ourself)
        own_id = previous if ourself is None else ourself
        self._set_config(ProgramConfig(own_id, previous, sleeve_ifindex, control_ifindex, vxlan_ifindex))

    def replace_device(self, device: int, new_device: int) -> None:
        """Update all entries, also of peers without a link, after a VXLAN device was recreated."""
        self._settled = {}, {}
        for short_id, route in self._routes.items():
            if route.device == device:
                self._write_route(short_id, route._replace(device=new_device))

    def _set_config(self, config: ProgramConfig) -> None:
        if config != self._config:
            self._config = config
            self._maps["config"].set(KEY.pack(0), config.pack())

    def set_routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        self._remember_settled()
        previous_owners = self.owners
        self._update_short_ids([peer.name for peer in peers])
        desired: dict[int, KernelRoute] = {}
        hold_downs: dict[int, float] = {}
        for name, forwarder, upstream, hold_down_until, _ in peers:
            short_id = self._short_ids.get(name)
            if short_id is not None and forwarder is not None and name != self._topology.ourself:
                route = self._build_route(name, short_id, forwarder)
                desired[short_id] = route._replace(upstream=self._find_link_index(upstream))
                if hold_down_until:
                    hold_downs[short_id] = hold_down_until
                if short_id not in self._routes:
                    self.retention.readmit(name)
        desired |= self._retain_routes(desired, previous_owners)
        self._write_hold_downs(hold_downs, desired)
        for short_id in self._routes.keys() - desired.keys():
            self._delete_route(short_id)
        for short_id, route in desired.items():
            if route != (previous := self._routes.get(short_id)):
                if previous is not None and not route.is_neighbour and route.next_hop != previous.next_hop:
                    self._remove_from_trees(short_id)
                self._write_route(short_id, route)
        self._ended.clear()
        self._expelled.clear()
        for short_id in self._trees.keys() - self.owners.keys() - self._routes.keys():
            self._delete_tree(short_id)
        self._expire_sources()
        self._reconcile_addresses()
        self._write_owner_ids(self._short_ids if self.is_sparse() else {})
        retained = self.list_retained()
        return {self.owners[short_id] for short_id in retained.keys() & self.owners if retained[short_id].is_parent}

    def _write_owner_ids(self, wanted: Mapping[PeerName, int]) -> None:
        """Write the short ids of the hosts that ARP requests are directed to. Without our own, all are flooded."""
        short_ids, previous, self._owner_ids = self._maps["short_ids"], self._owner_ids, wanted
        for key in short_ids.list_keys() if previous is None else ():
            short_ids.delete(key)
        for name in dict((previous or {}).items() ^ wanted.items()):
            key = pack_binding_host(None if name == self._topology.ourself else name)
            if name in wanted:
                short_ids.set(key, KEY.pack(wanted[name]))
            else:
                short_ids.delete(key)

    def set_next_hop(self, peer: PeerRoute) -> bool:
        short_id = self._short_ids.get(peer.name, NO_SHORT_ID)
        previous = self._routes.get(short_id)
        if previous is None or peer.forwarder is None or previous.retained:
            return False
        if previous.is_neighbour and previous.next_hop in self._ended:
            return False  # The peer's router may be away, so the entry is to be retained.
        route = self._build_route(peer.name, short_id, peer.forwarder)._replace(upstream=previous.upstream)
        if route != previous:
            self._write_route(short_id, route)
        return True

    def take_relayed(self) -> list[PeerName]:
        short_ids = {KEY.unpack(report)[0] for report in iter(self._maps["relayed"].pop, None)}
        return [self.owners[short_id] for short_id in short_ids & self.owners.keys()]

    def _write_hold_downs(self, deadlines: Mapping[int, float], routes: Mapping[int, KernelRoute]) -> None:
        """Write the deadlines, which must precede the routes. A retained neighbour stays its own parent."""
        wanted = {
            short_id: until
            for short_id, until in deadlines.items()
            if not (routes[short_id].retained and routes[short_id].is_parent)
        }
        for short_id in wanted.keys() | self._hold_downs.keys():
            until = wanted.get(short_id, 0.0)
            if until != self._hold_downs.get(short_id):
                self._maps["hold_downs"].set(KEY.pack(short_id), maps.pack_deadline(until))
        self._hold_downs = wanted

    def _find_link_index(self, neighbour: PeerName | None) -> int:
        address = None if neighbour is None else self._addresses.get(neighbour)
        return NO_LINK if address is None else self._counter_indexes[address] or NO_LINK

    def _build_route(self, name: PeerName, short_id: int, forwarder: Forwarder) -> KernelRoute:
        """Return the entry for a peer that is reached over a link."""
        resolved = self._resolve_link(forwarder)
        if resolved is None:
            return KernelRoute(KernelPathKind.SLEEVE)
        hop, route = resolved
        if hop == name:
            return route._replace(is_neighbour=True)
        return KernelRoute(KernelPathKind.SLEEVE) if route.per_peer else route

    def _update_short_ids(self, names: Sequence[PeerName]) -> None:
        """Update the owners of short ids; if several peers claim one, the lowest name owns it."""
        owners: dict[int, PeerName] = {}
        for name in sorted(names):
            short_id = self._topology.short_id(name)
            if short_id is not None:
                owners.setdefault(short_id, name)
        self.owners = owners
        before, self._short_ids = self._short_ids, {name: short_id for short_id, name in owners.items()}
        ourself = self._short_ids.get(self._topology.ourself)
        if ourself is not None and ourself != self._config.ourself:
            self._settled = {}, {}
            self._set_config(self._config._replace(ourself=ourself, previous=self._config.ourself))
        if self._config.previous in owners:
            # The kernel would drop that peer's frames as our own. After a collision, it is the winner.
            self._set_config(self._config._replace(previous=self._config.ourself))
        # An unknown peer keeps its addresses, since it may be served for a while.
        changed = {name for name in names if self._short_ids.get(name) != before.get(name)}
        if changed:
            for mac, name in self._mac_owners.items():
                if name in changed and name != self._topology.ourself:
                    self._write_remote(mac, name)
        if not changed.isdisjoint(before):
            self.on_owner_changed()

    def set_flood_hops(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        short_id = self._short_ids.get(source)
        if short_id is None or short_id in self.retention.entries:
            return
        own_flood = source == self._topology.ourself
        served = []
        for hop, forwarder in hops.items():
            resolved = self._resolve_link(forwarder)
            if resolved is not None and hop in self._short_ids and (own_flood or not resolved[1].per_peer):
                served.append(self._short_ids[hop])
        retained = self.retention.entries
        served += [hop for hop, entry in retained.items() if short_id in entry.trees and hop not in served]
        del served[maps.MAX_HOPS :]
        self._write_tree(
            short_id, FloodTree(tuple(served), not {self._short_ids.get(hop) for hop in hops} <= set(served))
        )

    def _remove_from_trees(self, hop: int) -> None:
        """Stop flooding to a peer before a relay becomes its next hop, since the relay sends it a copy of its own."""
        for source in _find_trees_with(hop, self._trees):
            tree = self._trees[source]
            self._write_tree(source, tree._replace(hops=tuple(other for other in tree.hops if other != hop)))

    def _write_tree(self, short_id: int, tree: FloodTree) -> None:
        previous = self._trees.get(short_id)
        if previous != tree:
            self._trees[short_id] = tree
            replace_tree(self._maps["trees"], short_id, previous, tree)
            self._update_leaf_flag(short_id, previous)

    def _delete_tree(self, short_id: int) -> None:
        previous = self._trees.pop(short_id, None)
        if previous is not None:
            replace_tree(self._maps["trees"], short_id, previous, None)
            self._update_leaf_flag(short_id, previous)

    def _update_leaf_flag(self, short_id: int, previous: FloodTree | None) -> None:
        """Update a peer's `leaf` flag if its flood tree has become empty, or has ceased to be."""
        if short_id in self._routes and (previous == _LEAF) != (self._trees.get(short_id) == _LEAF):
            self._write_route(short_id, self._routes[short_id])

    def _write_route(self, short_id: int, route: KernelRoute) -> None:
        """Write an entry and our copy of it together, since any change of its flood tree may write the copy again."""
        self._maps["peers"].set(KEY.pack(short_id), route.pack(leaf=self._trees.get(short_id) == _LEAF))
        self._routes[short_id] = route

    def _delete_route(self, short_id: int) -> None:
        self._maps["peers"].set(KEY.pack(short_id), NO_ROUTE.pack())
        del self._routes[short_id]

    # --- peers whose routers are away ---

    def list_retained(self) -> dict[int, KernelRoute]:
        """Return the retained entries by short id."""
        return {short_id: self._routes[short_id] for short_id in self.retention.entries}

    def _remember_settled(self) -> None:
        """Copy the table before a change of the topology begins.

        Routers learn of a peer's loss link by link, and in different orders. Their last routes to it are inconsistent
        with each other, while those from before the change are consistent.
        """
        now = self._clock()
        if now - self._written_at > _TOPOLOGY_QUIET_S or now - self._settled_at > TIMING.grace:
            self._settled, self._settled_at = (dict(self._routes), dict(self._trees)), now
        self._written_at = now

    def _retain_routes(
        self, desired: Mapping[int, KernelRoute], previous_owners: Mapping[int, PeerName]
    ) -> dict[int, KernelRoute]:
        """Return the entries to retain instead of the `desired` ones. `previous_owners` has the short ids' owners."""
        entries, retained = self.retention.entries, self.list_retained()
        for short_id, route in self._routes.items():
            if short_id not in entries and (last := self._find_last_route(short_id, route, desired.get(short_id))):
                trees = _find_trees_with(short_id, self._trees)
                entries[short_id] = RetainedEntry(previous_owners.get(short_id), trees, last.is_neighbour)
                retained[short_id] = last
        # Neighbours come first, since the entries behind a retained one wait for it.
        for short_id, entry in sorted(entries.items(), key=lambda item: not retained[item[0]].is_neighbour):
            route, entry.has_detour = retained[short_id], short_id in desired
            has_ended = self.retention.is_expired(entry) or route.next_hop in self._expelled
            if has_ended or self._is_replaced(short_id, retained, desired.get(short_id)):
                if self.retention.is_revoked(entry) and route.is_neighbour and route.next_hop in self._held_until:
                    self._held_until[route.next_hop] = self._clock()
                del entries[short_id], retained[short_id]
            elif entry.has_detour and not route.is_parent:
                # Sleeve accepts this peer's floods from its parent in the topology, so the kernel needs the same.
                retained[short_id] = route._replace(upstream=desired[short_id].upstream)
            elif route.is_neighbour and not route.is_parent:
                retained[short_id] = route._replace(upstream=self._settled[0].get(short_id, route).upstream)
        return {short_id: route._replace(retained=True) for short_id, route in retained.items()}

    def _find_last_route(self, short_id: int, route: KernelRoute, desired: KernelRoute | None) -> KernelRoute | None:
        """Return the route to retain for a peer that has lost its link or route, or None if it had no working one."""
        if route.is_neighbour:
            last = route._replace(upstream=0) if route.is_parent else route
            return last if desired is None or route.next_hop in self._ended else None
        if desired is not None:
            return None
        routes, trees = self._settled
        settled = routes.get(short_id, NO_ROUTE)
        if settled.kind is KernelPathKind.FAST and self.is_admitted(settled.next_hop) and not settled.is_neighbour:
            self._write_tree(short_id, trees.get(short_id, _LEAF))
            return settled
        return route if route.kind is KernelPathKind.FAST else None

    def _is_replaced(self, short_id: int, retained: Mapping[int, KernelRoute], desired: KernelRoute | None) -> bool:
        """Return whether a retained entry gives way to the topology's route at once."""
        owner = self.owners.get(short_id)
        if owner is not None and self.retention.entries[short_id].name not in (None, owner):
            return True
        if desired is None or owner is None:
            return False
        if not retained[short_id].is_neighbour:
            retained_neighbours = (route.next_hop for route in retained.values() if route.is_neighbour)
            return desired.kind is KernelPathKind.FAST or retained[short_id].next_hop not in retained_neighbours
        # Sleeve is established first, so a neighbour with a fastdp link is worth a short wait.
        has_fast_link = owner in self._addresses and self._link_counts[self._addresses[owner]] > 0
        return desired.is_neighbour or (self._topology.unicast(owner) == owner and not has_fast_link)

    # --- MAC addresses ---

    def set_mac_owner(self, mac: bytes, owner: PeerName | None) -> None:
        if owner is None:
            previous = self._mac_owners.pop(mac, None)
            if previous in self._short_ids and not self._topology.knows(previous):
                # The next call of `routes` decides whether its peer is retained.
                self.add_unlearned(mac, self._short_ids[previous])
            else:
                for name in ("remotes", "locals"):
                    self._maps[name].delete(mac_key(mac))
            return
        moved, self._mac_owners[mac] = self._mac_owners.get(mac, owner) != owner, owner
        if owner == self._topology.ourself:
            self._maps["locals"].set(mac_key(mac), maps.pack_address(self._clock(), NO_SHORT_ID))
            self._maps["remotes"].delete(mac_key(mac))
        else:
            self._write_remote(mac, owner)
            self._maps["locals"].delete(mac_key(mac))
        if moved:
            self.on_owner_changed()

    def _write_remote(self, mac: bytes, owner: PeerName) -> None:
        short_id = self._short_ids.get(owner, NO_SHORT_ID)
        self._maps["remotes"].set(mac_key(mac), maps.pack_address(self._clock(), short_id))

    def add_unlearned(self, mac: bytes, short_id: int) -> None:
        """Note an address in the kernel's table whose peer is not in the topology."""
        if len(macs := self._unlearned.setdefault(short_id, set())) < MAX_PER_PEER:
            macs.add(mac)

    def _reconcile_addresses(self) -> None:
        """Hand over the addresses of peers that are back, and delete the addresses of peers that are gone."""
        remotes = self._maps["remotes"]
        for short_id in self._unlearned.keys() - self.retention.entries.keys():
            for mac in self._unlearned.pop(short_id):
                if (value := remotes.get(mac_key(mac))) is None or maps.unpack_address(value)[1] != short_id:
                    continue
                if short_id in self._routes:
                    self.on_relearned(mac, self.owners[short_id])
                elif mac not in self._mac_owners:
                    remotes.delete(mac_key(mac))

    def read_last_seen(self, mac: bytes) -> float:
        # Only a frame from the known owner's side counts, or a move to this host would pass for a reflection.
        is_local = self._mac_owners.get(mac) == self._topology.ourself
        value = self._maps["locals" if is_local else "remotes"].get(mac_key(mac))
        return 0.0 if value is None else maps.unpack_address(value)[0]

    # --- status ---

    def list_entries(self) -> list[tuple[int, PeerName | None, KernelRoute]]:
        """Return short id, owner and route of every peer in the table."""
        names = {short_id: entry.name for short_id, entry in self.retention.entries.items()} | self.owners
        return [(short_id, names.get(short_id), route) for short_id, route in sorted(self._routes.items())]


def _find_trees_with(hop: int, trees: Mapping[int, FloodTree]) -> frozenset[int]:
    """Return the sources whose floods go to this next hop."""
    return frozenset(source for source, tree in trees.items() if hop in tree.hops)
