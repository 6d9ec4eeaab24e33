"""The peers that this router has no connection to: where they listen, and how many neighbours they have."""

from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from ipaddress import ip_address
from random import Random

from mesh.base.config import Limits, MeshConfig
from mesh.base.names import PeerName
from mesh.topology.links import Link, links_to
from mesh.topology.peers import Topology

# Room that a peer must have for further neighbours, since others may dial it at the same time.
_SPARE = 2
# New neighbours are drawn at random from those with the fewest neighbours: this many candidates for each one needed.
_CANDIDATES_PER_NEIGHBOUR = 4


class Candidates:
    """Searches the entries of all peers. `connections`: ours, by peer."""

    def __init__(
        self, connections: Mapping[PeerName, object], topology: Topology, config: MeshConfig, limits: Limits
    ) -> None:
        self._connections = connections
        self._topology = topology
        self._config = config
        self._limits = limits

    def addresses(self, absent: set[PeerName]) -> Iterator[tuple[PeerName, str]]:
        """(peer, address) for each listed link to one of the peers that are not connected."""
        for entry in self._topology.entries():
            for link in links_to(entry.links, absent):
                if link.address:
                    yield link.remote, self._listening(link)

    def one_address_each(self, names: Collection[PeerName]) -> dict[PeerName, str]:
        """An address of each of these peers, if possible one at which another router has reached it."""
        found: dict[PeerName, str] = {}
        sought = set(names)
        for entry in self._topology.entries():
            if not sought:
                break
            for link in links_to(entry.links, sought):
                if link.address:
                    found[link.remote] = self._listening(link)
                    if link.outbound:
                        sought.remove(link.remote)
        return found

    def choose(self, names: Collection[PeerName], count: int, rng: Random) -> list[PeerName]:
        """Random ones of the peers with the fewest neighbours: degrees even out, and the graph stays random."""
        if count <= 0:
            return []
        # Equal ones in random order, or all routers that start together would call the same few. Every peer has a
        # neighbour, also if its entry has not come yet.
        ranked = sorted(names, key=lambda name: max(1, self.degree(name)) + rng.random())
        fewest = ranked[: _CANDIDATES_PER_NEIGHBOUR * count]
        return rng.sample(fewest, min(count, len(fewest)))

    def _listening(self, link: Link) -> str:
        return link.address if link.outbound else with_port(link.address, self._config.port)

    def degree(self, name: PeerName) -> int:
        entry = self._topology.get(name)
        return 0 if entry is None else len(entry.links)

    def has_room(self, name: PeerName) -> bool:
        """Whether a peer with our `--mesh-degree` would accept another neighbour, with a margin for races."""
        bound = (self._config.mesh_degree or 0) * self._limits.degree_slack
        return self.degree(name) < bound - _SPARE

    def dials_first(self, name: PeerName) -> bool:
        """Whether we dial this peer rather than wait for it: we are newer in the mesh, or our name is lower.

        The rule holds for at least one of two routers, however far their entries lag behind their links.
        """
        return self._topology.ourself.name < name or _is_newer(len(self._connections), self.degree(name))

    def is_newcomer(self, name: PeerName) -> bool:
        """Whether this peer is newer in the mesh than we are, so that it is about to dial us."""
        return _is_newer(self.degree(name), len(self._connections))

    def hosts(self, names: set[PeerName]) -> dict[str, PeerName]:
        """These peers by host."""
        return {host_of(address): name for name, address in self.addresses(names)}


def _is_newer(links: int, other_links: int) -> bool:
    return 2 * links + 2 < other_links


def host_of(address: str) -> str:
    """The host part of `ip:port` or `[ip6]:port`."""
    return address.rpartition(":")[0].strip("[]")


@lru_cache(maxsize=8192)
def with_port(address: str, port: int) -> str:
    """The same host with another port; a text that is no address is returned unchanged."""
    host = host_of(address)
    try:
        version = ip_address(host).version
    except ValueError:
        return address
    return f"[{host}]:{port}" if version == 6 else f"{host}:{port}"
