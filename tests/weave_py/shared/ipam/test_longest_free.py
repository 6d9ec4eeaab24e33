"""The order in which CNI reuses addresses."""

import logging
from pathlib import Path

from mesh.base.names import PeerName
from weave_py.shared.ipam.interfaces import REMEMBERED_RELEASES, JournalChange, Lease
from weave_py.shared.ipam.ledger import Ledger
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.store.ipam import IpamJournal
from weave_py.shared.store.store import Store

UNIVERSE, POOL = Subnet.parse("10.32.0.0/12"), Subnet.parse("10.40.0.0/30")


def make_ledger() -> Ledger:
    ledger = Ledger(PeerName(1), UNIVERSE, None, logging.getLogger("test"))
    ledger.seed([PeerName(1)])
    return ledger


def use_briefly(ledger: Ledger, subnet: Subnet = UNIVERSE, **options) -> str:
    cidr = ledger.allocate("pod", subnet, is_container=False, **{"longest_free": True, **options})
    ledger.drop("pod")
    return str(cidr.addr)


def test_address_returns_only_after_all_remembered_releases() -> None:
    ledger = make_ledger()
    used = [use_briefly(ledger) for _ in range(REMEMBERED_RELEASES + 3)]
    assert len(set(used)) == REMEMBERED_RELEASES + 1
    assert used[-2:] == used[:2]
    assert {use_briefly(ledger, longest_free=False) for _ in range(2)} == {"10.32.0.1"}


def test_small_pool_is_used_in_turn_and_avoided_addresses_come_last() -> None:
    ledger = make_ledger()
    assert [use_briefly(ledger, POOL) for _ in range(3)] == ["10.40.0.1", "10.40.0.2", "10.40.0.1"]
    assert use_briefly(ledger, POOL, avoid=[Range(POOL.start + 2, POOL.end)]) == "10.40.0.1"
    assert use_briefly(ledger, POOL, avoid=[POOL.range]) == "10.40.0.2"


def test_journal_keeps_the_last_releases_in_order(tmp_path: Path) -> None:
    store = Store(f"{tmp_path}/")
    journal, numbers = IpamJournal(store), range(UNIVERSE.start, UNIVERSE.start + REMEMBERED_RELEASES + 1)
    for batch in (numbers[1:], numbers[:1]):
        journal.commit(JournalChange(owned={"c": Lease(False, ())}, released=frozenset(map(UNIVERSE.address, batch))))
    assert journal.load().released == (*numbers[2:], numbers[0])
    store.close()
