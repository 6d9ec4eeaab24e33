"""Reads policies from a file as `kubectl apply -f` does. Sans-IO.

A file is UTF-8, or UTF-16 with a byte order mark. It holds YAML documents or a sequence of JSON objects, each of which
may be a list. Objects of other kinds are skipped. Of two policies with one name, the later one counts.
"""

import codecs
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from mesh.base.text import quoted, sanitise_text
from weave_py.npc.flows import policy_schema
from weave_py.npc.model import cluster_policy, policy
from weave_py.npc.model.errors import PolicyError

MAX_FILE_BYTES = 4 << 20
_MAX_VALUES = 500_000
_MAX_MESSAGE = 500
_API_GROUPS = {"NetworkPolicy": "networking.k8s.io", "ClusterNetworkPolicy": "policy.networking.k8s.io"}
_JSON_SPACE = re.compile(r"[ \t\r\n]*")


class PolicyFileError(Exception):
    """One line with the file, the document and the field."""


@dataclass(slots=True)
class PolicyFile:
    """The valid policies of a file, and the kinds of its other objects. `has_names`: a rule has DNS names."""

    policies: list[dict[str, Any]] = field(default_factory=list)
    skipped: set[str] = field(default_factory=set)
    has_names: bool = False


class _KubectlLoader(yaml.SafeLoader):
    """YAML 1.1 as Go reads it: `y` and `n` are booleans, and dates and numbers in base 60 are strings."""

    bool_values = {**yaml.SafeLoader.bool_values, "y": True, "n": False}

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        tag = super().resolve(kind, value, implicit)  # type: ignore[no-untyped-call]
        if kind is not yaml.ScalarNode or not implicit[0]:
            return tag
        if value in ("y", "Y", "n", "N"):
            return "tag:yaml.org,2002:bool"
        return self.DEFAULT_SCALAR_TAG if ":" in value or tag.endswith((":timestamp", ":value")) else tag

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Merge keys (`<<`) copy their fields, which nested aliases would repeat exponentially often."""
        super().flatten_mapping(node)
        node.value = list({id(key): (key, value) for key, value in node.value}.values())

    def scan_to_next_token(self) -> None:
        """A tab separates tokens like a space, except as the indentation of a block."""
        super().scan_to_next_token()  # type: ignore[no-untyped-call]
        while self.peek() == "\t":  # type: ignore[no-untyped-call]
            blanks = _count_blanks(self)
            is_last = self.peek(blanks) in "#\r\n\0"  # type: ignore[no-untyped-call]
            if not (is_last or self.flow_level or not self.allow_simple_key):
                return
            self.forward(blanks)  # type: ignore[no-untyped-call]
            super().scan_to_next_token()  # type: ignore[no-untyped-call]


def _count_blanks(reader: Any) -> int:
    count = 0
    while reader.peek(count) in " \t":
        count += 1
    return count


def read_policy_file(content: bytes, name: str, namespace: str) -> PolicyFile:
    """`namespace` is that of NetworkPolicies that name none. Raises PolicyFileError."""
    result, validator = PolicyFile(), policy_schema.SchemaValidator(_MAX_VALUES)
    place = name
    try:
        if len(content) > MAX_FILE_BYTES:
            raise PolicyError(f"the file is larger than {MAX_FILE_BYTES >> 20} MiB")
        documents = _parse_documents(_decode_text(content))
        for number in range(1, len(content) + 2):
            place = f"{name}: document {number}"
            if (document := next(documents, StopIteration)) is StopIteration:
                break
            for path, item in _list_objects(document):
                place = f"{name}: document {number}{path}"
                _add_object(result, item, namespace, validator)
    except (PolicyError, yaml.YAMLError, ValueError, RecursionError) as error:
        raise PolicyFileError(sanitise_text(f"{place}: {_describe_error(error)}", _MAX_MESSAGE)) from None
    if not result.policies:
        raise PolicyFileError(sanitise_text(f"{name}: there is no NetworkPolicy or ClusterNetworkPolicy", _MAX_MESSAGE))
    return result


def _decode_text(content: bytes) -> str:
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise PolicyError(f"byte {error.start} is not {error.encoding.upper()}; save the file as UTF-8") from None


def _parse_documents(text: str) -> Iterator[Any]:
    """Text that begins with a brace is JSON if its first object is. It could also be YAML in flow style."""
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
    if not isinstance(document, dict) or not str(kind := _read_scalar(document, "kind")).endswith("List"):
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
    if not kind or not version:
        raise PolicyError(f"{'apiVersion' if kind else 'kind'}: missing")
    group = version.rpartition("/")[0]
    if kind.endswith("List") or (group in _API_GROUPS.values() and kind.endswith("olicy") and kind not in _API_GROUPS):
        raise PolicyError(f"kind: {quoted(kind)!r} is not one of {', '.join(_API_GROUPS)}")
    # Other network plugins have kinds of the same names in groups of their own.
    if kind not in _API_GROUPS or ("." in group and not group.endswith(".k8s.io")):
        result.skipped.add(quoted(kind if kind not in _API_GROUPS else f"{kind}.{group}"))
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
    result.policies.append(document)
    result.has_names |= bool(parsed.name_patterns)


def _describe_error(error: Exception) -> str:
    if isinstance(error, yaml.MarkedYAMLError) and (mark := error.problem_mark) is not None:
        return f"line {mark.line + 1}, column {mark.column + 1}: {error.problem}"
    if isinstance(error, json.JSONDecodeError):
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    return "it is nested too deeply" if isinstance(error, RecursionError) else str(error).partition("\n")[0]
