"""`kubectl weave cluster`: joins clusters, and shows and changes the set's members."""

from __future__ import annotations

import contextlib
import re
import sys

from weave_py.kubernetes.plugin.client import SYSTEM, Kubectl, KubectlError, parse_objects
from weave_py.kubernetes.plugin.coredns import CoreDns
from weave_py.kubernetes.plugin.corefile import GATEWAY_DOMAIN
from weave_py.kubernetes.plugin.gateways import (
    GATEWAY_SELECTOR,
    LEAVE_TIMEOUT_S,
    Change,
    Steps,
    find_deployment,
    has_gateway_objects,
    leave_clusters,
)
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.node_output import read_token
from weave_py.kubernetes.plugin.objects import Object, PluginError, find_container, get_variable
from weave_py.kubernetes.plugin.plugin_input import EXIT_START_OVER
from weave_py.kubernetes.plugin.routers import Routers
from weave_py.kubernetes.plugin.terminal import warn

_ACTIONS = ("invite", "join", "status", "accept", "revoke", "remove", "adopt", "leave")
# The options whose work the chart's values do, if they declare the joined clusters.
_DECLARED = ("--accept", "--address", "--port", "--load-balancer", "--node-selector")


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    action = next(iter(invocation.arguments), "")
    if action not in _ACTIONS:
        raise PluginError(f"usage: kubectl weave cluster {' | '.join(_ACTIONS)}; see 'kubectl weave --help'")
    if invocation.nodes or invocation.namespace:
        raise invocation.refuse("--node" if invocation.nodes else "--namespace")
    config_map = invocation.get_config_map()
    is_declared = bool(get_variable(find_container(find_deployment(kubectl), "gateway"), "WEAVE_CLUSTER"))
    if action == "leave":
        return _leave(kubectl, invocation, is_declared=is_declared)
    change = _parse_change(kubectl, invocation, is_declared=is_declared)
    router = Routers(kubectl, invocation).require_responsive()
    steps = Steps(kubectl, router, change)
    if action == "status":
        objects = kubectl.list_objects(SYSTEM, "configmaps,pods", GATEWAY_SELECTOR) + kubectl.list_objects("nodes")
        return steps.run("status", objects).code
    if action not in ("invite", "join"):
        steps.apply_plan()
        return steps.await_gateway(_list_policies(kubectl) if action == "accept" else ())
    settings = _start_gateways(kubectl, steps, action, config_map)
    if action == "invite":
        # The Secret's last invitation may belong to a concurrent command.
        result = steps.run("token", [*steps.fetch_state(), {"kind": "Plan", "data": {"settings": settings}}])
        if result.code:
            return result.code
        print(read_token(result.text, router.pod_name))
    return 0


def _parse_change(kubectl: Kubectl, invocation: Invocation, *, is_declared: bool) -> Change:
    action, timeout = invocation.arguments[0], invocation.get_timeout(120)
    change = Change([], timeout, invocation.get_port(0), is_declared=is_declared)
    for argument in invocation.arguments:
        name, _, value = argument.partition("=")
        if is_declared and (action in ("join", "accept") or name in _DECLARED):
            remedy = f"change its values under 'clusters' instead of using {name}"
            raise PluginError(f"the chart manages the gateways: {remedy}")
        if name == "--timeout":
            change.arguments.append(f"--timeout={timeout}")
        elif action == "join" and argument == "-":
            # This also removes byte order marks and the null bytes of UTF-16. The quote keeps the text an operand.
            change.arguments.append("'" + re.sub(rb"[^!-~]", b"", sys.stdin.buffer.read()).decode())
        elif action not in ("invite", "join") or name not in ("--configmap", "--node-selector"):
            change.arguments += argument.splitlines()
        elif name == "--node-selector":
            change.node_labels |= _parse_node_label(kubectl, value)
    return change


def _parse_node_label(kubectl: Kubectl, label: str) -> dict[str, str]:
    if not (match := re.fullmatch(r"([A-Za-z0-9./_-]+)=([A-Za-z0-9._-]*)", label)):
        raise PluginError(f"--node-selector: expected KEY=VALUE, got '{label}'")
    if not kubectl.list_names("nodes", f"--selector={label}"):
        raise PluginError(f"--node-selector: label a node with {label} first")
    return {match[1]: match[2]}


def _start_gateways(kubectl: Kubectl, steps: Steps, action: str, config_map: str) -> str:
    """Carry out `invite` or `join`, and return the applied settings."""
    networks = _list_networks(kubectl)
    if action == "invite":
        # The endpoints show which nodes have a gateway.
        selector = "--selector=kubernetes.io/service-name=weave-clusterset-dns"
        networks += kubectl.list_objects(SYSTEM, "endpointslices", selector)
    plan = steps.apply_plan(networks)
    with CoreDns(kubectl, config_map).forward_clusterset():
        policies = _list_policies(kubectl)
        code = steps.await_gateway(policies)
        if code == EXIT_START_OVER:
            # The cluster has only now learned that it was removed.
            plan = steps.apply_plan(networks)
            code = steps.await_gateway(policies)
        if code:
            raise KubectlError
    return plan.settings


def _list_networks(kubectl: Kubectl) -> list[Object]:
    """Return the objects that show which ranges the cluster uses. Kubernetes has ServiceCIDRs from 1.33 on."""
    result = kubectl.attempt("get", "--output=json", "nodes,servicecidrs")
    if result.code:
        return kubectl.list_objects("nodes") + kubectl.list_objects("--namespace=default", "service/kubernetes")
    return parse_objects(result.text)


def _list_policies(kubectl: Kubectl) -> list[Object]:
    """Return the policies, about which the step `await` warns. The CRD of cluster policies may be missing."""
    result = kubectl.attempt("get", "--output=json", "networkpolicies,clusternetworkpolicies", "--all-namespaces")
    return kubectl.list_objects("networkpolicies", "--all-namespaces") if result.code else parse_objects(result.text)


def _leave(kubectl: Kubectl, invocation: Invocation, *, is_declared: bool) -> int:
    invocation.accept_only("leave", "--configmap", "--timeout")
    timeout = invocation.get_timeout(LEAVE_TIMEOUT_S)
    routers, router = Routers(kubectl, invocation), None
    # An image that is too old must not prevent the departure.
    with contextlib.suppress(PluginError):
        router = routers.find_responsive()
    if not has_gateway_objects(kubectl):
        print("This cluster is not joined to any other.")
    # An interrupted command may have left other objects behind.
    leave_clusters(kubectl, router, timeout)
    CoreDns(kubectl, invocation.get_config_map()).remove_block_or_warn(GATEWAY_DOMAIN)
    if is_declared:
        warn("Also remove 'clusters' from the chart's values, or its next upgrade starts gateways.")
    return 0
