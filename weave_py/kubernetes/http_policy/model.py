"""Parses an HTTPPolicy. Sans-IO.

The CRD refuses most faults, but a policy may have been stored under an earlier one. A faulty rule allows nothing. After
any other fault the whole policy allows nothing, and still covers its ports.
Source: Kubernetes NetworkPolicyPeer, Gateway API HTTPRouteMatch, RFC 9110.
"""

import re
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from weave_py.policy.flows.policy_schema import PEERS, SELECTOR, Schema, SchemaValidator, check_values
from weave_py.policy.model import selector
from weave_py.policy.model.annotations import ANNOTATION_PREFIX, AUDIT, parse_audit
from weave_py.policy.model.errors import PolicyError
from weave_py.policy.model.objects import Document, Pod
from weave_py.policy.model.policy import IpBlockPeer, NamedPort, PodPeer, PolicyKey, parse_peer
from weave_py.policy.model.traffic import ALL_PORTS, Protocol

# With these limits, the expression of any match fits into a line of HAProxy's map.
MAX_RULES, MAX_MATCHES, MAX_PEERS, MAX_HEADERS = 64, 256, 64, 8
MAX_MATCH_CHARACTERS = 1280
_MAX_VALUES = 20_000
_METHOD = "[A-Z][A-Z-]{0,31}"
_PATH = r"(?=.{1,1024}$)/([-A-Za-z0-9/._~!$&'()+,;=:@]|%[0-9a-fA-F]{2})*"
HEADER_NAME = r"[-A-Za-z0-9!#$%&'*+.^_`|~]{1,64}"
_HEADER_VALUE = "[!-~]([ -~]{0,510}[!-~])?"

_TEXT = (str,)
_HEADER = {"type": _TEXT, "name": _TEXT, "value": _TEXT}
_RULE = {"from": PEERS, "matches": [{"method": _TEXT, "path": {"type": _TEXT, "value": _TEXT}, "headers": [_HEADER]}]}
# The selector and each rule are validated separately.
_SPEC = {"podSelector": (), "ports": [(int, str)], "rules": (list,)}

HttpPeer = PodPeer | IpBlockPeer


class RequestMatch(NamedTuple):
    """Conditions that must all hold. Header names are in lower case."""

    method: str = ""
    path: str = "/"
    is_exact: bool = False
    headers: tuple[tuple[str, str], ...] = ()

    @property
    def has_prefix(self) -> bool:
        return not self.is_exact and self.path != "/"


class HttpRule(NamedTuple):
    """One rule of an HTTPPolicy."""

    name: str
    peers: tuple[HttpPeer, ...]  # without any, the rule applies to all clients
    matches: tuple[RequestMatch, ...]


@dataclass(frozen=True, slots=True)
class HttpPolicy:
    key: PolicyKey
    target: selector.Selector
    ports: tuple[int | str, ...]
    rules: tuple[HttpRule, ...]
    audit: bool
    faults: tuple[str, ...]

    def __str__(self) -> str:
        return "/".join(self.key)

    def resolve_ports(self, pod: Pod) -> set[int]:
        """The numbers of its ports on a pod. A name that the pod does not declare stands for none."""
        return set(filter(None, (resolve_port(pod, port) for port in self.ports)))


def resolve_port(pod: Pod, port: int | str) -> int | None:
    return port if isinstance(port, int) else pod.port_number(NamedPort(port, Protocol.TCP))


def parse_policy(document: Document) -> HttpPolicy:
    """Parse an HTTPPolicy. Errors in the spec raise no exception."""
    metadata, spec = document["metadata"], document.get("spec")
    spec = spec if isinstance(spec, dict) else {}
    key, target = (metadata["namespace"], metadata["name"]), selector.EVERYTHING
    faults: list[str] = []
    with _record_fault(faults, "the policy selects all pods of its namespace, and allows nothing"):
        target = selector.parse(_validate_object(spec.get("podSelector"), SELECTOR, "spec.podSelector"), "podSelector")
    listed = spec["ports"] if isinstance(spec.get("ports"), list) else []
    ports = tuple(filter(None, map(_parse_port, listed)))
    with _record_fault(faults, "the policy allows nothing"):
        SchemaValidator(_MAX_VALUES).validate(spec, _SPEC, "spec")
        _check_count(spec.get("rules") or (), MAX_RULES, "spec.rules")
        if not ports or len(ports) < len(listed):
            raise PolicyError(f"spec.ports: expected names or numbers from 1 to {ALL_PORTS[1]}, got {listed!r:.80}")
    rules = []
    for number, rule in enumerate(() if faults else spec.get("rules") or ()):
        with _record_fault(faults, "the rule allows nothing"):
            rules.append(_parse_rule(rule, key, number))
    audit = parse_audit(metadata, faults)
    unknown = (name for name in metadata.get("annotations") or () if name.startswith(ANNOTATION_PREFIX))
    faults += (f"{name}: unknown annotation; an HTTPPolicy has only {AUDIT}" for name in unknown if name != AUDIT)
    return HttpPolicy(key, target, ports, tuple(rules), audit, tuple(faults))


@contextmanager
def _record_fault(faults: list[str], consequence: str) -> Iterator[None]:
    try:
        yield
    except PolicyError as error:
        faults.append(f"{error} ({consequence})")


def _validate_object(value: object, schema: Schema, path: str) -> Any:
    if value is None:
        raise PolicyError(f"{path}: expected an object; write {{}} for everything")
    fields = SchemaValidator(_MAX_VALUES).validate(value, schema, path)
    check_values(fields, path)
    return fields


def _refuse_nulls(value: object, path: str) -> None:
    """Refuse a null, which an empty variable in a template gives. Taken for an absent field, it would allow more."""
    if value is None:
        raise PolicyError(f"{path}: it has no value; give one, or leave it out")
    for key, item in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        _refuse_nulls(item, f"{path}[{key}]" if isinstance(key, int) else f"{path}.{key}")


def _check_count(items: Sized, limit: int, path: str) -> None:
    if len(items) > limit:
        raise PolicyError(f"{path}: {len(items)} entries, but at most {limit} are allowed")


def _check_text(text: str, pattern: str, path: str, expected: str) -> str:
    if not re.fullmatch(pattern, text):
        raise PolicyError(f"{path}: expected {expected}, got {text!r:.80}")
    return text


def _parse_port(port: object) -> int | str | None:
    # No port's name consists of digits, so a number in quotes can only mean that number.
    if re.fullmatch(r"[0-9]{1,9}(\.0)?", str(port)):
        number = int(float(str(port)))
        return number if number <= ALL_PORTS[1] else None
    return port if isinstance(port, str) else None


def _parse_rule(document: object, policy: PolicyKey, number: int) -> HttpRule:
    path = f"spec.rules[{number}]"
    fields = _validate_object(document, _RULE, path)
    _refuse_nulls(document, path)
    peers = [parse_peer(peer, policy[0], f"{path}.from[{index}]") for index, peer in enumerate(fields.get("from", ()))]
    exceptions = [network for peer in peers if isinstance(peer, IpBlockPeer) for network in peer.exceptions]
    _check_count([*peers, *exceptions], MAX_PEERS, f"{path}.from, with its exceptions")
    _check_count(listed := fields.get("matches") or [{}], MAX_MATCHES, f"{path}.matches")
    matches = (_parse_match(match, f"{path}.matches[{index}]") for index, match in enumerate(listed))
    return HttpRule(f"{'/'.join(policy)}#{number}", tuple(peers), tuple(matches))


def _parse_match(fields: Document, path: str) -> RequestMatch:
    if "method" in fields:
        _check_text(fields["method"], _METHOD, f"{path}.method", "one method in upper case, such as GET")
    target, headers = fields.get("path", {"value": "/"}), fields.get("headers", ())
    kind = _check_text(target.get("type", "PathPrefix"), "Exact|PathPrefix", f"{path}.path.type", "Exact or PathPrefix")
    expected = "a percent-encoded path of up to 1024 characters that begins with /, without query or wildcard"
    value = _check_text(target.get("value", ""), _PATH, f"{path}.path.value", expected)
    _check_count(headers, MAX_HEADERS, f"{path}.headers")
    parsed = dict(_parse_header(header, f"{path}.headers[{index}]") for index, header in enumerate(headers))
    if len(parsed) < len(headers):
        raise PolicyError(f"{path}.headers: a name occurs twice; write one match for each value")
    if (size := len(value) + sum(len(name + text) for name, text in parsed.items())) > MAX_MATCH_CHARACTERS:
        raise PolicyError(
            f"{path}: path and headers have {size} characters, but at most {MAX_MATCH_CHARACTERS} are allowed"
        )
    return RequestMatch(fields.get("method", ""), value, kind == "Exact", tuple(parsed.items()))


def _parse_header(fields: Document, path: str) -> tuple[str, str]:
    _check_text(fields.get("type", "Exact"), "Exact", f"{path}.type", "Exact")
    name = _check_text(fields.get("name", ""), HEADER_NAME, f"{path}.name", "a field name of up to 64 characters")
    expected = "1 to 512 ASCII characters, without spaces at the ends"
    return name.lower(), _check_text(fields.get("value", ""), _HEADER_VALUE, f"{path}.value", expected)
