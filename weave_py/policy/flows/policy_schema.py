"""The fields of NetworkPolicy and ClusterNetworkPolicy with their types, for validation as strict as the API server's.

The parsers of `weave_py.policy.model` rely on that validation: they ignore a misspelt field, which can make a rule
match everything. Source: Kubernetes API reference, networking.k8s.io/v1 and policy.networking.k8s.io/v1alpha2.
"""

import re
from difflib import get_close_matches
from typing import Any

from weave_py.policy.model.errors import PolicyError
from weave_py.policy.model.policy import parse_cidr

# A schema is a tuple of scalar types, a list of its items' schema, or a dict of its fields' schemas.
Schema = Any
_ANY_FIELD = "*"
_TEXT, _NUMBER, _ANYTHING = (str,), (int,), ()
_TYPE_NAMES = {str: "a string", int: "an integer", list: "a list", dict: "an object"}

_LABEL_NAME = "[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
_LABEL_KEY = re.compile(f"([a-z0-9]([-a-z0-9.]{{0,251}}[a-z0-9])?/)?{_LABEL_NAME}")
_LABEL_VALUE = re.compile(f"({_LABEL_NAME})?")

_LABELS = {_ANY_FIELD: _TEXT}
SELECTOR = {"matchLabels": _LABELS, "matchExpressions": [{"key": _TEXT, "operator": _TEXT, "values": [_TEXT]}]}
_PODS = {"podSelector": SELECTOR, "namespaceSelector": SELECTOR}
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

PEERS = [{**_PODS, "ipBlock": {"cidr": _TEXT, "except": [_TEXT]}}]
_PORTS = [{"protocol": _TEXT, "port": (int, str), "endPort": _NUMBER}]
NETWORK_POLICY = {
    **_OBJECT,
    "spec": {
        "podSelector": SELECTOR,
        "policyTypes": [_TEXT],
        "ingress": [{"from": PEERS, "ports": _PORTS}],
        "egress": [{"to": PEERS, "ports": _PORTS}],
    },
}

_SUBJECT = {"namespaces": SELECTOR, "pods": _PODS}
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
        "egress": [{**_RULE, "to": [{**_SUBJECT, "nodes": SELECTOR, "networks": [_TEXT], "domainNames": [_TEXT]}]}],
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


def check_values(fields: dict[str, Any], path: str = "") -> None:
    """Apply the API's rules for labels and CIDRs to an object that fits its schema. Raises PolicyError."""
    for name, value in fields.items():
        field_path = f"{path}.{name}".lstrip(".")
        match name, value:
            case "annotations", _:
                pass
            case "labels" | "matchLabels", _:
                for key, text in value.items():
                    _check_label(key, [text], field_path)
            case "key", _:
                _check_label(value, fields.get("values", []), path)
            case "cidr", _:
                _check_cidr(value, fields.get("except", []), path)
            case "networks", _:
                for cidr in value:
                    _check_cidr(cidr, [], field_path)
            case _, dict():
                check_values(value, field_path)
            case _, [dict(), *_]:
                for index, item in enumerate(value):
                    check_values(item, f"{field_path}[{index}]")


def _check_label(key: str, values: list[str], path: str) -> None:
    for text, pattern in ((key, _LABEL_KEY), *((value, _LABEL_VALUE) for value in values)):
        if not pattern.fullmatch(text):
            remedy = "use up to 63 letters and digits, with -, _ or . between them"
            raise PolicyError(f"{path}: {text!r:.80} is not valid in a label; {remedy}")


def _check_cidr(cidr: str, exceptions: list[str], path: str) -> None:
    for text in (cidr, *exceptions):
        if not text.partition("/")[2].isdecimal():
            raise PolicyError(f"{path}: {text!r:.80} has no prefix length; write {parse_cidr(text, path)}")
    network = parse_cidr(cidr, path)
    for excepted in (parse_cidr(text, path) for text in exceptions):
        if excepted.prefixlen <= network.prefixlen or excepted.network_address not in network:
            raise PolicyError(f"{path}.except: {excepted} must be a smaller network within {network}")
