"""`kubectl weave doctor`: merges the findings of all nodes, and examines the Corefile and the nodes' free room."""

from __future__ import annotations

from collections import Counter

from weave_py.kubernetes.plugin.client import Kubectl, KubectlError, parse_objects
from weave_py.kubernetes.plugin.coredns import CoreDns, warn_on_failure
from weave_py.kubernetes.plugin.diagnosis import (
    ClusterDiagnosis,
    build_cluster_finding,
    merge_diagnoses,
    report_diagnosis,
)
from weave_py.kubernetes.plugin.gateways import find_deployment
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.objects import PluginError, serves_names
from weave_py.kubernetes.plugin.plugin_input import RUNNING_STATES
from weave_py.kubernetes.plugin.room import NO_ROOM, has_surge, list_full_nodes
from weave_py.kubernetes.plugin.routers import Routers
from weave_py.kubernetes.plugin.terminal import warn

_NEEDED_RIGHTS = "you must be able to get its ConfigMaps, the Service weave-dns and the DaemonSet in kube-system"


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    invocation.accept_only("--fix", "--json", "--timeout", "--configmap")
    timeout, config_map, fix = invocation.get_timeout(60), invocation.get_config_map(), "--fix" in invocation.arguments
    routers = Routers(kubectl, invocation)
    routers.require_installation()
    if not routers.selected:
        raise PluginError(routers.describe_outage())
    routers.survey(timeout)
    if not routers.running:
        warn(routers.describe_outage())
    elif fix and find_deployment(kubectl):
        # The routers query this zone, so CoreDNS must have restarted before they are examined.
        with CoreDns(kubectl, config_map).forward_clusterset():
            pass
    nodes = routers.run_doctors(routers.selected, timeout, fix=fix)
    if failed := [routers.by_node[one.name] for one in nodes if one.detail in RUNNING_STATES and not one.document]:
        # A doctor ends with its pod, which a rollout may have replaced meanwhile.
        current = Routers(kubectl, invocation).by_node
        successors = [new for old in failed if (new := current.get(old.node, old)).pod_name != old.pod_name]
        repeated = {one.name: one for one in routers.run_doctors(successors, timeout, fix=fix)}
        nodes = [repeated.get(one.name, one) for one in nodes]
    diagnosis = merge_diagnoses(nodes, routers.find_newest_version(nodes, timeout), routers.program)
    if has_surge(routers.daemonset):
        _examine_room(kubectl, routers, diagnosis, timeout)
    if any(serves_names(router.container) for router in routers.running):
        try:
            _examine_corefile(CoreDns(kubectl, config_map), diagnosis, fix=fix)
        except KubectlError:
            diagnosis["NotChecked"][f"CoreDNS ({_NEEDED_RIGHTS})"] = diagnosis["Nodes"]
        except PluginError as error:
            diagnosis["NotChecked"][f"CoreDNS ({error})"] = diagnosis["Nodes"]
    text, code = report_diagnosis(diagnosis, as_json="--json" in invocation.arguments)
    print(text)
    return code


def _examine_room(kubectl: Kubectl, routers: Routers, diagnosis: ClusterDiagnosis, timeout: int) -> None:
    """Add the nodes that are too full for an update to the diagnosis."""
    unfinished = "--field-selector=status.phase!=Succeeded,status.phase!=Failed"
    result = kubectl.attempt("get", "--output=json", "--all-namespaces", "pods", unfinished, timeout=timeout)
    if result.code:
        diagnosis["NotChecked"]["room for an update (you must be able to list all pods)"] = diagnosis["Nodes"]
        return
    # A node with two router pods is being updated, and needs no room for a third.
    counts = Counter(router.node for router in routers.pods)
    settled = (router for router in routers.selected if counts[router.node] == 1)
    if full := list_full_nodes(settled, routers.nodes, parse_objects(result.text)):
        diagnosis["Findings"].append(build_cluster_finding(NO_ROOM.describe().build_row(), full))


def _examine_corefile(coredns: CoreDns, diagnosis: ClusterDiagnosis, *, fix: bool) -> None:
    """Add a lost block to the diagnosis, or restore it."""
    found, repair = coredns.find_problem(), ""
    if fix and found and found.fix:
        with warn_on_failure("CoreDNS is unchanged."):
            repair = found.fix()
    if repair:
        diagnosis["Repaired"][repair] = diagnosis["Nodes"]
    elif found:
        diagnosis["Findings"].append(build_cluster_finding(found.build_row(), diagnosis["Nodes"]))
        diagnosis["Findings"].sort(key=lambda row: row["Severity"])
