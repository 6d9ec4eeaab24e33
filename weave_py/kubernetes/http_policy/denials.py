"""Counts the requests that the proxies refuse, and describes them for `weave npc drops` and Events. Sans-IO."""

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass

from mesh.base.text import sanitise_text
from weave_py.kubernetes.http_policy.explain import STATUS_CODES
from weave_py.kubernetes.http_policy.planner import PlannedProxy
from weave_py.kubernetes.http_policy.wire import Denial, RequestAction
from weave_py.policy.kernel.drops import DescribeAddress, DroppedConnection
from weave_py.policy.kernel.packet import TCP, PacketHeaders
from weave_py.policy.model.objects import pack_address
from weave_py.policy.model.traffic import Direction

# In each period, equal requests are shown once, and only this many: one client must not displace all other drops.
_PERIOD_S, _MAX_PER_POD, _MAX_PER_CLIENT = 60.0, 200, 20


@dataclass(frozen=True)
class RefusedRequest(DroppedConnection):
    """A request that HTTPPolicy denies."""

    method: str
    path: str
    status: int | None  # None if the request has passed under audit

    def __str__(self) -> str:
        outcome = f"refused with {self.status}" if self.status else "would be refused"
        ends = f"from {self.source} to {self.destination}:{self.packet.port}"
        return f"{self.method} {self.path} {ends} {outcome} by HTTPPolicy {', '.join(self.policies)}"

    def document(self) -> dict[str, object]:
        return {**super().document(), "method": self.method, "path": self.path, "status": self.status}


def describe_refused_probe(denial: Denial, proxy: PlannedProxy, kubelet: Container[bytes]) -> str:
    """Return the message of an Event; empty unless the request is a probe or a hook from a `kubelet` address."""
    policies = ", ".join(map(str, proxy.rules.policies.get(denial.port, ())))
    if not (denial.is_probe and policies and proxy.pod.probes and pack_address(denial.source) in kubelet):
        return ""
    verb = "would refuse" if denial.action == RequestAction.AUDIT else "refuses"
    request = sanitise_text(f"{denial.method} {denial.path:.200}")
    return (
        f"HTTPPolicy {policies} {verb} {request} on port {denial.port}, to which a probe or hook is redirected; "
        "let it ask for a path that the server does not redirect"
    )


class DenialLog:
    """Logs and counts denied requests."""

    def __init__(self, describe: DescribeAddress) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()  # by policy and action
        self._describe = describe
        self._period = 0.0
        self._shown: dict[str, set[Denial]] = {}

    def record_denial(self, denial: Denial, proxy: PlannedProxy, now: float) -> RefusedRequest | None:
        """Return None if it needs no report. `now` is a Unix time. Raises ValueError."""
        policies, action = tuple(map(str, proxy.rules.policies.get(denial.port, ()))), RequestAction(denial.action)
        self.counts.update({(policy, action.value): denial.requests for policy in policies})
        if now // _PERIOD_S != self._period:
            self._period, self._shown = now // _PERIOD_S, {}
        shown, single = self._shown.setdefault(denial.guard, set()), denial._replace(requests=1)
        source, destination = pack_address(denial.source), pack_address(denial.destination)
        if not (source and destination and policies) or single in shown or len(shown) >= _MAX_PER_POD:
            return None
        if sum(earlier.source == denial.source for earlier in shown) >= _MAX_PER_CLIENT:
            return None
        shown.add(single)
        return RefusedRequest(
            now,
            Direction.INGRESS,
            PacketHeaders(source, destination, TCP, port=denial.port),
            self._describe(Direction.EGRESS, source).name,
            str(proxy.pod),
            policies,
            sanitise_text(denial.method),
            sanitise_text(denial.path),
            STATUS_CODES.get(action),
        )
