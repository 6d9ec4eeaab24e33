"""Requests that change an object, as the plans of `imports` and `conditions` state them."""

from typing import Literal, NamedTuple

from weave_py.kubernetes.clusters.services.model import ServiceKey
from weave_py.kubernetes.clusters.services.objects import WrittenObject
from weave_py.shared.kube_api.resource import Object, Resource


class Write(NamedTuple):
    """One request that changes an object."""

    verb: Literal["create", "patch", "delete"]
    resource: Resource
    name: str
    body: Object
    # Identifies the object to delete. A patch has it in its body, so neither can hit a successor of the name.
    uid: str = ""
    subresource: str = ""


def plan_create(resource: Resource, kind: str, key: ServiceKey, name: str, body: Object) -> Write:
    """Plan the creation of an object. `body` may have None for absent fields, like a patch."""
    meta = body["metadata"] | {"namespace": key.namespace, "name": name}
    return Write("create", resource, name, _drop_nulls(body | {"kind": kind, "metadata": meta}))


def plan_patch(resource: Resource, target: WrittenObject, patch: Object, subresource: str = "") -> Write:
    meta = patch.get("metadata", {}) | {"uid": target.revision.uid}
    return Write("patch", resource, target.name, patch | {"metadata": meta}, subresource=subresource)


def plan_delete(resource: Resource, target: WrittenObject) -> Write:
    return Write("delete", resource, target.name, {}, target.revision.uid)


def _drop_nulls(body: Object) -> Object:
    return {
        name: _drop_nulls(value) if isinstance(value, dict) else value
        for name, value in body.items()
        if value is not None
    }
