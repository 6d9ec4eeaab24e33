"""News that stays packed until it is read gives the same state, within the same limits."""

import zlib
from random import Random

import pytest

from mesh.replication import Update, Version
from weave_py.view import wire
from weave_py.view.collect import _first_of_each_check
from weave_py.view.entries import MAX_PARTS, Entries


def hear(entries, base, changed, gone=()):
    news = wire.skim(wire.encode(wire.News(7, base, base + 1, 5.0, changed, gone)))
    entries.apply(Update(Version(2, 7, base + 1), base, news))


@pytest.mark.parametrize("read_from", [0, 5, 39])
def test_the_state_whenever_it_is_first_read(read_from):
    rng, entries, state = Random(1), Entries(1, 1, float), {}
    for base in range(40):
        gone = tuple(rng.sample(sorted(state), len(state) // 4))
        changed = {f"pod:{rng.randrange(30)}": (base, "[") for _ in range(3)}
        state = {key: value for key, value in state.items() if key not in gone} | changed
        hear(entries, base, changed, gone)
        assert entries.others[2].weight >= len(state)
        if base >= read_from:
            assert entries.others[2].parts == state


def test_a_malformed_message_changes_nothing():
    entries = Entries(1, 1, float)
    hear(entries, 0, {"a": (1,)})
    text = b'{"run":7,"base":1,"version":2,"clock":5.0,"changed":{"a":[{}]}}'
    entries.apply(Update(Version(2, 7, 2), 1, wire.skim(b"\1" + zlib.compress(text))))
    assert entries.others[2].parts == {"a": (1,)}


def test_unread_parts_count_against_the_limit():
    entries = Entries(1, 1, float)
    for base in range(3):
        hear(entries, base, {f"{base}:{number}": (1,) for number in range(MAX_PARTS // 2)})
        assert (2 in entries.others) == (base < 2)


def test_a_finding_about_every_peer_is_not_sent_for_every_peer():
    findings = [{"Check": "agreement", "What": f"peer {number}"} for number in range(300)]
    told = [each["What"] for each in _first_of_each_check([*findings, {"Check": "mtu", "What": "small"}])]
    assert told == [*(f"peer {number}" for number in range(5)), "there are more findings", "small"]
