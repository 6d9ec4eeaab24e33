"""The forwarding table follows changes of routes, links, floods and addresses."""

from collections.abc import Callable

from mesh.base.names import PeerName
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.interfaces import Forwarder
from mesh.overlay.mac import MAX_AGE_S, REFLECTION_WINDOW_S, LearnResult, MacTable
from mesh.overlay.table import TableWriter
from tests.mesh.overlay.fakes import BROADCAST, LOG, FakePath, Tap, View, World, arp, ip, mac


class Table:
    """What was written."""

    def __init__(self) -> None:
        self.hops: dict[int, Forwarder | None] = {}
        self.floods: dict[int, object] = {}
        self.addresses: dict[bytes, int] = {}
        self.last: dict[bytes, float] = {}

    def set_mac_owner(self, mac: bytes, owner: PeerName | None) -> None:
        if owner is None:
            del self.addresses[mac]
        else:
            self.addresses[mac] = owner

    def read_last_seen(self, mac: bytes) -> float:
        return self.last.get(mac, 0.0)

    def set_routes(self, peers):
        self.hops = {peer.name: peer.forwarder for peer in peers}
        self.floods.clear()
        return ()

    def set_flood_hops(self, source: PeerName, hops: object) -> None:
        self.floods[source] = hops


class Link:
    """A link of ours, which is its own forwarder's keeper."""

    def __init__(self, forwarder: Forwarder | None) -> None:
        self.forwarder = forwarder


def create_writer(links: dict[int, set[int]]) -> tuple[Table, TableWriter, dict[int, Link], list[Callable[[], None]]]:
    table, later = Table(), list[Callable[[], None]]()
    ours = {hop: Link(FakePath(f"to {hop}")) for hop in links[1]}
    writer = TableWriter(View(World(links), 1), ours.get, table, later.append, clock=float)  # type: ignore[arg-type]
    return table, writer, ours, later


CHAIN = {1: {2}, 2: {1, 3}, 3: {2}}


def test_all_known_peers_get_their_hop_in_one_step() -> None:
    table, writer, links, later = create_writer(CHAIN)
    writer.request_write()
    writer.request_write()
    assert len(later) == 1, "changes are taken together"
    later.pop()()
    to_two = links[2].forwarder
    assert table.hops == {1: None, 2: to_two, 3: to_two}
    links[2].forwarder = None
    writer.request_write()
    later.pop()()
    assert table.hops == {1: None, 2: None, 3: None}, "Python is asked where no forwarder is chosen"


def test_a_flood_is_written_once_it_is_used_and_then_kept() -> None:
    table, writer, links, later = create_writer(CHAIN)
    writer.request_write()
    later.pop()()
    assert not table.floods
    writer.ensure_flood_tree(PeerName(1))
    writer.ensure_flood_tree(PeerName(3))
    writer.ensure_flood_tree(PeerName(9))
    assert table.floods == {1: {2: links[2].forwarder}, 3: {}}, "an unknown peer's is not written"
    writer.request_write()
    later.pop()()
    assert set(table.floods) == {1, 3}, "nothing is asked anew"
    links[2].forwarder = None
    writer.request_write()
    later.pop()()
    assert table.floods[1] == {}, "a next hop without a data path is left out"


def test_while_a_change_is_pending_floods_are_not_written() -> None:
    table, writer, _, later = create_writer(CHAIN)
    writer.request_write()
    writer.ensure_flood_tree(PeerName(1))
    assert not table.floods
    later.pop()()
    assert not table.floods


def test_the_kernel_gets_every_tree_before_its_source_floods():
    table, link = Table(), Link(FakePath("fastdp"))
    TableWriter(
        View(World(CHAIN), 2), lambda hop: link, table, lambda write: write(), clock=float, all_trees=True
    ).request_write()
    assert {source: list(hops) for source, hops in table.floods.items()} == {1: [3], 2: [1, 3], 3: [1]}


def test_python_accepts_frames_from_the_parent_that_the_table_has():
    links = {1: {2}, 2: {1, 3}, 3: {2}}
    _, writer, _, later = create_writer(links)
    writer.request_write()
    later.pop()()
    links[1].add(3)
    links[3].add(1)
    writer.request_write()
    assert writer.upstream(3) == 2
    later.pop()()
    assert writer.upstream(3) == 3


def test_addresses_follow_the_mac_table() -> None:
    table = Table()
    macs = MacTable(PeerName(1), per_peer=2, changed=table.set_mac_owner, seen=table.read_last_seen)
    macs.learn_local(mac(1), 0.0)
    macs.learn_remote(mac(2), PeerName(2), 0.0)
    assert table.addresses == {mac(1): 1, mac(2): 2}
    macs.learn_remote(mac(1), PeerName(2), 1.0)
    assert table.addresses == {mac(1): 2, mac(2): 2}
    macs.learn_remote(mac(3), PeerName(2), 2.0)
    assert len(table.addresses) == 2, "one was pushed out"
    macs.forget_peer(PeerName(2))
    assert not table.addresses


def test_frames_forwarded_by_the_table_refresh_a_mac() -> None:
    table = Table()
    macs = MacTable(PeerName(1), changed=table.set_mac_owner, seen=table.read_last_seen)
    macs.learn_remote(mac(2), PeerName(2), 0.0)
    table.last[mac(2)] = 700.0
    assert macs.learn_local(mac(2), 700.0 + REFLECTION_WINDOW_S / 2) is LearnResult.REFUSED
    macs.expire(700.0 + MAX_AGE_S)
    assert macs.owner(mac(2)) == 2
    assert [seen for _, _, seen in macs.list_entries()] == [700.0]
    macs.expire(701.0 + MAX_AGE_S)
    assert macs.owner(mac(2)) is None
    assert not table.addresses


def test_frame_router_writes_learned_macs_and_flood_trees_to_its_table() -> None:
    world = World(CHAIN)
    table, writer, links, later = create_writer(CHAIN)
    writer.request_write()
    later.pop()()
    router = FrameRouter(View(world, 1), Tap(world, 1), lambda hop: None, clock=lambda: 5.0, log=LOG, writer=writer)
    router.on_captured(arp(mac(1)))
    router.on_received(PeerName(3), PeerName(1), ip(mac(1), mac(3)))
    assert table.addresses == {mac(1): 1, mac(3): 3}
    assert table.floods == {1: {2: links[2].forwarder}}
    assert BROADCAST not in table.addresses
