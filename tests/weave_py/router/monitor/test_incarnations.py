"""The mesh monitor keeps the newest state of each node's current incarnation, whatever arrives late."""

from types import SimpleNamespace

import pytest

from mesh.gossip.replication import RepairRequest, Replica, Version
from tests.mesh.sim import Network
from weave_py.router.monitor import wire
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.router.monitor.store import StateStore


class MonitoredRouter:
    """A simulated router with the mesh monitor's replica."""

    def __init__(self, network, number):
        self.node = network.add(number, discovery=False)
        self.name, self.incarnation = self.node.router.ourself, self.node.router.topology.ourself.uid
        self.states, self.codec = StateStore(self.name, self.incarnation, network.clock.now), MonitorCodec(self.name)
        self.replica = Replica(wire.CHANNEL, self.node.router.open_channel, self.codec, self.states)
        self._time = 0

    def publish(self, *values):
        for value in values:
            self._time += 1000
            self.states.set_own_fields({"a": (value,)})
            self.replica.publish(self.states.take_due_update(self._time, 0))

    def receive_full_state(self, origin, incarnation, version, value):
        self.replica.on_unicast(origin, wire.encode(wire.StateUpdate(incarnation, 0, version, 1.0, {"a": (value,)})))

    def read_value(self, origin):
        state = self.states.others.get(origin)
        return state and state.fields["a"][0]


@pytest.fixture
def mesh():
    """Two connected routers. The first holds the third version of the second's state."""
    network = Network(1)
    reader, writer = MonitoredRouter(network, 1), MonitoredRouter(network, 2)
    writer.node.connect([reader.node])
    network.clock.run(15)
    writer.publish("first", "second", "third")
    network.clock.run(5)
    assert reader.read_value(writer.name) == "third"
    return network, reader, writer


def restart(network, router, neighbour):
    router.node.die()
    restarted = MonitoredRouter(network, router.node.number)
    restarted.node.connect([neighbour.node])
    return restarted


@pytest.mark.parametrize(("version", "expected"), [(2, "third"), (3, "third"), (4, "late")])
def test_full_state_replaces_only_an_older_version(mesh, version, expected):
    _, reader, writer = mesh
    reader.receive_full_state(writer.name, writer.incarnation, version, "late")
    assert reader.read_value(writer.name) == expected


def test_state_of_a_previous_incarnation_is_ignored_despite_a_higher_version(mesh):
    network, reader, writer = mesh
    restarted = restart(network, writer, reader)
    network.clock.run(15)
    restarted.publish("restarted")
    network.clock.run(5)
    reader.receive_full_state(writer.name, writer.incarnation, 9, "late")
    assert reader.read_value(writer.name) == "restarted"


def test_first_update_after_a_restart_is_applied_before_the_old_state_is_dropped(mesh):
    network, reader, writer = mesh
    # The topology shows a new incarnation a moment before the subscribers learn of it.
    reader.replica.on_peers = reader.replica.on_heartbeat = lambda *arguments: None
    restarted = restart(network, writer, reader)
    network.clock.run(15)
    assert reader.read_value(writer.name) == "third"
    reader.receive_full_state(writer.name, restarted.incarnation, 1, "restarted")
    assert reader.read_value(writer.name) == "restarted"


def test_peer_that_holds_a_previous_incarnation_is_sent_the_state(mesh):
    network, reader, writer = mesh
    network.clock.run(60)
    sent = []
    writer.replica.channel = SimpleNamespace(unicast=lambda peer, message: sent.append(wire.decode(message)))
    request = RepairRequest([Version(writer.name, writer.incarnation ^ 1, 9)])
    writer.replica.on_unicast(reader.name, reader.codec.encode(request))
    assert [update.changed for update in sent] == [{"a": ("third",)}]


def test_restarted_node_receives_the_states_that_it_held_before(mesh):
    network, reader, writer = mesh
    restarted = restart(network, reader, writer)
    network.clock.run(20)
    assert restarted.read_value(writer.name) == "third"


def test_restarted_node_counts_as_new_even_if_its_absence_went_unnoticed(mesh, monkeypatch):
    """A restarted node has forgotten all states. In a mixed mesh, only peers that appear are sent ours at once."""
    network, reader, writer = mesh
    incarnations, appearances = writer.replica.channel.incarnations, []
    writer.replica.on_peers = lambda appeared, ended: appearances.extend(appeared)
    with monkeypatch.context() as patch:
        patch.setattr(type(incarnations), "refresh", lambda self: None)
        restart(network, reader, writer)
        network.clock.run(15)
    incarnations.refresh()
    assert appearances == [reader.name]
