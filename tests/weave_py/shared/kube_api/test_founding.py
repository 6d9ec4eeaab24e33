"""The ConfigMap prevents a second ring, in any order of starts."""

import asyncio
from random import Random

import pytest

from tests.weave_py.shared.kube_api.nodes import Direct, node
from tests.weave_py.shared.kube_api.objects import Objects
from weave_py.kubernetes.node.founding import FoundingPlan, choose_nodes_to_reset, plan_founding
from weave_py.kubernetes.node.peers import CONTROL_PLANE_LABEL, trim_node
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import RegistryEntry, RingRecord, with_peer, with_ring

FOUNDED = RingRecord(1, founded=True)


@pytest.mark.parametrize(
    ("record", "listed", "in_mesh", "quorum", "awaited"),
    [
        pytest.param(RingRecord(1, founded=False), "a", "a", 1, "", id="first router"),
        pytest.param(FOUNDED, "ca", "a", 0, "c", id="founder is down"),
        pytest.param(FOUNDED, "cab", "ab", 0, "c", id="new nodes meet first"),
        pytest.param(None, "ca", "a", 0, "c", id="Weave Net is down"),
        pytest.param(FOUNDED, "xa", "a", 1, "", id="founder was deleted"),
        pytest.param(FOUNDED, "xab", "a", 0, "b", id="another node may have founded again"),
        pytest.param(FOUNDED, "abc", "abc", 3, "", id="all have lost their state"),
    ],
)
def test_plan_of_node_a(record: RingRecord | None, listed: str, in_mesh: str, quorum: int, awaited: str) -> None:
    document = {"metadata": {}} if record is None else with_ring({"metadata": {}}, record)
    for name in listed:
        document = with_peer(document, RegistryEntry(f"peer-{name}", name))
    nodes = [node("a"), node("b"), node("c", ready="Unknown")]
    assert plan_founding(document, nodes, "a", set(in_mesh)) == (quorum, tuple(awaited))


def test_node_that_has_had_a_ring_is_awaited_although_the_list_was_deleted() -> None:
    other = node("b")
    other["status"]["conditions"] = [{"type": "NetworkUnavailable", "status": "False", "reason": "WeaveIsUp"}]
    assert plan_founding({"metadata": {}}, [node("a"), trim_node(other)], "a", ["a"]) == (0, ("b",))


@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("seed", range(3))
async def test_exactly_one_of_the_nodes_that_start_together_is_the_founder(size: int, seed: int) -> None:
    objects, rng, names = Objects(), Random(seed), [f"n{number}" for number in range(size)]

    async def start_node(name: str) -> FoundingPlan:
        own = RegistryEntry(f"peer-{name}", name)
        registry = PeerRegistry(Direct(objects, rng), own, rng=rng, sleep=lambda seconds: asyncio.sleep(0))
        await registry.mark_new_installation()
        return plan_founding(await registry.register_own_peer(), [*map(node, names)], name, [name])

    assert sorted(plan.quorum for plan in await asyncio.gather(*map(start_node, names))) == [0] * (size - 1) + [1]


@pytest.mark.parametrize(
    ("groups", "unknown", "reset"),
    [
        pytest.param("ab", "", "", id="one ring"),
        pytest.param("b a", "", "b", id="tie"),
        pytest.param("a bc", "", "a", id="larger ring"),
        pytest.param("ab m", "", "ab", id="control plane"),
        pytest.param("c b a", "", "bc", id="three rings"),
        pytest.param("a bd", "", "a", id="node is down"),
        pytest.param("a b", "c", "", id="ring of a working node is unknown"),
        pytest.param("a b", "ns", "b", id="new nodes"),
        pytest.param("a ns", "", "", id="nodes have registered again"),
    ],
)
def test_nodes_to_reset_in_a_split_cluster(groups: str, unknown: str, reset: str) -> None:
    nodes = {name: node(name) for name in "abcdmns"}
    for name in "abcdms":
        status, reason = ("True", "WeaveIsStarting") if name == "s" else ("False", "WeaveIsUp")
        nodes[name]["status"]["conditions"] = [{"type": "NetworkUnavailable", "status": status, "reason": reason}]
    nodes["d"]["status"]["conditions"].append({"type": "Ready", "status": "Unknown"})
    nodes["m"]["metadata"]["labels"][CONTROL_PLANE_LABEL] = ""
    rings = {name: group for group in groups.split() for name in group}
    assert choose_nodes_to_reset([trim_node(nodes[name]) for name in (*rings, *unknown)], rings) == list(reset)
