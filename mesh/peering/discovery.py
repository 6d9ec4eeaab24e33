"""Peer discovery: finds the addresses of unconnected peers in the topology, and chooses those to dial."""

from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from ipaddress import ip_address
from itertools import islice

from mesh.base.context import Context
from mesh.base.names import PeerName, host_of
from mesh.peering.targets import Target, TargetState
from mesh.topology.links import ListedLink, links_to
from mesh.topology.local_router import LocalRouter

# The free slots that a peer must have for further neighbours, since others may dial it at the same time.
_SPARE_SLOTS = 2
# New neighbours are drawn at random from the peers with the lowest degree: this many candidates for each one needed.
_CANDIDATES_PER_NEIGHBOUR = 4


class Discovery:
    """Searches the entries of all peers for addresses."""

    def __init__(self, router: LocalRouter, context: Context) -> None:
        self._connections, self._topology, self._config = router.connections, router.topology, router.config
        self._neighbours, self._density, self._awaited = router.neighbours, router.density, router.awaited
        self._routes = router.routes
        self._scheduler, self._rng, self._timing, self._limits, _ = context
        # With a limited degree: the peer for which each discovered address was chosen.
        self.chosen: dict[str, PeerName] = {}
        self._found: dict[str, PeerName] = {}
        # The hosts at which each incarnation was found, by its name and UID.
        self._hosts: dict[tuple[PeerName, int], tuple[str, ...]] = {}
        # When a search has first found each incarnation. A sparse mesh does not record that.
        self._first_seen: dict[tuple[PeerName, int], float] = {}

    def is_new(self, name: PeerName) -> bool:
        """Whether a peer's router is so new that its own dial or hole punching may still bring a link."""
        entry, now = self._topology.get(name), self._scheduler.now()
        if entry is None or not self._first_seen:
            return False
        setup = self._timing.inbound_wait.for_peers(len(self._topology)) + self._timing.dial_timeout
        return now - self._first_seen.get((name, entry.uid), now) < setup

    def get_peer(self, address: str) -> PeerName | None:
        """The peer for which the last search has found an address."""
        return self._found.get(address) or self.chosen.get(address)

    def discover(self, targets: Mapping[str, Target]) -> dict[str, float]:
        """The addresses to dial, each with the seconds for which to wait for an inbound connection first."""
        unconnected = self._topology.names() - self._connections.keys() - {self._config.name}
        self._found = {}
        entries, now = () if self._density.is_sparse else self._topology.entries(), self._scheduler.now()
        self._first_seen = {(key := (entry.name, entry.uid)): self._first_seen.get(key, now) for entry in entries}
        if not unconnected:
            return {}
        if self._density.degree is not None:
            return dict.fromkeys(self._discover_up_to_degree(unconnected, targets), 0.0)
        addresses: dict[str, float] = {}
        waits = {name: self._inbound_wait(name) for name in unconnected}
        for name, address in self._find_addresses(unconnected):
            addresses[address], self._found[address] = waits[name], name
            if len(addresses) >= self._limits.targets:
                break
        return addresses

    def discover_punched(self) -> dict[str, PeerName]:
        """The addresses of peers with a punched link, which a TCP connection would replace."""
        punched = {name for name, connection in self._connections.items() if connection.punched}
        found = islice(self._find_addresses(punched), self._limits.targets) if punched else ()
        return {address: name for name, address in found}

    def missing_neighbours(self) -> int:
        """With a limited degree, how many peers to dial now: half of the shortfall, since others dial us too."""
        relays = len(self._neighbours) - len(self._neighbours.keys() & self._routes.leaves)
        degree = self._density.degree or 0
        if self._density.is_sparse and self._config.is_at_limit(degree):
            degree, relays = self._config.conn_limit, len(self._neighbours)
        return (degree - relays + 1) // 2

    def has_room(self, name: PeerName) -> bool:
        """Whether a peer relays, and with our degree would accept another neighbour, with a margin for races."""
        most = (self._density.degree or 0) * self._limits.degree_slack - _SPARE_SLOTS
        return self.degree_of(name) < most and name not in self._routes.leaves

    def peers_by_host(self, names: set[PeerName]) -> dict[str, PeerName]:
        """The peers by the hosts of their links. These are remembered, since a search decodes the links of all."""
        uids = {entry.name: entry.uid for entry in self._topology.entries() if entry.name in names}
        hosts = self._hosts = {key: self._hosts[key] for key in uids.items() if key in self._hosts}
        if unknown := {name for name, _ in uids.items() - hosts.keys()}:
            for name, host in {(name, host_of(address)) for name, address in self._find_addresses(unknown)}:
                hosts[name, uids[name]] = (*hosts.get((name, uids[name]), ()), host)
        return {host: name for (name, _), found in hosts.items() for host in found}

    def list_addresses(self, name: PeerName) -> list[str]:
        """The addresses under which a peer's own neighbours list it, first those at which they have reached it."""
        entry = self._topology.get(name)
        neighbours = filter(None, map(self._topology.get, entry.links if entry else ()))
        links = filter(self._is_dialable, filter(None, (neighbour.links.get(name) for neighbour in neighbours)))
        return list(dict.fromkeys(map(self._listening_address, sorted(links, key=lambda link: not link.outbound))))

    def _inbound_wait(self, name: PeerName) -> float:
        """Seconds to wait for this peer to dial us, as both ends learn of each other at about the same time.

        The router with the lower name dials first, unless the other is newer in the mesh. The rule lets at least one
        of the two dial, however far their entries lag behind their links. After a restart, frames are waiting.
        """
        if self._awaited.expects_link(name):
            return 0.0
        our_degree, their_degree = len(self._neighbours), self.degree_of(name)
        if self._config.name < name or _is_newer(our_degree, their_degree):
            return self._timing.inbound_wait.base if _is_newer(their_degree, our_degree) else 0.0
        return self._timing.inbound_wait.for_peers(len(self._topology))

    def _discover_up_to_degree(self, unconnected: set[PeerName], targets: Mapping[str, Target]) -> Collection[str]:
        """With a limited degree: one random address for each missing neighbour, kept until it has been tried."""
        missing = self.missing_neighbours()
        if missing <= 0:
            return [target.address for target in targets.values() if target.state is TargetState.ATTEMPTING]
        with_room = set(filter(self.has_room, unconnected))
        previous = self._find_one_address_each(with_room.intersection(self.chosen.values()))
        self.chosen = {address: name for name, address in previous.items() if address in targets}
        # While a failed address waits for its next attempt, another one takes its place.
        missing -= sum(targets[address].last_error is None for address in self.chosen)
        names = self._choose_neighbours(with_room.difference(self.chosen.values()), missing)
        self.chosen |= {address: name for name, address in self._find_one_address_each(names).items()}
        return self.chosen

    def _choose_neighbours(self, names: Collection[PeerName], count: int) -> list[PeerName]:
        """Draw from the peers with the fewest neighbours, so that degrees even out and the graph stays random."""
        if count <= 0:
            return []
        # Ties are broken at random, or routers that start together would all dial the same few peers. Every peer has
        # a neighbour, even if its entry has not arrived yet.
        ranked = sorted(names, key=lambda name: max(1, self.degree_of(name)) + self._rng.random())
        candidates = ranked[: _CANDIDATES_PER_NEIGHBOUR * count]
        return self._rng.sample(candidates, min(count, len(candidates)))

    def _find_addresses(self, names: set[PeerName]) -> Iterator[tuple[PeerName, str]]:
        """(peer, address) for each listed link to one of these peers."""
        for entry in self._topology.entries():
            for link in links_to(entry.links, names):
                if self._is_dialable(link):
                    yield link.remote, self._listening_address(link)

    def _find_one_address_each(self, names: Collection[PeerName]) -> dict[PeerName, str]:
        """An address of each of these peers, if possible one at which another router has reached it."""
        addresses: dict[PeerName, str] = {}
        remaining = set(names)
        for entry in self._topology.entries():
            if not remaining:
                break
            for link in links_to(entry.links, remaining):
                if self._is_dialable(link):
                    addresses[link.remote] = self._listening_address(link)
                    if link.outbound:
                        remaining.remove(link.remote)
        return addresses

    def _is_dialable(self, link: ListedLink) -> bool:
        return bool(link.address) and (link.outbound or self._config.peers_listen_at_source)

    def _listening_address(self, link: ListedLink) -> str:
        return link.address if link.outbound else with_port(link.address, self._config.port)

    def degree_of(self, name: PeerName) -> int:
        entry = self._topology.get(name)
        return 0 if entry is None else len(entry.links)


def _is_newer(degree: int, other_degree: int) -> bool:
    """Whether a router has so few links, compared with another, that it must have just joined."""
    return 2 * degree + 2 < other_degree


@lru_cache(maxsize=8192)
def with_port(address: str, port: int) -> str:
    """The same host with another port; a text that is no address is returned unchanged."""
    host = host_of(address)
    try:
        version = ip_address(host).version
    except ValueError:
        return address
    return f"[{host}]:{port}" if version == 6 else f"{host}:{port}"
