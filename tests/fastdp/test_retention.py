"""The exact number of rounds for which the entry of an absent router is retained."""

import pytest

from fastdp.retention import RetainedEntry, Retention
from mesh.base.names import PeerName

PEER, SHORT_ID = PeerName(1), 7


def retain(**fields) -> Retention:
    retention = Retention()
    retention.entries[SHORT_ID] = RetainedEntry(PEER, frozenset(), **fields)
    return retention


@pytest.mark.parametrize(("has_detour", "rounds"), [(False, 30), (True, 3)])
def test_unanswered_entry_expires_in_exactly_the_last_round(has_detour, rounds):
    retention = retain(has_detour=has_detour)
    assert [retention.count_round() for _ in range(rounds)] == [False] * (rounds - 1) + [True]


@pytest.mark.parametrize(("name", "silent_rounds"), [(PEER, 0), (None, 0), (PeerName(2), 1)])
def test_answer_of_another_peer_with_the_same_short_id_prolongs_nothing(name, silent_rounds):
    retention = retain()
    retention.count_round()
    retention.record_answer(SHORT_ID, name, awaits_router=True)
    assert retention.entries[SHORT_ID].silent_rounds == silent_rounds


def test_withdrawn_password_spares_the_peers_that_have_the_new_one():
    retention = Retention()
    retention.revoke_all([PEER])
    entries = (RetainedEntry(name, frozenset()) for name in (PEER, PeerName(2), None))
    assert list(map(retention.is_revoked, entries)) == [False, True, True]


def test_withdrawn_password_revokes_entries_for_exactly_the_grace_period():
    retention, revoked = Retention(), []
    retention.revoke_all()
    for _ in range(31):
        revoked.append(retention.is_revoked(RetainedEntry(PEER, frozenset())))
        retention.count_round()
    assert revoked == [True] * 30 + [False]


@pytest.mark.parametrize(
    ("is_neighbour", "awaits_router", "expires"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_answers_and_traffic_do_not_keep_a_neighbour_whose_router_runs(is_neighbour, awaits_router, expires):
    retention = retain(is_neighbour=is_neighbour)
    for _ in range(30):
        retention.record_answer(SHORT_ID, PEER, awaits_router=awaits_router)
        retention.record_answer(SHORT_ID, None, awaits_router=False)
        expired = retention.count_round()
    assert expired is expires


def test_router_is_away_only_while_its_kernel_reports_it():
    retention = retain()
    retention.record_answer(SHORT_ID, PEER, awaits_router=True)
    retention.count_round()
    assert retention.is_router_away(PEER)
    retention.record_answer(SHORT_ID, PEER, awaits_router=False)
    assert not retention.is_router_away(PEER), "a moved host may restart its own router"
