"""The intervals and timeouts of Services between clusters, all in seconds."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    # A Service is examined again only when the watches show our writes, or after this time.
    confirm_timeout: float = 1.0
    retry: Backoff = Backoff(0.25, 30.0)


TIMING = Timing()
