"""API resources, their URL paths, and the format of times in them. Sans-IO."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

# An object as decoded from JSON.
Object = dict[str, Any]
# This annotation of a Node lists its addresses on the pods' bridge, which its status lacks.
BRIDGE_ADDRESSES = "weave.works/bridge-addresses"
# With policies for nodes, this one lists the addresses of its further interfaces, and its virtual addresses.
OTHER_ADDRESSES = "weave.works/other-addresses"
# The address at which routers dial a node whose status has none yet.
PROVISIONAL_ADDRESS = "weave.works/provisional-address"
# This annotation lists the addresses of its pods, which their status shows only later.
POD_ADDRESSES = "weave.works/pod-addresses"
# The annotation of a Node with the aliases of joined clusters that it does not route, separated by spaces.
REFUSED_ALIASES = "weave.works/refused-aliases"
# The label of a Node that has no room for a second router pod.
FULL_LABEL = "weave.works/full"


@dataclass(frozen=True, slots=True)
class Resource:
    """An API resource."""

    group: str  # empty for the core group
    version: str
    plural: str  # the name in paths
    namespaced: bool = True

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """The path of the whole collection, of one namespace's objects, of one object, or of its subresource."""
        parts = ["apis", self.group, self.version] if self.group else ["api", self.version]
        if namespace and self.namespaced:
            parts += ["namespaces", namespace]
        parts += [self.plural, *filter(None, (name, subresource))]
        return "/" + "/".join(quote(part, safe="") for part in parts)


def format_time(unix_time: float) -> str:
    """A time as the API writes it (RFC 3339, in seconds)."""
    return datetime.fromtimestamp(unix_time, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


NODES = Resource("", "v1", "nodes", namespaced=False)
NAMESPACES = Resource("", "v1", "namespaces", namespaced=False)
PODS = Resource("", "v1", "pods")
CONFIG_MAPS = Resource("", "v1", "configmaps")
SERVICES = Resource("", "v1", "services")
EVENTS = Resource("", "v1", "events")
SECRETS = Resource("", "v1", "secrets")
NETWORK_POLICIES = Resource("networking.k8s.io", "v1", "networkpolicies")
SERVICE_CIDRS = Resource("networking.k8s.io", "v1", "servicecidrs", namespaced=False)
DAEMON_SETS = Resource("apps", "v1", "daemonsets")
DEPLOYMENTS = Resource("apps", "v1", "deployments")
STATEFUL_SETS = Resource("apps", "v1", "statefulsets")
LEASES = Resource("coordination.k8s.io", "v1", "leases")
ENDPOINT_SLICES = Resource("discovery.k8s.io", "v1", "endpointslices")
# Custom resources: discovery shows whether they exist, and in which version.
CLUSTER_NETWORK_POLICIES = Resource("policy.networking.k8s.io", "v1alpha2", "clusternetworkpolicies", namespaced=False)
SERVICE_EXPORTS = Resource("multicluster.x-k8s.io", "v1beta1", "serviceexports")
SERVICE_IMPORTS = Resource("multicluster.x-k8s.io", "v1beta1", "serviceimports")
