"""The buckets of the DNS histogram, the state of IPAM, and which peers are sent a repair."""

import math
from unittest.mock import Mock

import pytest

from mesh.base.names import PeerName
from weave_py.router.agreement.gossip import Agreement, DigestRecord
from weave_py.router.names.report import list_dns_families
from weave_py.shared.runtime.component import SubjectDigest
from weave_py.shared.runtime.status_text import describe_ipam_state

PEER = PeerName(2)


def test_histogram_buckets_are_cumulative_and_end_with_infinity() -> None:
    *_, histogram = list_dns_families(Mock(counts={}, latency=[(0.2, 1), (math.inf, 2)]))
    assert histogram.samples[:2] == [("_bucket", {"le": "0.2"}, 1), ("_bucket", {"le": "+Inf"}, 3)]


@pytest.mark.parametrize(("known", "state"), [(True, "ready"), (False, "all IP ranges owned by unreachable peers")])
def test_ipam_is_ready_only_if_a_reachable_peer_owns_a_range(known: bool, state: str) -> None:
    report = {"Entries": [{"IsKnownPeer": known, "Size": 256}], "PendingAllocates": None}
    assert describe_ipam_state(report).startswith(state)


@pytest.mark.parametrize(("received_at", "repairs"), [(9.0, []), (10.0, [(PEER, {"ring"})])])
def test_differing_peer_is_repaired_once_unless_its_record_predates_our_change(received_at, repairs) -> None:
    agreement = Agreement()
    agreement.set_own_digests({"ring": SubjectDigest(1, 1)}, 10.0)
    agreement.on_record(PEER, DigestRecord(1, 10_000, {"ring": SubjectDigest(2, 1)}), received_at)
    assert list(filter(None, (agreement.choose_repair() for _ in range(2)))) == repairs
