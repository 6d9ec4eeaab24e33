"""Changing the password of a running mesh disconnects no peer that gets the new one."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

import pytest

from linux.background import StepQueue
from mesh.base.config import MAX_PASSWORDS
from mesh.base.counters import RefusalReason
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip import channels as gossip
from mesh.password_rotation import (
    MAX_PASSWORD_BYTES,
    PasswordChange,
    PasswordRotation,
    RotationError,
    decode_change,
    encode_change,
)
from mesh.session.connection import Connection
from mesh.session.messages import Tag, encode_gossip_unicast
from tests.mesh.rotations import complete, create_rotation, handle_at_once
from tests.mesh.sim import Network, Node


@dataclass
class Mesh:
    network: Network
    rotations: dict[int, PasswordRotation] = field(default_factory=dict)
    kept: dict[int, tuple[bytes, ...]] = field(default_factory=dict)
    owners: dict[PeerName, str] = field(default_factory=dict)
    full_disks: set[int] = field(default_factory=set)

    def add(self, number: int, *, foreign: bool = False, password: bytes = b"old", chained: bool = False) -> Node:
        """`foreign`: one that does not know of rotation, as Weave Net's. `chained`: see `chain`."""
        passwords = (password,) if password else ()
        node = self.network.add(number, passwords=passwords, password_optional=chained, discovery=not chained)
        if not foreign:
            keep = partial(self._keep, number)
            made = PasswordRotation(node.router, keep, handle_at_once, self.network.rng.randbytes, lambda: self.owners)
            made.start(node.router.open_channel(made.CHANNEL, made))
            self.rotations[number] = made
        return node

    async def _keep(self, number: int, passwords: Sequence[bytes]) -> None:
        if number in self.full_disks:
            raise OSError("no space left on device")
        self.kept[number] = tuple(passwords)

    def passwords(self) -> set[tuple[bytes, ...]]:
        return {self.network.nodes[number].router.passwords for number in self.rotations}

    def query(self, number: int) -> PasswordRotation:
        """Let a router query its peers, as the HTTP API does before each change."""
        self.rotations[number].query_peers()
        self.network.clock.run(1)
        return self.rotations[number]

    def ended(self) -> int:
        return sum(node.router.termination_count for node in self.network.nodes.values())


def mesh(count: int, foreign: int = 0) -> Mesh:
    made = Mesh(Network(7))
    nodes = [made.add(number, foreign=number > count) for number in range(1, count + foreign + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    assert made.network.clock.run(60, made.network.agree)
    made.network.clock.run(5)
    return made


def test_repeated_rotation_closes_no_connection() -> None:
    made = mesh(20)
    ended = made.ended()
    for number, password in enumerate((b"first", b"second", b"third"), 1):
        author = made.rotations[number]
        assert len(complete(author.rotate(password))) == 19
        made.network.clock.run(1)
        author.query_peers()
        made.network.clock.run(1)
        assert author.all_responded()
        assert author.peers_without_newest() == []
        complete(author.finish())
        made.network.clock.run(1)
        assert made.passwords() == {(password,)}
        assert set(made.kept.values()) == {(password,)}
    made.network.clock.run(120)
    assert made.ended() == ended
    assert made.network.agree()


def test_weave_net_peer_stays_connected_until_restarted_with_new_password() -> None:
    made = mesh(3, foreign=1)
    author = made.rotations[1]
    complete(author.rotate(b"new"))
    made.network.clock.run(1)
    author.query_peers()
    made.network.clock.run(1)
    assert author.peers_without_newest() == [PeerName(4)]
    with pytest.raises(RotationError, match="1 peers lack the new password"):
        complete(author.finish())
    # It is restarted, first with the old password, then with the new one.
    for password in (b"old", b"new"):
        made.network.nodes[4].die()
        again = made.add(4, foreign=True, password=password)
        again.connect([made.network.nodes[1]])
        assert made.network.clock.run(60, made.network.agree)
    assert author.peers_without_newest() == []
    complete(author.finish())
    made.network.clock.run(30)
    assert made.network.agree()


def test_finish_locks_out_peer_with_only_old_password() -> None:
    made = mesh(4, foreign=1)
    author = made.rotations[2]
    complete(author.rotate(b"new"))
    made.network.clock.run(1)
    late = made.add(6)
    late.connect([made.network.nodes[1]])
    assert made.network.clock.run(60, made.network.agree)
    assert late.router.passwords == (b"old",), "nobody is given the new one for having the old one"
    author.query_peers()
    made.network.clock.run(1)
    ended = {name: node.router.termination_count for name, node in made.network.nodes.items()}
    assert complete(author.finish(force=True)) == [PeerName(5), PeerName(6)]
    made.network.clock.run(30)
    for number in range(1, 5):
        router = made.network.nodes[number].router
        assert set(router.connections) == {PeerName(n) for n in range(1, 5) if n != number}
        assert router.termination_count > ended[number]


def test_finish_is_refused_while_a_member_is_unreachable() -> None:
    made = mesh(3)
    made.owners = {PeerName(number): f"host{number}" for number in (1, 2, 3)}
    author = made.rotations[1]
    made.network.nodes[3].die()
    assert made.network.clock.run(120, lambda: not made.network.nodes[1].router.topology.knows(PeerName(3)))
    complete(author.rotate(b"new"))
    author.query_peers()
    made.network.clock.run(1)
    with pytest.raises(RotationError, match=r"locked out: 00:00:00:00:00:03\(host3\); "):
        complete(author.finish())
    made.network.clock.run(1)
    assert made.kept[1] == made.kept[2] == (b"new", b"old")
    complete(author.finish(force=True))
    made.network.clock.run(1)
    assert made.kept[1] == made.kept[2] == (b"new",)


def test_peer_that_cannot_store_the_finish_is_reported_until_it_has() -> None:
    made = mesh(3)
    author = made.rotations[1]
    complete(author.rotate(b"new"))
    author.query_peers()
    made.network.clock.run(1)
    assert author.peers_with_retired_password() == []
    for full_disks in ({3}, set()):
        made.full_disks = full_disks
        complete(author.finish())
        author.query_peers()
        made.network.clock.run(1)
        assert author.peers_with_retired_password() == sorted(full_disks)
    assert made.passwords() == {(b"new",)}


def test_concurrent_rotations_leave_both_passwords_valid() -> None:
    made = mesh(5)
    complete(made.rotations[1].rotate(b"one"))
    complete(made.rotations[2].rotate(b"two"))
    made.network.clock.run(1)
    assert {frozenset(passwords) for passwords in made.passwords()} == {frozenset({b"one", b"two", b"old"})}
    author = made.rotations[3]
    author.query_peers()
    made.network.clock.run(1)
    complete(author.finish())
    made.network.clock.run(1)
    assert len(made.passwords()) == 1


async def test_password_is_neither_used_nor_acknowledged_until_it_is_stored() -> None:
    made, changes, is_stored = mesh(2), StepQueue(), asyncio.Event()
    made.rotations[2]._store = lambda passwords: is_stored.wait()
    made.rotations[2]._enqueue = lambda handle: bool(changes.submit(handle))
    await made.rotations[1].rotate(b"new")
    author = made.query(1)
    await asyncio.sleep(0)
    made.network.clock.run(1)
    assert not author.all_responded() and made.network.nodes[2].router.passwords == (b"old",)
    is_stored.set()
    await changes.run(is_stored.wait)
    made.network.clock.run(1)
    assert author.all_responded() and not author.peers_without_newest()


def test_password_that_cannot_be_stored_is_not_adopted() -> None:
    made = mesh(2)

    async def full(passwords: object) -> None:
        raise OSError(28, "No space left on device")

    made.rotations[2]._store = full
    complete(made.rotations[1].rotate(b"new"))
    made.network.clock.run(1)
    made.rotations[1].query_peers()
    made.network.clock.run(1)
    assert made.rotations[1].peers_without_newest() == [PeerName(2)]
    made.rotations[2].on_unicast(PeerName(1), b"\2\0")
    assert made.network.nodes[2].router.refusals[RefusalReason.CHANGES_REFUSED] == 2


def test_invalid_rotation_raises_error_with_reason() -> None:
    made = mesh(2)
    author = made.rotations[1]
    with pytest.raises(RotationError, match="is in use"):
        complete(author.rotate(b"old"))
    for number in range(7):
        complete(author.rotate(b"%d" % number))
    with pytest.raises(RotationError, match="weave password finish"):
        complete(author.rotate(b"one more"))
    plain = Network(1).add(1)
    with pytest.raises(RotationError, match="has no password"):
        complete(create_rotation(plain.router, bytes).rotate(b"new"))


OLD, NEW = b"the old password", b"the new password"


def chain(*passwords: bytes) -> Mesh:
    """Routers with `--password-optional`, each connected only to the one before it."""
    made = Mesh(Network(7))
    nodes = [made.add(number, password=password, chained=True) for number, password in enumerate(passwords, 1)]
    for before, node in pairwise(nodes):
        node.connect([before])
    assert made.network.clock.run(60, made.network.agree)
    made.network.clock.run(5)
    assert [len(node.router.connections) for node in nodes] == [1, *[2] * (len(nodes) - 2), 1]
    return made


@dataclass
class Sent:
    """The gossip unicasts of all routers, by the kind of connection."""

    encrypted: bytes = b""
    unencrypted: bytes = b""


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    recorded, send = Sent(), Connection.send

    def record(connection: Connection, tag: int, payload: bytes = b"") -> None:
        if tag == Tag.GOSSIP_UNICAST and connection.session_key is None:
            recorded.unencrypted += payload
        elif tag == Tag.GOSSIP_UNICAST:
            recorded.encrypted += payload
        send(connection, tag, payload)

    monkeypatch.setattr(Connection, "send", record)
    return recorded


def inject(made: Mesh, sender: int, hop: int, origin: int, destination: int, message: bytes) -> None:
    """Send a message of the channel as a router without the check would."""
    payload = encode_gossip_unicast("passwords", PeerName(origin), PeerName(destination), message)
    made.network.nodes[sender].router.connections[PeerName(hop)].send(Tag.GOSSIP_UNICAST, payload)
    made.network.clock.run(1)


@pytest.mark.parametrize("passwords", [(OLD, b""), (OLD, OLD, b""), (OLD, OLD, OLD, b""), (OLD, OLD, b"", OLD)])
def test_rotation_sends_nothing_on_unencrypted_connections(passwords: tuple[bytes, ...], sent: Sent) -> None:
    made = chain(*passwords)
    complete(made.query(1).rotate(NEW))
    made.query(1).send_newest_password(map(PeerName, made.rotations))
    complete(made.query(1).finish(force=True))
    made.network.clock.run(1)
    assert sent.unencrypted == b""
    assert made.kept == dict.fromkeys(range(1, passwords.index(b"") + 1), (NEW,))


def test_relay_does_not_pass_passwords_to_an_unencrypted_connection(sent: Sent) -> None:
    made = chain(OLD, OLD, b"")
    inject(made, 1, 2, 1, 3, encode_change(PasswordChange((NEW, OLD), frozenset())))
    assert NEW in sent.encrypted
    assert sent.unencrypted == b""


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize(("origin", "destination"), [(3, 2), (3, 1), (1, 2), (2, 1)])
def test_change_from_an_unencrypted_connection_is_refused(origin: int, destination: int, alone: bool) -> None:
    made = chain(OLD, OLD, b"")
    inject(made, 3, 2, origin, destination, encode_change(PasswordChange((NEW,), frozenset(), alone)))
    assert made.kept == {}
    assert made.network.nodes[2].router.refusals[RefusalReason.CHANGES_REFUSED] == 1


def test_old_passwords_are_sent_to_nobody(sent: Sent) -> None:
    made = chain(OLD, OLD, OLD)
    assert complete(made.query(1).rotate(NEW)) == [2, 3]
    assert made.query(1).send_newest_password([PeerName(3)]) == [3]
    assert made.passwords() == {(NEW, OLD)}
    complete(made.query(1).finish())
    assert NEW in sent.encrypted
    assert OLD not in sent.encrypted


@pytest.mark.parametrize("answers", [False, True])
def test_passwords_are_not_sent_through_an_older_relay_to_a_peer_without_one(
    monkeypatch: pytest.MonkeyPatch, sent: Sent, answers: bool
) -> None:
    """Earlier releases relay on any connection. A peer without a password answers the query, unless it is Weave Net."""
    monkeypatch.setattr(gossip, "_may_carry", lambda connection, channel: True)
    made = chain(OLD, OLD, b"")
    if answers:
        with pytest.raises(RotationError, match=r"00:00:00:00:00:03\S* has no password"):
            complete(made.query(1).rotate(NEW))
        assert made.kept == {}
    else:
        monkeypatch.setattr(made.rotations[3], "on_unicast", lambda sender, message: None)
        assert complete(made.query(1).rotate(NEW)) == [2]
        assert made.query(1).send_newest_password([PeerName(3)]) == []
    assert sent.unencrypted
    assert NEW not in sent.unencrypted


def test_change_of_an_earlier_release_with_all_its_passwords_is_accepted() -> None:
    made = chain(OLD, OLD, OLD)
    inject(made, 1, 2, 1, 3, encode_change(PasswordChange((NEW, OLD), frozenset())))
    assert made.kept == {3: (NEW, OLD)}


def test_password_change_survives_encoding() -> None:
    change = PasswordChange((b"new", b"old"), frozenset({PeerName(1), PeerName(0xFFFFFFFFFFFF)}))
    encoded = encode_change(change)
    assert decode_change(encoded[1:]) == change
    for size in range(1, len(encoded)):
        try:
            decode_change(encoded[1:size])
        except ProtocolError:
            continue
    with pytest.raises(ProtocolError):
        decode_change(b"\0")


def test_handshake_that_began_before_finish_cannot_complete_with_the_old_password() -> None:
    made = mesh(2)
    author, router = made.rotations[1], made.network.nodes[1].router
    complete(author.rotate(b"new"))
    made.network.clock.run(1)
    made.query(1)
    made.add(3, foreign=True).connect([made.network.nodes[1]])
    while all(connection.active for connection in router.all_connections()):
        made.network.clock.run(made.network.base_latency / 4)
    complete(author.finish())
    made.network.clock.run(30)
    assert set(router.connections) == {PeerName(2)}


PASSWORDS = tuple(b"password %d" % number for number in range(MAX_PASSWORDS + 1))


def encode_body(passwords: tuple[bytes, ...]) -> bytes:
    return encode_change(PasswordChange(passwords, frozenset({PeerName(2)})))[1:]


def test_change_with_the_most_passwords_is_decoded() -> None:
    assert decode_change(encode_body(PASSWORDS[:-1])).passwords == PASSWORDS[:-1]


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(encode_body(PASSWORDS), id="too many passwords"),
        pytest.param(encode_body((b"twice", b"twice")), id="repeated password"),
        pytest.param(encode_body((b"new",))[:-1], id="truncated holder"),
    ],
)
def test_malformed_change_is_refused(body: bytes) -> None:
    with pytest.raises(ProtocolError, match="malformed password change"):
        decode_change(body)


def test_change_carries_only_passwords_of_one_byte_up_to_the_limit() -> None:
    valid = (b"x", bytes(MAX_PASSWORD_BYTES))
    assert decode_change(encode_body(valid)).passwords == valid
    for invalid in (b"", bytes(MAX_PASSWORD_BYTES + 1)):
        with pytest.raises(ProtocolError, match="password change"):
            decode_change(encode_body((invalid,)))


@pytest.mark.parametrize(("before", "after"), [((), ()), ((b"old",), (b"new", b"old"))])
def test_router_adopts_a_password_only_if_it_has_one(before: tuple[bytes, ...], after: tuple[bytes, ...]) -> None:
    network = Network()
    router = network.add(1, passwords=before).router
    rotation = create_rotation(router, network.rng.randbytes)
    rotation.on_unicast(PeerName(2), encode_change(PasswordChange((b"new",), frozenset())))
    assert router.passwords == after


def test_response_with_another_nonce_is_ignored() -> None:
    network = Network()
    nodes = [network.add(number, passwords=(b"old",)) for number in (1, 2)]
    rotations = [create_rotation(node.router, network.rng.randbytes) for node in nodes]
    for node, rotation in zip(nodes, rotations, strict=True):
        rotation.start(node.router.open_channel(rotation.CHANNEL, rotation))
    nodes[1].connect(nodes[:1])
    assert network.clock.run(60, network.agree)
    rotations[0].query_peers()
    # A response is the byte 1, the query's nonce and the proofs.
    rotations[0].on_unicast(PeerName(2), b"\1" + bytes(16) + bytes(4))
    assert not rotations[0].all_responded()
    assert network.clock.run(1, rotations[0].all_responded)


@pytest.mark.parametrize(("optional", "connected"), [(False, set()), (True, {2, 3})])
def test_router_with_a_password_dials_peers_without_one_only_if_it_is_optional(optional: bool, connected: set) -> None:
    network = Network()
    dialler = network.add(1, passwords=(b"secret",), password_optional=optional)
    for number in (2, 3):
        dialler.connect([network.add(number, discovery=False)])
        network.clock.run(5)
    assert set(dialler.router.connections) == connected


@pytest.mark.parametrize(("valid", "invalid"), [(1, 0), (MAX_PASSWORD_BYTES, MAX_PASSWORD_BYTES + 1)])
def test_rotation_takes_a_password_of_one_byte_up_to_the_limit(valid: int, invalid: int) -> None:
    network = Network()
    router = network.add(1, passwords=(b"old",)).router
    rotation = create_rotation(router, network.rng.randbytes)
    rotation.start(router.open_channel(rotation.CHANNEL, rotation))
    with pytest.raises(RotationError, match="a password has 1 to"):
        complete(rotation.rotate(b"x" * invalid))
    complete(rotation.rotate(b"x" * valid))
    assert router.passwords == (b"x" * valid, b"old")
