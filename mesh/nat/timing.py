"""The intervals of NAT traversal, in seconds."""

from typing import NamedTuple

from mesh.base.timers import Backoff, ScaledWait


class Timing(NamedTuple):
    # Changes are batched for this long before the peers without a link are reviewed.
    review_delay: ScaledWait = ScaledWait(0.05, 0.01, 2.0)
    # The time limit for the answer to an offer, and again for the connectivity checks.
    attempt_timeout: float = 4.0
    # The backoff between attempts. A link that has lived for `stable_link` resets it.
    retry: Backoff = Backoff(2.0, 300.0, jitter=(0.75, 1.25))
    stable_link: float = 10.0
    # Consent checks keep the mappings alive, and restore them after a gateway's reboot. RFC 7675 asks for at least 4 s,
    # which would double the outage.
    consent_interval: float = 2.0
    # The interval while a consent check is unanswered.
    consent_retry: float = 0.5
    # RFC 7675, section 5.1.
    consent_timeout: float = 30.0
    # The retransmission timeout of the stream (RFC 6298), with Linux's minimum.
    initial_rto: float = 0.5
    min_rto: float = 0.2


TIMING = Timing()
