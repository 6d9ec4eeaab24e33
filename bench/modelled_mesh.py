"""A mesh too large to simulate whole: one router and its neighbours run, and a model supplies all other peers.

Every router knows every peer, so 10,000 routers would need hundreds of gigabytes. In the model, peers replace lost
links at once and announce the outcome once. An entry reaches a neighbour by a shortest path, with the delays of
`mesh.base.timing.Timing` at each hop. Real routers announce more often, so compare the model with a whole mesh at a
size where both can run.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import cast

from bench.metered_node import MeteredNode
from mesh.base.names import UNKNOWN, PeerName
from mesh.session.connection import Connection
from mesh.session.messages import Tag, encode_gossip
from mesh.topology.gossip import TOPOLOGY_CHANNEL
from mesh.topology.links import ListedLink
from mesh.topology.peers import TopologyMerge
from mesh.topology.short_ids import SHORT_IDS
from mesh.topology.wire import DecodedEntry, encode_entry, encode_messages, encode_stream
from tests.mesh.sim import Network, Node, address_of

# Stands for a neighbour's connections to modelled peers.
_MODEL = cast(Connection, SimpleNamespace(name=UNKNOWN, is_weave_net=True))
_OWN_CHANGE = TopologyMerge(frozenset(), frozenset(), our_version_bumped=True, short_id_lost=False)
# Entries that arrive within this time share a message.
_STEP_S = 0.1
_SETTLING_S = 60.0


class ModelledMesh:
    """A `bench.scale.Mesh` that exists before the last peer joins it. Peers 1 to `degree` are its neighbours."""

    def __init__(self, network: Network, count: int, degree: int) -> None:
        self._network = network
        self._degree = degree
        options = {"mesh_degree": degree, "conn_limit": 0, "discovery": False}
        self._neighbours = {number: network.add(number, **options) for number in range(1, degree + 1)}
        self._links: dict[int, set[int]] = {number: set() for number in range(1, count)}
        self._versions: Counter[int] = Counter()
        self._encoded: dict[int, bytes] = {}
        self._last_arrival = 0.0
        self._refill_links(list(self._links))
        self._announce_entries()
        network.clock.run(_SETTLING_S)
        self.metered = network.add_as(MeteredNode, count, **options)
        self.metered.connect(self._neighbours.values())

    def join(self, number: int) -> None:
        self._links[number] = set()
        self._refill_links(list(self._links))
        self._announce_entries()

    def kill(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            for other in list(self._links[number]):
                self._toggle_link(number, other)
            del self._links[number]
            if number in self._neighbours:
                self._neighbours.pop(number).die()
        self._refill_links(list(self._links))
        self._announce_entries()

    def partition(self, *groups: Sequence[int]) -> None:
        """Partition the mesh. Without groups, heal it; that takes effect when the metered router redials."""
        self._network.partition(*groups)
        if groups:
            self._network.clock.call_later(self._network.timing.keepalive_timeout, partial(self._split_graph, groups))

    def settled(self) -> bool:
        return self._network.clock.now() > self._last_arrival

    # --- the graph ---

    def _split_graph(self, groups: Sequence[Sequence[int]]) -> None:
        for group in groups:
            members = self._links.keys() & group
            for number in members:
                for other in self._links[number] - members:
                    self._toggle_link(number, other)
            self._refill_links(sorted(members))
        self._announce_entries()

    def _refill_links(self, group: list[int]) -> None:
        """Link peers below the degree to modelled peers of the group, preferring those that are below it too."""
        rng = self._network.rng
        modelled = [number for number in group if number not in self._neighbours]
        free = [number for number in modelled for _ in range(self._degree - len(self._links[number]))]
        rng.shuffle(free)
        for number in group:
            while len(self._links[number]) < min(self._degree, len(modelled) - 1):
                other = free.pop() if free else rng.choice(modelled)
                full = bool(free) and len(self._links[other]) >= self._degree
                if not full and other != number and other not in self._links[number]:
                    self._toggle_link(number, other)

    def _toggle_link(self, one: int, other: int) -> None:
        """Add a link, or remove it if it exists."""
        for number, remote in ((one, PeerName(other)), (other, PeerName(one))):
            self._links[number] ^= {remote}
            self._versions[number] += 1
            self._encoded.pop(number, None)
            if number in self._neighbours:
                router = self._neighbours[number].router
                if remote in self._links[number]:
                    router.topology.add_link(remote, address_of(remote), number < remote)
                    router.topology.establish_link(remote)
                else:
                    router.topology.delete_link(remote)
                router.on_merge(_OWN_CHANGE, set())

    def _find_distances(self, start: int) -> Iterator[tuple[int, int]]:
        """Yield each reachable peer with its number of hops (breadth-first search)."""
        reached, level, hops = {start}, {start}, 0
        while level:
            hops += 1
            level = {other for number in level for other in self._links[number]} - reached
            reached |= level
            yield from ((number, hops) for number in level)

    # --- gossip ---

    def _announce_entries(self) -> None:
        """Send each neighbour the entries that it lacks."""
        network, timing = self._network, self._network.timing
        gather_s = timing.announce_delay.for_peers(len(self._links))
        # Each hop takes three messages: notice, request and response.
        hop_s = 3 * network.base_latency
        for node in self._neighbours.values():
            batches: dict[int, list[bytes]] = defaultdict(list)
            for number, hops in self._find_distances(node.number):
                known = node.router.topology.get(PeerName(number))
                if known is None or number in self._neighbours or known.version < self._versions[number]:
                    relays = (network.rng.uniform(0, gather_s * timing.relay_factor) for _ in range(hops - 1))
                    delay = gather_s + (hops - 1) * hop_s + sum(relays)
                    batches[round(delay / _STEP_S)].append(self._encode_entry(number))
            for steps, entries in batches.items():
                network.clock.call_later(steps * _STEP_S, partial(_deliver_entries, node, entries))
                self._last_arrival = max(self._last_arrival, network.clock.now() + steps * _STEP_S)

    def _encode_entry(self, number: int) -> bytes:
        if number in self._neighbours:
            return self._neighbours[number].router.topology.ourself.messages
        if number not in self._encoded:
            remotes = map(PeerName, self._links[number])
            links = {remote: ListedLink(remote, address_of(remote), number < remote, True) for remote in remotes}
            version = self._versions[number]
            peer = DecodedEntry(PeerName(number), f"n{number}", number, version, number % SHORT_IDS, True, links)
            self._encoded[number] = encode_messages(encode_entry(peer))
        return self._encoded[number]


def _deliver_entries(node: Node, entries: list[bytes]) -> None:
    node.router.on_message(_MODEL, Tag.GOSSIP, encode_gossip(TOPOLOGY_CHANNEL, UNKNOWN, encode_stream(entries)))
