"""Which control messages verify a link's path MTU, and when its fragmentation test is repeated."""

import pytest

from sleeve.link import FRAGMENT_TEST_SIZE, ControlTag
from sleeve.timing import TIMING
from tests.sleeve.test_link import PEER, establish, make_link


@pytest.mark.parametrize(("tag", "verified"), [(ControlTag.MTU_VERIFIED, True), (99, False)])
def test_probe_is_acknowledged_only_by_its_own_control_message(tag: int, verified: bool) -> None:
    link, _ = make_link(PEER)
    establish(link)
    link.on_control(tag, link.path.mtu.to_bytes(2, "big"), 0.1)
    assert link.path.verified == verified


def test_fragment_test_is_repeated_when_its_timer_is_due() -> None:
    link, effects = make_link(PEER)
    establish(link)
    link.on_frame_fragmented(0.0)
    effects.quiet_for = 0.0
    link.tick(TIMING.fragment_test_interval)
    assert sum(len(frame) == FRAGMENT_TEST_SIZE for frame, _ in effects.sent) == 2
