"""Installs, changes and deletes the gateways between clusters.

Keys and tokens need PyNaCl, so a router computes the Secret's settings, in the steps of `weave-kube plugin cluster`.
Each step reads Kubernetes objects and the user's arguments from standard input.
"""

from __future__ import annotations

import contextlib
import io
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

from weave_py.kubernetes.plugin.client import SYSTEM, Kubectl, KubectlError, Result
from weave_py.kubernetes.plugin.gateway_objects import (
    CRD_KIND,
    GatewayExposure,
    build_manifest,
    build_secret,
    is_admission_object,
    read_exposure,
)
from weave_py.kubernetes.plugin.node_output import Plan, read_plan
from weave_py.kubernetes.plugin.objects import (
    DAEMONSET,
    GATEWAY_NAME,
    GATEWAY_SECRET,
    Object,
    PluginError,
    build_list,
    get_pod_spec,
)
from weave_py.kubernetes.plugin.plugin_input import EXIT_REPEAT, EXIT_START_OVER, EXIT_UNKNOWN_STEP
from weave_py.kubernetes.plugin.routers import Router, refuse_image
from weave_py.kubernetes.plugin.terminal import warn

GATEWAY_SELECTOR = "--selector=app.kubernetes.io/part-of=weave-clusters"
LEAVE_TIMEOUT_S = 10
_IMPORT_SELECTOR = "--selector=weave.works/imported=true"
_EXPORTS, _IMPORTS = "serviceexports.multicluster.x-k8s.io", "serviceimports.multicluster.x-k8s.io"
# This selects the CRDs that we created, unless SIG Multicluster's full ones were applied over them.
_OWN_CRD_SELECTOR = f"{GATEWAY_SELECTOR},!multicluster.x-k8s.io/release-version"
_SECRET, _SERVICE = f"secret/{GATEWAY_SECRET}", f"service/{GATEWAY_NAME}"
# Unlike a client-side apply, this copies no Secret into an annotation. Validation would first download the schemas.
_APPLY = ("apply", "--server-side", "--force-conflicts", "--validate=false", "--field-manager=kubectl-weave")
_MAX_ATTEMPTS = 5
_NO_ADMISSION_POLICIES = (
    "this cluster has no ValidatingAdmissionPolicies: upgrade it to Kubernetes 1.30, or set the chart's clusters.name"
)


@dataclass
class Change:
    """A `cluster` command."""

    # These begin with the action, and the steps parse them. The other fields are ours.
    arguments: list[str] = field(repr=False)
    timeout: int = 0
    port: int = 0
    node_labels: dict[str, str] = field(default_factory=dict)
    # The chart manages the gateways, so only the Secret is applied.
    is_declared: bool = False

    @property
    def action(self) -> str:
        return self.arguments[0]

    def has_option(self, name: str) -> bool:
        return any(argument.partition("=")[0] == name for argument in self.arguments)


class Steps:
    """Runs the steps of one command in a router. The methods raise PluginError and KubectlError."""

    def __init__(self, kubectl: Kubectl, router: Router, change: Change) -> None:
        self._kubectl = kubectl
        self._router = router
        self._change = change

    def run(self, step: str, objects: Sequence[Object]) -> Result:
        """Run a step, and show its messages."""
        text = "".join(f"{part}\0" for part in (json.dumps(build_list(objects)), *self._change.arguments))
        result = self._kubectl.attempt(*self._router.build_filter("weave-kube", "plugin", "cluster", step), stdin=text)
        # The output of the other steps is not for the user.
        if step in ("await", "status"):
            print(result.text, end="")
        sys.stderr.write(result.errors)
        return result

    def fetch_state(self) -> list[Object]:
        """Return the objects that every step of a change reads."""
        names = f"daemonset/{DAEMONSET}", f"clusterrole/{DAEMONSET}", f"crd/{_EXPORTS}", f"crd/{_IMPORTS}"
        return self._kubectl.list_objects(SYSTEM, "--ignore-not-found", _SECRET, _SERVICE, *names)

    def await_gateway(self, policies: Sequence[Object] = ()) -> int:
        """Wait until the gateway has acted on the settings, and return the step's exit code."""
        return self.run("await", [*self.fetch_state(), *policies]).code

    def apply_plan(self, networks: Sequence[Object] = ()) -> Plan:
        """Have the router plan the new settings, and apply them."""
        for _ in range(_MAX_ATTEMPTS):
            state = self.fetch_state()
            result = self.run("plan", [*state, *networks])
            self._check_exit_code(result.code)
            if result.code == EXIT_START_OVER:
                with contextlib.redirect_stdout(io.StringIO()):
                    _delete_gateways(self._kubectl, self._router, LEAVE_TIMEOUT_S)
                continue
            plan = read_plan(result.text, self._router.pod_name)
            if not self._apply(self._build_objects(plan, state)):
                continue
            if result.code != EXIT_REPEAT:
                return plan
            # The Service has its port now, but a load balancer gets its address later.
            if self._change.has_option("--load-balancer") and not self._change.has_option("--address"):
                condition = "--for=jsonpath={.status.loadBalancer.ingress}"
                self._kubectl.attempt("wait", SYSTEM, _SERVICE, condition, f"--timeout={self._change.timeout}s")
        raise PluginError(f"the Secret {GATEWAY_SECRET} keeps changing; repeat this command")

    def _check_exit_code(self, code: int) -> None:
        """Accept only the requests that fit the command, so that a node cannot have the gateways deleted at will."""
        if code == EXIT_UNKNOWN_STEP:
            raise refuse_image("cluster", self._router)
        if self._change.is_declared and code in (EXIT_START_OVER, EXIT_REPEAT):
            raise PluginError("the chart manages the gateways: only a member with a clusters.service.type can invite")
        requests = {"invite": (EXIT_START_OVER, EXIT_REPEAT), "join": (EXIT_START_OVER,)}
        if code and code not in requests.get(self._change.action, ()):
            raise KubectlError

    def _apply(self, objects: Sequence[Object]) -> bool:
        """Apply the objects. Returns False if somebody else has changed the Secret."""
        # kubectl continues after a refused object, so it gets the permissions only once their limits are accepted.
        limits = [item for item in objects if is_admission_object(item)]
        for batch in filter(None, (limits, [item for item in objects if item not in limits])):
            result = self._kubectl.attempt(*_APPLY, "--filename=-", stdin=json.dumps(build_list(batch)))
            if not result.code:
                continue
            if "has been modified" in result.errors:
                return False
            if 'no matches for kind "ValidatingAdmissionPolicy"' in result.errors:
                raise PluginError(_NO_ADMISSION_POLICIES)
            sys.stderr.write(result.errors)
            raise KubectlError
        return True

    def _build_objects(self, plan: Plan, state: Sequence[Object]) -> list[Object]:
        change, by_kind = self._change, {item["kind"]: item for item in state}
        secret = build_secret(plan.settings, by_kind.get("Secret"))
        if change.is_declared or change.action not in ("invite", "join"):
            return [secret]
        daemonset, service, exposure = by_kind.get("DaemonSet"), by_kind.get("Service"), None
        if change.action == "invite":
            current = read_exposure(service) if service else GatewayExposure(port=plan.node_port)
            exposure = current.apply_options(change.port, load_balancer=change.has_option("--load-balancer"))
        if change.node_labels:
            # The gateways need a router on their node.
            selector = get_pod_spec(daemonset).get("nodeSelector", {}) | change.node_labels
        else:
            selector = get_pod_spec(find_deployment(self._kubectl)).get("nodeSelector")
        manifest = build_manifest(daemonset, exposure, owner=by_kind.get("ClusterRole"), node_selector=selector)
        crds = {item["metadata"]["name"] for item in state if item["kind"] == CRD_KIND}
        foreign_crds = crds - _list_own_crds(self._kubectl)
        return [secret, *(item for item in manifest if item["metadata"]["name"] not in foreign_crds)]


def find_deployment(kubectl: Kubectl) -> Object | None:
    return kubectl.find_object(SYSTEM, f"deployment/{GATEWAY_NAME}")


def has_gateway_objects(kubectl: Kubectl) -> bool:
    """Whether any object shows that this cluster has, or had, gateways."""
    own = kubectl.list_names(SYSTEM, "secrets,services,crds", GATEWAY_SELECTOR)
    return bool(own or kubectl.list_names("services", "--all-namespaces", _IMPORT_SELECTOR))


def leave_clusters(kubectl: Kubectl, router: Router | None, timeout: int = LEAVE_TIMEOUT_S) -> None:
    """Delete all that joining has added, except for the block in the Corefile. No router or gateway has to work."""
    _delete_gateways(kubectl, router, timeout)
    kubectl.delete("endpointslices,services", "--all-namespaces", _IMPORT_SELECTOR, "--wait=false")
    foreign_imports = []
    if kubectl.list_names(f"crd/{_IMPORTS}"):
        kubectl.delete(_IMPORTS, "--all-namespaces", _IMPORT_SELECTOR)
        foreign_imports = kubectl.list_names(_IMPORTS, "--all-namespaces")
    if _EXPORTS in _list_own_crds(kubectl) and kubectl.list_names(_EXPORTS, "--all-namespaces"):
        command = f"kubectl delete crds '{_OWN_CRD_SELECTOR}'"
        warn(f"Your ServiceExports stay, and so do their CRDs. To delete both: {command}")
    elif not foreign_imports:
        kubectl.delete("crds", _OWN_CRD_SELECTOR)
    kubectl.delete("clusterrolebindings,clusterroles", GATEWAY_SELECTOR)
    kubectl.delete_admission_policy(GATEWAY_NAME)
    kinds = "poddisruptionbudgets,endpointslices,leases,networkpolicies,rolebindings,roles,serviceaccounts,services"
    kubectl.delete(SYSTEM, kinds, GATEWAY_SELECTOR)


def _list_own_crds(kubectl: Kubectl) -> set[str]:
    return {name.partition("/")[2] for name in kubectl.list_names("crds", _OWN_CRD_SELECTOR)}


def _delete_gateways(kubectl: Kubectl, router: Router | None, timeout: int) -> None:
    """Announce the departure if possible, and delete the gateways and their identity."""
    if kubectl.list_names(SYSTEM, _SECRET) and not (router and _announce_departure(kubectl, router, timeout)):
        warn("No other cluster could be notified: if one lists this cluster, run 'kubectl weave cluster remove' there.")
    kubectl.delete(SYSTEM, "deployments,replicasets", GATEWAY_SELECTOR)
    # A pod on a dead node never ends.
    if kubectl.attempt("delete", SYSTEM, "pods", GATEWAY_SELECTOR, "--timeout=20s").code:
        kubectl.read("delete", SYSTEM, "pods", GATEWAY_SELECTOR, "--force")
    kubectl.delete(SYSTEM, f"configmap/{GATEWAY_SECRET}", _SECRET, _SERVICE)


def _announce_departure(kubectl: Kubectl, router: Router, timeout: int) -> bool:
    steps = Steps(kubectl, router, Change(["leave", f"--timeout={timeout}"]))
    # The steps' remedies are for a cluster that wants to stay.
    with contextlib.redirect_stderr(io.StringIO()), contextlib.suppress(PluginError, KubectlError):
        steps.apply_plan()
        return steps.await_gateway() == 0
    return False
