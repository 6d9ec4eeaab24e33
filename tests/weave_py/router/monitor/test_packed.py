"""Updates that are decoded lazily give the same state, within the same limits."""

import zlib
from random import Random

import pytest

from mesh.gossip.replication import Update, Updates, Version
from weave_py.router.monitor import wire
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.router.monitor.collect import _cap_findings
from weave_py.router.monitor.store import MAX_FIELDS, StateStore


def receive_update(entries, base, changed, gone=()):
    update = wire.peek_update(wire.encode(wire.StateUpdate(7, base, base + 1, 5.0, changed, gone)))
    entries.apply(Update(Version(2, 7, base + 1), base, update))


@pytest.mark.parametrize("read_from", [0, 5, 39])
def test_state_is_the_same_whenever_it_is_first_read(read_from):
    rng, entries, state = Random(1), StateStore(1, 1, float), {}
    for base in range(40):
        gone = tuple(rng.sample(sorted(state), len(state) // 4))
        changed = {f"pod:{rng.randrange(30)}": (base, "[") for _ in range(3)}
        state = {key: value for key, value in state.items() if key not in gone} | changed
        receive_update(entries, base, changed, gone)
        assert entries.others[2].weight >= len(state)
        if base >= read_from:
            assert entries.others[2].fields == state


def test_a_malformed_message_changes_nothing():
    entries = StateStore(1, 1, float)
    receive_update(entries, 0, {"a": (1,)})
    text = b'{"run":7,"base":1,"version":2,"clock":5.0,"changed":{"a":[{}]}}'
    entries.apply(Update(Version(2, 7, 2), 1, wire.peek_update(b"\1" + zlib.compress(text))))
    assert entries.others[2].fields == {"a": (1,)}


def test_undecoded_fields_count_against_the_limit():
    entries = StateStore(1, 1, float)
    for base in range(3):
        receive_update(entries, base, {f"{base}:{number}": (1,) for number in range(MAX_FIELDS // 2)})
        assert (2 in entries.others) == (base < 2)


def test_findings_of_one_check_are_capped():
    findings = [{"Check": "agreement", "What": f"peer {number}"} for number in range(300)]
    reported = [each["What"] for each in _cap_findings([*findings, {"Check": "mtu", "What": "small"}])]
    assert reported == [*(f"peer {number}" for number in range(5)), "there are more findings", "small"]


@pytest.mark.parametrize("read", [False, True])
@pytest.mark.parametrize("updates", [1, 7, 8, 20])
def test_state_is_passed_on_without_decoding_or_encoding(monkeypatch, updates, read):
    ours, theirs, codec = StateStore(1, 1, lambda: 100.0), StateStore(3, 1, lambda: 200.0), MonitorCodec(1)
    state = {f"pod:{base}": (base,) for base in range(updates)}
    for base in range(updates):
        receive_update(ours, base, {f"pod:{base}": (base,)})
        assert not read or ours.others[2].fields
    if read and updates >= 8:
        # The first answer packs a state that is read and has changed often.
        ours.full_state(2)
    with monkeypatch.context() as patch:
        patch.delattr(wire, "encode")
        patch.delattr(wire, "decode")
        answer = codec.encode(Updates([Update(Version(2, 7, updates), 0, ours.full_state(2))]))
    for update in codec.decode(1, answer).updates:
        assert update.base in (0, update.version.number - 1)
        theirs.apply(update)
    assert (theirs.others[2].fields, theirs.others[2].version, theirs.others[2].skew) == (state, updates, -195.0)
