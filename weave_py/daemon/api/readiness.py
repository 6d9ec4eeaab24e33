"""Decides whether this node can connect containers, for readiness probes. No I/O.

A running router may have no working connection. It counts as ready with an established connection to any peer, or if it
knows no peer. After the last connection ended it stays ready for a while, since a restarting peer is no fault of this
node. The address ring must exist, too.
"""


class Readiness:
    """`patience`: seconds without an established connection until the node counts as cut off; 0: never."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._reached: float | None = None

    def obstacle(self, known: int, established: int, *, addresses: bool, now: float) -> str:
        """Why the node is not ready; empty if it is.

        `known`: number of peers to dial or connected, `established`: how many are; `addresses`: whether there is a
        ring; `now`: monotonic seconds.
        """
        if established or not known:
            self._reached = now
        if not addresses:
            return "no addresses are available yet: 'weave status ipam' shows the reason"
        if not self._patience:
            return ""
        if self._reached is None:
            return f"none of {known} known peers was reached yet"
        if now - self._reached > self._patience:
            return f"none of {known} known peers has been reached for {now - self._reached:.0f} seconds"
        return ""
