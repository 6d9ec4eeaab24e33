"""Records Events for invalid policies: on this node, and on each of its pods that such a policy isolates."""

from weave_py.kube.events import EventRecorder
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Pod

_REASON = "PolicyRefused"


class PolicyEvents:
    """Each policy's error is recorded once for each object."""

    def __init__(self, model: Model, node: str, events: EventRecorder) -> None:
        self._model = model
        self._node = node
        self._events = events
        self._recorded: set[tuple[str, str]] = set()

    def record_new_refusals(self) -> None:
        """Record the Events that are new since the last call."""
        current: dict[tuple[str, str], Pod | None] = {}
        for policy in self._model.policies.values():
            if not policy.error or policy.audit:
                continue
            text = f"the NetworkPolicy {policy} is invalid, so it isolates its pods and allows nothing: {policy.error}"
            current["", text] = None
            for pod in map(self._model.pods.__getitem__, self._model.pods_in.get(policy.namespace, ())):
                if pod.node == self._node and policy in self._model.policies_selecting(pod):
                    current[pod.uid, text] = pod
        for kind, policies in (
            ("NetworkPolicy", self._model.policies),
            ("ClusterNetworkPolicy", self._model.cluster_policies),
        ):
            for faulty in policies.values():
                current |= {("", f"the {kind} {faulty} has a fault: {fault}"): None for fault in faulty.faults[:1]}
        for (uid, text), subject in current.items():
            if (uid, text) in self._recorded:
                continue
            if subject is None:
                self._events.record_node_event(_REASON, text)
            else:
                self._events.record_pod_event(subject.namespace, subject.name, uid, _REASON, text)
        self._recorded = set(current)
