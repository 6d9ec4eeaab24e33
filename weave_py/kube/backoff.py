"""The delay after failures: doubled each time up to a limit, and random, so that clients do not retry together."""

from random import Random

_FIRST_S = 1.0
_LONGEST_S = 30.0
# Longest Retry-After of a server that is respected.
_MAX_RETRY_AFTER_S = 120.0


def delay(failures: int, rng: Random, retry_after: float | None = None) -> float:
    """Seconds to wait after this many failures in a row (1 or more), at least as long as the server demands."""
    longest = min(_LONGEST_S, _FIRST_S * 2.0 ** min(failures - 1, 10))
    waiting = longest * (0.5 + rng.random() / 2)
    if retry_after is None:
        return waiting
    return max(waiting, min(retry_after, _MAX_RETRY_AFTER_S) + rng.random())
