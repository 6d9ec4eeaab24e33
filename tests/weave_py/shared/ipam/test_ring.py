"""Operations on a single ring, compared with Weave Net's results."""

from typing import Any

import pytest

from mesh.base.names import format_peer_name, parse_peer_name
from tests.weave_py.shared.ipam.values import document, number, ring, span, universe
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.ipam.ring import Ring, TokenEntry

CASES = document("ring_operations.json")


def named(kind: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in CASES[kind]])


@named("seed")
def test_seeded_ring_matches_weave_net(case: dict[str, Any]) -> None:
    empty = Ring(universe(case["before"]))
    names = [parse_peer_name(name) for name in case["result"]]
    assert empty.seeded(reversed(names + names)) == ring(case["after"])


@named("grant")
def test_granted_ring_matches_weave_net(case: dict[str, Any]) -> None:
    before, ourself = ring(case["before"]), parse_peer_name(case["before"]["self"])
    given = Range(number(case["args"]["start"]), number(case["args"]["end"]))
    peer = parse_peer_name(case["args"]["to"])
    if "panic" in case:
        with pytest.raises(ValueError, match="not all ours"):
            before.granted(given, peer, ourself)
        return
    after = before.granted(given, peer, ourself)
    assert after == ring(case["after"])
    assert sum(each.size for _, each in after.iter_ranges()) == before.universe.size


@named("report_free")
def test_reported_free_counts_match_weave_net(case: dict[str, Any]) -> None:
    before, ourself = ring(case["before"]), parse_peer_name(case["before"]["self"])
    counts = {number(start): int(count) for start, count in case["args"].items()}
    if "panic" in case:
        # There is no way to report for a range of another's.
        assert before.reporting(ourself, lambda each: counts[each.start]) is before
        return
    after = before.reporting(ourself, lambda each: counts[each.start])
    assert after == ring(case["after"])
    assert (after is not before) == (case["result"] == ["updated=true"])


@named("transfer")
def test_transferred_ring_matches_weave_net(case: dict[str, Any]) -> None:
    before = ring(case["before"])
    source, heir = parse_peer_name(case["args"]["from"]), parse_peer_name(case["args"]["to"])
    assert before.ranges_of(source) == [span(text) for text in case["result"]]
    assert before.transferred(source, heir) == ring(case["after"])


@named("owned_ranges")
def test_owned_ranges_match_weave_net(case: dict[str, Any]) -> None:
    made = ring(case["before"])
    text = made.universe.address
    ourself = parse_peer_name(case["before"]["self"])
    shown = [f"[{text(each.start)},{text(each.end)})" for each in made.ranges_of(ourself)]
    for entry, each in made.iter_ranges():
        bounds = f"[{text(each.start)},{text(each.end)})"
        shown.append(f"info {format_peer_name(entry.peer)} {bounds} size={each.size} v{entry.version}")
    assert shown == case["result"]


@named("choose_peers")
def test_donor_candidates_match_weave_net(case: dict[str, Any]) -> None:
    made, ourself = ring(case["before"]), parse_peer_name(case["before"]["self"])
    requested = Range(number(case["args"]["start"]), number(case["args"]["end"]))
    found = sorted(format_peer_name(peer) for peer in made.candidates(requested, ourself))
    if case["name"] == "wrapping_owner_not_found_by_low_range":
        # The reference overlooks it: such a request would wait for ever.
        assert found == ["03:00:00:00:02:00"]
    else:
        assert found == case["result"]


def test_version_saturates_at_32_bits() -> None:
    assert TokenEntry(0, parse_peer_name("::1"), 2**32 - 2, 0).changed(by=100).version == 2**32 - 1
