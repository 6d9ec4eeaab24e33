"""`kubectl weave check`: starts test pods, has each probe the others, and prints a table.

The probes are steps of `weave-kube check` in the image. They get the test objects on standard input, so the pods need
no permissions.
"""

from __future__ import annotations

import contextlib
import json
import random
import secrets
import time
from collections.abc import Sequence

from weave_py.kubernetes.plugin.check.manifest import (
    ISOLATED_LABEL,
    POD_LABEL,
    RUN_LABEL,
    SECURITY_LABEL,
    CheckRun,
    add_host_ports,
    build_dns_annotations,
    build_manifest,
    choose_nodes,
)
from weave_py.kubernetes.plugin.check.report import report_checks
from weave_py.kubernetes.plugin.client import CLEANUP_TIMEOUT_S, SYSTEM, Kubectl, KubectlError
from weave_py.kubernetes.plugin.coredns import read_configured_domain, warn_on_failure
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.node_output import read_domain, read_mesh
from weave_py.kubernetes.plugin.objects import Object, PluginError, build_list, find_container, get_field, serves_names
from weave_py.kubernetes.plugin.plugin_input import PluginInput, Section
from weave_py.kubernetes.plugin.routers import ROUTER_TIMEOUT_S, Router, Routers
from weave_py.kubernetes.plugin.stub_domain import DNS_SERVICE
from weave_py.kubernetes.plugin.terminal import clear_progress, ignore_signals, show_progress, warn

# The probes of one pod may have to wait for CoreDNS.
_PROBES_TIMEOUT_S = 240


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    invocation.accept_only("--timeout")
    timeout = invocation.get_timeout(60)
    routers = Routers(kubectl, invocation)
    router = routers.require_responsive()
    plan = _plan_run(kubectl, routers, invocation)
    daemonset = kubectl.find_daemonset()
    annotations = {} if routers.is_standalone else _find_dns_annotations(kubectl, router, daemonset)
    manifest = build_manifest(plan, daemonset, annotations, router.container["name"])
    pods = _TestPods(kubectl, plan)
    warn(f"Starting test pods in the namespace {plan.namespace} ...")
    try:
        objects = pods.start(manifest, timeout, with_host_ports=not routers.is_standalone)
        warn("Probing ...")
        probes = pods.probe(objects)
        objects += pods.list_warnings()
        doctors = routers.run_doctors((one for one in routers.selected if one.node in plan.nodes), timeout)
        states = [Section("node", one.node, one.state, "") for one in routers.selected]
        given = PluginInput(tuple(objects), (*states, *probes, *doctors))
        mesh = None if routers.is_standalone else _fetch_mesh(kubectl, router)
        version = routers.find_newest_version(doctors, timeout)
        guards = kubectl.attempt("get", "--output=name", "--namespace=weave-hosts", "networkpolicies").output
        text, code = report_checks(given, mesh, version, is_standalone=routers.is_standalone, guards_nodes=bool(guards))
        print(text)
        return code
    finally:
        pods.delete()


def _plan_run(kubectl: Kubectl, routers: Routers, invocation: Invocation) -> CheckRun:
    if namespace := invocation.namespace:
        # Whoever may use a namespace need not have the permission to read it.
        found = kubectl.attempt("get", "--output=name", "--ignore-not-found", "namespace", "--", namespace)
        if not found.code and not found.output:
            raise PluginError(f"there is no namespace '{namespace}'; without -n, a new one is used")
    if not (nodes := [router.node for router in routers.selected if router.is_running]):
        raise PluginError(f"no {routers.program} runs on the nodes to check; see 'kubectl weave doctor'")
    name = f"weave-check-{secrets.token_hex(3)}"
    return CheckRun(name, namespace or name, choose_nodes(nodes, random.Random(), all_nodes=bool(invocation.nodes)))


def _find_dns_annotations(kubectl: Kubectl, router: Router, daemonset: Object | None) -> dict[str, str]:
    """Have WeaveDNS probed if either the routers or the Service are set up for it, since the other half may be lost."""
    service = kubectl.find_object(SYSTEM, f"service/{DNS_SERVICE}")
    if not service and not serves_names(find_container(daemonset)):
        return {}
    # The DaemonSet does not show flags that come from a ConfigMap.
    result = kubectl.attempt(*router.build_exec("weave", "report", "-f", "{{.DNS.Domain}}"), timeout=ROUTER_TIMEOUT_S)
    domain = read_configured_domain(daemonset) if result.code else read_domain(result.text, router.pod_name)
    return build_dns_annotations(domain, service, time.time())


def _fetch_mesh(kubectl: Kubectl, router: Router) -> Object | None:
    command = router.build_exec("weave", "status", "mesh", "--json")
    return read_mesh(kubectl.attempt(*command, timeout=_PROBES_TIMEOUT_S).text)


class _TestPods:
    """The objects of one run in the cluster."""

    def __init__(self, kubectl: Kubectl, plan: CheckRun) -> None:
        self._kubectl = kubectl
        self._plan = plan
        self._scope = f"--namespace={plan.namespace}"
        self._selection = self._scope, f"--selector={RUN_LABEL}={plan.name}"

    def start(self, manifest: Sequence[Object], timeout: int, *, with_host_ports: bool) -> list[Object]:
        """Create the objects, and return them once the pods are ready or the time is up."""
        pods = [item for item in manifest if item["kind"] == "Pod"]
        self._kubectl.submit("create", (item for item in manifest if item not in pods))
        # This is a step of its own, so that a quota which forbids node ports costs only their row of the table.
        with contextlib.suppress(KubectlError):
            for name in self._plan.pods:
                self._patch_service(name, type="NodePort")
        self._kubectl.submit("create", self._request_host_ports(pods) if with_host_ports else pods)
        show_progress(f"Waiting up to {timeout}s for {len(self._plan.pods)} test pods")
        # The table names the pods that did not start, and why.
        self._kubectl.attempt("wait", "pods", *self._selection, "--for=condition=Ready", f"--timeout={timeout}s")
        clear_progress()
        return self._list_objects()

    def _request_host_ports(self, pods: list[Object]) -> list[Object]:
        """Return the pods with host ports if the cluster admits them, and otherwise unchanged."""
        if self._plan.has_own_namespace:
            # The level `restricted` forbids host ports. Without the label, the cluster's default decides.
            self._kubectl.attempt("label", f"namespace/{self._plan.namespace}", f"{SECURITY_LABEL}-")
        published = add_host_ports(pods, self._kubectl.list_objects("services", *self._selection))
        trial = self._kubectl.attempt(
            "create", "--dry-run=server", "--filename=-", stdin=json.dumps(build_list(published))
        )
        return pods if trial.code else published

    def probe(self, objects: Sequence[Object]) -> list[Section]:
        """Run all probes, and return their output, sorted by pod."""
        pods = [item["metadata"]["name"] for item in objects if get_field(item, "status", "phase") == "Running"]

        def run_step(step: str, given: Sequence[Object], subject: str, flow_phase: str = "") -> list[Section]:
            def run_in(pod: str) -> Section:
                command = "exec", self._scope, pod, "--stdin", "--", "weave-kube", "check", step, pod
                result = self._kubectl.attempt(*command, stdin=json.dumps(build_list(given)), timeout=_PROBES_TIMEOUT_S)
                kind = "flow" if flow_phase else "pod"
                return Section(kind, pod, flow_phase or step, f"{result.text}\n{result.errors}")

            return self._kubectl.map_concurrently(run_in, pods, f"Pods that have probed {subject}")

        sections = run_step("probe", objects, "paths, Services, names and the MTU")
        sections += run_step("probe-flow", objects, "a UDP flow", "before")
        # The UDP Service moves to the second pod under the flows. The table shows it if that is refused.
        with contextlib.suppress(KubectlError):
            self._patch_service(self._plan.udp_service, selector={POD_LABEL: self._plan.pods[1]})
            sections += run_step("probe-flow", self._list_objects(), "UDP failover", "after")
        self._kubectl.read("label", "pods", *self._selection, f"{ISOLATED_LABEL}=true")
        sections += run_step("probe-policy", objects, "network policy")
        return sorted(sections, key=lambda section: section.name)

    def list_warnings(self) -> list[Object]:
        return self._kubectl.list_objects(self._scope, "events", "--field-selector=type=Warning")

    def delete(self) -> None:
        targets = ["pods,services,networkpolicies", *self._selection]
        if self._plan.has_own_namespace:
            targets = [f"namespace/{self._plan.namespace}"]
        with ignore_signals(), warn_on_failure(f"Remove the test pods with: kubectl delete {' '.join(targets)}"):
            self._kubectl.read("delete", *targets, "--ignore-not-found", "--wait=false", timeout=CLEANUP_TIMEOUT_S)

    def _list_objects(self) -> list[Object]:
        return self._kubectl.list_objects("pods,services,networkpolicies", *self._selection)

    def _patch_service(self, name: str, **spec: object) -> None:
        self._kubectl.patch(self._scope, f"service/{name}", patch={"spec": spec})
