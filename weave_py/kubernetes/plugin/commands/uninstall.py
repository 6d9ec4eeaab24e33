"""`kubectl weave uninstall`: cleans every node, and then deletes the installation. It can be repeated at any point."""

from __future__ import annotations

import base64
import gzip
import json
import sys
import time
import zlib

from weave_py.kubernetes.plugin.cleaning import build_cleaning_daemonset, build_cleaning_patch, build_cleaning_rbac
from weave_py.kubernetes.plugin.client import SYSTEM, Kubectl, parse_objects
from weave_py.kubernetes.plugin.coredns import CoreDns
from weave_py.kubernetes.plugin.corefile import GATEWAY_DOMAIN
from weave_py.kubernetes.plugin.gateways import has_gateway_objects, leave_clusters
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.objects import (
    DAEMONSET,
    QUERIES,
    RESPONDER,
    Object,
    PluginError,
    find_condition,
    get_annotation,
    get_helm_release,
    get_pod_spec,
)
from weave_py.kubernetes.plugin.routers import ROUTER_SELECTOR, ROUTER_TIMEOUT_S, Router, Routers, refuse_standalone
from weave_py.kubernetes.plugin.stub_domain import DNS_SERVICE
from weave_py.kubernetes.plugin.terminal import clear_progress, show_progress, warn

_DAEMONSET = SYSTEM, f"daemonset/{DAEMONSET}"
_SECRETS = "secret/weave-passwd", "secret/weave-mesh"
_NODE_ANNOTATIONS = (
    "weave.works/bridge-addresses",
    "weave.works/other-addresses",
    "weave.works/pod-addresses",
    "weave.works/provisional-address",
)
_POLL_INTERVAL_S = 1


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    invocation.accept_only("-y", "--yes", "--force", "--image", "--timeout")
    image = invocation.get_value("--image", "[A-Za-z0-9._:/@-]+", "'{}' is not the name of an image")
    timeout = invocation.get_timeout(180)
    if invocation.nodes:
        raise invocation.refuse("--node")
    daemonset, router = kubectl.find_daemonset(), None
    refuse_standalone(daemonset, invocation.command)
    if not daemonset and not image:
        if kubectl.list_names(SYSTEM, f"configmap/{DAEMONSET}"):
            raise PluginError("the DaemonSet is deleted already: name an image to clean the nodes with --image")
        print("weave-net is not installed. To clean the nodes nevertheless, name an image with --image.")
        return 0
    if not image:
        image = get_pod_spec(daemonset)["containers"][0]["image"]
        router = Routers(kubectl, invocation).find_responsive()
    if not {"-y", "--yes"}.intersection(invocation.arguments):
        _confirm(kubectl)
    coredns = CoreDns(kubectl)
    if has_gateway_objects(kubectl):
        leave_clusters(kubectl, router)
        coredns.remove_block_or_warn(GATEWAY_DOMAIN)
    _start_cleaning(kubectl, daemonset, image)
    is_rolled_out = _await_cleaning(kubectl, timeout)
    is_complete = _report_nodes(kubectl, Routers(kubectl, invocation)) and is_rolled_out
    if not is_complete and "--force" not in invocation.arguments:
        remedy = "repeat this command, or give up the remaining nodes with --force"
        raise PluginError(f"the DaemonSet stays and keeps trying; {remedy}")
    coredns.remove_block_or_warn(coredns.mesh_domain)
    if not is_complete:
        # The cleaned nodes have removed these themselves.
        kubectl.read("annotate", "nodes", "--all", *(f"{name}-" for name in _NODE_ANNOTATIONS))
    _delete_objects(kubectl, daemonset)
    if remaining := kubectl.list_names(*_DAEMONSET, *_SECRETS, f"clusterrole/{DAEMONSET}"):
        remedy = "if a tool such as Argo CD restores them, remove weave-net there; then repeat this command"
        raise PluginError(f"{', '.join(remaining)} still exist after their deletion: {remedy}")
    print("weave-net is uninstalled. The remaining pods have no network: install another one, then recreate them.")
    print("So that they can be deleted, their nodes keep zz-weave-removed.conflist, which yields to any other network.")
    return 0 if is_complete else 1


def _confirm(kubectl: Kubectl) -> None:
    server = kubectl.read("config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}")
    warn(f"This ends the network of all pods in the cluster at {server.strip()}.")
    warn("It deletes the routers, their state on every node, and the Secrets with their password.")
    print('Type "yes" to continue: ', end="", file=sys.stderr, flush=True)
    answer = sys.stdin.buffer.readline() if sys.stdin else b""
    if answer.strip() != b"yes":
        raise PluginError("nothing was changed; --yes skips the question")


def _start_cleaning(kubectl: Kubectl, daemonset: Object | None, image: str) -> None:
    if daemonset:
        kubectl.patch(*_DAEMONSET, patch=build_cleaning_patch(daemonset, image))
    else:
        kubectl.submit("apply", build_cleaning_rbac())
        kubectl.submit("create", [build_cleaning_daemonset(image)])


def _await_cleaning(kubectl: Kubectl, timeout: int) -> bool:
    """Wait until all cleaning pods are ready, and return whether they are. As in kubectl, 0 seconds means no limit."""
    warn("Cleaning the nodes ...")
    deadline = time.monotonic() + timeout
    try:
        while True:
            # A failed request is repeated, since the API server may be briefly unreachable while the nodes change.
            for daemonset in parse_objects(kubectl.attempt("get", "--output=json", *_DAEMONSET).text):
                status = daemonset.get("status", {})
                if status.get("observedGeneration", 0) >= daemonset["metadata"]["generation"]:
                    cleaned = min(status.get("updatedNumberScheduled", 0), status.get("numberAvailable", 0))
                    show_progress(f"Clean nodes: {cleaned} of {status['desiredNumberScheduled']}")
                    if cleaned >= status["desiredNumberScheduled"]:
                        return True
            if timeout and time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_INTERVAL_S)
    finally:
        clear_progress()


def _report_nodes(kubectl: Kubectl, routers: Routers) -> bool:
    """Print each node's result, and return whether all nodes with a pod are clean."""
    for router in routers.selected:
        if router.state == "Cleaned":
            print(f"node/{router.node} cleaned")
        else:
            warn(f"node/{router.node} NOT cleaned: {_explain_failure(kubectl, router)}")
    for name, node in routers.ignored.items():
        if str(find_condition(node, "NetworkUnavailable").get("reason")).startswith("Weave"):
            warn(f"node/{name} NOT cleaned: it has had a router, but the DaemonSet no longer selects it")
    return all(router.state in ("Cleaned", "NoPod") for router in routers.selected)


def _explain_failure(kubectl: Kubectl, router: Router) -> str:
    if router.state == "NoPod":
        return "the DaemonSet has no pod there"
    if router.state == "NodeUnreachable":
        return "the node is unreachable"
    if router.is_running or router.state == "Terminating":
        return "its router has not ended yet"
    request = "logs", SYSTEM, router.pod_name, "--container=weave-init", "--tail=1"
    log = kubectl.attempt(*request, timeout=ROUTER_TIMEOUT_S)
    return f"{router.state}: {(log.text + log.errors).strip()}"


def _delete_objects(kubectl: Kubectl, daemonset: Object | None) -> None:
    """Delete the installation's objects. The DaemonSet is last, so that an interrupted run can be repeated."""
    for kind in kubectl.list_served_kinds("monitoring.coreos.com", "podmonitors.", "prometheusrules."):
        kubectl.delete(SYSTEM, f"{kind}/{DAEMONSET}")
    kubectl.delete(SYSTEM, "daemonset/weave-http", f"service/{DNS_SERVICE}", *_SECRETS)
    if kubectl.list_served_kinds("weave.works", QUERIES):
        kubectl.delete(SYSTEM, f"deployment/{RESPONDER}", f"crd/{QUERIES}")
        kubectl.delete_admission_policy(RESPONDER)
    for selector in (ROUTER_SELECTOR, f"--selector=app.kubernetes.io/name={DAEMONSET}"):
        kubectl.delete(SYSTEM, "configmaps,jobs,serviceaccounts,roles,rolebindings", selector)
        kubectl.delete("clusterroles,clusterrolebindings", selector)
    kubectl.delete_admission_policy(DAEMONSET)
    # A router that has not ended would restore the ConfigMap as long as it has its permissions.
    kubectl.delete(SYSTEM, f"configmap/{DAEMONSET}")
    if release := get_helm_release(daemonset):
        _delete_helm_records(kubectl, release, get_annotation(daemonset, "meta.helm.sh/release-namespace"))
    kubectl.delete(*_DAEMONSET)


def _delete_helm_records(kubectl: Kubectl, release: str, namespace: str) -> None:
    """Delete the release's history, unless our chart is only a dependency of another."""
    selection = f"--namespace={namespace}", "secrets", f"--selector=owner=helm,name={release}"
    records = parse_objects(kubectl.attempt("get", "--output=json", *selection, shows_errors=True).text)
    records.sort(key=lambda record: record["metadata"]["creationTimestamp"])
    if records and _read_chart_name(records[-1]) == DAEMONSET:
        kubectl.delete(*selection)
    else:
        warn(f"The Helm release {release} stays, since it may have other objects: remove weave-net from its chart.")


def _read_chart_name(record: Object) -> str:
    """Return the chart of a Helm record, or "". Helm stores JSON in gzip and base64, which the Secret encodes again."""
    try:
        release = json.loads(gzip.decompress(base64.b64decode(base64.b64decode(record["data"]["release"]))))
        return str(release["chart"]["metadata"]["name"])
    except (KeyError, ValueError, OSError, EOFError, zlib.error):
        return ""
