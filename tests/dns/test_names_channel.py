"""A clock skew that the channel of names has noticed ends with its cause."""

import pytest

from dns.gossip_wire import Family, Message, encode
from tests.dns.test_table import NOW, OTHER, Scenario, cases

SKEW = 400 * 86400


@pytest.fixture
def skewed() -> Scenario:
    scenario = Scenario(cases("entry_operations.json")[0])
    scenario.now = NOW
    scenario.channel.on_broadcast(OTHER, encode(Family.V4, Message(NOW + SKEW, [])))
    assert scenario.channel.skews == {OTHER: SKEW}
    return scenario


def test_skew_ends_when_our_clock_is_set(skewed: Scenario) -> None:
    skewed.now += SKEW
    assert skewed.channel.skews == {}


@pytest.mark.parametrize("skew", [SKEW, 0])
def test_skew_lasts_while_gossip_shows_it(skewed: Scenario, skew: int) -> None:
    for _ in range(3):
        skewed.now += 30
        skewed.channel.on_gossip(encode(Family.V4, Message(skewed.now + skew, [])))
    assert skewed.channel.skews == ({OTHER: SKEW} if skew else {})
