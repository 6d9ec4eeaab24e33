"""The state of all nodes as it travels: what is lost, late or told twice leads to the same."""

import zlib
from random import Random

import pytest

from mesh.names import PeerName
from weave_py.view import wire
from weave_py.view.entries import Entries
from weave_py.view.entry import Entry

HOUR = 3600.0


class Nodes:
    """Nodes that broadcast to each other; `lose` is the share of messages that do not arrive."""

    def __init__(self, count: int, rng: Random, lose: float = 0.0) -> None:
        self.rng, self.lose = rng, lose
        self.nodes = {PeerName(number): Entries(rng.getrandbits(64)) for number in range(1, count + 1)}
        self.octets = dict.fromkeys(self.nodes, 0)

    def restart(self, name: PeerName) -> None:
        self.nodes[name] = Entries(self.rng.getrandbits(64))

    def deliver(self, source: PeerName, target: PeerName, message: wire.Message, now: float, by_all: bool) -> None:
        packed = wire.encode(message)
        self.octets[target] += len(packed)
        if self.rng.random() < self.lose:
            return
        match wire.decode(packed):
            case wire.News() as news:
                want = self.nodes[target].heard(source, news, now, by_all=by_all)
                if want is not None:
                    self.deliver(target, source, want, now, False)
            case wire.Want():
                whole = self.nodes[target].whole(now)
                if whole is not None:
                    self.deliver(target, source, whole, now, False)

    def run(self, begin: float, seconds: int) -> None:
        for now in range(int(begin), int(begin) + seconds):
            for name, node in self.nodes.items():
                news = node.news(now)
                whole = node.whole(now)
                for other in self.nodes:
                    if news is not None and other != name:
                        self.deliver(name, other, news, now, True)
                for other in node.welcome(now) if whole is not None else ():
                    self.deliver(name, other, whole, now, False)

    def agree(self) -> bool:
        return all(
            node.others[other].parts == self.nodes[other].own
            for name, node in self.nodes.items()
            for other in self.nodes
            if other != name
        )


@pytest.mark.parametrize("seed", range(5))
def test_all_know_all_in_the_end(seed: int) -> None:
    rng = Random(seed)
    mesh = Nodes(8, rng, lose=0.2)
    now = HOUR
    for _ in range(30):
        name = rng.choice(list(mesh.nodes))
        if rng.random() < 0.2:
            mesh.restart(name)
        parts = {f"link:{rng.randrange(9)}": ("established", rng.randrange(3)) for _ in range(rng.randrange(6))}
        mesh.nodes[name].renew(parts)
        mesh.run(now, 5)
        now += 5
    mesh.lose = 0.0
    mesh.run(now, 200)
    assert mesh.agree()


def test_a_quiet_mesh_says_little() -> None:
    mesh = Nodes(30, Random(1))
    for node in mesh.nodes.values():
        node.renew({f"link:{number}": ("established", "fastdp", "", 1376, "", "10.0.0.1:6783") for number in range(60)})
    mesh.run(HOUR, 60)
    assert mesh.agree()
    before = sum(mesh.octets.values())
    mesh.run(HOUR + 60, 300)
    # Of 2 KB/s a node, the rest is for the mesh's own headers and for echoes.
    assert (sum(mesh.octets.values()) - before) / 300 / 30 < 200


def test_figures_wait_and_states_do_not() -> None:
    node = Entries(1)
    node.renew({"link:a": ("established",), "rate:a": (1.0,)})
    assert node.news(HOUR) is not None
    node.renew({"link:a": ("established",), "rate:a": (2.0,)})
    assert node.news(HOUR + 2) is None
    node.renew({"link:a": ("pending",), "rate:a": (2.0,)})
    news = node.news(HOUR + 2)
    assert news is not None
    assert news.changed == {"link:a": ("pending",), "rate:a": (2.0,)}


def test_whoever_joins_many_sends_everything() -> None:
    """They all lack what it broadcast before, and would ask for it."""
    node = Entries(1)
    node.renew({"a": (1,)})
    assert node.news(HOUR) is not None
    node.keep([PeerName(number) for number in range(2, 12)])
    node.renew({"a": (1,), "b": (1,)})
    news = node.news(HOUR + 30)
    assert news is not None and (news.base, news.changed) == (0, {"a": (1,), "b": (1,)})
    node.renew({"a": (1,), "b": (2,)})
    news = node.news(HOUR + 60)
    assert news is not None and (news.base, news.changed) == (2, {"b": (2,)})


def test_round_trip_times_alone_wait_longer() -> None:
    node = Entries(1)
    node.others = {PeerName(number): Entry(1, 1, 0.0, 0.0) for number in range(2, 12)}
    node.renew({"rate:a": (0.001, 0, 0.0, 0.0)})
    assert node.news(HOUR) is not None
    node.renew({"rate:a": (0.002, 0, 0.0, 0.0)})
    assert node.news(HOUR + 40) is None
    node.renew({"rate:a": (0.002, 0, 5000.0, 0.0)})
    assert node.news(HOUR + 40) is not None
    node.renew({"rate:a": (0.003, 0, 5000.0, 0.0)})
    assert node.news(HOUR + 90) is not None


def _packed(text: str) -> bytes:
    return b"\x01" + zlib.compress(text.encode())


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x02later",
        b"\x01no zlib",
        _packed("no json"),
        _packed("[" * 100_000),
        _packed("[1]"),
        _packed("{}"),
        _packed('{"run":1,"base":0,"version":1,"clock":NaN}'),
        _packed('{"run":-1,"base":0,"version":1,"clock":1}'),
        _packed('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":{"b":1}}}'),
        _packed('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":[[1]]}}'),
        _packed('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":["' + "x" * 1000 + '"]}}'),
        _packed('{"run":1,"base":0,"version":1,"clock":1,"changed":{"a":[' + "9" * 5000 + "]}}"),
        _packed(" " * (2 << 20) + '{"want":1}'),
        _packed('{"ask":1,"what":"events","with":[]}'),
    ],
)
def test_other_bytes_are_no_message(message: bytes) -> None:
    assert wire.decode(message) is None


def test_cut_messages_are_none() -> None:
    whole = wire.encode(wire.News(1, 0, 1, HOUR, {"link:a": ("established", 1, 0.5, None, True)}))
    assert wire.decode(whole) == wire.News(1, 0, 1, HOUR, {"link:a": ("established", 1, 0.5, None, True)})
    for length in range(len(whole)):
        assert wire.decode(whole[:length]) is None


def test_what_a_node_receives_does_not_grow_with_the_mesh() -> None:
    """Figures change every second; each node sends them the less often, the more nodes there are."""

    def messages(nodes: int) -> int:
        entries = Entries(1)
        entries.others = {PeerName(number): Entry(1, 1, 0.0, 0.0) for number in range(2, nodes + 1)}
        sent = 0
        for second in range(3600):
            entries.renew({"rate:2": (0.001, 0, second, 0.0)})
            sent += entries.news(1000.0 + second) is not None
        return sent * (nodes - 1)

    assert messages(1000) < 1.5 * messages(100) < 30_000


@pytest.mark.parametrize("text", [b'"run"', b'["run"]', b'{"run":1,"base":0,"version":1,"clock":1,"changed":[]}'])
def test_json_of_another_shape_is_no_message(text):
    assert wire.decode(b"\x01" + zlib.compress(text)) is None


def test_links_are_shared_and_pods_are_not_kept():
    message = wire.encode(wire.News(1, 0, 1, 1.0, {"link:b": ("established",), "pod:a": ("10.32.0.1/12",)}))
    one, other = wire.decode(message).changed, wire.decode(message).changed
    assert one["link:b"] is other["link:b"]
    assert one["pod:a"] is not other["pod:a"]
