"""The intervals of NAT traversal, in seconds."""

from typing import NamedTuple

from mesh.base.timers import Backoff, ScaledWait


class Timing(NamedTuple):
    # Changes are batched for this long before the peers without a link are reviewed.
    review_delay: ScaledWait = ScaledWait(0.05, 0.01, 2.0)
    # TCP goes first. The first offer follows this long after the time by which both ends have dialled.
    offer_delay: float = 0.75
    # The end with the higher name waits longer still, so that offers seldom cross.
    second_offer_delay: float = 1.5
    # The time limit for the answer to an offer, and again for the connectivity checks.
    attempt_timeout: float = 4.0
    # The pauses between the rounds of connectivity checks. The rest of the attempt and the first `retry` make the
    # longest gap between checks, 3 s, which bounds how late a healed path is found.
    check_pauses: tuple[float, ...] = (0.1, 0.2, 0.4, 0.8, 1.0, 1.0)
    # The backoff between attempts. A link that has lived for `stable_link` resets it.
    retry: Backoff = Backoff(2.0, 300.0, jitter=(0.75, 1.25))
    stable_link: float = 10.0
    # For this long after a link was last seen working, failed checks cause no backoff: the path has worked, and
    # the attempts cost about as much as the link's consent checks did.
    link_memory: float = 3600.0
    # The pause of all attempts after a link has timed out in our gateway's reboot. A NAT without an inbound filter may
    # have moved the host to a port that nobody knows. Linux gives that port to new flows until 30 s after the last.
    pause_after_reboot: float = 36.0
    # Consent checks keep the mappings alive, and restore them after a gateway's reboot. RFC 7675 asks for at least 4 s,
    # which would double the outage.
    consent_interval: float = 2.0
    # On a dormant link the ends take turns, so that either gateway sees a check this often. Some forget after 5 s.
    dormant_interval: float = 4.0
    # The interval while a consent check is unanswered.
    consent_retry: float = 0.5
    # RFC 7675, section 5.1.
    consent_timeout: float = 30.0
    # For this long after our own mapping has changed, one unanswered consent check starts a new attempt.
    mapping_change_memory: float = 5.0
    # The retransmission timeout of the stream (RFC 6298), with Linux's minimum.
    initial_rto: float = 0.5
    min_rto: float = 0.2
    max_rto: float = 8.0


TIMING = Timing()
