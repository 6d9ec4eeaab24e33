"""The kinds of Kubernetes objects that weave-npc watches. Sans-IO.

To watch another kind, add its record to `KINDS` and allow `list` and `watch` in the manifest's ClusterRole. The
reflector, the wait for the initial list, readiness and the watch metrics follow from the record. ClusterNetworkPolicy
is not in that list, since a cluster need not have it: see `weave_py.policy.cluster_policy_watch`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from weave_py.policy.model import cluster_policy, policy
from weave_py.policy.model.annotations import ANNOTATION_PREFIX
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Document, Node, Pod, parse_labels, parse_node, parse_pod
from weave_py.policy.model.selector import Labels
from weave_py.shared.kube_api.resource import (
    CLUSTER_NETWORK_POLICIES,
    NAMESPACES,
    NETWORK_POLICIES,
    NODES,
    PODS,
    Resource,
)


@dataclass(frozen=True, slots=True)
class Kind[Trimmed, Parsed]:
    """A kind of object, and how it enters and leaves the model."""

    name: str
    resource: Resource
    trim: Callable[[Document], Trimmed]  # reduces an API object to what the informer caches
    parse: Callable[[Trimmed], Parsed]  # converts the trimmed object to the model's form
    put: Callable[[Model, Parsed], None]
    delete: Callable[[Model, Trimmed], None]

    def apply(self, model: Model, document: Document) -> None:
        """Put a whole API object into the model."""
        self.put(model, self.parse(self.trim(document)))


def _trim_metadata(document: Document) -> Document:
    metadata = document["metadata"]
    return {"metadata": {field: metadata[field] for field in ("name", "namespace", "labels") if metadata.get(field)}}


def _trim_policy(document: Document) -> Document:
    annotations = document["metadata"].get("annotations") or {}
    ours = {name: value for name, value in annotations.items() if name.startswith(ANNOTATION_PREFIX)}
    return {"metadata": {**_trim_metadata(document)["metadata"], "annotations": ours}, "spec": document.get("spec")}


NAMESPACE: Kind[Document, tuple[str, Labels]] = Kind(
    "Namespace",
    NAMESPACES,
    trim=_trim_metadata,
    parse=lambda trimmed: (trimmed["metadata"]["name"], parse_labels(trimmed)),
    put=lambda model, parsed: model.set_namespace(*parsed),
    delete=lambda model, trimmed: model.set_namespace(trimmed["metadata"]["name"], None),
)
# Pods are numerous, so the informer caches the parsed form and shares it with the model.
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
    trim=_trim_policy,
    parse=policy.parse,
    put=Model.put_policy,
    delete=lambda model, trimmed: model.delete_policy((trimmed["metadata"]["namespace"], trimmed["metadata"]["name"])),
)
CLUSTER_POLICY: Kind[Document, cluster_policy.ClusterPolicy] = Kind(
    "ClusterNetworkPolicy",
    CLUSTER_NETWORK_POLICIES,
    trim=_trim_policy,
    parse=cluster_policy.parse,
    put=Model.put_cluster_policy,
    delete=lambda model, trimmed: model.delete_cluster_policy(trimmed["metadata"]["name"]),
)
NODE: Kind[Node, Node] = Kind(
    "Node",
    NODES,
    trim=parse_node,
    parse=lambda node: node,
    put=Model.put_node,
    delete=lambda model, node: model.delete_node(node.name),
)
KINDS: tuple[Kind[Any, Any], ...] = (NAMESPACE, POD, NETWORK_POLICY, NODE)

# The policies of a superseded API and of other network plugins, by kind. They are only reported, never enforced.
FOREIGN_POLICIES = {
    "AdminNetworkPolicy": Resource("policy.networking.k8s.io", "v1alpha1", "adminnetworkpolicies", False),
    "BaselineAdminNetworkPolicy": Resource(
        "policy.networking.k8s.io", "v1alpha1", "baselineadminnetworkpolicies", False
    ),
    "Calico NetworkPolicy": Resource("crd.projectcalico.org", "v1", "networkpolicies"),
    "Calico GlobalNetworkPolicy": Resource("crd.projectcalico.org", "v1", "globalnetworkpolicies", False),
    "CiliumNetworkPolicy": Resource("cilium.io", "v2", "ciliumnetworkpolicies"),
    "CiliumClusterwideNetworkPolicy": Resource("cilium.io", "v2", "ciliumclusterwidenetworkpolicies", False),
}
