"""The limits of password changes, and the messages of their channel that a router must ignore."""

import pytest

from mesh.base.config import MAX_PASSWORDS
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.password_rotation import (
    MAX_PASSWORD_BYTES,
    PasswordChange,
    PasswordRotation,
    RotationError,
    decode_change,
    encode_change,
)
from tests.mesh.sim import Network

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
    rotation = PasswordRotation(router, lambda passwords: None, network.rng.randbytes)
    rotation.on_unicast(PeerName(2), encode_change(PasswordChange((b"new",), frozenset())))
    assert router.passwords == after


def test_response_with_another_nonce_is_ignored() -> None:
    network = Network()
    nodes = [network.add(number, passwords=(b"old",)) for number in (1, 2)]
    rotations = [PasswordRotation(node.router, lambda passwords: None, network.rng.randbytes) for node in nodes]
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
    rotation = PasswordRotation(router, lambda passwords: None, network.rng.randbytes)
    rotation.start(router.open_channel(rotation.CHANNEL, rotation))
    with pytest.raises(RotationError, match="a password has 1 to"):
        rotation.rotate(b"x" * invalid)
    rotation.rotate(b"x" * valid)
    assert router.passwords == (b"x" * valid, b"old")
