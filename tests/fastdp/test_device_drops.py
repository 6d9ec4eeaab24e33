"""Which drops of a per-peer device count as a firewall's."""

import pytest

from fastdp.per_peer.drops import RETRY_S, DeviceDrops


def replay(readings, unanswered=()):
    drops = DeviceDrops()
    for second, (sent, dropped) in enumerate(readings):
        drops.record_counters(sent, dropped, second)
        if second not in unanswered:
            drops.record_answer(second)
    return drops


@pytest.mark.parametrize(
    "readings",
    [
        pytest.param([(n, 100 * n) for n in range(9)], id="full queue"),
        pytest.param([(1, 0), (1, 100), *[(1, 200)] * 7], id="short outage"),
        pytest.param([(1, n // 2) for n in range(9)], id="few frames"),
        pytest.param([(0, 900)] * 9, id="before this router"),
    ],
)
def test_other_drops_do_not_block_the_device(readings):
    assert not replay(readings).is_blocked(9)


def test_outage_that_drops_the_probes_too_does_not_block_the_device():
    assert not replay([(7, 10 * n) for n in range(20)], unanswered=range(3, 19)).is_blocked(20)


def test_blocked_device_is_retried_until_it_sends():
    drops, retry_at = replay((7, n) for n in range(6)), 5 + RETRY_S
    assert drops.is_blocked(retry_at - 1) and not drops.is_blocked(retry_at)
    drops.record_counters(7, 6, retry_at)
    assert drops.is_blocked(retry_at)
    drops.record_counters(8, 6, retry_at)
    assert not drops.is_blocked(retry_at)
