"""The timeouts of the HTTP server."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    """All times are in seconds."""

    # A connection that sends no request holds a descriptor for nothing (a Slowloris attack).
    first_request: float = 10.0
    # The idle timeout between two requests. It outlasts the usual scrape intervals of Prometheus.
    keep_alive: float = 75.0
    # For the client to read a response, or for a throttled request to get its turn.
    write: float = 300.0
    # For a refused client to read the error and close (lingering close).
    linger: float = 5.0
    # Between two checks of whether a half-closed connection has been closed completely.
    half_close: Backoff = Backoff(0.01, 1.0)
    # For requests in progress to finish when the server stops.
    shutdown: float = 1.0


TIMING = Timing()
