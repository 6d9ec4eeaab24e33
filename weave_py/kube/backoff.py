"""The delay before a failed request is retried: exponential backoff with jitter, which honours Retry-After."""

from random import Random

from weave_py.kube.timing import TIMING


def retry_delay(failures: int, rng: Random, retry_after: float | None = None) -> float:
    """The seconds to wait after this many consecutive failures (1 or more), and at least the server's Retry-After."""
    backoff = TIMING.retry.delay(failures, rng)
    return backoff if retry_after is None else max(backoff, min(retry_after, TIMING.max_retry_after) + rng.random())
