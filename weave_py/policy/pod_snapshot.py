"""What a sandbox's rules follow from, so that the next weave-npc can write them without its Pod. Sans-IO."""

from dataclasses import dataclass, field
from typing import Any, Self

from weave_py.policy.model import policy
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Document, Pod, PodKey, make_lingering_key
from weave_py.policy.model.policy import NamedPort
from weave_py.policy.model.selector import Labels
from weave_py.policy.model.traffic import Protocol


@dataclass(frozen=True, slots=True)
class PodSnapshot:
    """The labels, ports and policies from which a sandbox's rules follow."""

    labels: Labels = field(hash=False)
    namespace_labels: Labels = field(hash=False)
    ports: tuple[tuple[NamedPort, int], ...] = ()
    # Only a lingering pod has any, since no other keeps a deleted policy.
    policies: tuple[Document, ...] = field(default=(), hash=False)

    @classmethod
    def capture(cls, model: Model, pod: Pod) -> Self:
        policies = tuple(one.document for one in model.policies_selecting(pod)) if pod.is_lingering else ()
        return cls(pod.labels, model.namespaces[pod.namespace], pod.ports, policies)

    @classmethod
    def decode(cls, row: dict[str, Any]) -> Self:
        """Raises KeyError, TypeError, ValueError."""
        ports = tuple((NamedPort(name, Protocol[protocol]), int(number)) for name, protocol, number in row["ports"])
        return cls(dict(row["labels"]), dict(row["namespaceLabels"]), ports, tuple(row["policies"]))

    def encode(self) -> dict[str, Any]:
        return {
            "labels": self.labels,
            "namespaceLabels": self.namespace_labels,
            "ports": [(named.name, named.protocol.name, number) for named, number in self.ports],
            "policies": self.policies,
        }

    def restore_pod(self, model: Model, key: PodKey, uid: str, node: str, addresses: tuple[bytes, ...]) -> Pod:
        """Put the pod into the model as a lingering one. The caller must admit its addresses."""
        key = make_lingering_key(key, uid)
        pod = Pod(key, uid, "", self.labels, addresses, node, host_network=False, finished=False, ports=self.ports)
        model.put_pod(pod)
        for document in self.policies:
            model.keep_policy(policy.parse(document), [key])
        return pod
