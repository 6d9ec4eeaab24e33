"""The Kubernetes objects of the gateways between clusters, for an installation whose chart does not manage them.

script/generate renders the chart's templates into gateway_objects.json. This module adapts those objects to the
routers' DaemonSet, and adds the permissions with which a gateway follows the routers' image.
"""

from __future__ import annotations

import json
import pkgutil
from typing import NamedTuple

from weave_py.kubernetes.plugin.objects import (
    DAEMONSET,
    GATEWAY_LABELS,
    GATEWAY_NAME,
    GATEWAY_SECRET,
    NAMESPACE,
    Object,
    get_field,
    get_pod_spec,
    require_container,
)

CRD_KIND = "CustomResourceDefinition"
_MESH_PORT = 7783
_RBAC_GROUP, _ADMISSION_GROUP = "rbac.authorization.k8s.io", "admissionregistration.k8s.io"
# In CEL: at each level from the Deployment's spec down to its container, at most the key towards the image differs.
_COPIES_ONLY_THE_IMAGE = """\
size(object.spec.template.spec.containers) == 1 && size(oldObject.spec.template.spec.containers) == 1 &&
params.spec.template.spec.containers.exists(router,
  router.name == 'weave' && router.image == object.spec.template.spec.containers[0].image) &&
[
  [dyn('template'), dyn(object.spec), dyn(oldObject.spec)],
  [dyn('spec'), dyn(object.spec.template), dyn(oldObject.spec.template)],
  [dyn('containers'), dyn(object.spec.template.spec), dyn(oldObject.spec.template.spec)],
  [dyn('image'), dyn(object.spec.template.spec.containers[0]), dyn(oldObject.spec.template.spec.containers[0])]
].all(row, size(row[1]) == size(row[2]) &&
  row[1].all(key, key == row[0] || key in row[2] && row[1][key] == row[2][key]))"""


class GatewayExposure(NamedTuple):
    """How other clusters reach the gateway."""

    type: str = "NodePort"  # NodePort or LoadBalancer
    port: int = 0  # 0 for the default
    # Only the active gateway's node accepts connections, and the gateway sees their source addresses.
    local: bool = False

    def apply_options(self, port: int, *, load_balancer: bool) -> GatewayExposure:
        """Return the exposure after --port and --load-balancer. Without them, the Service stays as it is."""
        if load_balancer and self.type != "LoadBalancer":
            return GatewayExposure("LoadBalancer", port or _MESH_PORT)
        return self._replace(port=port or self.port)


def read_exposure(service: Object) -> GatewayExposure:
    spec = service["spec"]
    port = spec["ports"][0].get("nodePort" if spec["type"] == "NodePort" else "port", 0)
    return GatewayExposure(spec["type"], port, spec.get("externalTrafficPolicy") == "Local")


def build_secret(settings: str, current: Object | None) -> Object:
    """Return the Secret with new settings, which are in base64.

    It has no owner, since Kubernetes would delete a backup that is restored where the owner has another UID.
    """
    metadata: Object = {"name": GATEWAY_SECRET, "namespace": NAMESPACE, "labels": GATEWAY_LABELS}
    if current is not None:
        # A concurrent command makes this one start again.
        metadata["resourceVersion"] = current["metadata"]["resourceVersion"]
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"settings": settings}}


def build_manifest(
    daemonset: Object | None,
    exposure: GatewayExposure | None,
    *,
    owner: Object | None = None,
    node_selector: dict[str, str] | None = None,
) -> list[Object]:
    """Return all objects but the Secret, in the order in which to apply them. Raises PluginError.

    Without an exposure no port is opened. The objects are deleted with `owner`, the routers' ClusterRole, except for
    the CRDs, which hold the user's data.
    """
    chart = json.loads(pkgutil.get_data("weave_py.kubernetes.plugin", "gateway_objects.json") or b"")
    (deployment,) = (item for item in chart["gateway"] if item["kind"] == "Deployment")
    _inherit_from_routers(get_pod_spec(deployment), daemonset, node_selector)
    owned = [*_build_image_permissions(), *chart["rbac"], *chart["gateway"]]
    if exposure:
        owned.append(_expose_service(chart["service"][0], exposure))
    if owner:
        reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": DAEMONSET}
        for item in owned:
            item["metadata"]["ownerReferences"] = [reference | {"uid": owner["metadata"]["uid"]}]
    return [*chart["crds"], *owned]


def is_admission_object(item: Object) -> bool:
    """Whether this is the policy that limits the gateway's permission to change its Deployment, or its binding."""
    return bool(item["apiVersion"] == f"{_ADMISSION_GROUP}/v1")


def _inherit_from_routers(pod: Object, daemonset: Object | None, node_selector: dict[str, str] | None) -> None:
    router, router_pod = require_container(daemonset), get_pod_spec(daemonset)
    pod["containers"][0].update(image=router["image"], imagePullPolicy=router.get("imagePullPolicy"))
    pod["imagePullSecrets"] = router_pod.get("imagePullSecrets")
    # The routers' anti-affinity to each other would keep the gateways off every node.
    if node_affinity := get_field(router_pod, "affinity", "nodeAffinity"):
        pod["affinity"] = {"nodeAffinity": node_affinity}
    pod["nodeSelector"] = node_selector or router_pod.get("nodeSelector")
    # A toleration of all taints would keep a replica on a dead or drained node.
    pod["tolerations"] += [toleration for toleration in router_pod.get("tolerations", ()) if toleration.get("key")]


def _expose_service(service: Object, exposure: GatewayExposure) -> Object:
    service["spec"].update(type=exposure.type, externalTrafficPolicy="Local" if exposure.local else "Cluster")
    if exposure.port:
        for port in service["spec"]["ports"]:
            port["nodePort" if exposure.type == "NodePort" else "port"] = exposure.port
    return service


def _build_image_permissions() -> list[Object]:
    """Return the objects that let a gateway copy the routers' image into its Deployment, and change nothing else.

    Whoever may freely change a pod template in kube-system can act as any of its service accounts.
    """
    role = f"{GATEWAY_NAME}-image"

    def build_object(group: str, kind: str, **fields: object) -> Object:
        identity = {"name": role, "namespace": NAMESPACE} if group == _RBAC_GROUP else {"name": GATEWAY_NAME}
        return {"apiVersion": f"{group}/v1", "kind": kind, "metadata": {**identity, "labels": GATEWAY_LABELS}, **fields}

    deployment = {"apiGroups": ["apps"], "resources": ["deployments"], "resourceNames": [GATEWAY_NAME]}
    daemonset = {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": [DAEMONSET]}
    is_gateway = f"request.userInfo.username == 'system:serviceaccount:{NAMESPACE}:{GATEWAY_NAME}'"
    refusal = f"a gateway may only copy the image of the DaemonSet {DAEMONSET}"
    policy = {
        "failurePolicy": "Fail",
        "paramKind": {"apiVersion": "apps/v1", "kind": "DaemonSet"},
        "matchConstraints": {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}},
            "resourceRules": [deployment | {"apiVersions": ["v1"], "operations": ["UPDATE"]}],
        },
        "matchConditions": [{"name": "by-gateway", "expression": is_gateway}],
        "validations": [{"message": refusal, "expression": _COPIES_ONLY_THE_IMAGE}],
    }
    parameter = {"name": DAEMONSET, "namespace": NAMESPACE, "parameterNotFoundAction": "Deny"}
    binding = {"policyName": GATEWAY_NAME, "paramRef": parameter, "validationActions": ["Deny"]}
    rules = [daemonset | {"verbs": ["list", "watch"]}, deployment | {"verbs": ["patch"]}]
    reference = {"apiGroup": _RBAC_GROUP, "kind": "Role", "name": role}
    account = {"kind": "ServiceAccount", "name": GATEWAY_NAME, "namespace": NAMESPACE}
    return [
        build_object(_ADMISSION_GROUP, "ValidatingAdmissionPolicy", spec=policy),
        build_object(_ADMISSION_GROUP, "ValidatingAdmissionPolicyBinding", spec=binding),
        build_object(_RBAC_GROUP, "Role", rules=rules),
        build_object(_RBAC_GROUP, "RoleBinding", roleRef=reference, subjects=[account]),
    ]
