"""Changing the password of a running mesh disconnects no peer that gets the new one."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import pytest

from mesh.errors import ProtocolError
from mesh.guards import Guard
from mesh.names import PeerName
from mesh.password_rotation import Change, PasswordRotation, RotationError, decode_change, encode_change
from tests.mesh.sim import Network, Node


@dataclass
class Mesh:
    network: Network
    rotations: dict[int, PasswordRotation] = field(default_factory=dict)
    kept: dict[int, tuple[bytes, ...]] = field(default_factory=dict)
    owners: dict[PeerName, str] = field(default_factory=dict)
    full_disks: set[int] = field(default_factory=set)

    def add(self, number: int, *, foreign: bool = False, password: bytes = b"old") -> Node:
        """`foreign`: one that does not know of rotation, as Weave Net's."""
        node = self.network.add(number, passwords=(password,))
        if not foreign:
            keep = partial(self._keep, number)
            made = PasswordRotation(node.router, keep, self.network.rng.randbytes, lambda: self.owners)
            made.start(node.router.open_channel(made.CHANNEL, made))
            self.rotations[number] = made
        return node

    def _keep(self, number: int, passwords: Sequence[bytes]) -> None:
        if number in self.full_disks:
            raise OSError("no space left on device")
        self.kept[number] = tuple(passwords)

    def passwords(self) -> set[tuple[bytes, ...]]:
        return {self.network.nodes[number].router.passwords for number in self.rotations}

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


def test_three_changes_in_a_row_among_twenty_end_no_connection() -> None:
    made = mesh(20)
    ended = made.ended()
    for number, password in enumerate((b"first", b"second", b"third"), 1):
        author = made.rotations[number]
        assert len(author.rotate(password)) == 19
        made.network.clock.run(1)
        author.ask()
        made.network.clock.run(1)
        assert author.answered()
        assert author.lacking() == []
        author.finish()
        made.network.clock.run(1)
        assert made.passwords() == {(password,)}
        assert set(made.kept.values()) == {(password,)}
    made.network.clock.run(120)
    assert made.ended() == ended
    assert made.network.agree()


def test_a_weave_net_peer_stays_until_it_has_the_new_one() -> None:
    made = mesh(3, foreign=1)
    author = made.rotations[1]
    author.rotate(b"new")
    made.network.clock.run(1)
    author.ask()
    made.network.clock.run(1)
    assert author.lacking() == [PeerName(4)]
    with pytest.raises(RotationError, match="1 peers lack the new password"):
        author.finish()
    # It is restarted, first with the old password, then with the new one.
    for password in (b"old", b"new"):
        made.network.nodes[4].die()
        again = made.add(4, foreign=True, password=password)
        again.connect([made.network.nodes[1]])
        assert made.network.clock.run(60, made.network.agree)
    assert author.lacking() == []
    author.finish()
    made.network.clock.run(30)
    assert made.network.agree()


def test_who_has_only_the_old_one_is_cut_off_everywhere_in_the_end() -> None:
    made = mesh(4, foreign=1)
    author = made.rotations[2]
    author.rotate(b"new")
    made.network.clock.run(1)
    late = made.add(6)
    late.connect([made.network.nodes[1]])
    assert made.network.clock.run(60, made.network.agree)
    assert late.router.passwords == (b"old",), "nobody is given the new one for having the old one"
    author.ask()
    made.network.clock.run(1)
    ended = {name: node.router.termination_count for name, node in made.network.nodes.items()}
    assert author.finish(force=True) == [PeerName(5), PeerName(6)]
    made.network.clock.run(30)
    for number in range(1, 5):
        router = made.network.nodes[number].router
        assert set(router.connections) == {PeerName(n) for n in range(1, 5) if n != number}
        assert router.termination_count > ended[number]


def test_finish_refuses_and_names_an_owner_that_is_away() -> None:
    made = mesh(3)
    made.owners = {PeerName(number): f"host{number}" for number in (1, 2, 3)}
    author = made.rotations[1]
    made.network.nodes[3].die()
    assert made.network.clock.run(120, lambda: not made.network.nodes[1].router.topology.knows(PeerName(3)))
    author.rotate(b"new")
    author.ask()
    made.network.clock.run(1)
    with pytest.raises(RotationError, match=r"locked out: 00:00:00:00:00:03\(host3\); "):
        author.finish()
    made.network.clock.run(1)
    assert made.kept[1] == made.kept[2] == (b"new", b"old")
    author.finish(force=True)
    made.network.clock.run(1)
    assert made.kept[1] == made.kept[2] == (b"new",)


def test_peer_that_cannot_store_the_finish_is_reported_until_it_has() -> None:
    made = mesh(3)
    author = made.rotations[1]
    author.rotate(b"new")
    author.ask()
    made.network.clock.run(1)
    assert author.unfinished() == []
    for full_disks in ({3}, set()):
        made.full_disks = full_disks
        author.finish()
        author.ask()
        made.network.clock.run(1)
        assert author.unfinished() == sorted(full_disks)
    assert made.passwords() == {(b"new",)}


def test_two_changes_at_once_leave_both_valid() -> None:
    made = mesh(5)
    made.rotations[1].rotate(b"one")
    made.rotations[2].rotate(b"two")
    made.network.clock.run(1)
    assert {frozenset(passwords) for passwords in made.passwords()} == {frozenset({b"one", b"two", b"old"})}
    author = made.rotations[3]
    author.ask()
    made.network.clock.run(1)
    author.finish()
    made.network.clock.run(1)
    assert len(made.passwords()) == 1


def test_what_cannot_be_kept_is_not_taken() -> None:
    made = mesh(2)

    def full(passwords: object) -> None:
        raise OSError(28, "No space left on device")

    made.rotations[2]._keep = full
    made.rotations[1].rotate(b"new")
    made.network.clock.run(1)
    made.rotations[1].ask()
    made.network.clock.run(1)
    assert made.rotations[1].lacking() == [PeerName(2)]
    made.rotations[2].on_unicast(PeerName(1), b"\2\0")
    assert made.network.nodes[2].router.guards[Guard.CHANGES_REFUSED] == 2


def test_what_cannot_be_done_is_said() -> None:
    made = mesh(2)
    author = made.rotations[1]
    with pytest.raises(RotationError, match="is in use"):
        author.rotate(b"old")
    for number in range(7):
        author.rotate(b"%d" % number)
    with pytest.raises(RotationError, match="weave password finish"):
        author.rotate(b"one more")
    plain = Network(1).add(1)
    with pytest.raises(RotationError, match="has no password"):
        PasswordRotation(plain.router, lambda passwords: None, bytes).rotate(b"new")


def test_a_change_on_the_wire() -> None:
    change = Change((b"new", b"old"), frozenset({PeerName(1), PeerName(0xFFFFFFFFFFFF)}))
    encoded = encode_change(change)
    assert decode_change(encoded[1:]) == change
    for size in range(1, len(encoded)):
        try:
            decode_change(encoded[1:size])
        except ProtocolError:
            continue
    with pytest.raises(ProtocolError):
        decode_change(b"\0")
