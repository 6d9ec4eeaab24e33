"""Bindings, the mesh monitor and the advertisement of groups converge among simulated routers, whatever is lost."""

from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from mesh import handshakes
from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.gossip import replication
from mesh.gossip.replication import RepairRequest, Replica, Update, Updates, Version, VersionDigest
from mesh.nat.traversal import NatTraversal
from mesh.overlay import bindings_wire
from mesh.overlay.bindings import BindingTable
from mesh.session.messages import Tag, decode_gossip, decode_gossip_unicast
from tests.mesh.overlay.fakes import mac
from tests.mesh.sim import Clock, Network
from weave_py.router.monitor import wire
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.router.monitor.store import StateStore

# One heartbeat, and the delays of some hops.
REPAIR_S = 40
CHANNELS = (bindings_wire.CHANNEL, wire.CHANNEL, "mixed")


class Host:
    """A router of this release."""

    def __init__(self, router, clock):
        name = router.ourself
        self.table, self.entries = BindingTable(name), StateStore(name, router.topology.ourself.uid, clock.now)
        self.bindings = Replica(bindings_wire.CHANNEL, router.open_channel, bindings_wire.BindingCodec(), self.table)
        self.view = Replica(wire.CHANNEL, router.open_channel, MonitorCodec(name), self.entries)
        self._time = 0

    def change(self, rng):
        macs = {bytes((10, self.table.ourself, 0, rng.randrange(5))): mac(rng.randrange(1, 99)) for _ in range(3)}
        if changes := self.table.set_own(macs):
            self.bindings.publish(changes)
        self.entries.set_own_fields({f"pod:{rng.randrange(5)}": (rng.random(),) for _ in range(3)})
        self._time += 1000
        self.view.publish(self.entries.take_due_update(self._time, 0))


class Listener:
    """A user of a channel on an older router, which records what it receives."""

    def __init__(self):
        self.received = []

    def on_unicast(self, sender, message):
        self.received.append((sender, message))

    def on_broadcast(self, source, message):
        self.on_unicast(source, message)
        return message

    def on_gossip(self, message):
        return None

    def gossip(self):
        return None


class Mesh:
    """Routers on fixed links. `loss` is the share of the replicated channels' messages that a receiver drops."""

    def __init__(self, monkeypatch, links, older=(), seed=1):
        self.network, self.rng, self.links, self.loss = Network(seed), Random(seed), links, 0.0
        self.run, self.hosts, self.messages, self._monkeypatch = self.network.clock.run, {}, 0, monkeypatch
        for number in sorted({number for link in links for number in link}):
            self.start(number, older=number in older)
        self.run(15)

    def start(self, number, *, older=False):
        """Start or restart a router. An older one relays the channels without using them."""
        nodes = self.network.nodes
        if number in nodes:
            nodes[number].die()
        router = self.network.add(number, discovery=False, conn_limit=0).router
        self.hosts.pop(number, None)
        if older:
            router._make_handshake = self._without_extension(router._make_handshake)
        else:
            self.hosts[number] = Host(router, self.network.clock)
        router.on_message = self._lossy(router.on_message)
        others = (sum(link) - number for link in self.links if number in link)
        nodes[number].connect(nodes[other] for other in others if other in nodes)

    def _without_extension(self, handshake):
        def make(*arguments):
            with self._monkeypatch.context() as patch:
                patch.setattr(handshakes, "EXTENSION_FEATURES", {})
                return handshake(*arguments)

        return make

    def _lossy(self, receive):
        def message(connection, tag, payload):
            decode = decode_gossip_unicast if tag == Tag.GOSSIP_UNICAST else decode_gossip
            if Tag.GOSSIP <= tag <= Tag.GOSSIP_BROADCAST and decode(payload)[0] in CHANNELS:
                self.messages += 1
                if self.rng.random() < self.loss:
                    return
            receive(connection, tag, payload)

        return message

    def listen(self, number, channel):
        listener = Listener()
        listener.channel = self.network.nodes[number].router.open_channel(channel, listener)
        return listener

    def change_all(self):
        for host in self.hosts.values():
            host.change(self.rng)

    def converged(self):
        """Whether each router holds exactly the present states of all that have one."""
        hosts = self.hosts
        addresses = sum(len(host.table.own()) for host in hosts.values())
        return len({(host.bindings.summary(), host.view.summary()) for host in hosts.values()}) == 1 and all(
            len(host.table) == addresses
            and all(host.table.full_state(name) == other.table.own() for name, other in hosts.items())
            and {name: entry.fields for name, entry in host.entries.others.items()}
            == {name: other.entries.own for name, other in hosts.items() if other is not host and other.entries.own}
            for host in hosts.values()
        )


def chain(count):
    return [(number, number + 1) for number in range(1, count)]


def star(count):
    return [(1, number) for number in range(2, count + 1)]


def full(count):
    return [(one, other) for other in range(1, count + 1) for one in range(1, other)]


@pytest.mark.release
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("links", [chain(6), star(6), full(6)], ids=["chain", "star", "full"])
@pytest.mark.parametrize("downgrades", [0.0, 0.4])
@pytest.mark.parametrize("nat", [False, True])
def test_state_converges_after_loss_restarts_and_downgrades(monkeypatch, seed, links, downgrades, nat):
    monkeypatch.setattr(NatTraversal, "crosses_nat", lambda self, name: nat)
    mesh = Mesh(monkeypatch, links, seed=seed)
    for _ in range(4):
        mesh.loss = mesh.rng.choice((0.3, 1.0))
        for _ in range(20):
            number = mesh.rng.randrange(1, 7)
            if mesh.rng.random() < 0.15:
                mesh.start(number, older=number < 5 and mesh.rng.random() < downgrades)
            elif number in mesh.hosts:
                mesh.hosts[number].change(mesh.rng)
            mesh.run(mesh.rng.uniform(0, 5))
        assert mesh.run(120, mesh.network.agree)
        mesh.loss = 0.0
        assert mesh.run(REPAIR_S, mesh.converged)


@pytest.mark.release
@pytest.mark.parametrize("count", [3, 24, 26, 60])
def test_update_that_all_have_missed_is_repaired_at_every_size(monkeypatch, count):
    mesh = Mesh(monkeypatch, [*chain(count), *star(count)[1:]])
    mesh.change_all()
    assert mesh.run(5, mesh.converged)
    mesh.loss = 1.0
    mesh.hosts[count].change(mesh.rng)
    mesh.run(1)
    mesh.loss = 0.0
    assert not mesh.converged()
    assert mesh.run(REPAIR_S + 5, mesh.converged, check=1.0)


def test_repair_passes_a_relay_that_drops_repeated_gossip(monkeypatch):
    """The relay has seen both digests, and the messages that followed them were lost."""
    mesh = Mesh(monkeypatch, chain(3), older={2})
    receiver = mesh.hosts[3]
    with monkeypatch.context() as patch:
        for replica in (receiver.bindings, receiver.view):
            patch.setattr(replica, "_merge_update", lambda sender, update: None)
        mesh.change_all()
        mesh.run(200)
    assert not mesh.converged()
    assert mesh.run(REPAIR_S, mesh.converged)


@pytest.mark.parametrize("older", [(), (3,)])
def test_restarted_router_and_its_peers_converge_within_seconds(monkeypatch, older):
    mesh = Mesh(monkeypatch, chain(5), older)
    mesh.change_all()
    mesh.run(16)
    mesh.start(5)
    mesh.hosts[5].change(mesh.rng)
    assert mesh.run(8, mesh.converged)


def test_state_ends_with_a_partition_and_returns_after_it(monkeypatch):
    mesh = Mesh(monkeypatch, full(4))
    mesh.change_all()
    mesh.run(1)
    mesh.network.partition((1, 2), (3, 4))
    mesh.run(120)
    assert mesh.hosts[1].entries.others.keys() == {2} and not mesh.hosts[1].table.full_state(PeerName(3))
    mesh.change_all()
    mesh.network.partition()
    assert mesh.run(60, mesh.network.agree)
    assert mesh.run(5, mesh.converged)


def test_summary_shows_a_missing_update_but_not_a_change(monkeypatch):
    mesh = Mesh(monkeypatch, chain(2))
    mesh.change_all()
    mesh.run(1)
    origin, copy = mesh.hosts.values()
    before = copy.view.summary()
    for loss in (0.0, 1.0, 0.0):
        assert origin.view.summary() == copy.view.summary() == before
        mesh.loss = loss
        origin.change(mesh.rng)
        mesh.run(0.1)
    assert copy.view.summary()[1] == 1
    assert mesh.run(1, mesh.converged)


def test_idle_mesh_sends_only_digests(monkeypatch):
    mesh = Mesh(monkeypatch, chain(2))
    mesh.change_all()
    mesh.run(20)
    mesh.messages = 0
    mesh.run(300)
    assert mesh.messages == 10 * 2 * 2, "a digest for each heartbeat, router and channel"


def test_repeated_requests_get_one_immediate_and_one_deferred_response(monkeypatch):
    mesh = Mesh(monkeypatch, chain(2), older=(2,))
    listener = mesh.listen(2, bindings_wire.CHANNEL)
    mesh.change_all()
    mesh.run(5)
    answer = mesh.hosts[1].bindings._encode_own_state()
    listener.received.clear()
    for _ in range(500):
        listener.channel.unicast(PeerName(1), b"\1\2")
    mesh.run(0.3)
    assert listener.received.count((1, answer)) == 1
    mesh.run(5)
    assert listener.received.count((1, answer)) == 2


def test_large_response_is_split(monkeypatch):
    mesh = Mesh(monkeypatch, star(6))
    mesh.change_all()
    mesh.run(5)
    monkeypatch.setattr(replication, "_SPLIT_BYTES", 200)
    replica, sent = mesh.hosts[1].bindings, []
    monkeypatch.setattr(replica, "_send_unicast", lambda peer, message: sent.append(message))
    replica.on_unicast(PeerName(2), b"\1\2")
    assert max(map(len, sent)) <= 200
    assert sum(len(bindings_wire.BindingCodec().decode(1, message).updates) for message in sent) == 6


def test_large_responses_are_sent_in_bursts_to_each_peer_in_turn(monkeypatch):
    mesh = Mesh(monkeypatch, star(6))
    mesh.change_all()
    mesh.run(5)
    monkeypatch.setattr(replication, "UPDATES_PER_MESSAGE", 2)
    monkeypatch.setattr(replication, "_BURST_BYTES", 1)
    replica, sent = mesh.hosts[1].bindings, []
    monkeypatch.setattr(replica, "_send_unicast", lambda peer, message: sent.append((peer, message)))
    for peer in (2, 3):
        replica.on_unicast(PeerName(peer), b"\1\2")
    assert len(sent) == 2
    mesh.run(0.5)
    assert [peer for peer, _ in sent] == [2, 3] * 3
    updates = (one for _, message in sent[::2] for one in bindings_wire.BindingCodec().decode(1, message).updates)
    assert sorted(update.version.origin for update in updates) == [1, 2, 3, 4, 5, 6]


def test_digests_through_nat_pause_while_they_agree_and_resume_after_a_lost_update(monkeypatch):
    monkeypatch.setattr(NatTraversal, "crosses_nat", lambda self, name: True)
    mesh = Mesh(monkeypatch, chain(3))
    mesh.change_all()
    mesh.run(120)
    before = mesh.messages
    mesh.run(300)
    assert mesh.messages == before
    mesh.loss = 1.0
    mesh.hosts[1].change(mesh.rng)
    mesh.run(100)
    assert not mesh.converged()
    mesh.loss = 0.0
    mesh.run(REPAIR_S)
    assert mesh.converged()


US, PEERS, UID = 1, (2, 3, 4), 7
CONVERGENCE_S = 1.0


class Site:
    """A replica among three peers. It stands in for the channel and the codec, so messages stay objects."""

    def __init__(self, *, mixed: bool = False) -> None:
        self.clock, self.subscribers, self.sent = Clock(), [], []
        self.incarnations = SimpleNamespace(
            scheduler=self.clock,
            timing=TIMING,
            ourself=US,
            peers=PEERS,
            mixed=mixed,
            convergence_time=CONVERGENCE_S,
            incarnation_of=lambda name: UID,
            subscribe=lambda channel, subscriber: self.subscribers.append(subscriber),
        )
        channel = Mock(incarnations=self.incarnations, unicast=lambda *sent: self.sent.append(sent))
        channel.repair = Mock(replicas={}, is_active=False, accept_response=lambda channel, version: False)
        codec = SimpleNamespace(encode=lambda message: message, decode=lambda sender, message: message)
        self.replica = Replica("test", Mock(return_value=channel), codec, Mock())

    def notify(self, *appeared: int) -> None:
        for subscriber in self.subscribers:
            subscriber.on_peers(appeared, ())

    def take_receivers(self, kind: type, seconds: float = CONVERGENCE_S) -> list[int]:
        """Let time pass, and return the peers that were sent a message of this kind since the last call."""
        self.clock.run(seconds)
        sent, self.sent = self.sent, []
        return sorted(peer for peer, message in sent if isinstance(message, kind))


def test_new_peers_are_sent_our_state_only_once_the_mesh_is_mixed() -> None:
    site = Site()
    site.replica.publish("state")
    site.notify(2, 3)
    assert site.take_receivers(Updates) == []
    site.incarnations.mixed = True
    site.notify()
    assert site.take_receivers(Updates) == [2, 3]


def test_holders_of_missing_versions_are_asked_one_at_a_time() -> None:
    site = Site()
    for peer in PEERS:
        site.replica.on_broadcast(peer, Updates([Update(Version(peer, UID, 2), 1, "change")]))
    assert [site.take_receivers(RepairRequest) for _ in range(4)] == [[2], [3], [4], []]


def test_peers_with_another_digest_are_all_asked_after_one_had_nothing_new() -> None:
    site = Site()
    for peer in PEERS:
        site.replica.on_gossip(VersionDigest(peer, 99))
    assert [site.take_receivers(RepairRequest) for _ in range(3)] == [[4], [2, 3], []]


def test_our_own_outdated_digest_causes_no_request() -> None:
    site = Site()
    digest = site.replica.gossip()
    site.replica.publish("state")
    site.replica.on_gossip(digest)
    assert site.take_receivers(RepairRequest) == []


@pytest.mark.parametrize(("held", "receivers"), [(1, [2]), (2, [])])
def test_request_is_answered_only_with_newer_states(held: int, receivers: list[int]) -> None:
    site = Site()
    for _ in range(2):
        site.replica.publish("state")
    site.replica.on_unicast(2, RepairRequest([Version(US, UID, held)]))
    assert site.take_receivers(Updates) == receivers


def test_subscriber_learns_exactly_which_peers_appeared_and_ended() -> None:
    network, subscriber = Network(), Mock()
    hub, *leaves = (network.add(number, discovery=False) for number in (1, 2, 3))
    hub.connect(leaves)
    assert network.clock.run(30, network.agree)
    hub.router.open_channel("test", Mock(**{"gossip.return_value": None})).incarnations.subscribe("test", subscriber)
    leaves[1].die()
    network.clock.run(5)
    events = [tuple(map(sorted, call.args)) for call in subscriber.on_peers.call_args_list]
    assert events == [([2, 3], []), ([], [3])]
