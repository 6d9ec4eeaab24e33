"""The kinds of Kubernetes objects that weave-npc watches. Sans-IO.

To watch another kind, add its record to `KINDS` and allow `list` and `watch` in the manifest's ClusterRole. The
reflector, the wait for the initial list, readiness and the watch metrics follow from the record.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from weave_py.kube.resource import NAMESPACES, NETWORK_POLICIES, NODES, PODS, Resource
from weave_py.npc.model import policy
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Document, Pod, parse_labels, parse_node_addresses, parse_pod
from weave_py.npc.model.selector import Labels

Trimmed = TypeVar("Trimmed")
Parsed = TypeVar("Parsed")


@dataclass(frozen=True, slots=True)
class Kind(Generic[Trimmed, Parsed]):
    """A kind of object, and how it enters and leaves the model.

    `trim` reduces an API object to what the reflector caches; `parse` converts that to the model's form.
    """

    name: str
    resource: Resource
    trim: Callable[[Document], Trimmed]
    parse: Callable[[Trimmed], Parsed]
    put: Callable[[Model, Parsed], None]
    delete: Callable[[Model, Trimmed], None]

    def apply(self, model: Model, document: Document) -> None:
        """Put a whole API object into the model."""
        self.put(model, self.parse(self.trim(document)))


def _trim_metadata(document: Document) -> Document:
    metadata = document["metadata"]
    return {"metadata": {field: metadata[field] for field in ("name", "namespace", "labels") if metadata.get(field)}}


NAMESPACE: Kind[Document, tuple[str, Labels]] = Kind(
    "Namespace",
    NAMESPACES,
    trim=_trim_metadata,
    parse=lambda trimmed: (trimmed["metadata"]["name"], parse_labels(trimmed)),
    put=lambda model, parsed: model.set_namespace(*parsed),
    delete=lambda model, trimmed: model.set_namespace(trimmed["metadata"]["name"], None),
)
# Pods are numerous, so the reflector caches the parsed form and shares it with the model.
POD: Kind[Pod, Pod] = Kind(
    "Pod",
    PODS,
    trim=parse_pod,
    parse=lambda pod: pod,
    put=Model.put_pod,
    delete=lambda model, pod: model.delete_pod(pod.key, pod.uid),
)
NETWORK_POLICY: Kind[Document, policy.Policy] = Kind(
    "NetworkPolicy",
    NETWORK_POLICIES,
    trim=lambda document: {**_trim_metadata(document), "spec": document.get("spec")},
    parse=policy.parse,
    put=Model.put_policy,
    delete=lambda model, trimmed: model.delete_policy((trimmed["metadata"]["namespace"], trimmed["metadata"]["name"])),
)
NODE: Kind[tuple[str, frozenset[bytes]], tuple[str, frozenset[bytes]]] = Kind(
    "Node",
    NODES,
    trim=lambda document: (document["metadata"]["name"], parse_node_addresses(document)),
    parse=lambda node: node,
    put=lambda model, node: model.set_node(*node),
    delete=lambda model, node: model.set_node(node[0], None),
)
KINDS: tuple[Kind[Any, Any], ...] = (NAMESPACE, POD, NETWORK_POLICY, NODE)
