"""Remembers what the kernel has flooded, for as long as copies of those frames may be queued for user space.

The kernel floods a frame at once, and queues a copy for the remaining next hops. The copy does not say which hops were
served, and the tables may have changed by the time it is read. A flood may be lost then, but must not be sent twice.
"""

from collections.abc import Callable, Hashable, Iterable
from typing import Generic, TypeVar

# A hold lasts for ticks, not for a time: a starved or suspended router has not read its queues either. Each tick takes
# a turn of the event loop, which reads 64 frames from each queue, so a hold outlasts a TAP's full queue of 1,000.
_TICK_S, _TICKS = 0.005, 20

Key = TypeVar("Key", bound=Hashable)
Later = Callable[[float, Callable[[], None]], object]


class DrainHold(Generic[Key]):
    """A set whose keys leave once the frames that were queued when they entered have been read.

    `later` calls a function after some seconds. `on_released` is called after keys have left.
    """

    def __init__(self, later: Later) -> None:
        self._later = later
        self._ticks = 0
        self._released_at: dict[Key, int] = {}
        self.on_released: Callable[[], None] = lambda: None

    def __contains__(self, key: Key) -> bool:
        return key in self._released_at

    def add_keys(self, keys: Iterable[Key]) -> None:
        was_idle = not self._released_at
        self._released_at.update(dict.fromkeys(keys, self._ticks + _TICKS))
        if was_idle and self._released_at:
            self._later(_TICK_S, self._on_tick)

    def _on_tick(self) -> None:
        self._ticks += 1
        count = len(self._released_at)
        self._released_at = {key: tick for key, tick in self._released_at.items() if tick > self._ticks}
        if self._released_at:
            self._later(_TICK_S, self._on_tick)
        if len(self._released_at) < count:
            self.on_released()
