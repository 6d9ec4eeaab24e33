"""The MTU of one fastdp link in our direction, which is below the bridge's while the path is narrower. Sans-IO.

    evidence                                                  the link's MTU becomes
    the kernel knows a smaller path MTU                       what fits that, and at most 1376
    the peer receives none of our heartbeats                  at most 1376
    the peer's heartbeats are shorter, and trials are lost    the size of its heartbeats
    a trial is answered, and the route fits it                the bridge's

Heartbeats and probes have the link's MTU, so they prove it as they would the bridge's. A *trial* is a heartbeat of the
full MTU that the peer's router answers. A path that is too narrow for IPv6 is left to sleeve, which fragments.

Packets above the link's MTU are fitted as by their receiver (`mesh.overlay.bridge_mtu`), other large frames go over
sleeve, and the MSS of a SYN is lowered if that is its first option.
Source: docs/protocol/vxlan.md, "Link MTU"; RFC 8899 has the same states, with a search between them.
"""

from fastdp.codec import DEFAULT_MTU
from mesh.overlay.icmp import IPV6_MIN_MTU

_MAX_LOST_TRIALS = 3


class LinkMtu:
    """The MTU of one link, as the size of the inner IP packet.

    `can_narrow` means that the kernel enforces it, and that the peer answers trials.
    """

    def __init__(self, full: int, *, can_narrow: bool) -> None:
        self.full = self.current = self._peer = full
        self._can_narrow = can_narrow
        self._unanswered_trials = 0

    @property
    def both_ways(self) -> int:
        """The size of a kernel probe whose reply proves both directions, as the peer's heartbeat would."""
        return max(self.current, min(self._peer, self.full))

    @property
    def needs_trials(self) -> bool:
        return self.current < self.full or self._is_above_peer

    @property
    def is_in_doubt(self) -> bool:
        """Whether the next trial is urgent, since frames may be lost meanwhile."""
        return self._is_above_peer and self._unanswered_trials > 1

    @property
    def _is_above_peer(self) -> bool:
        """Whether our MTU exceeds the peer's.

        Its shorter probes return even if our frames are lost, so it would never report that.
        """
        return self._can_narrow and IPV6_MIN_MTU <= self._peer < self.current

    def limit(self, mtu: int) -> None:
        """Never exceed this size, because the peer drops larger packets without an ICMP error."""
        self.full, self.current = min(self.full, mtu), min(self.current, mtu)

    def fit_path(self, largest: int) -> bool:
        """Narrow the link, if necessary, to a path that carries this size. Return whether it fits then."""
        if largest < self.current:
            self._narrow(min(largest, DEFAULT_MTU))
        return self.current <= largest

    def on_peer_heartbeat(self, mtu: int) -> bool:
        """Note the size of a heartbeat that is no trial. Return whether it puts our own in doubt."""
        has_shrunk, self._peer = mtu < self._peer, mtu
        if is_suspect := has_shrunk and self._is_above_peer:
            self._unanswered_trials = 1
        return is_suspect

    def prepare_heartbeat(self, *, is_unheard: bool) -> None:
        """Choose the size of the next heartbeat, which follows a trial if `needs_trials`."""
        if self._is_above_peer and self._unanswered_trials > _MAX_LOST_TRIALS:
            self._narrow(self._peer)
        elif is_unheard:
            self._narrow(DEFAULT_MTU)
        self._unanswered_trials += self.needs_trials

    def on_trial_answered(self) -> bool:
        """Return whether the path has just recovered, so that the kernel's cached path MTU is outdated."""
        unanswered, self._unanswered_trials = self._unanswered_trials, 0
        return unanswered > 1

    def widen(self) -> None:
        self.current = self.full

    def _narrow(self, mtu: int) -> None:
        if self._can_narrow and IPV6_MIN_MTU <= mtu < self.current:
            self.current, self._unanswered_trials = mtu, 2
