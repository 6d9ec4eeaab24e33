"""The clusters that the stand-in for kubectl presents."""

import pytest

from tests.weave_py.kubernetes.plugin.stand_in import StandIn


@pytest.fixture
def empty(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> StandIn:
    return StandIn(capsys, monkeypatch)


@pytest.fixture
def healthy(empty: StandIn) -> StandIn:
    """Two nodes. The router `one` on n1 is newer than `two` on n2."""
    empty.add_node("n1")
    empty.add_node("n2")
    empty.add_router("one", "n1")["metadata"]["creationTimestamp"] = "2002-01-01T00:00:00Z"
    empty.add_router("two", "n2")
    return empty


@pytest.fixture
def mixed(healthy: StandIn) -> StandIn:
    """Also three nodes without a running router, and a user's pods. n2 is in an update that overlaps."""
    healthy.add_router("next", "n2", "NotReady")["metadata"]["creationTimestamp"] = "2003-01-01T00:00:00Z"
    unavailable = {"type": "NetworkUnavailable", "status": "True", "reason": "WeaveHasFailed"}
    healthy.add_node("n3")["status"]["conditions"].append(unavailable)
    healthy.add_router("three", "n3", "CrashLoopBackOff")
    healthy.add_node("n4", "Unknown")
    healthy.add_router("four", "n4")
    healthy.add_node("n5", "False")
    healthy.add("Node", "windows", {"kubernetes.io/os": "windows"})
    specs = {"web": {"nodeName": "n2"}, "db": {"nodeName": "n1"}, "agent": {"nodeName": "n2", "hostNetwork": True}}
    for name, spec in (specs | {"pending": {}}).items():
        healthy.add("Pod", name, spec=spec)["metadata"]["namespace"] = "shop"
    return healthy
