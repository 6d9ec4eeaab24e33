"""When the node's condition is set, and its value."""

from random import Random

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.nodes import node
from weave_py.kubernetes.node.node_status import (
    DOWN,
    EXHAUSTED,
    STARTING,
    UP,
    Condition,
    NodeProblem,
    NodeStatus,
    patch_condition,
)
from weave_py.kubernetes.node.peers import NETWORK_UNAVAILABLE, condition_of, trim_node
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.resource import Object


def saying(status: str, reason: str) -> Object:
    document = node("n")
    document["status"]["conditions"].append({"type": NETWORK_UNAVAILABLE, "status": status, "reason": reason})
    return document


def test_condition_is_up_at_once_and_down_after_a_minute_of_failure() -> None:
    status = NodeStatus()
    assert status.due(0.0, None) is None
    written = []
    for second in range(0, 400, 5):
        status.record_health(
            second, None if second < 100 or second >= 300 else NodeProblem(DOWN, f"silent for {second} s")
        )
        condition = status.due(second, None)
        if condition is not None:
            written.append((second, condition.unavailable, condition.text))
            status.record_written(second, condition)
    assert written == [
        (0, False, "Weave pod has set this"),
        (160, True, "silent for 160 s"),
        (300, False, "Weave pod has set this"),
    ]


def test_short_failure_does_not_change_the_condition() -> None:
    status = NodeStatus()
    status.record_health(0.0, None)
    status.record_written(0.0, Condition(UP, ""))
    for second in range(1, 600):
        status.record_health(second, NodeProblem(DOWN, "trouble") if second % 50 else None)
        condition = status.due(second, saying("False", UP))
        assert condition is None or not condition.unavailable


def test_overwritten_condition_is_restored_at_a_limited_rate() -> None:
    status = NodeStatus()
    status.record_health(0.0, None)
    condition = status.due(0.0, saying("False", UP))
    assert condition is not None and condition.reason == UP
    status.record_written(0.0, condition)
    assert status.due(90.0, saying("False", UP)) is None
    assert status.due(30.0, saying("True", "NoRouteCreated")) is None
    assert status.due(90.0, saying("True", "NoRouteCreated")) == condition
    assert status.due(90.0, node("n")) == condition


def test_failure_from_the_start_sets_the_condition() -> None:
    status = NodeStatus()
    rng = Random(1)
    for second in range(60):
        status.record_health(second, NodeProblem(DOWN, f"trouble {rng.random()}"))
        assert status.due(second, None) is None
    status.record_health(60.0, NodeProblem(DOWN, "trouble"))
    condition = status.due(60.0, None)
    assert condition is not None and condition.reason == DOWN and condition.text == "trouble"


def test_certain_problem_is_written_at_once_and_follows_its_cause() -> None:
    problems = {
        0: NodeProblem(STARTING, "no ring", certain=True),
        1: NodeProblem(DOWN, "10.0.0.1:6783: connection refused", certain=True),
        2: NodeProblem(DOWN, "10.0.0.1:6783: the passwords differ", certain=True),
        20: None,
        30: NodeProblem(EXHAUSTED, "exhausted", certain=True),
    }
    status, problem, written = NodeStatus(), None, []
    for second in range(40):
        problem = problems.get(second, problem)
        status.record_health(second, problem)
        if (condition := status.due(second, None)) is not None:
            written.append((second, condition.reason, condition.text.rpartition(" ")[2]))
            status.record_written(second, condition)
    assert written == [
        (0, STARTING, "ring"),
        (1, DOWN, "refused"),
        (11, DOWN, "differ"),
        (20, UP, "this"),
        (30, EXHAUSTED, "exhausted"),
    ]


async def test_patch_writes_the_condition_to_the_node_status() -> None:
    """Only ours is changed; field by field as 2.8 sets it."""
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("nodes", node("n", ready="True"))
        await patch_condition(client, "n", Condition(UP, "Weave pod has set this"), lambda: 1764000000.0)
        asked = server.requests[-1]
        assert (asked.verb, asked.resource, asked.name) == ("patch", "nodes/status", "n")
        assert asked.headers["Content-Type"] == "application/strategic-merge-patch+json"
        assert asked.body == {
            "status": {
                "conditions": [
                    {
                        "type": "NetworkUnavailable",
                        "status": "False",
                        "reason": "WeaveIsUp",
                        "message": "Weave pod has set this",
                        "lastHeartbeatTime": "2025-11-24T16:00:00Z",
                        "lastTransitionTime": "2025-11-24T16:00:00Z",
                    }
                ]
            }
        }
        held = trim_node(server.objects.get("nodes", "n"))
        assert condition_of(held, "Ready") is not None
        assert Condition(UP, "").is_set_on(held) and not Condition(DOWN, "").is_set_on(held)


async def test_transition_time_changes_only_with_the_status() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("nodes", node("n", ready="True"))
        clock = iter((1.0, 2.0, 3.0)).__next__
        for reason, second in ((DOWN, 1), (EXHAUSTED, 1), (UP, 3)):
            await patch_condition(client, "n", Condition(reason, "text"), clock)
            written = condition_of(server.objects.get("nodes", "n"), "NetworkUnavailable") or {}
            assert written["lastTransitionTime"] == f"1970-01-01T00:00:0{second}Z"


def test_new_node_that_has_no_link_yet_is_still_starting() -> None:
    status, reasons = NodeStatus(), []
    status.record_health(0, NodeProblem(STARTING, "no ring", certain=True))
    for now in (1, 60):
        status.record_health(now, NodeProblem(DOWN, "no peer was reached yet"))
        reasons.append(status.due(now, None).reason)
    assert reasons == [STARTING, DOWN]
