"""The names of clusters and of the feature's Kubernetes objects, its ports, and its error."""

import re

# TCP and UDP: the only port that other clusters reach.
MESH_PORT = 7783
# UDP: the replicas' messages about the Lease, and the probes of other clusters.
SIGNAL_PORT = 7784
# TCP: probes and metrics.
STATUS_PORT = 6782
# TCP and UDP: the zone clusterset.local.
DNS_PORT = 5353

NAMESPACE = "kube-system"
# The name of both the Secret and the ConfigMap.
OBJECT_NAME = "weave-clusters"
# The name of the gateways' Deployment, Lease, ServiceAccount and Service, and the value of their label `name`.
GATEWAY_NAME = "weave-gateway"
# Every object of the gateways has this label.
LABEL = {"app.kubernetes.io/part-of": "weave-clusters"}

DNS_LABEL = "[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"

# After a removal, a member takes no unknown inviter's word, but it admits a cluster that has its own token.
JOIN_IN_REVERSE = "run 'kubectl weave cluster invite' here, and 'join' with that token in a current member"


class ClusterError(Exception):
    """Bad input, or a document that cannot be read. The text is one line, and contains no secret."""


def check_cluster_name(name: str) -> str:
    """Return the name if it is a DNS label (RFC 1123), as it becomes part of DNS names. Raises ClusterError."""
    if not re.fullmatch(DNS_LABEL, name):
        remedy = "use 1 to 63 lower-case letters, digits and inner hyphens"
        raise ClusterError(f"invalid cluster name {quote_value(name)}: {remedy}")
    return name


def quote_value(text: str) -> str:
    """A user's value for an error message, without the content of a misplaced token."""
    return repr(re.sub(r"(weave\d+-)[\w-]{20}.*", r"\1...", text[:100], flags=re.DOTALL))
