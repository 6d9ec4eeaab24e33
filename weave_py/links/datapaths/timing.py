"""The intervals and timeouts of the data paths' background tasks, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # How often old MAC addresses are aged out.
    mac_expiry: float = 60.0
    # How long an inherited data path waits for its hosts to connect over sleeve, and how often that is checked.
    handover_timeout: float = 5.0
    handover_poll: float = 0.05
    # The time that the neighbours' routes need to converge on a new link.
    route_convergence: float = 0.3


TIMING = Timing()
