"""Measures a large topology in one router: merging, encoding, removing peers, route tables.

    python -m bench.topology                     1,000 peers of degree 50, the size the targets are for
    python -m bench.topology --peers 300 --degree 16

Times are the CPU milliseconds of one operation: the median of several, and the fastest. "same run" is a naive
implementation in this process on the same data (the generic gob decoder, or a search over dictionaries). "2.8" is what
Weave Net 2.8 took on a similar machine with 1,000 peers of degree 50.
"""

import argparse
import dataclasses
import gc
import statistics
import time
from collections.abc import Callable
from random import Random

from mesh.base.names import PeerName
from mesh.topology.links import ListedLink
from mesh.topology.peers import Topology
from mesh.topology.routes import Routes
from mesh.topology.wire import DecodedEntry, decode_stream, encode_entry, encode_messages, encode_stream

OURSELF = PeerName(1)
CHUNK = 4 << 20
CAP = 10 << 20


def measure_ms(
    work: Callable[[], object], prepare: Callable[[], object] | None = None, rounds: int = 15
) -> list[float]:
    """Return the CPU milliseconds of each round. `prepare` runs before each round and is not counted."""
    times = []
    for _ in range(rounds):
        if prepare is not None:
            prepare()
        gc.collect()
        started = time.process_time()
        work()
        times.append((time.process_time() - started) * 1e3)
    return times


class RandomMesh:
    """The topology entries that a mesh with random links would gossip."""

    def __init__(self, count: int, degree: int, rng: Random) -> None:
        self._rng = rng
        # The local peer is the last one, and has links like all others.
        names = [PeerName(0x020000000000 + rng.getrandbits(40)) for _ in range(count)]
        ends: dict[PeerName, dict[PeerName, ListedLink]] = {name: {} for name in (*names, OURSELF)}
        listed = 0
        while listed < count * degree:
            dialler, listener = rng.sample((*names, OURSELF), 2)
            if listener not in ends[dialler]:
                address = f"10.{rng.randrange(256)}.{rng.randrange(256)}.{rng.randrange(1, 255)}"
                ends[dialler][listener] = ListedLink(listener, f"{address}:6783", True, True)
                ends[listener][dialler] = ListedLink(dialler, f"{address}:{rng.randrange(32768, 61000)}", False, True)
                listed += 2
        self.ours = ends.pop(OURSELF)
        self.entries = {
            name: DecodedEntry(name, f"host-{number}", rng.getrandbits(64), 20, rng.randrange(4096), True, links)
            for number, (name, links) in enumerate(ends.items())
        }
        self.update = b""
        self._joined: list[tuple[PeerName, PeerName]] = []

    def encode(self) -> None:
        """Encode all entries into `update`, shuffled, because every sender has its own order."""
        peers = list(self.entries.values())
        self._rng.shuffle(peers)
        self.update = encode_entries(peers)

    def change_one(self) -> list[DecodedEntry]:
        """Remove a link of one peer, and return its new entry."""
        name = self._rng.choice([name for name, peer in self.entries.items() if peer.links])
        lost = self._rng.choice(list(self.entries[name].links))
        return [self._replace_links(name, {n: link for n, link in self.entries[name].links.items() if n != lost})]

    def join(self) -> list[DecodedEntry]:
        """Add a peer, and return its entry and that of the neighbour that lists it."""
        name = PeerName(0x0A0000000000 + self._rng.getrandbits(40))
        neighbour = self._rng.choice(list(self.entries))
        mine, theirs = (
            ListedLink(neighbour, "10.1.2.3:6783", True, True),
            ListedLink(name, "10.3.2.1:40000", False, True),
        )
        uid, short_id = self._rng.getrandbits(64), self._rng.randrange(4096)
        self._joined.append((neighbour, name))
        newcomer = DecodedEntry(name, "newcomer", uid, 1, short_id, True, {neighbour: mine})
        return [newcomer, self._replace_links(neighbour, {**self.entries[neighbour].links, name: theirs})]

    def leave(self) -> list[DecodedEntry]:
        """Remove the peer that joined last, and return the new entry of its neighbour."""
        neighbour, name = self._joined.pop()
        links = {remote: link for remote, link in self.entries[neighbour].links.items() if remote != name}
        return [self._replace_links(neighbour, links)]

    def _replace_links(self, name: PeerName, links: dict[PeerName, ListedLink]) -> DecodedEntry:
        peer = self.entries[name]
        self.entries[name] = dataclasses.replace(peer, version=peer.version + 1, links=links)
        return self.entries[name]


def encode_entries(peers: list[DecodedEntry]) -> bytes:
    """Encode entries as a topology update."""
    return encode_stream(encode_messages(encode_entry(peer)) for peer in peers)


def create_topology(peers: RandomMesh) -> Topology:
    """Return the topology of a router that has its own links and has received no gossip."""
    topology = Topology(OURSELF, "us", 99, rng=Random(1))
    for remote, link in peers.ours.items():
        topology.add_link(remote, link.address, link.outbound)
        topology.establish_link(remote)
    return topology


def search_naively(topology: Topology) -> None:
    """Compute both unicast route tables with a naive breadth-first search."""
    entries = {name: entry for name in topology.names() if (entry := topology.get(name)) is not None}
    for symmetric in (True, False):
        reached = {OURSELF: OURSELF}
        level = [OURSELF]
        while level:
            following = []
            for name in sorted(level):
                for remote, link in entries[name].links.items():
                    if remote in reached or remote not in entries:
                        continue
                    back = entries[remote].links.get(name)
                    if symmetric and not (link.established and back is not None and back.established):
                        continue
                    reached[remote] = remote if name == OURSELF else reached[name]
                    following.append(remote)
            level = following


class Table:
    """Prints one line for each operation."""

    def __init__(self, *, reference: bool) -> None:
        self._reference = reference
        print(f"{'':34}{'median':>9}{'fastest':>9}{'target':>9}{'':4}{'same run':>10}{'2.8':>9}")

    def print_row(
        self,
        operation: str,
        times: list[float],
        target: float | None = None,
        naive: float | None = None,
        reference: str = "",
    ) -> None:
        median = statistics.median(times)
        verdict = "" if target is None else " ok" if median < target else " OVER"
        limit = "" if target is None else f"< {target:g}"
        ratio = "" if naive is None else f"{naive:.1f}"
        recorded = reference if self._reference else ""
        print(f"{operation:34}{median:9.2f}{min(times):9.2f}{limit:>9}{verdict:5}{ratio:>9}{recorded:>9}")


def bench_merge(table: Table, peers: RandomMesh) -> Topology:
    peers.encode()
    naive = statistics.median(measure_ms(lambda: decode_stream(peers.update), rounds=3))
    topology = create_topology(peers)

    def reset_topology() -> None:
        nonlocal topology
        topology = create_topology(peers)

    def change() -> None:
        peers.change_one()
        peers.encode()

    def merge() -> None:
        topology.merge(peers.update)

    table.print_row("merge, all new", measure_ms(merge, reset_topology, 5), None, naive, "33-68")
    table.print_row("merge, nothing changed", measure_ms(merge), 2.5, naive, "21-26")
    table.print_row("merge, one peer changed", measure_ms(merge, change), 2.5, naive, "14-22")
    return topology


def bench_routes(table: Table, peers: RandomMesh, topology: Topology) -> None:
    routes = Routes(topology)
    table.print_row("routes, from nothing", measure_ms(routes.recalculate, rounds=1))
    naive = statistics.median(measure_ms(lambda: search_naively(topology), rounds=5))
    change = measure_ms(routes.recalculate, lambda: topology.merge(encode_entries(peers.change_one())))
    table.print_row("routes after one change", change, 3, naive, "11-13")
    join = measure_ms(routes.recalculate, lambda: topology.merge(encode_entries(peers.join())))
    table.print_row("routes after one joined", join, 3, naive, "11-13")

    def leave() -> None:
        topology.merge(encode_entries(peers.leave()))
        assert len(topology.remove_unreachable()) == 1

    table.print_row("routes after one left", measure_ms(routes.recalculate, leave), 3, naive, "11-13")
    sources = list(peers.entries)[:100]

    def all_sources() -> None:
        for source in sources:
            routes.broadcast(source)

    per_source = [value / len(sources) for value in measure_ms(all_sources, routes.recalculate, rounds=5)]
    table.print_row("one broadcast source", per_source)


def bench_sending(table: Table, peers: RandomMesh, topology: Topology) -> None:
    def one_changed() -> None:
        topology.merge(encode_entries(peers.change_one()))

    table.print_row("collect after a change", measure_ms(topology.remove_unreachable, one_changed))
    table.print_row("collect, nothing happened", measure_ms(topology.remove_unreachable, topology.remove_unreachable))
    chunks: list[bytes] = []
    first = measure_ms(lambda: chunks.extend(topology.encode_full(CHUNK)), rounds=1)
    table.print_row("encode all, first time", first, None, None, "30-34")
    table.print_row("encode all, again", measure_ms(lambda: list(topology.encode_full(CHUNK))), None, None, "30-34")
    sizes = [len(chunk) for chunk in chunks]
    largest = f"the largest {max(sizes) / 1e6:.2f} MB of {CAP / 1e6:.1f} allowed"
    print(f"\n{len(topology)} peers in {len(sizes)} frame(s), {largest}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench topology", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--peers", type=int, default=1000)
    parser.add_argument("--degree", type=int, default=50)
    options = parser.parse_args()
    peers = RandomMesh(options.peers, options.degree, Random(7))
    peers.encode()
    print(f"{options.peers} peers, degree {options.degree}, an update of {len(peers.update) / 1e6:.2f} MB; CPU ms\n")
    table = Table(reference=(options.peers, options.degree) == (1000, 50))
    topology = bench_merge(table, peers)
    bench_routes(table, peers, topology)
    bench_sending(table, peers, topology)


if __name__ == "__main__":
    main()
