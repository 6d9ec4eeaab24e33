"""The anti-replay window: accepts every sequence number once, in any order, within two windows of 2^20.

A block-wise window like that of RFC 6479, with Weave Net's sizes: two sets of bits, for the current window and the one
before. Source: docs/protocol/sleeve.md, "Replay window".
"""

WINDOW_BITS = 20
_SIZE_BYTES = 1 << (WINDOW_BITS - 3)
_OFFSET = (1 << WINDOW_BITS) - 1


class ReplayWindow:
    """The sequence numbers seen on one counter. A window takes 128 KiB, allocated with its first number."""

    __slots__ = ("_current", "_number", "_previous")

    def __init__(self) -> None:
        self._number = 0
        self._current: bytearray | None = None
        self._previous: bytearray | None = None

    def accept(self, sequence: int) -> bool:
        """Record an authenticated number; False if it was seen before or is too old."""
        number = sequence >> WINDOW_BITS
        seen = self._current
        if number != self._number or seen is None:
            seen = self._select_window(number)
            if seen is None:
                return False
        offset = sequence & _OFFSET
        byte, bit = offset >> 3, 1 << (offset & 7)
        if seen[byte] & bit:
            return False
        seen[byte] |= bit
        return True

    def _select_window(self, number: int) -> bytearray | None:
        """Return the bitmap of a window, which becomes the current one if it is newer; None if it is too old."""
        if number > self._number:
            self._previous = self._current if number == self._number + 1 else None
            self._current = None
            self._number = number
        if number == self._number:
            self._current = self._current or bytearray(_SIZE_BYTES)
            return self._current
        if number == self._number - 1:
            self._previous = self._previous or bytearray(_SIZE_BYTES)
            return self._previous
        return None
