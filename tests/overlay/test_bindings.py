"""Bindings of IP addresses: their table, their messages, and their gossip among simulated routers."""

import contextlib
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.interfaces import GossipError
from mesh.names import PeerName
from overlay import bindings
from overlay.bindings import Binding, BindingTable
from overlay.bindings_channel import CHANNEL, BindingChannel
from overlay.bindings_wire import WITHDRAWN, Digest, Request, Update, Updates, Version, decode, encode
from tests.mesh.sim import Network
from tests.overlay.fakes import mac

US, TWO, THREE = map(PeerName, (1, 2, 3))
A, B, SIX = bytes((10, 32, 0, 1)), bytes((10, 32, 0, 2)), b"\xfd" + bytes(14) + b"\1"


class Host:
    """A table, and what the kernel would have been told."""

    def __init__(self, name=US, uid_of=None):
        self.uids = {US: 11, TWO: 22, THREE: 33}
        self.answers = {}
        self.table = BindingTable(name, uid_of or self.uids.get, self._changed)

    def _changed(self, address, binding):
        if binding is None:
            del self.answers[address]
        else:
            self.answers[address] = binding

    def hear(self, host, base, number, macs):
        return self.table.merge(Update(Version(host, self.uids[host], number), base, macs))


def test_only_changes_are_told():
    table = Host().table
    assert table.set_own({}) is None and table.digest == 0
    assert table.set_own({A: mac(1), SIX: mac(1)}) == Update(Version(US, 11, 1), 0, {A: mac(1), SIX: mac(1)})
    assert table.set_own({A: mac(1), SIX: mac(1)}) is None
    assert table.set_own({A: mac(1), B: mac(2)}) == Update(Version(US, 11, 2), 1, {SIX: WITHDRAWN, B: mac(2)})


def test_a_late_withdrawal_leaves_the_new_owners_binding():
    host = Host()
    host.hear(TWO, 0, 1, {A: mac(2)})
    host.hear(THREE, 0, 1, {A: mac(3)})
    assert host.answers == {} and host.table.contested() == {A: (TWO, THREE)}
    host.hear(TWO, 1, 2, {A: WITHDRAWN})
    assert host.answers == {A: Binding(mac(3), THREE)}
    host.hear(TWO, 0, 1, {A: mac(2)})
    assert host.answers == {A: Binding(mac(3), THREE)}, "an old message changes nothing"


def test_after_a_missed_change_nothing_of_that_host_is_answered():
    host = Host()
    assert host.hear(TWO, 0, 1, {A: mac(2)})
    assert not host.hear(TWO, 2, 3, {B: mac(2)})
    assert (host.answers, host.table.digest) == ({}, 0)


def test_only_a_hosts_present_run_counts():
    host = Host()
    host.hear(TWO, 0, 7, {A: mac(2), B: mac(2)})
    host.hear(THREE, 0, 1, {SIX: mac(3)})
    host.uids |= {TWO: 23, THREE: 34}
    host.hear(TWO, 0, 1, {B: mac(2)})
    for version in (Version(TWO, 22, 8), Version(PeerName(9), 1, 1), Version(US, 11, 1)):
        host.table.merge(Update(version, 0, {A: mac(9)}))
    assert host.answers.keys() == {B, SIX}
    host.table.expire()
    assert host.answers == {B: Binding(mac(2), TWO)}


def test_limits_leave_room_for_our_own(monkeypatch):
    monkeypatch.setattr(bindings, "MAX_PER_HOST", 3)
    monkeypatch.setattr(bindings, "MAX_IN_ALL", 5)
    host = Host()
    for name in (TWO, THREE):
        host.hear(name, 0, 1, {bytes((10, name, 0, number)): mac(name) for number in range(9)})
    host.table.set_own({bytes((10, 1, 0, number)): mac(1) for number in range(9)})
    assert [binding.host for binding in host.answers.values()] == [TWO] * 3 + [THREE] * 2 + [US] * 3


versions = st.builds(Version, st.integers(0, 2**48 - 1), st.integers(0, 2**64 - 1), st.integers(0, 2**32 - 1))
addresses = st.binary(min_size=4, max_size=4) | st.binary(min_size=16, max_size=16)
updates = st.builds(Update, versions, st.integers(0, 9), st.dictionaries(addresses, st.integers(0, 99).map(mac)))


@given(st.builds(Updates, st.lists(updates)) | st.builds(Request, st.lists(versions)) | st.just(Digest(TWO, 5)))
def test_messages_come_back_from_the_wire(message):
    decoded = decode(encode(message))
    assert (type(decoded), decoded) == (type(message), message)


def test_damaged_messages_cost_at_most_the_connection():
    rng, channel = Random(1), BindingChannel(Host().table, lambda seconds, call: None)
    sound = encode(Updates([Update(Version(TWO, 22, 1), 0, {A: mac(2), SIX: mac(2)})]))
    with pytest.raises(GossipError, match="cut short"):
        channel.on_broadcast(TWO, sound[:-1])
    with pytest.raises(GossipError, match="no address of an interface"):
        channel.on_broadcast(TWO, sound[:-6] + b"\xff" * 6)
    assert channel.on_broadcast(TWO, b"\2later") == b"\2later", "a later format is passed on"
    for _ in range(3000):
        message = bytearray(sound)
        message[rng.randrange(len(message))] = rng.randrange(4)
        with contextlib.suppress(GossipError):
            channel.on_unicast(TWO, bytes(message[: rng.randrange(len(message) + 1)]))


def test_a_host_broadcasts_for_itself_only():
    host = Host()
    message = encode(Updates([Update(Version(TWO, 22, 1), 0, {A: mac(2)})]))
    BindingChannel(host.table, lambda seconds, call: None).on_broadcast(THREE, message)
    assert host.answers == {}


def join(network, number):
    node = network.add(number, discovery=False)
    router = node.router
    host = Host(PeerName(number), lambda name: getattr(router.topology.get(name), "uid", None))
    host.channel = BindingChannel(host.table, network.clock.call_later)
    host.channel.speak(router.open_channel(CHANNEL, host.channel, digest=True))
    return node, host


def test_a_newcomer_at_the_end_of_a_chain_knows_and_is_known_within_seconds():
    network = Network(1)
    nodes, hosts = zip(*(join(network, number) for number in range(1, 6)), strict=True)
    for node, before in zip(nodes[1:4], nodes, strict=False):
        node.connect([before])
    network.clock.run(10)
    assert all(host.channel.gossip() is None for host in hosts), "a mesh without containers says nothing"
    hosts[0].channel.tell({A: mac(1)})
    hosts[4].channel.tell({B: mac(5)})
    network.clock.run(1)
    assert all(host.answers.keys() == {A} for host in hosts[:4])
    nodes[4].connect([nodes[3]])
    network.clock.run(5)
    assert all(host.answers == {A: (mac(1), 1), B: (mac(5), 5)} for host in hosts)


def test_a_digest_goes_to_the_few_neighbours_that_get_the_topologys():
    network, heard = Network(1), []
    nodes, hosts = zip(*(join(network, number) for number in range(1, 52)), strict=True)
    for node, host in zip(nodes[1:], hosts[1:], strict=True):
        node.connect([nodes[0]])
        host.channel.on_gossip = heard.append
    network.clock.run(20)
    hosts[0].channel.tell({A: mac(1)})
    network.clock.run(300)
    assert len(heard) == 10 * 5, "five a round; other gossip goes to eleven"


def test_who_is_asked_by_somebody_who_knows_more_asks_back():
    host, timers = Host(), []
    channel = BindingChannel(host.table, lambda seconds, call: timers.append(call))
    channel.on_unicast(TWO, encode(Request([Version(THREE, 32, 1), Version(US, 11, 1)])))
    assert timers == [], "an earlier run's, and our own"
    channel.on_unicast(TWO, encode(Request([Version(THREE, 33, 1)])))
    assert len(timers) == 1


@pytest.mark.parametrize("seed", range(3))
def test_lost_broadcasts_are_made_up_for_also_across_routers_without_the_channel(seed):
    rng, network = Random(seed), Network(seed)
    nodes, hosts = zip(*(join(network, number) for number in range(1, 7)), strict=True)
    relay = network.add(7, discovery=False)
    for node in nodes:
        node.connect([relay])
    network.clock.run(10)
    for _ in range(100):
        host = rng.choice(hosts)
        macs = {bytes((10, host.table.ourself, 0, rng.randrange(5))): mac(rng.randrange(9)) for _ in range(3)}
        (host.table.set_own if rng.random() < 0.3 else host.channel.tell)(macs)
        network.clock.run(rng.random())
    hosts[0].table.set_own({})
    network.clock.run(95)
    truth = {address: (own, host.table.ourself) for host in hosts for address, own in host.table.own().items()}
    assert truth and all(host.answers == truth for host in hosts)
