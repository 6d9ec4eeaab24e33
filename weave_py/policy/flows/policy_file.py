"""Reads policies from a file as `kubectl apply -f` does. Sans-IO.

A file holds YAML documents or a sequence of JSON objects, each of which may be a list. Objects of other kinds are
skipped. Of two policies with one name, the later one counts.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from mesh.base.text import decode_text, quoted, sanitise_text
from weave_py.policy.flows import policy_schema
from weave_py.policy.model import cluster_policy, policy
from weave_py.policy.model.errors import PolicyError

MAX_FILE_BYTES = 4 << 20
_MAX_VALUES = 500_000
_MAX_MESSAGE, _MAX_INDENTATION = 500, 200
_API_GROUPS = {"NetworkPolicy": "networking.k8s.io", "ClusterNetworkPolicy": "policy.networking.k8s.io"}
_TEXT_AFTER_BLANKS = re.compile(r"[ \t]*[^\s#\0]")
_KIND, _API_VERSION = re.compile("[A-Z][A-Za-z0-9]*"), re.compile("([a-z0-9.-]+/)?[a-z0-9]+")
_JSON_SPACE = re.compile(r"[ \t\r\n]*")


class PolicyFileError(Exception):
    """A file of policies is invalid. The message is one line with the file, the document and the field."""


@dataclass(slots=True)
class PolicyFile:
    """The valid policies of a file, and the kinds of its other objects."""

    policies: list[dict[str, Any]] = field(default_factory=list)
    skipped: set[str] = field(default_factory=set)
    foreign: set[str] = field(default_factory=set)  # the skipped kinds that are policies of other network plugins
    has_names: bool = False  # a rule has DNS names


class _KubectlLoader(yaml.SafeLoader):
    """YAML 1.1 as Go reads it: `y` and `n` are booleans, and dates and numbers in base 60 are strings."""

    bool_values = {**yaml.SafeLoader.bool_values, "y": True, "n": False}

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        tag = super().resolve(kind, value, implicit)
        if kind is not yaml.ScalarNode or not implicit[0]:
            return tag
        if value in ("y", "Y", "n", "N"):
            return "tag:yaml.org,2002:bool"
        return self.DEFAULT_SCALAR_TAG if ":" in value or tag.endswith((":timestamp", ":value")) else tag

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Construct a value. PyYAML raises all kinds of errors for one that does not fit its tag, as in `!!bool 7`."""
        try:
            return super().construct_object(node, deep)
        except LookupError, AttributeError, TypeError, ValueError:
            raise yaml.MarkedYAMLError(problem=f"this is no valid {node.tag}", problem_mark=node.start_mark) from None

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Merge keys (`<<`) copy their fields, which nested aliases would repeat exponentially often."""
        super().flatten_mapping(node)
        node.value = list({id(key): (key, value) for key, value in node.value}.values())

    def peek(self, index: int = 0) -> str:
        """Treat a tab as white space, which PyYAML does only within quotes. Indentation by tabs stays an error."""
        character: str = super().peek(index)
        if character != "\t":
            return character
        position = self.pointer + index
        preceding = self.buffer[max(0, position - _MAX_INDENTATION) : position].rstrip(" ")[-1:]
        is_indentation = not self.flow_level and preceding in ("", "\r", "\n")
        return character if is_indentation and _TEXT_AFTER_BLANKS.match(self.buffer, position) else " "


def read_policy_file(content: bytes, name: str, namespace: str) -> PolicyFile:
    """Parse a file of policies. `namespace` is the default for NetworkPolicies. Raises PolicyFileError."""
    result, validator = PolicyFile(), policy_schema.SchemaValidator(_MAX_VALUES)
    place = name
    try:
        if len(content) > MAX_FILE_BYTES:
            raise PolicyError(f"the file is larger than {MAX_FILE_BYTES >> 20} MiB")
        documents = _parse_documents(_read_text(content))
        for number in range(1, len(content) + 2):
            place = f"{name}: document {number}"
            if (document := next(documents, StopIteration)) is StopIteration:
                break
            for path, item in _list_objects(document):
                place = f"{name}: document {number}{path}"
                _add_object(result, item, namespace, validator)
    except (PolicyError, yaml.YAMLError, ValueError, OverflowError, RecursionError) as error:
        raise PolicyFileError(sanitise_text(f"{place}: {_describe_error(error)}", _MAX_MESSAGE)) from None
    if not result.policies and "HTTPPolicy" in result.skipped:
        raise PolicyFileError(sanitise_text(f"{name}: an HTTPPolicy cannot be tried; apply it for audit", _MAX_MESSAGE))
    if not result.policies:
        raise PolicyFileError(sanitise_text(f"{name}: there is no NetworkPolicy or ClusterNetworkPolicy", _MAX_MESSAGE))
    return result


def _read_text(content: bytes) -> str:
    try:
        text = decode_text(content, "strict")
    except UnicodeDecodeError as error:
        raise PolicyError(f"byte {error.start} is not {error.encoding.upper()}; save the file as UTF-8") from None
    # Concatenated files have a byte order mark each.
    return re.sub("(?m)^\ufeff", "", text)


def _parse_documents(text: str) -> Iterator[Any]:
    """Parse YAML or JSON.

    Text that begins with a brace is JSON if its first object is. It could also be YAML in flow style.
    """
    decoder, position = json.JSONDecoder(), _skip_space(text, 0)
    try:
        _, end = decoder.raw_decode(text, position)
        is_json = text[position] == "{" and text[_skip_space(text, end) :][:1] in ("", "{")
    except json.JSONDecodeError:
        is_json = False
    if not is_json:
        yield from yaml.load_all(text, _KubectlLoader)
        return
    while position < len(text):
        document, end = decoder.raw_decode(text, position)
        position = _skip_space(text, end)
        yield document


def _skip_space(text: str, position: int) -> int:
    space = _JSON_SPACE.match(text, position)
    return space.end() if space else position


def _list_objects(document: Any) -> Iterator[tuple[str, Any]]:
    """Yield a document's objects with their places. The items of a typed list, such as the API returns, lack a kind."""
    if (
        not isinstance(document, dict)
        or "items" not in document
        or not (kind := _read_scalar(document, "kind")).endswith("List")
    ):
        yield from [] if document is None else [("", document)]
        return
    items = document.get("items") or []
    if not isinstance(items, list):
        raise PolicyError("items: expected a list")
    defaults = {"kind": kind.removesuffix("List"), "apiVersion": _read_scalar(document, "apiVersion")}
    for index, item in enumerate(items):
        yield f", items[{index}]", {**defaults, **item} if isinstance(item, dict) else item


def _read_scalar(document: dict[Any, Any], name: str) -> str:
    value = document.get(name)
    return value if isinstance(value, str) else ""


def _add_object(result: PolicyFile, item: Any, namespace: str, validator: policy_schema.SchemaValidator) -> None:
    if not isinstance(item, dict):
        raise PolicyError("expected an object with apiVersion and kind")
    kind, version = _read_scalar(item, "kind"), _read_scalar(item, "apiVersion")
    for name, value, pattern in (("kind", kind, _KIND), ("apiVersion", version, _API_VERSION)):
        if not pattern.fullmatch(value):
            raise PolicyError(f"{name}: {quoted(value)!r} is not valid" if value else f"{name}: missing")
    group = version.rpartition("/")[0]
    # An object that is meant as a policy must not be skipped.
    is_unknown_policy = group in _API_GROUPS.values() and "polic" in kind.lower() and kind not in _API_GROUPS
    if is_unknown_policy or (kind.lower().endswith("list") and "items" in item):
        raise PolicyError(f"kind: {quoted(kind)!r} is not one of {', '.join(_API_GROUPS)}")
    # Other network plugins have kinds of the same names in groups of their own.
    if kind not in _API_GROUPS or ("." in group and not group.endswith(".k8s.io")):
        result.skipped.add(quoted(kind if kind not in _API_GROUPS else f"{kind}.{group}"))
        if kind.endswith("NetworkPolicy"):
            result.foreign.add(quoted(f"{kind}.{group}"))
        return
    is_namespaced = kind == "NetworkPolicy"
    if group != _API_GROUPS[kind] or (is_namespaced and version != f"{group}/v1"):
        expected = f"{_API_GROUPS[kind]}/{'v1' if is_namespaced else 'v1alpha2'}"
        raise PolicyError(f"apiVersion: expected {expected}, got {quoted(version)!r}")
    document = validator.validate(item, policy_schema.NETWORK_POLICY if is_namespaced else policy_schema.CLUSTER_POLICY)
    metadata = document.get("metadata", {})
    if not metadata.get("name"):
        raise PolicyError("metadata.name: missing")
    parsed: policy.Policy | cluster_policy.ClusterPolicy
    if is_namespaced:
        metadata["namespace"] = metadata.get("namespace") or namespace
        parsed = policy.parse(document)
    else:
        parsed = cluster_policy.parse(document)
    if fault := getattr(parsed, "error", "") or next(iter(parsed.faults), ""):
        raise PolicyError(fault)
    _check_port_names(document.get("spec", {}))
    policy_schema.check_values(document)
    result.policies.append(document)
    result.has_names |= bool(parsed.name_patterns)


def _check_port_names(spec: dict[str, Any]) -> None:
    """Refuse a number in quotes, as the API server does. It would be taken for a name that no pod has."""
    for section in ("ingress", "egress"):
        for number, rule in enumerate(spec.get(section, ())):
            for index, entry in enumerate(rule.get("ports", ())):
                if isinstance(port := entry.get("port"), str) and not re.search("[a-z]", port):
                    path = f"spec.{section}[{number}].ports[{index}].port"
                    raise PolicyError(f"{path}: {quoted(port)!r} is no name of a port; write a number without quotes")


def _describe_error(error: Exception) -> str:
    if isinstance(error, yaml.MarkedYAMLError) and (mark := error.problem_mark) is not None:
        return f"line {mark.line + 1}, column {mark.column + 1}: {error.problem}"
    if isinstance(error, json.JSONDecodeError):
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    if isinstance(error, yaml.YAMLError):
        return str(error).partition("\n")[0]
    return "it is nested too deeply" if isinstance(error, RecursionError) else str(error)
