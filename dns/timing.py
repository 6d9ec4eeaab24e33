"""The intervals and timeouts of the DNS service that tests vary, all in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # An idle client connection is closed, so that others can have its slot (RFC 7766 §6.2.3).
    tcp_idle_s: float = 8.0
    # The interval at which a failed write to the journal is retried.
    journal_retry_s: float = 5.0


TIMING = Timing()
