"""Adds the verdict on a request to the answer of `weave npc explain`, by the proxy's own expressions. Sans-IO."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from weave_py.kubernetes.http_policy.model import HEADER_NAME
from weave_py.kubernetes.http_policy.rules import PodRules, format_subject
from weave_py.kubernetes.http_policy.wire import RequestAction
from weave_py.policy.explain.query import ExplainQuery, QueryError
from weave_py.policy.model.cluster import Model

STATUS_CODES = {RequestAction.DENY: 403, RequestAction.AMBIGUOUS: 400}
_OUTCOMES = {
    RequestAction.ALLOW: "allowed by",
    RequestAction.AUDIT: "passes under audit, but would be refused:",
    **{action: f"refused with {code}:" for action, code in STATUS_CODES.items()},
}


class AskedRequest(NamedTuple):
    method: str
    target: str
    headers: list[tuple[str, str]]


def parse_request(arguments: Mapping[str, Any]) -> AskedRequest | None:
    """Parse `--request` and `--header`. Raises QueryError."""
    if (line := arguments.get("request")) is None:
        return None
    if not (words := re.fullmatch(rf" *({HEADER_NAME}) +([!-~]+)( +HTTP/[0-9.]+)? *", str(line))):
        raise QueryError(f"--request: expected a method and a percent-encoded path, as in 'GET /a', got {line!r:.80}")
    headers = []
    for text in arguments.get("headers") or ():
        if not (field := re.fullmatch(rf"({HEADER_NAME}):([^\0\r\n]*)", str(text))):
            raise QueryError(f"--header: expected 'NAME: VALUE', got {text!r:.80}")
        headers.append((field[1], field[2].strip(" \t")))
    return AskedRequest(words[1], words[2], headers)


def explain_request(
    model: Model, query: ExplainQuery, rules: PodRules, request: AskedRequest | None, closed: str
) -> dict[str, Any]:
    """Return the explanation's `request` for a proxied port. `closed` is the reason if the port is."""
    connection, policies = query.connection, list(map(str, rules.policies[query.connection.port]))
    heading = f"HTTPPolicy {', '.join(policies)}"
    if closed:
        return {"allowed": False, "policies": policies, "text": f"{heading}: the port is closed: {closed}"}
    if request is None or rules.error:
        text = rules.error or "each request is judged too; ask with --request 'GET /'"
        return {"allowed": True, "policies": policies, "text": f"{heading}: {text}"}
    address, client = connection.source, query.source.pod
    peers = [peer for peer in rules.peers if client is not None and model.is_peer(peer, client)]
    found = rules.judge_request(format_subject(connection.port, address, peers, *request))
    return {
        "allowed": found.action not in STATUS_CODES,
        "policies": policies,
        "status": STATUS_CODES.get(found.action),
        "reason": found.reason,
        "text": f"{heading}: {request.method} {request.target} {_OUTCOMES[found.action]} {found.reason}",
    }
