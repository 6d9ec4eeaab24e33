"""The Kubernetes objects of a check, for the plugin of 0.2.0, which creates what the image prints.

They are defined in deploy/kubectl-weave, since that trusts no node. The image's copy of the plugin prints them here.
"""

import json
import os
import random
import subprocess
from collections.abc import Sequence
from datetime import datetime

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
POD_LABEL = "weave.works/check-pod"
# The kubelet updates a ConfigMap's files within 90 s, and CoreDNS looks for changes every 45 s at most.
_COREDNS_RELOAD_S = 150
_PLUGIN = "/usr/local/bin/kubectl-weave"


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
    settings = {
        "run": run,
        "test_nodes": "\n".join(nodes),
        "router_image": containers["weave"]["image"],
        "pull_secrets": json.dumps(router_pod.get("imagePullSecrets", [])),
        "annotations": json.dumps(annotations)[1:-1],
        "expects_npc": variables.get("EXPECT_NPC") or "",
    }
    return {
        "apiVersion": "v1",
        "kind": "List",
        "items": _render_objects("" if namespace == run else namespace, settings),
    }


def _render_objects(namespace: str, settings: dict[str, str]) -> list[Object]:
    # The test pods import this module too, and need no YAML.
    import yaml

    command = ["sh", _PLUGIN, "__check-objects", f"--namespace={namespace}"]
    done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, check=False)
    if done.returncode:
        raise PluginInputError(f"{_PLUGIN} did not print the test objects: {done.stderr.strip()}")
    return list(yaml.safe_load_all(done.stdout))
