"""Builds the Kubernetes objects of the gateways, without I/O.

The plugin of 0.2.0 applies them. deploy/kubectl-weave trusts no node and composes its own; a test keeps the two equal.

They include the rights of the gateways, and those that nodes need while there are gateways.
"""

from typing import NamedTuple

from weave_py.clusters.names import DNS_PORT, GATEWAY_NAME, MESH_PORT, NAMESPACE, OBJECT_NAME, SIGNAL_PORT, STATUS_PORT
from weave_py.clusters.services.manifest import CLUSTER_RULES
from weave_py.kube.resource import Object
from weave_py.kubernetes.plugin_input import PluginInputError

DAEMONSET = "weave-net"
_READ = ("get", "list", "watch")

CONTAINER = "gateway"
DNS_SERVICE = "weave-clusterset-dns"
# Every object has this label.
LABEL = {"app.kubernetes.io/part-of": "weave-clusters"}
_SELECTOR = {"name": GATEWAY_NAME}
_RBAC, _ADMISSION = "rbac.authorization.k8s.io", "admissionregistration.k8s.io/v1"
_PROTOCOLS = ("TCP", "UDP")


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


_NODES_ROLE = f"{DAEMONSET}-clusters"
# A replica on a dead node is replaced after this time, so that the other has a standby again.
_EVICTION_DELAY_S = 30
_TOLERATIONS: list[Object] = [
    {"key": "CriticalAddonsOnly", "operator": "Exists"},
    {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists", "effect": "NoSchedule"},
    *(
        {"key": f"node.kubernetes.io/{state}", "operator": "Exists", "effect": "NoExecute"}
        | {"tolerationSeconds": _EVICTION_DELAY_S}
        for state in ("not-ready", "unreachable")
    ),
]


class GatewayExposure(NamedTuple):
    """How other clusters reach the gateway: `type` is NodePort or LoadBalancer, and `port` 0 is the default.

    With `local`, only the active gateway's node accepts connections, and the gateway sees their source addresses.
    """

    type: str = "NodePort"
    port: int = 0
    local: bool = False


def find_router_container(daemonset: Object) -> Object | None:
    """Return the router's container in the DaemonSet; None while that is being uninstalled."""
    containers = daemonset["spec"]["template"]["spec"]["containers"]
    return next((container for container in containers if container["name"] == "weave"), None)


def build_manifest(daemonset: Object, exposure: GatewayExposure | None, *, owner: Object | None = None) -> list[Object]:
    """Return all objects in the order in which to apply them. Raises PluginInputError.

    Without an exposure no port is opened. The objects are deleted with `owner`, which has no namespace.
    """
    policy, binding = build_image_policy()
    budget = {"maxUnavailable": 1, "selector": {"matchLabels": _SELECTOR}, "unhealthyPodEvictionPolicy": "AlwaysAllow"}
    objects = [
        _build_object(_ADMISSION, "ValidatingAdmissionPolicy", namespaced=False, spec=policy),
        _build_object(_ADMISSION, "ValidatingAdmissionPolicyBinding", namespaced=False, spec=binding),
        _build_object("v1", "ServiceAccount"),
        *_build_role("ClusterRole", GATEWAY_NAME, [*CLUSTER_RULES, NODE_LIST_RULE], GATEWAY_NAME),
        *_build_role("Role", GATEWAY_NAME, GATEWAY_RULES, GATEWAY_NAME),
        *_build_role("Role", _NODES_ROLE, ROUTER_RULES, DAEMONSET),
        build_lease(),
        _build_object("networking.k8s.io/v1", "NetworkPolicy", spec=_build_policy_spec()),
        _build_object("apps/v1", "Deployment", spec=_build_deployment_spec(daemonset)),
        _build_object("policy/v1", "PodDisruptionBudget", spec=budget),
        _build_object("v1", "Service", DNS_SERVICE, spec=_build_dns_service_spec()),
        *([] if exposure is None else [_build_object("v1", "Service", spec=_build_mesh_service_spec(exposure))]),
        *map(build_endpoint_slice, (4, 6)),
    ]
    if owner is not None:
        reference = {key: owner[key] for key in ("apiVersion", "kind")}
        reference |= {key: owner["metadata"][key] for key in ("name", "uid")}
        for item in objects:
            item["metadata"]["ownerReferences"] = [reference]
    return objects


def build_lease() -> Object:
    """Return the Lease without a spec, so that applying it again keeps its holder."""
    return _build_object("coordination.k8s.io/v1", "Lease")


def build_endpoint_slice(version: int) -> Object:
    """Return the EndpointSlice of the mesh's Service for an IP version. The active gateway adds its endpoint."""
    ports = [{"name": f"mesh-{protocol.lower()}", "protocol": protocol, "port": MESH_PORT} for protocol in _PROTOCOLS]
    name = f"{GATEWAY_NAME}-ipv{version}"
    item = _build_object("discovery.k8s.io/v1", "EndpointSlice", name, addressType=f"IPv{version}", ports=ports)
    item["metadata"]["labels"] |= {
        "kubernetes.io/service-name": GATEWAY_NAME,
        "endpointslice.kubernetes.io/managed-by": "gateway.weave.works",
    }
    return item


def _build_object(
    version: str, kind: str, name: str = GATEWAY_NAME, *, namespaced: bool = True, **fields: object
) -> Object:
    metadata = {"name": name, **({"namespace": NAMESPACE} if namespaced else {}), "labels": dict(LABEL)}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}


def _build_role(kind: str, name: str, rules: list[Object], account: str) -> list[Object]:
    """Return a Role or ClusterRole, and its binding to a service account."""
    version, namespaced = f"{_RBAC}/v1", kind == "Role"
    role = {"apiGroup": _RBAC, "kind": kind, "name": name}
    subjects = [{"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}]
    return [
        _build_object(version, kind, name, namespaced=namespaced, rules=rules),
        _build_object(version, f"{kind}Binding", name, namespaced=namespaced, roleRef=role, subjects=subjects),
    ]


def _build_mesh_service_spec(exposure: GatewayExposure) -> Object:
    """Kubernetes gives ports with one number the same node port, which the mesh needs."""
    numbers = {"port": MESH_PORT}
    if exposure.port:
        numbers["nodePort" if exposure.type == "NodePort" else "port"] = exposure.port
    return {
        "type": exposure.type,
        "ipFamilyPolicy": "PreferDualStack",
        "externalTrafficPolicy": "Local" if exposure.local else "Cluster",
        "ports": [
            {"name": f"mesh-{protocol.lower()}", "protocol": protocol, **numbers, "targetPort": MESH_PORT}
            for protocol in _PROTOCOLS
        ],
    }


def _build_dns_service_spec() -> Object:
    ports = [{"name": name.lower(), "protocol": name, "port": 53, "targetPort": DNS_PORT} for name in _PROTOCOLS]
    return {"selector": _SELECTOR, "ports": ports}


def _build_policy_spec() -> Object:
    """The gateway's own traffic must pass a default-deny policy of the namespace."""
    listeners = [(protocol, port) for port in (MESH_PORT, DNS_PORT) for protocol in _PROTOCOLS]
    listeners += [("TCP", STATUS_PORT), ("UDP", SIGNAL_PORT)]
    return {
        "podSelector": {"matchLabels": _SELECTOR},
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"ports": [{"protocol": protocol, "port": port} for protocol, port in listeners]}],
        "egress": [{}],
    }


def _build_deployment_spec(daemonset: Object) -> Object:
    router = find_router_container(daemonset)
    if router is None:
        raise PluginInputError("the DaemonSet is being removed; finish with 'kubectl weave uninstall'")
    router_pod = daemonset["spec"]["template"]["spec"]
    # The DaemonSet's tolerations of all taints would keep a replica on a dead or drained node.
    tolerations = [toleration for toleration in router_pod.get("tolerations", []) if toleration.get("key")]
    # Unlike anti-affinity, this permits a single node, and ignores the pods that a rolling update is about to end.
    spread = {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": {"matchLabels": _SELECTOR},
        "matchLabelKeys": ["pod-template-hash"],
    }
    pod = {
        "serviceAccountName": GATEWAY_NAME,
        "priorityClassName": "system-cluster-critical",
        **{key: router_pod[key] for key in ("imagePullSecrets", "nodeSelector", "affinity") if key in router_pod},
        "tolerations": [*_TOLERATIONS, *tolerations],
        "topologySpreadConstraints": [spread],
        # The names of other clusters are external, and CoreDNS may be the one that has just failed.
        "dnsPolicy": "Default",
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": 10,
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [_build_container(router)],
        "volumes": [{"name": "tun", "hostPath": {"path": "/dev/net/tun", "type": "CharDevice"}}],
    }
    annotations = {"prometheus.io/scrape": "true", "prometheus.io/port": str(STATUS_PORT)}
    return {
        "replicas": 2,
        "minReadySeconds": 5,
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
        "selector": {"matchLabels": _SELECTOR},
        "template": {"metadata": {"labels": _SELECTOR | LABEL, "annotations": annotations}, "spec": pod},
    }


def _build_container(router: Object) -> Object:
    def probe_path(path: str, period: int, failures: int) -> Object:
        request = {"path": path, "port": STATUS_PORT}
        return {"httpGet": request, "periodSeconds": period, "timeoutSeconds": 5, "failureThreshold": failures}

    fields = {"POD_NAME": "metadata.name", "NODE_NAME": "spec.nodeName"}
    return {
        "name": CONTAINER,
        **{key: router[key] for key in ("image", "imagePullPolicy") if key in router},
        "command": ["weave-kube", "gateway"],
        "env": [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()],
        "ports": [{"name": "metrics", "containerPort": STATUS_PORT, "protocol": "TCP"}],
        "readinessProbe": probe_path("/ready", 1, 3),
        "livenessProbe": probe_path("/healthz", 10, 6),
        "resources": {"requests": {"cpu": "50m", "memory": "100Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]},
        },
        "volumeMounts": [{"name": "tun", "mountPath": "/dev/net/tun"}],
    }
