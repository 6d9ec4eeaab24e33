"""Answers whether a pod can start on this host, for ADD, for STATUS and for the Node's condition.

A pod needs an address ring and, with network policy, a weave-npc that admits pods. weave-npc is away for a while at
each of its restarts. ADD waits for it then, and the condition does not change until the obstacle has lasted.
"""

import time
from collections.abc import Callable
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from weave_py.router.cni.interfaces import PodPolicy

_NPC_RESTART_S = 60.0
_NO_RING = "no address can be allocated yet: the peers have no address ring; see 'weave status ipam'"


class Prerequisite(Enum):
    RING = auto()
    POLICY = auto()


class Obstacle(NamedTuple):
    """Why no pod can start."""

    missing: Prerequisite
    text: str
    is_lasting: bool  # false if a restart explains it


class StartCheck:
    """Finds what keeps pods from starting.

    `policy` is None without network policy. `clock` returns monotonic seconds.
    """

    def __init__(
        self, has_ring: Callable[[], bool], policy: PodPolicy | None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.policy = policy
        self._has_ring = has_ring
        self._clock = clock
        self._refused_since: float | None = None

    async def find_obstacle(self) -> Obstacle | None:
        if not self._has_ring():
            return Obstacle(Prerequisite.RING, _NO_RING, is_lasting=True)
        if self.policy is None or not (text := await self.policy.describe_obstacle()):
            self._refused_since = None
            return None
        if self._refused_since is None:
            self._refused_since = self._clock()
        is_lasting = self._clock() - self._refused_since >= _NPC_RESTART_S
        return Obstacle(Prerequisite.POLICY, f"{text}; read the log of the container weave-npc", is_lasting)

    async def confirm_obstacle(self) -> Obstacle | None:
        """Check again if weave-npc was an obstacle at the last check. An ADD on a healthy node thus costs no query."""
        return None if self._refused_since is None else await self.find_obstacle()
