"""Limits on what a peer can make others store and do."""

import asyncio
import gc
import logging
import os
import socket
import time
import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from random import Random

import pytest
import uvloop

from dns.entries import NameEntry
from dns.gossip_wire import NameFamily, NamesMessage, decode, encode
from dns.names_channel import NameChannel
from dns.table import NameTable
from mesh.base.config import LIMITS, MeshConfig
from mesh.base.counters import RefusalReason
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName, peer_name_to_bytes
from mesh.base.text import MAX_TEXT_CHARACTERS, sanitise_text
from mesh.base.timing import TIMING
from mesh.report import read_status
from mesh.session import messages
from mesh.session.messages import ExtensionTag, Tag, encode_gossip, encode_gossip_unicast
from mesh.tcp import MeshService
from mesh.topology.links import ListedLink
from mesh.topology.wire import DecodedEntry, encode_entry, encode_messages, encode_stream
from tests.mesh.rotations import create_rotation
from tests.mesh.sim import Clock, Network, Node, SimOverlay, SimWire
from tests.steps import count_steps


def described(name: int, links: int = 0, nickname: str = "x") -> DecodedEntry:
    remotes = range(1000, 1000 + links)
    listed = {PeerName(n): ListedLink(PeerName(n), "10.0.0.1:6783", True, True) for n in remotes}
    return DecodedEntry(PeerName(name), nickname, name, 5, 3, True, listed)


def stream(*peers: DecodedEntry) -> bytes:
    return encode_stream([encode_messages(encode_entry(peer)) for peer in peers])


@pytest.mark.release
@pytest.mark.parametrize("kind", ["links", "shared", "peers"])
def test_huge_topology_update_has_bounded_cost(kind: str) -> None:
    """Two hundred thousand links of one peer, of many peers, and as many peers: seconds would be too much for each."""
    if kind == "links":
        data = stream(described(2, 200_000))
    elif kind == "shared":
        data = stream(*(described(number, 8_000) for number in range(2, 27)))
    else:
        data = stream(described(2, 10), *(described(number) for number in range(1000, 100_000)))
    network = Network(1)
    one, two = network.add(1), network.add(2)
    two.connect([one])
    assert network.clock.run(10, network.agree)
    message = encode_gossip("topology", PeerName(2), data)

    def receive_message() -> None:
        one.router.on_message(one.router.connections[PeerName(2)], Tag.GOSSIP, message)
        network.clock.run(5)

    count_steps(receive_message, limit=10 * len(data))
    assert len(one.router.topology) <= LIMITS.peers
    if kind == "peers":
        assert one.router.refusals[RefusalReason.PEERS_REFUSED] > 0
    assert PeerName(2) in one.router.connections, "who passes such a message on is not to blame"


@pytest.mark.parametrize("tag", [ExtensionTag.SUMMARY, ExtensionTag.WANT])
def test_notices_of_too_many_peers_are_refused(tag: ExtensionTag) -> None:
    network = Network(1)
    one, two = network.add(1), network.add(2)
    two.connect([one])
    assert network.clock.run(10, network.agree)
    size = 22 if tag == ExtensionTag.SUMMARY else 6
    payload = (b"\1" if tag == ExtensionTag.SUMMARY else b"") + bytes(size) * 20_000
    with pytest.raises(ProtocolError, match="of 20000 peers"):
        one.router.on_message(one.router.connections[PeerName(2)], tag, payload)


def invented(kind: str, numbers: Iterator[int]) -> tuple[int, bytes]:
    """A message of a member about peers, or from peers, that nobody else knows."""
    names = [PeerName(next(numbers)) for _ in range(100)]
    if kind == "notices":
        records = (peer_name_to_bytes(name) + bytes(8) + (5).to_bytes(8, "big") for name in names)
        return ExtensionTag.SUMMARY, b"\1" + b"".join(records)
    if kind == "wants":
        return ExtensionTag.WANT, b"".join(map(peer_name_to_bytes, names))
    if kind == "broadcasts":
        return Tag.GOSSIP_BROADCAST, encode_gossip("digests", names[0], b"")
    if kind == "updates":
        return Tag.GOSSIP, encode_gossip(f"c{names[0] % 50}", names[0], names[0].to_bytes(6, "big") * 2000)
    answer = b"\1" + bytes(16)
    return Tag.GOSSIP_UNICAST, encode_gossip_unicast("passwords", names[0], PeerName(1), answer)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["notices", "wants", "broadcasts", "updates", "answers"])
def test_messages_with_forged_names_retain_bounded_memory(kind: str) -> None:
    """Thousands of messages leave little behind, however slow the neighbours are."""
    network = Network(1, limits=LIMITS._replace(peers=100, surrogate_messages=20, outbox_bytes=100_000))
    one, two, three = (network.add(number, passwords=(b"secret",)) for number in (1, 2, 3))
    rotation = create_rotation(one.router, bytes)
    rotation.start(one.router.open_channel(rotation.CHANNEL, rotation))
    for node in (two, three):
        node.connect([one])
    assert network.clock.run(10, network.agree)
    rotation.query_peers()
    network.clock.run(1)
    numbers = count(1000)

    def send_messages(times: int) -> None:
        for _ in range(times):
            one.router.on_message(one.router.connections[PeerName(2)], *invented(kind, numbers))
            network.clock.run(0.0001)

    for connection in one.router.connections.values():
        connection.pause()
    send_messages(100)
    tracemalloc.start()
    send_messages(3000)
    for cache in (messages._decode_channel, messages._decode_name, messages._encode_name):
        cache.cache_clear()
    gc.collect()
    grown, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert grown < 100_000


def test_slow_neighbour_gets_full_states_instead_of_queued_broadcasts() -> None:
    """A limit for each source would not suffice, since there can be thousands of sources."""
    network = Network(1, limits=LIMITS._replace(outbox_bytes=1 << 20))
    nodes = [network.add(number) for number in range(1, 4)]
    nodes[1].connect([nodes[0]])
    nodes[2].connect([nodes[0]])
    assert network.clock.run(10, network.agree)
    one, slow = nodes[0].router, nodes[0].router.connections[PeerName(3)]
    slow.pause()
    for number in range(500):
        slow.outbox.add_broadcast("names", PeerName(number), bytes(10_000))
    assert sum(pending.size for pending in slow.outbox.broadcasts.values()) <= 1 << 20
    assert slow.outbox.gossip["names"].full_state
    slow.resume()
    assert slow.outbox.take() == ({}, {})
    assert one.connections[PeerName(3)] is slow


@pytest.mark.parametrize(
    ("tag", "payload"),
    [
        (ExtensionTag.SUMMARY, b"12"),
        (Tag.GOSSIP, b"\1"),
        (Tag.GOSSIP, encode_gossip("topology", PeerName(2), b"\7garbage")),
    ],
)
def test_malformed_message_closes_connection_and_is_counted(tag: int, payload: bytes) -> None:
    network = Network(1)
    one, two = network.add(1), network.add(2)
    two.connect([one])
    assert network.clock.run(10, network.agree)
    two.router.connections[PeerName(1)].send(tag, payload)
    network.clock.run(1)
    assert one.router.refusals[RefusalReason.MESSAGES_REFUSED] == 1
    assert network.clock.run(60, network.agree)


def test_peer_that_does_not_read_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    network = Network(1)
    one, two = network.add(1), network.add(2)
    two.connect([one])
    assert network.clock.run(10, network.agree)
    connection = one.router.connections[PeerName(2)]
    monkeypatch.setattr(SimWire, "unsent", lambda wire: LIMITS.unsent_bytes + 1)
    connection.send(Tag.HEARTBEAT)
    assert connection.closed
    assert (one.router.refusals[RefusalReason.SLOW_PEERS], one.router.refusals[RefusalReason.MESSAGES_REFUSED]) == (
        1,
        0,
    )


def dialled(node: Node) -> int:
    return sum(row.outbound and row.state != "established" for row in read_status(node.router, str).connections)


def test_total_links_and_targets_are_limited() -> None:
    network = Network(1, limits=LIMITS._replace(all_links=5000, targets=300, sparse_above=LIMITS.peers))
    one, two = network.add(1), network.add(2)
    one.router.topology._limits = network.limits
    two.connect([one])
    assert network.clock.run(10, network.agree)
    link = one.router.connections[PeerName(2)]
    links = {PeerName(n): ListedLink(PeerName(n), "", True, True) for n in (1, *range(10, 20))}
    for number in range(10, 20):
        hosts = {PeerName(n): f"10.{number}.{n >> 8}.{n & 255}:6783" for n in range(1000, 2000)}
        far = {name: ListedLink(name, address, True, True) for name, address in hosts.items()}
        liar = DecodedEntry(PeerName(number), "x", number, 5, 3, True, far)
        near = replace(described(2), version=number, links=dict(links))
        one.router.on_message(link, Tag.GOSSIP, encode_gossip("topology", PeerName(2), stream(near, liar)))
    assert sum(one.router.topology.count_links()) <= 5000
    assert one.router.refusals[RefusalReason.PEERS_REFUSED] >= 5
    network.clock.run(1)
    assert 200 < dialled(one) <= 300


async def test_concurrent_dial_attempts_are_limited() -> None:
    """Each is a file descriptor for seconds if nobody answers there."""
    with socket.socket() as full, socket.socket() as caller:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        caller.connect(full.getsockname())
        config = MeshConfig(PeerName(1), "one", host="127.0.0.1", port=0)
        service = MeshService(
            config, uid=1, rng=Random(1), log=logging.getLogger("sim"), limits=LIMITS._replace(dials=10)
        )
        before = len(os.listdir("/proc/self/fd"))
        for attempt in range(1, 100):
            service._start_dial(f"127.0.0.1:{full.getsockname()[1]}", attempt)
        await asyncio.sleep(0.2)
        assert 5 <= len(os.listdir("/proc/self/fd")) - before <= 12
        await service.stop()


@pytest.mark.parametrize("turns", range(1, 7))
def test_busy_router_keeps_connection_that_completes_at_dial_timeout(turns: int) -> None:
    """Otherwise the peer would see the connection end, and this router would not."""

    async def dial(listener: socket.socket) -> None:
        config = MeshConfig(PeerName(1), "one", host="127.0.0.1", port=0)
        timing = TIMING._replace(dial_timeout=0.1)
        service = MeshService(config, uid=1, rng=Random(1), log=logging.getLogger("sim"), timing=timing)
        service.attach_overlay(SimOverlay(Clock(), 0.001))
        service._start_dial(f"127.0.0.1:{listener.getsockname()[1]}", 1)
        for _ in range(turns):
            await asyncio.sleep(0)
        time.sleep(0.3)
        await asyncio.sleep(0.1)
        peer = listener.accept()[0]
        with peer:
            peer.setblocking(False)
            assert peer.recv(100).startswith(b"weave")
            with pytest.raises(BlockingIOError):
                peer.recv(100)
        await service.stop()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(1)
        uvloop.run(dial(listener))


@pytest.mark.parametrize(
    ("raw", "shown"),
    [
        ("host1", "host1"),
        ("Büro 東京", "Büro 東京"),
        ("a\udcff\nb\x1b[2J", "a\\xff\\nb\\x1b[2J"),
        ("\u202edrow", "\\u202edrow"),
        ("n" * 9000, "n" * (MAX_TEXT_CHARACTERS - 1) + "…"),
    ],
)
def test_text_from_peers_is_sanitised_on_receipt(raw: str, shown: str) -> None:
    assert sanitise_text(raw) == shown
    network = Network(1)
    one, two = network.add(1), network.add(2)
    two.router.topology.ourself.nickname = raw
    two.connect([one])
    network.clock.run(10)
    data = stream(described(2, 1, raw), DecodedEntry(PeerName(1000), raw, 7, 1, 1, True, {}))
    one.router.on_message(one.router.connections[PeerName(2)], Tag.GOSSIP, encode_gossip("topology", PeerName(2), data))
    status = read_status(one.router, str)
    assert {peer.nickname for peer in status.peers if peer.name != PeerName(1)} == {shown}
    repr(status).encode()


def names(count: int, **changes: object) -> list[NameEntry]:
    entries = (NameEntry(f"h{i}.weave.local.", PeerName(i % 1000 + 2), f"{i:064x}", i, 1, 0) for i in range(count))
    return sorted(entry._replace(**changes) for entry in entries)  # type: ignore[arg-type]


def table() -> NameTable:
    return NameTable(PeerName(1), "weave.local.", lambda name: True, lambda name, address: None)


@pytest.mark.release
def test_large_dns_table_is_gossiped_in_several_messages() -> None:
    ours, theirs = table(), table()
    ours.receive(names(100_000), 5)
    sender, receiver = (NameChannel(NameFamily.V4, t, lambda: 5, lambda call: None, None) for t in (ours, theirs))  # type: ignore[arg-type]
    parts = sender.gossip()
    assert isinstance(parts, list)
    assert max(map(len, parts)) < 2 << 20
    for part in parts:
        receiver.on_gossip(part)
    assert (theirs.live, theirs.digest) == (100_000, ours.digest)


def test_gossiped_dns_records_are_limited_and_printable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dns.table.MAX_NAMES", 100)
    full = table()
    received = full.receive(names(150), 5)
    assert (len(full), full.refused, len(received.accepted)) == (100, 50, 100)
    assert full.add("own.weave.local", "c", 9), "ours always have room"
    odd = table()
    for hostname in ("a\udcff.weave.local.", "a\n.weave.local.", "a" * 300 + ".weave.local."):
        message = decode(NameFamily.V4, encode(NameFamily.V4, NamesMessage(5, names(1, hostname=hostname))))
        assert not odd.receive(message.entries, 5).accepted
    assert odd.refused == 3
