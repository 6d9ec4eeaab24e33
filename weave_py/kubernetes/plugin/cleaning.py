"""The objects with which `uninstall` runs `weave-kube reset` on every node. Sans-IO.

The reset runs in the init container, so a pod is ready when its node is clean. The routers' own DaemonSet is used if it
still exists: it keeps its pull secrets, nodes and CNI directories, and starts each pod only after the router has ended.
"""

from __future__ import annotations

from weave_py.kubernetes.plugin.objects import DAEMONSET, LABELS, NAMESPACE, NPC_CONTAINER, Object, find_container

_RBAC_GROUP = "rbac.authorization.k8s.io"
_METADATA: Object = {"name": DAEMONSET, "labels": LABELS}
_ALL_AT_ONCE = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": "100%"}}


def build_cleaning_patch(daemonset: Object, image: str) -> Object:
    """Return a strategic merge patch for the routers' DaemonSet.

    Applying the manifest again must undo the patch, so it sets only containers and fields that the manifest has too.
    That is why the idle container is named weave-npc.
    """
    pod = _build_pod_spec(image)
    (reset,) = pod["initContainers"]
    reset["command"] = None
    reset["env"] += [
        one for one in find_container(daemonset).get("env", ()) if one["name"] in ("DB_PREFIX", "EXTRA_ARGS")
    ]
    pod["containers"].insert(0, {"$patch": "replace"})
    template = {"metadata": {"annotations": None}, "spec": pod}
    return {"spec": {"minReadySeconds": 0, "updateStrategy": _ALL_AT_ONCE, "template": template}}


def build_cleaning_daemonset(image: str) -> Object:
    """Return a DaemonSet for a cluster whose routers were deleted already, as by `helm uninstall`."""
    pod: Object = _build_pod_spec(image) | {
        "serviceAccountName": DAEMONSET,
        "hostNetwork": True,
        "priorityClassName": "system-node-critical",
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "tolerations": [{"operator": "Exists"}],
    }
    pod["initContainers"][0]["resources"] = {"requests": {"cpu": "50m"}}
    pod["volumes"] += [
        {"name": "weavedb", "hostPath": {"path": "/var/lib/weave", "type": "DirectoryOrCreate"}},
        {"name": "xtables-lock", "hostPath": {"path": "/run/xtables.lock", "type": "FileOrCreate"}},
    ]
    template = {"metadata": {"labels": LABELS}, "spec": pod}
    spec = {"selector": {"matchLabels": LABELS}, "updateStrategy": _ALL_AT_ONCE, "template": template}
    metadata = _METADATA | {"namespace": NAMESPACE}
    return {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}


def build_cleaning_rbac() -> list[Object]:
    """Return the account of that DaemonSet, which may clear each node's condition."""
    rules = [
        {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]},
        {"apiGroups": [""], "resources": ["nodes/status"], "verbs": ["patch"]},
    ]
    binding = {
        "roleRef": {"apiGroup": _RBAC_GROUP, "kind": "ClusterRole", "name": DAEMONSET},
        "subjects": [{"kind": "ServiceAccount", "name": DAEMONSET, "namespace": NAMESPACE}],
    }
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": _METADATA | {"namespace": NAMESPACE}},
        {"apiVersion": f"{_RBAC_GROUP}/v1", "kind": "ClusterRole", "metadata": _METADATA, "rules": rules},
        {"apiVersion": f"{_RBAC_GROUP}/v1", "kind": "ClusterRoleBinding", "metadata": _METADATA, **binding},
    ]


def _build_pod_spec(image: str) -> Object:
    reset = {
        "name": "weave-init",
        "image": image,
        "args": ["reset", "--timeout=60"],
        "env": [
            {"name": "HOSTNAME", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "spec.nodeName"}}},
            {"name": "NODE_ROOT", "value": "/node"},
        ],
        "securityContext": {"privileged": True},
        "volumeMounts": [
            {"name": "node-root", "mountPath": "/node", "readOnly": False},
            {"name": "weavedb", "mountPath": "/weavedb"},
            {"name": "xtables-lock", "mountPath": "/run/xtables.lock"},
        ],
    }
    idle = {"name": NPC_CONTAINER, "image": image, "imagePullPolicy": "IfNotPresent", "command": ["sleep", "infinity"]}
    # The chart omits this volume if it need not detect the CNI directories.
    volume = {"name": "node-root", "hostPath": {"path": "/"}}
    return {"terminationGracePeriodSeconds": 1, "initContainers": [reset], "containers": [idle], "volumes": [volume]}
