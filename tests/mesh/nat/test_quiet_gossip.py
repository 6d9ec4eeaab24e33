"""Periodic gossip through NAT: it omits what a neighbour has already, and still repairs every loss."""

from dataclasses import dataclass

import pytest

from tests.mesh.nat.sites import Nat, Sites


@dataclass
class Register:
    """A gossiper whose highest value wins. It broadcasts nothing, as if all its updates were lost."""

    value: bytes = b"1"
    received: int = 0

    def on_gossip(self, message: bytes) -> None:
        self.value, self.received = max(self.value, message), self.received + 1

    def gossip(self) -> bytes:
        return self.value


def start_pair(nats=(Nat.PORT_PRESERVING,), agrees=lambda one, other: True):
    sites, registers = Sites(), (Register(), Register())
    hub, host = sites.add_host(), sites.add_host(*nats)
    for node, register in zip((hub, host), registers, strict=True):
        node.router.open_channel("register", register)
        node.router.set_revision_reader(lambda name, channel, state: state if agrees(*registers) else None)
    host.join(hub)
    sites.clock.run(65)
    for register in registers:
        register.received = 0
    return sites, *registers


@pytest.mark.parametrize(
    ("settings", "messages"),
    [({}, 0), ({"nats": ()}, 10), ({"agrees": lambda one, other: False}, 10)],
    ids=["NAT", "no NAT", "peer without digests"],
)
def test_unchanged_state_is_omitted_only_through_nat_to_a_peer_that_agrees(settings, messages):
    sites, one, other = start_pair(**settings)
    sites.clock.run(300)
    assert one.received == other.received == messages


def test_lost_update_arrives_in_the_next_round_although_digests_agree():
    sites, one, other = start_pair()
    one.value = b"2"
    sites.clock.run(31)
    assert other.value == b"2"


def test_state_that_the_neighbour_has_dropped_is_sent_again():
    sites, _, other = start_pair(agrees=lambda one, other: one.value == other.value)
    for _ in range(2):
        other.value = b"0"
        sites.clock.run(31)
        assert other.value == b"1"
