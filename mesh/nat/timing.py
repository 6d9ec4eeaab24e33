"""The intervals of NAT traversal, in seconds."""

from mesh.base.timers import Backoff, ScaledWait

# Changes are batched for this long before the peers without a link are reviewed.
REVIEW_DELAY = ScaledWait(0.05, 0.01, 2.0)
# The time limit for the answer to an offer, and again for the connectivity checks.
ATTEMPT_TIMEOUT_S = 4.0
# The backoff between attempts. A link that has lived for `STABLE_LINK_S` resets it.
RETRY = Backoff(2.0, 300.0, jitter=(0.75, 1.25))
STABLE_LINK_S = 10.0
# Consent checks keep the mappings alive, and restore them after a gateway's reboot. RFC 7675 asks for at least 4 s,
# which would double the outage.
CONSENT_INTERVAL_S = 2.0
# The interval while a consent check is unanswered.
CONSENT_RETRY_S = 0.5
# Consent expires after this time (RFC 7675, section 5.1).
CONSENT_TIMEOUT_S = 30.0
# The retransmission timeout of the stream (RFC 6298), with Linux's minimum.
INITIAL_RTO_S = 0.5
MIN_RTO_S = 0.2
