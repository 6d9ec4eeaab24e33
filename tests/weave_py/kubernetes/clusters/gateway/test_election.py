"""When a standby may take the Lease, and what it writes."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from weave_py.kubernetes.clusters.gateway.election import (
    Expiry,
    Holder,
    LeaseTiming,
    Signal,
    Yields,
    claim_lease,
    read_holder,
    read_yields,
    release_lease,
)
from weave_py.kubernetes.clusters.gateway.lease import LeaderLease
from weave_py.kubernetes.clusters.gateway.probes import choose_targets
from weave_py.shared.kube_api.resource import Object

ONE, OTHER = Holder("one", "10.32.0.2", "a"), Holder("other", "10.32.0.3", "b")
FREE: Object = {"metadata": {"resourceVersion": "1", "annotations": {"note": "kept"}}}
HELD = claim_lease(FREE, ONE, 0.0, 3, Yields())


@pytest.mark.parametrize(
    "lease",
    [FREE, release_lease(HELD), claim_lease(FREE, OTHER._replace(resign_token="old"), 0.0, 3, Yields())],
    ids=["new", "released", "held by the pod's previous process"],
)
def test_lease_without_a_live_holder_is_taken_at_once(lease: Object) -> None:
    assert Expiry("other", LeaseTiming()).on_read(lease, 0.0) == 0


@pytest.mark.parametrize("lease", [HELD, {"metadata": {}}], ids=["not renewed", "deleted"])
def test_lease_expires_after_its_duration(lease: Object) -> None:
    expiry = Expiry("other", LeaseTiming())
    assert [expiry.on_read(lease, 1.0) for _ in range(4)] == [3, 2, 1, 0]


def test_renewed_lease_never_expires_whatever_the_holders_clock_says() -> None:
    expiry = Expiry("other", LeaseTiming())
    assert {expiry.on_read(claim_lease(HELD, ONE, 100.0 - second, 3, Yields()), 1.0) for second in range(10)} == {3}


def test_outage_of_the_api_server_does_not_count_towards_the_expiry() -> None:
    expiry = Expiry("other", LeaseTiming())
    assert [expiry.on_read(HELD, 1.0) for _ in range(3)] == [3, 2, 1]
    expiry.on_failure()
    assert expiry.on_read(HELD, 1.0) == 3


def test_renewal_changes_only_the_time_and_a_takeover_counts_as_a_transition() -> None:
    assert claim_lease(HELD, ONE, 1.5, 3, Yields())["spec"] == HELD["spec"] | {
        "renewTime": "1970-01-01T00:00:01.500000Z"
    }
    taken = claim_lease(HELD, OTHER, 5.0, 3, Yields())
    assert (read_holder(taken), taken["spec"]["leaseTransitions"]) == (OTHER, 1)
    assert taken["metadata"]["annotations"]["note"] == "kept"


@pytest.mark.parametrize(("answer", "expiry_s"), [(None, 3), (Signal.CUT_OFF, 15), (Signal.HEALTHY, None)])
def test_holder_that_answers_is_replaced_only_if_it_has_lost_the_api_server(answer, expiry_s) -> None:
    expiry = Expiry("other", LeaseTiming())
    assert next((second for second in range(100) if not expiry.on_read(HELD, 1.0, answer)), None) == expiry_s


def test_duration_of_the_holder_counts() -> None:
    assert Expiry("other", LeaseTiming()).on_read(claim_lease(FREE, ONE, 0.0, 15, Yields()), 0.0) == 15


def test_silent_standby_is_soon_no_target_of_probes_however_long_the_lease_lasts() -> None:
    port, pod = Mock(), Mock(addresses=[ONE.address])
    lease = LeaderLease(Mock(pod=pod), port, LeaseTiming(duration=300))
    lease._is_active = True
    port.on_signal(OTHER.address, lease._ourself.encode_signal(Signal.QUESTION))
    assert lease._sender == OTHER.address
    lease._received_at -= 3
    assert lease.find_standby() == ("", False)


async def test_isolated_holder_yields_although_it_hears_no_standby(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.kubernetes.clusters.gateway.lease._YIELD_AFTER", Mock(delay=lambda *_: 0))
    lease = LeaderLease(Mock(pod=Mock(addresses=[ONE.address])), Mock(), LeaseTiming(duration=1))
    lease._written = HELD
    await asyncio.wait_for(lease.await_isolation(lambda: True, lambda: False), 10)


def test_holder_offers_itself_only_without_a_live_standby_and_nothing_on_its_node_while_they_are_apart() -> None:
    pod, witnesses = Mock(node="own", addresses=[ONE.address]), {"own": "a", "second": "b", "third": "c"}
    assert choose_targets(pod, "", False, witnesses) == [ONE.address, "a", "b", "c"]
    assert choose_targets(pod, OTHER.address, False, witnesses) == [OTHER.address, "a", "b", "c"]
    assert choose_targets(pod, OTHER.address, True, witnesses) == [OTHER.address, "b", "c"]


def test_holder_that_has_never_had_a_standby_depends_on_no_witness() -> None:
    pod = Mock(node="own", addresses=[ONE.address])
    standby = LeaderLease(Mock(pod=pod), Mock(), LeaseTiming()).find_standby()
    assert choose_targets(pod, *standby, {"second": "b"}) == [ONE.address, "b"]


async def test_standby_takes_over_although_each_request_exceeds_the_timeout() -> None:
    async def respond(*args: object, **options: object) -> Object:
        await asyncio.sleep(0.025)
        return FREE

    context = Mock(pod=Mock(addresses=[ONE.address]), client=Mock(get=respond, update=respond))
    lease = LeaderLease(context, Mock(), LeaseTiming(duration=1, timeout=0.02))
    await asyncio.wait_for(lease._await_expiry(asyncio.Event()), 30)


async def test_one_fast_response_does_not_restore_the_short_timeout() -> None:
    timing = Mock(choose_timeout=Mock(return_value=60))
    lease = LeaderLease(Mock(pod=Mock(addresses=[ONE.address])), Mock(), timing)
    for latency in (0.1, 0, 0):
        await lease._await_response("read", asyncio.sleep(latency))
    assert timing.choose_timeout.call_args.args[0] > 0.08


def test_timeout_follows_the_latency_within_its_limits() -> None:
    assert [LeaseTiming().choose_timeout(latency) for latency in (0.1, 2.5, 60)] == [2, 5, 10]


def install_clock(monkeypatch, limit):
    """Let each of the Lease's sleeps take a second, and raise TimeoutError beyond the limit. Return the clock."""
    now = 0

    async def advance(seconds: float) -> None:
        nonlocal now
        if (now := now + 1) > limit:
            raise TimeoutError

    monkeypatch.setattr("weave_py.kubernetes.clusters.gateway.lease.time", Mock(monotonic=lambda: now))
    monkeypatch.setattr("weave_py.kubernetes.clusters.gateway.lease.asyncio", Mock(sleep=advance))
    return lambda: now


@pytest.mark.parametrize(
    ("yields", "outage", "does_yield"),
    [
        (Yields(2), range(0), False),
        (Yields(2), range(500, 505), False),
        (Yields(2), range(60), True),
        (Yields(1, True), range(0), True),
    ],
    ids=["both have tried", "remote failover", "link returns", "the other has held it first"],
)
async def test_holder_whose_probes_fail_stays_only_if_both_replicas_have_tried_that_link(
    monkeypatch: pytest.MonkeyPatch, yields: Yields, outage: range, does_yield: bool
) -> None:
    clock = install_clock(monkeypatch, limit=1000)
    lease = LeaderLease(Mock(pod=Mock(addresses=[ONE.address])), Mock(), LeaseTiming())
    lease._written, lease._yields = HELD, read_yields(claim_lease(HELD, ONE, 0.0, 3, yields))
    with contextlib.nullcontext() if does_yield else pytest.raises(TimeoutError):
        await lease.await_isolation(lambda: True, lambda: clock() not in outage)


@pytest.mark.parametrize("turns_without_link", [2, 4])
async def test_link_that_returns_early_in_a_turn_is_tried_by_both_replicas(
    monkeypatch: pytest.MonkeyPatch, turns_without_link: int
) -> None:
    clock = install_clock(monkeypatch, limit=2000)
    # The replicas share only the count, so one object takes all turns.
    lease = LeaderLease(Mock(pod=Mock(addresses=[ONE.address])), Mock(), LeaseTiming())
    lease._written = HELD
    for _ in range(turns_without_link):
        await lease.await_isolation(lambda: True, lambda: False)
    returns_at = clock() + 10
    for _ in range(2):
        await lease.await_isolation(lambda: True, lambda: clock() > returns_at)
    with pytest.raises(TimeoutError):
        await lease.await_isolation(lambda: True, lambda: True)
