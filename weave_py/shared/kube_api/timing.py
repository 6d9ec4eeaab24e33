"""The intervals, timeouts and backoffs of the Kubernetes client. Sans-IO."""

from random import Random
from typing import NamedTuple

from mesh.base.timers import Backoff

# A longer Retry-After is capped, so that one response cannot stop a watch for long.
_MAX_RETRY_AFTER_S = 120.0


class Timing(NamedTuple):
    """The timeouts and intervals of the Kubernetes client, in seconds."""

    # Retries of failed requests have jitter, so that the nodes do not all return to a restarted API server at once.
    retry: Backoff = Backoff(1.0, 30.0, jitter=(0.5, 1.0))
    connect_timeout: float = 10.0
    request_timeout: float = 30.0
    # For this long after an unreachable server answers again, forbidden requests are repeated at the second interval.
    server_start: float = 10.0
    server_start_retry: float = 1.0
    # The range of a watch's random `timeoutSeconds`. If the server does not end the watch, we do after the grace time.
    watch_timeout: tuple[int, int] = (300, 600)
    watch_grace: float = 30.0
    # Servers send bookmarks every minute, or never. If they stop for this long, the watch is considered dead.
    bookmark_timeout: float = 180.0
    # The router's health is polled at this interval. Only a lasting failure sets NetworkUnavailable, since that keeps
    # new pods off the node.
    health_interval: float = 5.0
    unavailable_after: float = 60.0
    # A running pod without a port is examined again at this interval, and reported if it still has none.
    detached_pods: float = 30.0


TIMING = Timing()


def retry_delay(failures: int, rng: Random, retry_after: float | None = None) -> float:
    """The seconds to wait after this many consecutive failures (1 or more), and at least the server's Retry-After."""
    backoff = TIMING.retry.delay(failures, rng)
    return backoff if retry_after is None else max(backoff, min(retry_after, _MAX_RETRY_AFTER_S) + rng.random())
