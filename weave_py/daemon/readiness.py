"""Decides whether this node can connect containers, for readiness probes. Sans-IO.

A running router may have no working connection. It is ready if it has an established connection to any peer, or knows
no peer. After its last connection has ended, it stays ready for a grace period, since a restarting peer is not this
node's fault. The IPAM ring must exist, too.
"""


class Readiness:
    """`grace_period` is in seconds. With 0, connections do not matter."""

    def __init__(self, grace_period: float) -> None:
        self._grace_period = grace_period
        self._connected_at: float | None = None

    def find_unready_reason(self, known: int, established: int, *, addresses: bool, now: float) -> str:
        """The reason why the node is not ready, or empty if it is.

        `known` counts the peers that are dialled or connected, and `established` the connected ones. `addresses` is
        whether there is a ring. `now` is a monotonic time in seconds.
        """
        if established or not known:
            self._connected_at = now
        if not addresses:
            return "no addresses are available yet: 'weave status ipam' shows the reason"
        if not self._grace_period:
            return ""
        if self._connected_at is None:
            return f"none of {known} known peers was reached yet"
        if now - self._connected_at > self._grace_period:
            return f"none of {known} known peers has been reached for {now - self._connected_at:.0f} seconds"
        return ""
