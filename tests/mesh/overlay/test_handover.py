"""A flood that waits in a queue while the tables change reaches no neighbour twice."""

from types import SimpleNamespace

import pytest

from mesh.base.names import PeerName
from mesh.overlay.datapath_selection import FLOODED
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.table import HOLD_DOWN_S, DrainHold, TableChain, TableWriter
from tests.mesh.overlay.fakes import LOG, View, World, arp, ip, mac
from tests.mesh.overlay.test_kernel_table import Table

US, MOVING, OTHER = (PeerName(number) for number in (1, 2, 3))
STAR = {1: {2, 3}, 2: {1}, 3: {1}}


class Kernel(Table):
    """Floods to the neighbours on fastdp. `after_write` runs whenever its routes have been written."""

    def __init__(self, after_write):
        super().__init__(0.0)
        self.fast, self.trees, self._after_write = set(), {}, after_write

    def set_routes(self, peers):
        self.fast = {peer.name for peer in peers if peer.forwarder == "fastdp"}
        self._after_write()
        return ()

    def set_flood_hops(self, source, hops):
        self.trees[source] = set(hops)

    def floods_to(self, source, hop):
        return hop in self.fast and hop in self.trees.get(source, ())


class Sleeve(Table):
    """The C extension's table. `hops` are those of our own floods, or None if the frame router decides."""

    hops = None

    def set_routes(self, peers):
        self.hops = None
        return ()

    def set_flood_hops(self, source, hops):
        if source == US:
            self.hops = list(hops) if set(hops.values()) <= {"sleeve"} else None

    def clear_flood_hops(self, source):
        self.hops = None


class Host:
    """A router with the neighbour MOVING on `path`, and OTHER on sleeve. `sent` lists the receivers of its frames."""

    def __init__(self, path: str) -> None:
        self.sent, self.timers, self.during_write = [], [], lambda: None
        self.kernel, self.sleeve = Kernel(lambda: self.during_write()), Sleeve(0.0)
        self.links = {peer: SimpleNamespace(forwarder="sleeve", send=self.send) for peer in (MOVING, OTHER)}
        view, chain = View(World(STAR), US), TableChain([self.kernel, self.sleeve], US, self.call_later)
        self.writer = TableWriter(view, self.links.get, chain, lambda write: write(), clock=float, all_trees=True)
        chain.handovers.on_released = self.writer.request_write
        self.router = FrameRouter(
            view,
            self,
            self.links.get,
            clock=float,
            log=LOG,
            writer=self.writer,
            kernel_floods=chain.may_have_flooded,
            new_macs=DrainHold(self.call_later),
        )
        self.switch(path)

    def call_later(self, seconds, call):
        self.timers.append(call)

    def run_timers(self):
        while self.timers:
            self.timers.pop(0)()

    def send(self, source, destination, frame, broadcast):
        self.sent.append(destination)

    def switch(self, path):
        self.links[MOVING].forwarder = path
        self.writer.request_write()

    def flood_in_kernel(self, source=US):
        self.sent += [hop for hop in self.links if self.kernel.floods_to(source, hop)]

    def read_queued_copy(self, source=US):
        if source != US:
            self.router.on_flood_upcall(source, arp(mac(3)), served=True)
        elif self.sleeve.hops is None:
            self.router.on_captured(arp(mac(1)))
        else:
            self.sent += self.sleeve.hops


@pytest.mark.parametrize("source", [US, OTHER], ids=["captured", "relayed"])
@pytest.mark.parametrize("path", ["tcp", "sleeve"])
def test_queued_flood_is_not_sent_again_to_a_neighbour_that_has_left_the_kernel(path: str, source: PeerName) -> None:
    host = Host("fastdp")
    receivers = [MOVING, OTHER] if source == US else [MOVING]
    host.flood_in_kernel(source)
    host.switch(path)
    host.writer.request_write()
    host.read_queued_copy(source)
    assert host.sent == receivers
    host.run_timers()
    host.sent.clear()
    host.flood_in_kernel(source)
    host.read_queued_copy(source)
    assert sorted(host.sent) == receivers, "the handover has ended"
    assert (host.sleeve.hops is not None) == (path == "sleeve")


def test_sleeve_stops_flooding_to_a_neighbour_before_the_kernel_begins() -> None:
    host = Host("sleeve")
    host.during_write = lambda: (host.flood_in_kernel(), host.read_queued_copy())
    host.switch("fastdp")
    assert host.sent == [MOVING, OTHER]


def test_flooded_unicast_is_not_sent_again_when_its_destination_has_been_learned_meanwhile() -> None:
    host, frame = Host("fastdp"), ip(mac(2), mac(1))
    host.flood_in_kernel()
    host.router.on_mac_learned(mac(2), MOVING)
    host.router.on_captured(frame)
    assert host.sent == [MOVING]
    host.run_timers()
    host.router.on_captured(frame)
    assert host.sent == [MOVING, MOVING], "a later frame comes here only if the kernel has not sent it"


def test_queued_copy_of_flooded_unicast_is_not_accepted_from_a_new_parent() -> None:
    view, timers, delivered = View(World(STAR), US), [], []
    hold = DrainHold(lambda seconds, call: timers.append(call))
    writer = TableWriter(view, {}.get, Sleeve(0.0), lambda write: write(), clock=float, new_parents=hold)
    bridge = SimpleNamespace(inject=delivered.append)
    router = FrameRouter(view, bridge, {}.get, clock=float, log=LOG, writer=writer, marks_floods=lambda hop: True)
    for parent in (OTHER, MOVING):
        view.upstream = {MOVING: parent}.get
        writer.request_write()
        router.on_received(MOVING, FLOODED, ip(mac(1), mac(2)), parent)
    assert len(delivered) == 1
    while timers:
        timers.pop()()
    router.on_received(MOVING, FLOODED, ip(mac(1), mac(2)), MOVING)
    assert len(delivered) == 2


@pytest.mark.parametrize(
    "parents", [(MOVING,), (None, MOVING), (MOVING, MOVING)], ids=["replaced", "lost", "rewritten"]
)
def test_delayed_copy_of_a_broadcast_is_not_accepted_from_a_new_parent(parents) -> None:
    view, now, delivered = View(World(STAR), US), [1.0], []
    writer = TableWriter(view, {}.get, Sleeve(0.0), lambda write: write(), clock=lambda: now[0])
    router = FrameRouter(view, SimpleNamespace(inject=delivered.append), {}.get, clock=float, log=LOG, writer=writer)
    broadcast, unicast = arp(mac(2)), ip(mac(1), mac(2))
    for parent in (OTHER, *parents):
        view.upstream = {MOVING: parent}.get
        writer.request_write()
        router.on_received(MOVING, US, broadcast, parent or MOVING)
    router.on_received(MOVING, US, unicast, MOVING)
    assert delivered == [broadcast, unicast]
    now[0] += HOLD_DOWN_S
    router.on_received(MOVING, US, broadcast, MOVING)
    assert delivered == [broadcast, unicast, broadcast]


def test_hold_down_also_starts_when_a_source_leaves_the_topology() -> None:
    view = View(World(STAR), US)
    writer = TableWriter(view, {}.get, Sleeve(0.0), lambda write: write(), clock=float)
    for names in ([US, MOVING, OTHER], [US, OTHER], [US, MOVING, OTHER]):
        view.names = names.copy
        writer.request_write()
    assert writer.is_held_down(MOVING) and not writer.is_held_down(OTHER)


@pytest.mark.parametrize("count", [1, 300])
def test_keys_of_one_turn_wake_the_router_once(count):
    timers = []
    hold = DrainHold(lambda seconds, call: timers.append((seconds, call)))
    for key in range(count):
        hold.add_keys([key])
    for _, call in timers:
        assert count - 1 in hold
        call()
    assert 0 not in hold and sum(seconds > 0 for seconds, _ in timers) == 1
