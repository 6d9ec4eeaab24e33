"""The anti-replay window at its boundaries, in Python and in the C extension."""

import pytest

from mesh.base.names import PeerName
from sleeve.datagram import WINDOW_BITS, frame_header
from tests.sleeve.nodes import NO_CORE
from tests.sleeve.stacks import LOCAL, OURSELF, REMOTE, Stack

# Each step is a sequence number, as window and offset, and whether it is accepted.
CASES = {
    "next window keeps the current one": [(0, 5, True), (1, 0, True), (0, 5, False), (0, 6, True), (0, 6, False)],
    "jump forgets the current window": [(0, 5, True), (2, 0, True), (1, 5, True), (1, 5, False), (2, 5, True)],
    "jump forgets the previous window": [(0, 5, True), (1, 0, True), (3, 0, True), (2, 5, True), (2, 5, False)],
    "older windows are rejected": [(2, 0, True), (0, (1 << WINDOW_BITS) - 1, False), (1, 0, True)],
}


@pytest.mark.parametrize("packets", ["python", "native"])
@pytest.mark.parametrize("steps", CASES.values(), ids=CASES)
def test_sequence_number_is_accepted_once_within_two_windows(packets: str, steps: list[tuple[int, int, bool]]) -> None:
    if packets == "native":
        pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
    frame = LOCAL + REMOTE + bytes(50)
    stack = Stack(packets)
    try:
        neighbour = stack.neighbours[2]
        for window, offset, accepted in steps:
            neighbour.session._sequence[False] = window << WINDOW_BITS | offset
            neighbour.send(frame_header(PeerName(2), OURSELF, len(frame)) + frame, df=False)
            stack.settle()
            assert stack.injected() == [frame] * accepted, (window, offset)
        assert stack.counts["replayed"] == sum(not accepted for *_, accepted in steps)
    finally:
        stack.close()
