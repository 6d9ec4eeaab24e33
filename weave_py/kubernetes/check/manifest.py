"""Builds the Kubernetes objects of a check, without I/O. The pods meet the Pod Security level `restricted`.

The plugin of 0.2.0 creates them. deploy/kubectl-weave trusts no node and composes its own; a test keeps the two equal.
"""

import random
from collections.abc import Sequence
from datetime import datetime

from weave_py.kube import NPC_OFF_VALUES
from weave_py.kubernetes.plugin_input import RUNNING_STATES, Object, PluginInput, PluginInputError

# The NetworkPolicy allows the first port, which also serves UDP, and denies the second.
OPEN_PORT, DENIED_PORT = 8080, 8081
# Tells a client its source address, and answers after a half-close.
STREAM_PORT = 8082
# Each pod probes all others, so the work grows with the square of this number.
MAX_NODES = 6
# Annotations of the test pods, if WeaveDNS is on: its domain, and the seconds that CoreDNS may still need to load it.
# Routers warn of unknown annotations with the prefix weave.works/.
DOMAIN_ANNOTATION, RELOAD_ANNOTATION = "check.weave.works/domain", "check.weave.works/reload"
_RUN_LABEL, POD_LABEL, _ISOLATED_LABEL = "weave.works/check", "weave.works/check-pod", "weave.works/check-isolated"
# The kubelet updates a ConfigMap's files within 90 s, and CoreDNS looks for changes every 45 s at most.
_COREDNS_RELOAD_S = 150
# The pods end by themselves if the plugin is killed before it can delete them.
_POD_LIFETIME_S = 1800
_NOBODY = 65534


def choose_nodes(given: PluginInput, randomness: random.Random, *, all_nodes: bool) -> list[str]:
    """The node of each test pod: a sample of those with a router. A single node gets two. Raises PluginInputError."""
    nodes = [node.name for node in given.select_sections("node") if node.detail in RUNNING_STATES]
    if not nodes:
        raise PluginInputError("no router runs on the nodes to check; see 'kubectl weave doctor'")
    if len(nodes) > MAX_NODES and not all_nodes:
        nodes = sorted(randomness.sample(nodes, MAX_NODES))
    return nodes * 2 if len(nodes) == 1 else nodes


def build_manifest(
    given: PluginInput, nodes: Sequence[str], run: str, namespace: str, domain: str, now: float
) -> Object:
    """A List of all objects, with a Namespace if that is named like the run. Raises PluginInputError.

    `given` has the DaemonSet, and the Service weave-dns if it exists. `now` is in seconds since the epoch.
    """
    daemonsets = given.select_objects("DaemonSet")
    if not daemonsets:
        raise PluginInputError("there is no DaemonSet weave-net in kube-system to take the image from")
    router_pod = daemonsets[0]["spec"]["template"]["spec"]
    containers = {container["name"]: container for container in router_pod["containers"]}
    if "weave" not in containers:
        raise PluginInputError("the DaemonSet is being removed; finish with 'kubectl weave uninstall'")
    variables = {variable["name"]: variable.get("value") for variable in containers["weave"].get("env", ())}
    annotations = {}
    # Routers that serve names are probed also if their Service has been deleted.
    if variables.get("WEAVE_KUBE_DNS_NAMES") == "1":
        annotations = {DOMAIN_ANNOTATION: domain.strip("."), RELOAD_ANNOTATION: "0"}
    for service in given.select_objects("Service"):
        age = now - datetime.fromisoformat(service["metadata"]["creationTimestamp"]).timestamp()
        reload = min(_COREDNS_RELOAD_S, max(0, round(_COREDNS_RELOAD_S - age)))
        annotations = {DOMAIN_ANNOTATION: domain.strip("."), RELOAD_ANNOTATION: str(reload)}

    def build_object(version: str, kind: str, name: str, spec: Object) -> Object:
        metadata = {"name": name, "namespace": namespace, "labels": {_RUN_LABEL: run}}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}

    items = _build_namespace(run) if namespace == run else []
    if variables.get("EXPECT_NPC") not in NPC_OFF_VALUES:
        items.append(build_object("networking.k8s.io/v1", "NetworkPolicy", run, _build_policy_spec(run)))
    # The plugin later moves this Service to the second pod.
    udp_ports = [{"port": OPEN_PORT, "protocol": "UDP"}]
    udp_spec = {"selector": {POD_LABEL: f"{run}-1"}, "ipFamilyPolicy": "PreferDualStack", "ports": udp_ports}
    items.append(build_object("v1", "Service", f"{run}-udp", udp_spec))
    for number, node in enumerate(nodes, 1):
        name = f"{run}-{number}"
        pod = build_object("v1", "Pod", name, _build_pod_spec(node, containers["weave"]["image"], router_pod))
        pod["metadata"]["labels"][POD_LABEL] = name
        pod["metadata"]["annotations"] = annotations
        if namespace == run:
            pod["spec"]["serviceAccountName"] = run
        # A Service for each pod, since one with several endpoints would test a random path.
        service_spec = {
            "selector": {POD_LABEL: name},
            "ipFamilyPolicy": "PreferDualStack",
            "ports": [{"name": f"tcp-{port}", "port": port} for port in (OPEN_PORT, DENIED_PORT, STREAM_PORT)],
        }
        items += [build_object("v1", "Service", name, service_spec), pod]
    return {"apiVersion": "v1", "kind": "List", "items": items}


def _build_namespace(run: str) -> list[Object]:
    """The Namespace, and an account for the pods, which are refused until a controller has created `default`."""
    labels = {_RUN_LABEL: run, "pod-security.kubernetes.io/enforce": "restricted"}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": run, "labels": labels}},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": run, "namespace": run}},
    ]


def _build_policy_spec(run: str) -> Object:
    """The policy selects no pod until the plugin adds a label, so that the first probes show both ports open."""
    return {
        "podSelector": {"matchLabels": {_RUN_LABEL: run, _ISOLATED_LABEL: "true"}},
        "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": {"matchLabels": {_RUN_LABEL: run}}}], "ports": [{"port": OPEN_PORT}]}],
    }


def _build_pod_spec(node: str, image: str, router_pod: Object) -> Object:
    container = {
        "name": "check",
        "image": image,
        # The node has the image, since its router runs.
        "imagePullPolicy": "IfNotPresent",
        "command": ["weave-kube", "check", "serve"],
        "readinessProbe": {"tcpSocket": {"port": OPEN_PORT}, "periodSeconds": 1, "timeoutSeconds": 5},
        # A pod that names its node is rejected if its requests do not fit, so they are small.
        "resources": {"requests": {"cpu": "50m", "memory": "32Mi"}, "limits": {"memory": "128Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    return {
        "nodeName": node,
        "tolerations": [{"operator": "Exists"}],
        "restartPolicy": "Never",
        "activeDeadlineSeconds": _POD_LIFETIME_S,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "imagePullSecrets": router_pod.get("imagePullSecrets", []),
        "dnsConfig": {"options": [{"name": "timeout", "value": "2"}, {"name": "attempts", "value": "1"}]},
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": _NOBODY,
            "runAsGroup": _NOBODY,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
    }
