"""The intervals and timeouts of sleeve, in seconds."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    # Heartbeats until a link is established. They start fast, because the peer may not know the connection at first.
    first_heartbeats: Backoff = Backoff(0.02, 0.5)
    # The interval of heartbeat rounds, and the time within which the next round comes even if its timer is late.
    heartbeat: float = 10.0
    round_deadline: float = 15.0
    # Heartbeats of a link on hold, which has to return before fastdp's hold time ends the connection.
    held_heartbeat: float = 3.0
    # A link is put on hold after this time without a heartbeat. The grace period is its last part (`HoldTimer`).
    hold_time: float = 60.0
    hold_grace: float = 5.0
    fragment_test_interval: float = 300.0
    # The wait for any acknowledgement before the next round of path MTU probes.
    probe_retry: Backoff = Backoff(0.1, 1.0)
    # The pause after a lost round of probes, so that a short burst of congestion does not take all rounds.
    lost_round_pause: float = 0.02
    # An overloaded peer answers late, and repeated probes would add to its work. Until the path MTU is verified, a
    # probe therefore waits for a multiple of the time that the first heartbeats took, up to a maximum.
    first_probe_factor: float = 3.0
    first_probe_max_wait: float = 3.0
    # Oversize frames wait this long for a check of a reduced path MTU. For the hold-off they get no further check.
    oversize_wait: float = 1.0
    oversize_holdoff: float = 0.02
    # After rekeying, the previous key is accepted this long. A peer that has not confirmed the new key by then is gone.
    previous_key_lifetime: float = 60.0
    # The minimum time between two reports about a link's bad datagrams; sleeve/core/rx.c has the same.
    bad_datagram_report: float = 60.0


TIMING = Timing()
