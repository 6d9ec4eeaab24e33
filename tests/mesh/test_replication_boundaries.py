"""Whom a replica sends requests and states to, and how many at a time, also in a mixed mesh."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from mesh.base.timing import TIMING
from mesh.gossip.replication import RepairRequest, Replica, Update, Updates, Version, VersionDigest
from tests.mesh.sim import Clock, Network

US, PEERS, UID = 1, (2, 3, 4), 7
CONVERGENCE_S = 1.0


class Site:
    """A replica among three peers. It stands in for the channel and the codec, so messages stay objects."""

    def __init__(self, *, mixed: bool = False) -> None:
        self.clock, self.subscribers, self.sent = Clock(), [], []
        self.membership = SimpleNamespace(
            scheduler=self.clock,
            timing=TIMING,
            ourself=US,
            peers=PEERS,
            mixed=mixed,
            convergence_time=CONVERGENCE_S,
            incarnation_of=lambda name: UID,
            subscribe=lambda channel, subscriber: self.subscribers.append(subscriber),
        )
        channel = Mock(membership=self.membership, unicast=lambda *sent: self.sent.append(sent))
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
    site.membership.mixed = True
    site.notify()
    assert site.take_receivers(Updates) == [2, 3]


def test_new_peers_of_a_mixed_mesh_are_polled_one_at_a_time() -> None:
    site = Site(mixed=True)
    site.notify(*PEERS)
    rounds = [site.take_receivers(RepairRequest) for _ in range(5)]
    assert sorted(rounds) == [[], [], [2], [3], [4]]


def test_heartbeats_of_a_mixed_mesh_poll_all_peers_in_turn() -> None:
    site = Site(mixed=True)
    for _ in range(4):
        site.replica.on_heartbeat()
    assert [peer for peer, _ in site.sent] == [2, 3, 4, 2]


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
    hub.router.open_channel("test", Mock(**{"gossip.return_value": None})).membership.subscribe("test", subscriber)
    leaves[1].die()
    network.clock.run(5)
    events = [tuple(map(sorted, call.args)) for call in subscriber.on_peers.call_args_list]
    assert events == [([2, 3], []), ([], [3])]
