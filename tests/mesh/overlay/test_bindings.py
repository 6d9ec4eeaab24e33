"""Bindings of IP addresses: their table and their messages. Their repair: tests/mesh/test_replication.py."""

import contextlib
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from mesh.gossip.replication import RepairRequest, Replica, Update, Updates, Version, VersionDigest
from mesh.overlay import bindings
from mesh.overlay.bindings import Binding, BindingTable
from mesh.overlay.bindings_wire import CHANNEL, WITHDRAWN, BindingCodec
from tests.mesh.overlay.fakes import mac
from tests.mesh.sim import Network

US, TWO, THREE = map(PeerName, (1, 2, 3))
A, B, SIX = bytes((10, 32, 0, 1)), bytes((10, 32, 0, 2)), b"\xfd" + bytes(14) + b"\1"
CODEC = BindingCodec()


def update(host, base, macs, run=None):
    """The simulator gives the routers the UIDs 1, 2 and 3."""
    return Update(Version(host, run or host, base + 1), base, macs)


@pytest.fixture
def replicated():
    """A table and its replica, in a mesh with two other routers."""
    network = Network(1)
    nodes = [network.add(name) for name in (US, TWO, THREE)]
    nodes[0].connect(nodes[1:])
    assert network.clock.run(30, network.agree)
    table = BindingTable(US)
    return table, Replica(CHANNEL, nodes[0].router.open_channel, CODEC, table)


def test_only_changes_are_published():
    table = BindingTable(US)
    assert table.set_own({}) == {}
    assert table.set_own({A: mac(1), SIX: mac(1)}) == {A: mac(1), SIX: mac(1)}
    assert table.set_own({A: mac(1), SIX: mac(1)}) == {}
    assert table.set_own({A: mac(1), B: mac(2)}) == {SIX: WITHDRAWN, B: mac(2)}


def test_a_late_withdrawal_leaves_the_new_owners_binding():
    changed = []
    table = BindingTable(US, changed.append)
    table.apply(update(TWO, 0, {A: mac(2)}))
    table.apply(update(THREE, 0, {A: mac(3)}))
    assert (table.get(A), table.claims(A)) == (None, (TWO, THREE))
    table.apply(update(TWO, 1, {A: WITHDRAWN, B: WITHDRAWN}))
    assert table.get(A) == Binding(mac(3), THREE)
    table.drop(THREE)
    assert (len(table), changed) == (0, [A] * 4)


def test_limits_leave_room_for_our_own_and_name_the_hosts_that_exceed_them(monkeypatch):
    monkeypatch.setattr(bindings, "MAX_PER_HOST", 3)
    monkeypatch.setattr(bindings, "MAX_REMOTE_BINDINGS", 5)
    table = BindingTable(US)
    for name in (TWO, THREE):
        table.apply(update(name, 0, {bytes((10, name, 0, number)): mac(name) for number in range(9)}))
    table.set_own({bytes((10, 1, 0, number)): mac(1) for number in range(9)})
    assert [len(table.full_state(name)) for name in (TWO, THREE, US)] == [3, 2, 3]
    table.apply(update(TWO, 1, {}))
    assert table.truncated == {TWO, THREE, US}
    table.drop(THREE)
    table.set_own({A: mac(1)})
    table.apply(update(TWO, 0, {B: mac(2)}))
    assert not table.truncated


def test_table_has_room_for_two_thousand_nodes_with_dual_stack():
    assert bindings.MAX_REMOTE_BINDINGS >= 2000 * 2 * 60


def test_only_the_next_update_of_a_peers_current_incarnation_is_applied(replicated):
    table, replica = replicated
    replica.on_broadcast(TWO, CODEC.encode(Updates([update(TWO, 0, {B: mac(2)})])))
    wrong = {A: mac(9)}
    ignored = update(TWO, 0, wrong), update(TWO, 5, wrong), update(THREE, 0, wrong, run=99), update(US, 0, wrong)
    replica.on_unicast(TWO, CODEC.encode(Updates([*ignored, update(PeerName(9), 0, wrong)])))
    replica.on_broadcast(TWO, CODEC.encode(Updates([update(THREE, 0, wrong)])))
    assert (len(table), table.get(B)) == (1, (mac(2), TWO))


versions = st.builds(Version, st.integers(0, 2**48 - 1), st.integers(0, 2**64 - 1), st.integers(0, 2**32 - 1))
addresses = st.binary(min_size=4, max_size=4) | st.binary(min_size=16, max_size=16)
updates = st.builds(Update, versions, st.integers(0, 9), st.dictionaries(addresses, st.integers(0, 99).map(mac)))


@given(
    st.builds(Updates, st.lists(updates))
    | st.builds(RepairRequest, st.lists(versions))
    | st.just(VersionDigest(TWO, 5))
)
def test_messages_survive_encoding(message):
    decoded = CODEC.decode(TWO, CODEC.encode(message))
    assert (type(decoded), decoded) == (type(message), message)


def test_damaged_messages_cost_at_most_the_connection(replicated):
    rng, (_, replica) = Random(1), replicated
    sound = CODEC.encode(Updates([update(TWO, 0, {A: mac(2), SIX: mac(2)})]))
    with pytest.raises(GossipError, match="truncated"):
        replica.on_broadcast(TWO, sound[:-1])
    with pytest.raises(GossipError, match="not a valid binding"):
        replica.on_broadcast(TWO, sound[:-6] + b"\xff" * 6)
    assert replica.on_broadcast(TWO, b"\2later") == b"\2later", "a later format is passed on"
    for _ in range(3000):
        message = bytearray(sound)
        message[rng.randrange(len(message))] = rng.randrange(4)
        with contextlib.suppress(GossipError):
            replica.on_unicast(TWO, bytes(message[: rng.randrange(len(message) + 1)]))


@pytest.mark.parametrize(("hosts", "each"), [(1, 8193), (65, 4096), (8193, 0), (200, 4096)])
def test_updates_beyond_the_limits_are_refused(hosts, each):
    macs = {number.to_bytes(4, "big"): mac(1) for number in range(each)}
    one = CODEC.encode(Updates([update(TWO, 0, macs)]))
    with pytest.raises(ProtocolError, match=r"exceed the limits|larger than all bindings"):
        CODEC.decode(TWO, one[:2] + one[2:] * hosts)


def test_whole_table_in_one_message_is_accepted():
    """Routers of a41a6b5 answer so."""
    macs = {number.to_bytes(16, "big"): mac(1) for number in range(4096)}
    message = Updates([update(TWO, 0, macs)] * 16)
    assert CODEC.decode(TWO, CODEC.encode(message)) == message
