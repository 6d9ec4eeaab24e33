"""The rights of the gateways, and those that nodes need while there are gateways. Sans-IO."""

from weave_py.clusters.names import GATEWAY_NAME, NAMESPACE, OBJECT_NAME
from weave_py.kube.resource import Object

DAEMONSET = "weave-net"
_READ = ("get", "list", "watch")


def _allow_named(group: str, resource: str, name: str, *verbs: str) -> Object:
    return {"apiGroups": [group], "resources": [resource], "resourceNames": [name], "verbs": list(verbs)}


# An inviting cluster tells the others the addresses of its nodes.
NODE_LIST_RULE = {"apiGroups": [""], "resources": ["nodes"], "verbs": ["list"]}
GATEWAY_RULES = [
    _allow_named("", "secrets", OBJECT_NAME, *_READ, "update", "patch"),
    _allow_named("", "configmaps", OBJECT_NAME, *_READ, "update", "patch"),
    _allow_named("coordination.k8s.io", "leases", GATEWAY_NAME, *_READ, "update"),
    # For a Lease that was deleted. RBAC cannot limit this verb to a name.
    {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["create"]},
    _allow_named("apps", "daemonsets", DAEMONSET, "list", "watch"),
    # `build_image_policy` limits this.
    _allow_named("apps", "deployments", GATEWAY_NAME, "patch"),
]
ROUTER_RULES = [_allow_named("", "configmaps", OBJECT_NAME, *_READ)]


def build_image_policy() -> tuple[Object, Object]:
    """Return the specs of a ValidatingAdmissionPolicy and its binding: a gateway may only copy the routers' image.

    Whoever may change a pod template in kube-system freely can act as any of its service accounts.
    """
    path, conditions = "", []
    for step, changing in (("spec", "template"), ("template", "spec"), ("spec", "containers")):
        path += f".{step}"
        conditions.append(_compare_except(path, changing))
    containers = f"{path}.containers"
    image = f"object{containers}[0].image"
    conditions += [
        f"size(object{containers}) == 1 && size(oldObject{containers}) == 1",
        _compare_except(f"{containers}[0]", "image"),
        f"params{containers}.exists(router, router.name == 'weave' && router.image == {image})",
    ]
    user = f"system:serviceaccount:{NAMESPACE}:{GATEWAY_NAME}"
    rule = {"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"], "operations": ["UPDATE"]}
    message = f"a gateway may only copy the image of the DaemonSet {DAEMONSET}"
    policy = {
        "failurePolicy": "Fail",
        "paramKind": {"apiVersion": "apps/v1", "kind": "DaemonSet"},
        "matchConstraints": {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}},
            "resourceRules": [rule | {"resourceNames": [GATEWAY_NAME]}],
        },
        "matchConditions": [{"name": "by-gateway", "expression": f"request.userInfo.username == '{user}'"}],
        "validations": [{"expression": condition, "message": message} for condition in conditions],
    }
    binding = {
        "policyName": GATEWAY_NAME,
        "paramRef": {"name": DAEMONSET, "namespace": NAMESPACE, "parameterNotFoundAction": "Deny"},
        "validationActions": ["Deny"],
    }
    return policy, binding


def _compare_except(path: str, field: str) -> str:
    """Return a CEL expression: the new and the old object are equal at this path, except in one field."""
    new, old = f"dyn(object{path})", f"dyn(oldObject{path})"
    return f"size({new}) == size({old}) && {new}.all(key, key == '{field}' || key in {old} && {new}[key] == {old}[key])"
