"""Readiness: addresses are available, and at least one known peer is connected."""

from types import SimpleNamespace

import pytest

from weave_py.router.daemon.ready import Readiness, ReadinessProbe


def test_router_without_peers_is_ready() -> None:
    assert Readiness(60).find_unready_reason(0, 0, addresses=True, now=0) == ""


def test_router_is_not_ready_before_its_first_connection() -> None:
    readiness = Readiness(60)
    assert readiness.find_unready_reason(3, 0, addresses=True, now=0) == "none of 3 known peers was reached yet"
    assert readiness.find_unready_reason(3, 0, addresses=True, now=500) == "none of 3 known peers was reached yet"
    assert readiness.find_unready_reason(3, 1, addresses=True, now=501) == ""


def test_isolated_router_becomes_unready_after_the_grace_period() -> None:
    """A peer that restarts is no reason; nor does the last one that went begin a second time."""
    readiness = Readiness(60)
    assert readiness.find_unready_reason(2, 2, addresses=True, now=100) == ""
    assert readiness.find_unready_reason(2, 0, addresses=True, now=160) == ""
    assert (
        readiness.find_unready_reason(2, 0, addresses=True, now=161)
        == "none of 2 known peers has been reached for 61 seconds"
    )
    assert readiness.find_unready_reason(2, 1, addresses=True, now=162) == ""
    assert readiness.find_unready_reason(2, 0, addresses=True, now=200) == ""


def test_readiness_without_grace_period_depends_only_on_the_ring() -> None:
    readiness = Readiness(0)
    assert readiness.find_unready_reason(2, 0, addresses=True, now=1e6) == ""
    assert readiness.find_unready_reason(2, 2, addresses=False, now=1e6).startswith("no addresses are available yet")


@pytest.mark.parametrize("on_kubernetes", [False, True])
def test_only_a_router_on_kubernetes_stays_ready_without_its_peers(on_kubernetes: bool) -> None:
    row, failures = SimpleNamespace(address="10.0.0.2:6783", state="failed", info=""), []
    status = SimpleNamespace(connections=[row])
    probe = ReadinessProbe(Readiness(60), lambda: status, lambda: True, lambda: failures, stays_ready=on_kubernetes)
    assert probe.find_unready_reason(0) == "none of 1 known peers was reached yet"
    row.state = "established"
    assert probe.find_unready_reason(0) == ""
    row.state, isolation = "failed", "none of 1 known peers has been reached for 500 seconds"
    assert probe.describe_isolation(500) == isolation
    assert probe.find_unready_reason(500) == ("" if on_kubernetes else isolation)
    failures.append("the bridge is gone")
    assert probe.find_unready_reason(500) == "the bridge is gone"


def test_connected_router_lists_no_connections_and_keeps_its_grace_period() -> None:
    probe = ReadinessProbe(Readiness(60), pytest.fail, lambda: True, list, is_connected=lambda: True)
    assert probe.find_unready_reason(100) == ""
    status = SimpleNamespace(connections=[SimpleNamespace(address="10.0.0.2:6783", state="failed", info="")])
    probe.status, probe.is_connected = lambda: status, lambda: False
    assert [bool(probe.find_unready_reason(now)) for now in (150, 170)] == [False, True]
