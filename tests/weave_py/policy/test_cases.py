"""The table of cases: verdicts of the model, and of the plan for the kernel."""

from typing import Any

import pytest

from tests.weave_py.policy.cases import CASES, CLUSTER_CASES, Cluster
from tests.weave_py.policy.guarded import NODE_GUARD
from tests.weave_py.policy.nodes import Nodes
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HostGuard
from weave_py.policy.model.verdict import judge

each_case = pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in (*CASES, *CLUSTER_CASES)])


@each_case
@pytest.mark.parametrize("guard", [None, NODE_GUARD], ids=["pods", "pods-and-nodes"])
def test_model_gives_the_expected_verdicts(case: dict[str, Any], guard: HostGuard | None) -> None:
    cluster = Cluster(case, Model(guard=guard, node="n1"))
    for probes in cluster.steps(case):
        for probe in probes:
            verdict = judge(cluster.model, cluster.connection(probe))
            assert verdict.allowed == (probe["expect"] == "allow"), probe


@each_case
def test_plans_of_both_nodes_give_the_expected_verdicts(case: dict[str, Any]) -> None:
    cluster = Cluster(case, Model())
    nodes = Nodes(cluster.model, "n1", "n2")
    for probes in cluster.steps(case):
        nodes.update()
        for probe in probes:
            assert nodes.passes(cluster.connection(probe)) == (probe["expect"] == "allow"), probe
        for name, planner in nodes.planners.items():
            assert nodes.kernels[name] == planner.plan
