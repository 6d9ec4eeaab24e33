"""The route GET /ready, for readiness probes: 200 if containers can be connected, or else 503 with the reason.

A running router may have no working connection. It is ready if it has an established connection to any peer, or knows
no peer. After its last connection has ended, it stays ready for a grace period, since a restarting peer is not this
node's fault. The IPAM ring must exist, too.

On Kubernetes, a router that has been ready stays so without its peers. An unready pod would leave the Service of its
DNS server, and a rolling update would replace it at once. The Node's condition reports a lasting partition instead.
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from mesh.base.names import host_of
from mesh.base.status import ConnectionRow, MeshStatus
from weave_py.router.links.problems.failures import classify_failure
from weave_py.shared.http.messages import Request, Response

_GIVES_WAY = "this node is at its limit of pods, so this pod makes room for its successor"


class Readiness:
    """Decides whether a node is ready."""

    def __init__(self, grace_period: float) -> None:
        # In seconds. With 0, connections do not matter.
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


@dataclass(slots=True)
class ReadinessProbe:
    """Gathers the inputs of `Readiness`."""

    readiness: Readiness
    status: Callable[[], MeshStatus]
    has_ring: Callable[[], bool]  # true without IPAM, too
    failures: Callable[[], Sequence[str]]  # lists the kernel objects that cannot be restored
    stays_ready: bool = False
    list_down_hosts: Callable[[], Collection[str]] = tuple  # lists the IP addresses of peers that are known to be down
    # Returns whether a connection is established, which spares a healthy router the `status` of all.
    is_connected: Callable[[], bool] = bool
    # Returns whether this working router wants its pod to be deleted.
    gives_way: Callable[[], bool] = bool
    has_joined: bool = False

    def list_expected_connections(self) -> list[ConnectionRow]:
        """The connections that work or should work."""
        down = set(self.list_down_hosts())
        others = (row for row in self.status().connections if classify_failure(row.info).type is not None)
        return [row for row in others if row.state == "established" or host_of(row.address) not in down]

    def describe_isolation(self, now: float) -> str:
        """Why the router is no working member of its mesh, or empty if it is. `now` is a monotonic time."""
        states = ["established"] if self.is_connected() else [row.state for row in self.list_expected_connections()]
        established = states.count("established")
        reason = self.readiness.find_unready_reason(len(states), established, addresses=self.has_ring(), now=now)
        self.has_joined |= not reason
        return reason

    def find_unready_reason(self, now: float) -> str:
        """The reason why the router is not ready, or empty if it is."""
        ignores_peers = self.stays_ready and self.has_joined and self.has_ring()
        isolation = "" if ignores_peers else self.describe_isolation(now)
        return "; ".join(self.failures()) or isolation

    def is_working(self) -> bool:
        """Whether the router is ready, and not only because it stays so without its peers."""
        return not (self.failures() or self.describe_isolation(time.monotonic()))

    async def show_readiness(self, request: Request) -> Response:
        reason = _GIVES_WAY if self.gives_way() else self.find_unready_reason(time.monotonic())
        return Response(f"{reason or 'ready'}\n", 503 if reason else 200)
