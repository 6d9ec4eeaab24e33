"""Clock skew on the gossip channel of names: its limit, and how it is resolved."""

import pytest

from dns.entries import NameEntry
from dns.gossip_wire import NameFamily, NamesMessage, encode
from tests.dns.names import NOW, cases
from tests.dns.scenario import OTHER, Scenario

SKEW = 400 * 86400


@pytest.fixture
def skewed() -> Scenario:
    scenario = Scenario(cases("entry_operations.json")[0])
    scenario.now = NOW
    scenario.channel.on_broadcast(OTHER, encode(NameFamily.V4, NamesMessage(NOW + SKEW, [])))
    assert scenario.channel.skews == {OTHER: SKEW}
    return scenario


def test_skew_ends_when_our_clock_is_set(skewed: Scenario) -> None:
    skewed.now += SKEW
    assert skewed.channel.skews == {}


@pytest.mark.parametrize("skew", [SKEW, 0])
def test_skew_lasts_while_gossip_shows_it(skewed: Scenario, skew: int) -> None:
    for _ in range(3):
        skewed.now += 30
        skewed.channel.on_gossip(encode(NameFamily.V4, NamesMessage(skewed.now + skew, [])))
    assert skewed.channel.skews == ({OTHER: SKEW} if skew else {})


@pytest.mark.parametrize(("skew", "accepted"), [(900, True), (-900, True), (901, False), (-901, False)])
def test_message_is_refused_only_above_15_minutes_of_clock_skew(skew: int, accepted: bool) -> None:
    scenario = Scenario(cases("entry_operations.json")[0])
    message = encode(NameFamily.V4, NamesMessage(NOW + skew, [NameEntry("a.weave.local.", OTHER, "c1", 1)]))
    scenario.channel.on_broadcast(OTHER, message)
    assert scenario.table.has("a.weave.local.") == accepted
