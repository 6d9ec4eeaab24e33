"""`kubectl weave dns`: makes the mesh's domain resolve from every pod, or undoes that."""

from __future__ import annotations

from weave_py.kubernetes.plugin.client import SYSTEM, Kubectl, KubectlError
from weave_py.kubernetes.plugin.coredns import CONFIG_MAP_ANNOTATION, CoreDns
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.objects import (
    DAEMONSET,
    ROUTER_CONTAINER,
    Object,
    PluginError,
    get_field,
    get_helm_release,
)
from weave_py.kubernetes.plugin.routers import Routers, refuse_standalone
from weave_py.kubernetes.plugin.stub_domain import DNS_SERVICE, build_dns_service
from weave_py.kubernetes.plugin.terminal import warn


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    invocation.accept_only("enable", "disable", "--configmap")
    config_map = invocation.get_config_map()
    if len(invocation.operands) != 1:
        raise PluginError("usage: kubectl weave dns enable | disable [--configmap <name>]")
    if invocation.nodes:
        raise invocation.refuse("--node")
    daemonset = kubectl.find_daemonset()
    refuse_standalone(daemonset, invocation.command)
    release = get_helm_release(daemonset)
    if release and invocation.subcommand == "enable":
        upgrade = f"helm upgrade {release} deploy/helm/weave-net -n kube-system --reuse-values --set dns.enabled=true"
        raise PluginError(f"Helm manages this installation, so run: {upgrade}")
    Routers(kubectl, invocation).require_responsive()
    coredns = CoreDns(kubectl, config_map)
    if invocation.subcommand == "enable":
        # CoreDNS comes first, so that the routers restart while it loads the change.
        _add_service_and_block(kubectl, coredns)
        _set_router_variable(kubectl, daemonset, "WEAVE_KUBE_DNS_NAMES=1")
        print(f"{coredns.mesh_domain} resolves from pods once CoreDNS has reloaded its Corefile, within two minutes.")
        return 0
    coredns.remove_block(coredns.mesh_domain)
    kubectl.delete(SYSTEM, f"service/{DNS_SERVICE}")
    _set_router_variable(kubectl, daemonset, "WEAVE_KUBE_DNS_NAMES-")
    if release:
        warn(f"Also set dns.enabled=false in the Helm release {release}, or an upgrade undoes this.")
    return 0


def _add_service_and_block(kubectl: Kubectl, coredns: CoreDns) -> None:
    coredns.require_config_maps()
    service = build_dns_service()
    service["metadata"]["annotations"] = {CONFIG_MAP_ANNOTATION: coredns.config_map}
    print(kubectl.submit("apply", [service]), end="")
    try:
        print(coredns.add_block(coredns.mesh_domain), end="")
    except (KubectlError, PluginError):
        warn("CoreDNS is unchanged; 'kubectl weave dns disable' removes the Service again.")
        raise


def _set_router_variable(kubectl: Kubectl, daemonset: Object | None, assignment: str) -> None:
    """Change a variable as `kubectl set env` does, and wait until the routers have it."""
    target = SYSTEM, f"daemonset/{DAEMONSET}"
    print(kubectl.read("set", "env", *target, f"--containers={ROUTER_CONTAINER}", assignment), end="")
    if get_field(daemonset, "spec", "updateStrategy", "type") == "OnDelete":
        warn("The update strategy is OnDelete: each router changes when you delete its pod.")
    elif kubectl.stream("rollout", "status", *target):
        raise KubectlError
