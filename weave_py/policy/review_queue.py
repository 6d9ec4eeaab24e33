"""Decides when the connections of an address are judged again. Sans-IO.

Each review makes the kernel walk its whole conntrack table. A running pod that loses a permission is reviewed at once.
But pods start and end all the time, and that hardly ever leaves a connection to be ended, so they share rounds:

    a pod starts      it can have only what passed before this node knew it; the next round
    a sandbox ends    nobody can use its entries; a round after their deletion, or at once on reuse
"""

import math
from collections.abc import Iterable, Set

from weave_py.policy.timing import TIMING


class ReviewQueue:
    """The addresses whose connections await a review. Times are monotonic, in seconds."""

    def __init__(self) -> None:
        self.urgent: set[bytes] = set()
        # The time of each address's round, in ascending order.
        self._started: dict[bytes, float] = {}
        self._released: dict[bytes, float] = {}

    @property
    def next_round(self) -> float:
        return min(next(iter(waiting.values()), math.inf) for waiting in (self._started, self._released))

    def add(self, addresses: Iterable[bytes], started: Set[bytes], released: Set[bytes], now: float) -> None:
        """Queue the `addresses`. Those that are neither `started` nor `released` are urgent."""
        for address in addresses:
            if address in released:
                self._started.pop(address, None)
                self._released.setdefault(address, _find_round(now + TIMING.release_review_delay))
            elif address in started:
                self._started.setdefault(address, _find_round(now))
            else:
                self.urgent.add(address)

    def notice_owners(self, addresses: Iterable[bytes]) -> None:
        """Take addresses that have got a pod. It must not inherit what their previous one was allowed."""
        self.urgent.update(one for one in addresses if self._released.pop(one, None) is not None)

    def take_due(self, now: float) -> set[bytes]:
        due, self.urgent = self.urgent, set()
        for waiting in (self._started, self._released):
            for address in [address for address, at in waiting.items() if at <= now]:
                del waiting[address]
                due.add(address)
        return due


def _find_round(earliest: float) -> float:
    return math.ceil(earliest / TIMING.review_round) * TIMING.review_round
