"""The fields of NetworkPolicy and ClusterNetworkPolicy with their types, for validation as strict as the API server's.

The parsers of `weave_py.npc.model` rely on that validation: they ignore a misspelt field, which can make a rule match
everything. Source: Kubernetes API reference, networking.k8s.io/v1 and policy.networking.k8s.io/v1alpha2.
"""

from difflib import get_close_matches
from typing import Any

from weave_py.npc.model.errors import PolicyError

# A schema is a tuple of scalar types, a list of its items' schema, or a dict of its fields' schemas.
Schema = Any
_ANY_FIELD = "*"
_TEXT, _NUMBER, _ANYTHING = (str,), (int,), ()
_TYPE_NAMES = {str: "a string", int: "an integer", list: "a list", dict: "an object"}

_LABELS = {_ANY_FIELD: _TEXT}
_SELECTOR = {"matchLabels": _LABELS, "matchExpressions": [{"key": _TEXT, "operator": _TEXT, "values": [_TEXT]}]}
_PODS = {"podSelector": _SELECTOR, "namespaceSelector": _SELECTOR}
_METADATA = {
    "name": _TEXT,
    "namespace": _TEXT,
    "labels": _LABELS,
    "annotations": _LABELS,
    **dict.fromkeys(("creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "finalizers"), _ANYTHING),
    **dict.fromkeys(("generateName", "generation", "managedFields", "ownerReferences", "resourceVersion"), _ANYTHING),
    **dict.fromkeys(("selfLink", "uid"), _ANYTHING),
}
_OBJECT = {"apiVersion": _TEXT, "kind": _TEXT, "metadata": _METADATA, "status": _ANYTHING}

_PEERS = [{**_PODS, "ipBlock": {"cidr": _TEXT, "except": [_TEXT]}}]
_PORTS = [{"protocol": _TEXT, "port": (int, str), "endPort": _NUMBER}]
NETWORK_POLICY = {
    **_OBJECT,
    "spec": {
        "podSelector": _SELECTOR,
        "policyTypes": [_TEXT],
        "ingress": [{"from": _PEERS, "ports": _PORTS}],
        "egress": [{"to": _PEERS, "ports": _PORTS}],
    },
}

_SUBJECT = {"namespaces": _SELECTOR, "pods": _PODS}
_TRANSPORT = {"destinationPort": {"number": _NUMBER, "range": {"start": _NUMBER, "end": _NUMBER}}}
_PROTOCOLS = [{"tcp": _TRANSPORT, "udp": _TRANSPORT, "sctp": _TRANSPORT, "destinationNamedPort": _TEXT}]
_RULE = {"name": _TEXT, "action": _TEXT, "protocols": _PROTOCOLS}
CLUSTER_POLICY = {
    **_OBJECT,
    "spec": {
        "tier": _TEXT,
        "priority": _NUMBER,
        "subject": _SUBJECT,
        "ingress": [{**_RULE, "from": [_SUBJECT]}],
        "egress": [{**_RULE, "to": [{**_SUBJECT, "nodes": _SELECTOR, "networks": [_TEXT], "domainNames": [_TEXT]}]}],
    },
}


class SchemaValidator:
    """Validates up to `max_values` values in all, since a few bytes of YAML aliases can stand for any number."""

    def __init__(self, max_values: int) -> None:
        self._max_values = self._remaining = max_values

    def validate(self, value: Any, schema: Schema, path: str = "") -> Any:
        """Return a copy without null fields and without those that no policy depends on. Raises PolicyError."""
        self._remaining -= 1
        if self._remaining < 0:
            raise PolicyError(f"{path}: the file has more than {self._max_values} values")
        types = schema if isinstance(schema, tuple) else (type(schema),)
        if value is None and isinstance(schema, dict):
            return {}
        # JSON and YAML have one kind of number for kubectl.
        value = int(value) if isinstance(value, float) and value.is_integer() and int in types else value
        if type(value) not in types:
            found = _TYPE_NAMES[type(value)] if isinstance(value, list | dict) else f"{value!r:.60}"
            remedy = "; put it in quotes" if str in types and isinstance(value, int | float) else ""
            raise PolicyError(
                f"{path}: expected {' or '.join(_TYPE_NAMES[kind] for kind in types)}, got {found}{remedy}"
            )
        if isinstance(schema, list):
            return [self.validate(item, schema[0], f"{path}[{index}]") for index, item in enumerate(value)]
        return self._validate_fields(value, schema, path) if isinstance(schema, dict) else value

    def _validate_fields(self, value: dict[Any, Any], schema: dict[str, Schema], path: str) -> dict[str, Any]:
        fields = {}
        for key, item in value.items():
            name = str(key).lower() if isinstance(key, bool) else str(key)
            field_path, field_schema = f"{path}.{name:.80}".lstrip("."), schema.get(name, schema.get(_ANY_FIELD))
            if field_schema is None:
                similar = get_close_matches(name[:80], schema, 1)
                raise PolicyError(f"{field_path}: unknown field" + (f"; did you mean {similar[0]}?" if similar else ""))
            # The API server reads a null label as an empty one.
            item = "" if item is None and _ANY_FIELD in schema else item
            if item is not None and field_schema != _ANYTHING:
                fields[name] = self.validate(item, field_schema, field_path)
        return fields
