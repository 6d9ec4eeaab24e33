"""Agreement on the first ring: Weave Net's runs step by step, and safety with lost and late messages."""

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from tests.effort import effort
from tests.weave_py.shared.ipam.values import document, knowledge
from weave_py.shared.ipam.paxos import ElectorId, ElectorState, Paxos

CASES = [pytest.param(case, id=case["name"]) for case in document("paxos.json")["cases"]]
NODES = {name: ElectorId(parse_peer_name(f"0{i}:00:00:00:00:00"), 100 + i) for i, name in enumerate("ABC", 1)}


@pytest.mark.parametrize("case", CASES)
def test_paxos_follows_the_runs_recorded_from_weave_net(case: dict[str, Any]) -> None:
    made = {name: Paxos(node) for name, node in NODES.items()}
    for each in made.values():
        each.quorum = case["quorum"]
    for step in case["steps"]:
        node = made[step["node"]]
        if step["op"] == "propose":
            node.propose()
        elif step["op"] == "update":
            assert node.learn(made[step["from"]].knows) == step["returned"]
        else:
            assert node.advance() == step["returned"]
        assert dict(node.knows) == knowledge(step["knows_after"])
        consensus = node.consensus()
        assert (consensus and [format_peer_name(name) for name in sorted(consensus)]) == step["consensus"]


@settings(max_examples=effort(300, 80), deadline=None)
@given(
    st.integers(3, 5),
    st.lists(st.tuples(st.sampled_from("pdr"), st.integers(0, 4), st.integers(0, 4)), max_size=60),
)
def test_paxos_never_agrees_on_two_values(count: int, steps: list[tuple[str, int, int]]) -> None:
    """Proposals, deliveries of what a node knew at some time, and restarts under a new number."""
    quorum = count // 2 + 1
    nodes = [Paxos(ElectorId(PeerName(i), i)) for i in range(1, count + 1)]
    uid = count
    for node in nodes:
        node.quorum = quorum
    messages = [dict(node.knows) for node in nodes]
    decided = set()
    for what, one, other in steps:
        node = nodes[one % count]
        if what == "p":
            node.propose()
        elif what == "d":
            if node.learn(messages[other % len(messages)]):
                node.advance()
        elif one % count == count - 1:
            # A restart of the one node that may: promises of a minority may be forgotten.
            uid += 1
            nodes[-1] = node = Paxos(ElectorId(PeerName(count), uid))
            node.quorum = quorum
        messages.append(dict(node.knows))
        if node.consensus() is not None:
            decided.add(node.consensus())
    assert len(decided) <= 1


def create_elector(name: int, quorum: int, uid: int = 0) -> Paxos:
    elector = Paxos(ElectorId(PeerName(name), uid))
    elector.quorum = quorum
    return elector


def relay_claims(*path: Paxos) -> None:
    for sender, receiver in pairwise(path):
        if receiver.learn(sender.knows):
            receiver.advance()


def test_value_that_a_quorum_accepted_in_different_rounds_is_not_agreed() -> None:
    one, two, three = (create_elector(name, quorum=2) for name in (1, 2, 3))
    for proposer, voter in ((one, three), (two, three), (three, one), (two, one)):
        # The proposer is cut off as soon as it has accepted a value.
        proposer.propose()
        while proposer.knows[proposer.me].promise < voter.knows.get(voter.me, ElectorState()).promise:
            proposer.propose()
        relay_claims(proposer, voter, proposer)
    relay_claims(two, one)
    assert one.consensus() == (1, 2, 3)
    assert three.consensus() is None


def test_restarted_elector_has_one_vote() -> None:
    proposer = create_elector(1, quorum=3)
    proposer.propose()
    for uid in range(3):
        voter = create_elector(2, quorum=3, uid=uid)
        relay_claims(proposer, voter, proposer, voter, proposer)
    assert proposer.consensus() is None
    third = create_elector(3, quorum=3)
    relay_claims(proposer, third, proposer, voter, third)
    assert third.consensus() == (1, 2, 3)
