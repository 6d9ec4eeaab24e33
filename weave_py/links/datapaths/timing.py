"""The intervals and timeouts of the data paths' background tasks, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # How long an inherited data path waits for its hosts to connect over sleeve, and how often that is checked.
    handover_timeout: float = 5.0
    handover_poll: float = 0.05


TIMING = Timing()
