"""The C extension's MAC table resists hash flooding."""

import time

import pytest

from tests.sleeve.nodes import NO_CORE

core = pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
COUNT = 12_000


def seconds(macs: list[bytes]) -> float:
    """Measure the CPU time for learning addresses that a container chose."""
    state = core.lib.core_new(1)
    try:
        started = time.thread_time()
        for mac in macs:
            core.lib.table_set_mac(state, mac, 1)
        return time.thread_time() - started
    finally:
        core.lib.core_free(state)


def test_chosen_mac_addresses_do_not_slow_down_the_table() -> None:
    # An unkeyed multiplicative hash, as many tables have, puts all of these into one bucket.
    inverse = pow(0x9E3779B97F4A7C15, -1, 1 << 48)
    chosen = [(number * inverse % (1 << 48)).to_bytes(6, "big") for number in range(COUNT)]
    others = [number.to_bytes(6, "big") for number in range(COUNT)]
    assert len(set(chosen)) == COUNT
    ratios = [seconds(chosen) / seconds(others) for _ in range(5)]
    assert min(ratios) < 4, ratios
