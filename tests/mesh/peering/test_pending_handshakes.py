"""Unauthenticated peers: what they can reach, and that they cannot exhaust resources."""

import logging
from random import Random

import pytest

from mesh.base.config import LIMITS
from mesh.base.counters import RefusalReason
from mesh.base.names import PeerName
from mesh.peering.pending_handshakes import PendingHandshakes
from mesh.session.connection import Connection, ConnectionState
from mesh.session.handshake import Handshake
from tests.mesh.sim import Network, Node, SimWire


class RawClient:
    """An inbound connection whose bytes the test writes itself."""

    def __init__(self, network: Network, target: Node, host: str = "10.9.9.9") -> None:
        self.received = b""
        self.error = ""
        self.wire = SimWire(network, target)
        self.wire.other = SimWire(network, target)
        self.wire.other.connection = self  # type: ignore[assignment]
        self.connection: Connection = target.router.add_stream(self.wire, local=("10.0.0.1", 6783), remote=(host, 4000))

    def receive(self, data: bytes) -> None:
        self.received += data

    def on_stream_lost(self, reason: str) -> None:
        self.error = reason


def introduction(name: int, version: int = 1, password: bytes = b"guess") -> Handshake:
    return Handshake(
        outbound=True,
        name=PeerName(name),
        nickname="evil",
        uid=666,
        conn_id=0,
        short_id=3,
        trusted=False,
        extra={},
        passwords=(password,),
        max_version=version,
        key_seed=bytes(32),
    )


@pytest.mark.parametrize("name", [2, 77], ids=["as-a-peer", "as-a-new-one"])
@pytest.mark.parametrize("version", [1, 2])
def test_peer_without_password_is_not_admitted(version: int, name: int, caplog: pytest.LogCaptureFixture) -> None:
    """This also holds for version 1, in which names are sent before the password is proved."""
    network = Network(3)
    one, two = network.add(1, passwords=(b"secret",)), network.add(2, passwords=(b"secret",))
    two.connect([one])
    assert network.clock.run(10, network.agree)
    link = one.router.connections[PeerName(2)]
    digest = one.router.topology.digest
    with caplog.at_level("DEBUG", "sim"):
        for _ in range(20):
            caller, machine = RawClient(network, one), introduction(name, version)
            caller.connection.receive(machine.start(0.0))
            network.clock.run(0.1)
            caller.connection.receive(machine.receive(caller.received, 0.0))
            caller.connection.receive(b"\x09\x0a\x00\x06\x00\x01\x02\x03\x04\x05" + bytes(64))
            network.clock.run(0.1)
            assert caller.connection.state is ConnectionState.CLOSED
    assert one.router.connections[PeerName(2)] is link
    assert link.active
    assert one.router.topology.digest == digest
    assert one.router.refusals[RefusalReason.CALLERS_REFUSED] == 20
    logged = [record for record in caplog.records if record.levelno > logging.DEBUG]
    assert 0 < len(logged) <= LIMITS.log_burst
    assert not any("evil" in record.getMessage() or "02" in record.getMessage() for record in logged)


def test_version_1_peer_is_admitted_after_first_encrypted_message() -> None:
    network = Network(3)
    one = network.add(1, passwords=(b"secret",))
    caller, machine = RawClient(network, one), introduction(5, 1, b"secret")
    caller.connection.receive(machine.start(0.0))
    network.clock.run(0.1)
    caller.connection.receive(machine.receive(caller.received, 0.0))
    assert machine.result is not None
    assert not one.router.connections
    caller.connection.receive(machine.result.codec.encode(b"\0"))
    assert list(one.router.connections) == [PeerName(5)]


def test_downgrade_to_version_1_in_transit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both allow version 1; one byte of each header is altered, and they refuse to connect with that version."""
    network = Network(4)
    one, two = network.add(1, passwords=(b"secret",)), network.add(2, passwords=(b"secret",))
    send = SimWire.send

    def lowered(wire: SimWire, data: bytes) -> None:
        send(wire, data.replace(b"weave\x01\x02", b"weave\x01\x01"))

    monkeypatch.setattr(SimWire, "send", lowered)
    two.connect([one])
    network.clock.run(20)
    assert not one.router.connections
    assert one.router.refusals[RefusalReason.VERSIONS_LOWERED] + two.router.refusals[RefusalReason.VERSIONS_LOWERED]
    monkeypatch.undo()
    assert network.clock.run(60, network.agree)


def test_version_range_altered_in_transit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The negotiated version is the same today, but such a change could suppress a later version."""
    network = Network(4)
    one, two = network.add(1, passwords=(b"secret",)), network.add(2, passwords=(b"secret",))
    send = SimWire.send
    monkeypatch.setattr(
        SimWire, "send", lambda wire, data: send(wire, data.replace(b"weave\x01\x02", b"weave\x02\x02"))
    )
    two.connect([one])
    network.clock.run(20)
    assert not one.router.connections
    assert one.router.refusals[RefusalReason.VERSIONS_LOWERED]


def test_silent_connections_are_evicted_for_real_peer() -> None:
    """Hundreds of silent connections, from one address and from many, cost a new peer nothing."""
    network = Network(5, limits=LIMITS._replace(pending_handshakes=40, pending_handshakes_per_source=10))
    one, two = network.add(1), network.add(2)
    callers = [RawClient(network, one, f"10.8.{number % 9}.1") for number in range(400)]
    assert len(list(one.router.all_connections())) <= 40
    two.connect([one])
    assert network.clock.run(3, network.agree)
    assert one.router.refusals[RefusalReason.CALLERS_REPLACED] >= 360
    network.clock.run(10)
    assert {caller.connection.state for caller in callers} == {ConnectionState.CLOSED}, "ten seconds to the header"


def test_silent_connection_is_evicted_before_one_that_sent_header() -> None:
    network = Network(5, limits=LIMITS._replace(pending_handshakes_per_source=3))
    one = network.add(1)
    speaking = RawClient(network, one)
    speaking.connection.receive(b"weave\x01\x02")
    silent = [RawClient(network, one) for _ in range(3)]
    assert speaking.connection.state is ConnectionState.HANDSHAKE
    assert [caller.connection.state for caller in silent] == [
        ConnectionState.CLOSED,
        ConnectionState.HANDSHAKE,
        ConnectionState.HANDSHAKE,
    ]


def test_rate_limit_allows_steady_reconnects_but_no_flood() -> None:
    handshakes = PendingHandshakes(LIMITS)
    rng = Random(1)
    at = 0.0
    for _ in range(500):
        at += rng.uniform(0.05, 0.15)
        assert handshakes.may_accept("10.0.0.1", at)
    assert not all(handshakes.may_accept("10.0.0.2", at) for _ in range(200))
