"""Routers that each get a new password from elsewhere, at different times, stay connected and retire the old one."""

from random import Random

import pytest

from mesh.base.config import MAX_PASSWORDS, NO_PASSWORD, prefer_password
from mesh.password_changes import encrypt_connections
from mesh.report import read_overview
from tests.mesh.rotations import complete
from tests.mesh.sim import Network
from tests.mesh.test_password_rotation import Mesh, mesh


def adopt(made: Mesh, number: int, password: bytes) -> None:
    before = made.network.nodes[number].router.passwords
    complete(made.rotations[number].set_passwords(prefer_password(password, before or (NO_PASSWORD,))))


def run_round(made: Mesh, number: int) -> None:
    router = made.network.nodes[number].router
    if len(router.passwords) > 1:
        if made.query(number).find_lagging_members():
            encrypt_connections(router)
            made.network.clock.run(1)
        else:
            complete(made.rotations[number].retire_old_passwords())


def settle(made: Mesh) -> None:
    for number in [*made.rotations] * 4:
        run_round(made, number)


def unencrypted_mesh(count: int) -> Mesh:
    made = Mesh(Network(7))
    nodes = [made.add(number, password=b"") for number in range(1, count + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    assert made.network.clock.run(60, made.network.agree)
    made.network.clock.run(10)
    return made


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("encrypted", [True, False])
def test_all_routers_stay_connected_in_any_order_of_changes(seed: int, encrypted: bool) -> None:
    made, rng = mesh(3) if encrypted else unencrypted_mesh(3), Random(seed)
    history = [b"b", b"old", b"c", b"b"]
    seen = dict.fromkeys(made.rotations, 0)
    while min(seen.values()) < len(history):
        number = rng.choice(list(seen))
        if rng.random() < 0.4 and seen[number] < len(history):
            # A watch may miss a version.
            seen[number] = min(seen[number] + rng.choice((1, 1, 2)), len(history))
            adopt(made, number, history[seen[number] - 1])
        else:
            run_round(made, number)
        assert set.intersection(*(set(passwords or (NO_PASSWORD,)) for passwords in made.passwords()))
        assert all(len(node.router.connections) == 2 for node in made.network.nodes.values())
    settle(made)
    assert made.passwords() == {(b"b",)}
    assert all(link.session_key for node in made.network.nodes.values() for link in node.router.connections.values())


def test_unencrypted_peer_is_refused_once_all_members_have_the_password() -> None:
    made = unencrypted_mesh(2)
    adopt(made, 1, b"a")
    adopt(made, 2, b"a")
    settle(made)
    unauthenticated = made.add(3, password=b"")
    unauthenticated.connect([made.network.nodes[1]])
    made.network.clock.run(10)
    assert not unauthenticated.router.connections


@pytest.mark.parametrize("number", [1, 2, 3])
def test_failed_attempts_to_encrypt_leave_the_connections_alone(number: int) -> None:
    made = unencrypted_mesh(3)
    router = made.network.nodes[number].router
    before = dict(router.connections)
    adopt(made, number, b"a")
    for _ in range(3):
        settle(made)
    assert router.connections == before
    assert [row.state for row in read_overview(router, str).connections] == ["established"] * 2


def test_old_password_stays_for_an_absent_member_and_for_weave_net() -> None:
    made = mesh(2, foreign=1)
    foreign, absent = made.network.nodes[3], made.network.add(9).router.ourself
    made.owners[absent] = "absent"
    adopt(made, 1, b"new")
    adopt(made, 2, b"new")
    assert made.query(1).find_lagging_members().keys() == {foreign.router.ourself, absent}
    foreign.die()
    made.add(3, foreign=True, password=b"new").connect([made.network.nodes[1], made.network.nodes[2]])
    made.network.clock.run(30)
    assert made.query(1).find_lagging_members().keys() == {absent}


def test_password_that_differs_only_after_64_bytes_is_not_taken_as_proved() -> None:
    made = mesh(2)
    for number in (1, 2):
        adopt(made, number, b"x" * 64 + b"\n")
    settle(made)
    adopt(made, 1, b"x" * 64)
    assert made.query(1).find_lagging_members()


def test_peer_with_a_wrong_password_learns_the_cause_and_retries_with_a_new_one() -> None:
    made = mesh(1)
    adopt(made, 1, b"new")
    late = made.add(2, password=b"wrong")
    late.connect([made.network.nodes[1]])
    made.network.clock.run(3000)
    assert "Unable to decrypt" in read_overview(late.router, str).connections[0].info
    adopt(made, 2, b"new")
    assert made.network.clock.run(10, lambda: bool(late.router.connections))


def test_full_list_keeps_its_oldest_password() -> None:
    passwords: tuple[bytes, ...] = (b"first",)
    for number in range(20):
        passwords = prefer_password(b"%d" % number, passwords)
    assert (len(passwords), passwords[0], passwords[-1]) == (MAX_PASSWORDS, b"19", b"first")
