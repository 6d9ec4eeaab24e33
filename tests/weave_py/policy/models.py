"""Feeds API objects to a model by the name of their kind, as the reflectors of weave-npc do."""

from weave_py.policy.kinds import CLUSTER_POLICY, KINDS
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Document

_KINDS = {kind.name: kind for kind in (*KINDS, CLUSTER_POLICY)}


def apply_object(model: Model, kind: str, document: Document) -> None:
    _KINDS[kind].apply(model, document)


def delete_object(model: Model, kind: str, name: str, namespace: str = "", uid: str = "") -> None:
    trimmed = _KINDS[kind].trim({"metadata": {"name": name, "namespace": namespace, "uid": uid}})
    _KINDS[kind].delete(model, trimmed)
