"""Prints observed flows as a table or as JSON, with notes on how complete they are."""

import json
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address

from weave_py.policy.flows.gathering import NodeReport
from weave_py.policy.flows.records import FlowEndpoint, FlowRecord
from weave_py.shared.runtime.finding import EXIT_UNSEEN

_HEADINGS = ("SOURCE", "DESTINATION", "PORT", "VERDICT", "COUNT", "LAST", "RULE")
_UNKNOWN_RULE = "unknown: the policies changed meanwhile"
BREAKS, OPENS = "would break", "would open"


def print_flows(
    records: Sequence[FlowRecord],
    reports: Sequence[NodeReport],
    as_json: bool,
    *,
    is_trial: bool = False,
    unseen: Sequence[str] = (),
) -> None:
    if as_json:
        flows = [_describe_flow(record, is_trial) for record in records]
        of_trial = {"unseen": [*list_gaps(reports), *unseen]} if is_trial else {}
        print(json.dumps({"flows": flows, "nodes": list(map(_describe_node, reports)), **of_trial}, indent=2))
    elif records or not is_trial:
        _print_rows([_HEADINGS, *(_format_row(record, is_trial) for record in records)])


def print_new_flows(records: Sequence[FlowRecord], as_json: bool, *, with_headings: bool) -> None:
    if as_json:
        print("".join(f"{json.dumps(_describe_flow(record))}\n" for record in records), end="", flush=True)
    elif records:
        _print_rows([_HEADINGS] * with_headings + [_format_row(record) for record in records])


def _print_rows(rows: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    print("\n".join("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows), flush=True)


def _format_row(record: FlowRecord, is_trial: bool = False) -> tuple[str, ...]:
    key = record.key
    verdict = _describe_effect(record) if is_trial else _describe_audit(record) or _describe_verdict(record)
    shows_no_address = not key.source.address and not key.destination.address
    port = record.describe_port() + (" (IPv6)" if key.version == 6 and shows_no_address else "")
    age = f"{_format_duration(time.time() - record.last)} ago"
    rule = record.audit_rule or record.rule or _UNKNOWN_RULE
    rule += " (may be the kubelet's probes)" * record.may_be_probes + " (HTTPPolicy applies)" * record.has_http_policy
    return str(key.source), record.describe_destination(), port, verdict, str(record.count), age, rule


def _describe_verdict(record: FlowRecord) -> str:
    return "denied" if record.key.denied else "allowed"


def _describe_audit(record: FlowRecord) -> str:
    return record.audit_rule and f"would be {'allowed' if record.key.denied else 'denied'}"


def _describe_effect(record: FlowRecord) -> str:
    return OPENS if record.key.denied else BREAKS


def _describe_flow(record: FlowRecord, is_trial: bool = False) -> dict[str, object]:
    return {
        "source": _describe_endpoint(record.key.source),
        "destination": {**_describe_endpoint(record.key.destination), "dnsNames": record.dns_names},
        "family": record.key.version,
        "protocol": record.protocol_name,
        "port": record.lowest_port,
        "lastPort": record.highest_port,
        "verdict": _describe_verdict(record),
        "rule": record.rule,
        **(
            {"effect": _describe_effect(record)}
            if is_trial
            else {
                "audit": _describe_audit(record),
                "auditRule": record.audit_rule,
                "httpPolicy": record.has_http_policy,
            }
        ),
        "count": record.count,
        "mayBeProbes": record.may_be_probes,
        "first": record.first,
        "last": record.last,
    }


def _describe_endpoint(endpoint: FlowEndpoint) -> dict[str, object]:
    address = str(ip_address(endpoint.address)) if endpoint.address else ""
    return {**endpoint._asdict(), "labels": dict(endpoint.labels), "address": address, "text": str(endpoint)}


def _describe_node(report: NodeReport) -> dict[str, object]:
    overflowed = report.allowed_lost or report.denied_lost
    return {"node": report.node, "since": report.since, "problem": report.problem, "overflowed": overflowed}


def _format_duration(seconds: float) -> str:
    for size, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if seconds >= 2 * size:
            return f"{seconds // size:.0f}{unit}"
    return f"{max(0.0, seconds):.0f}s"


def describe_period(reports: Sequence[NodeReport], seconds: float) -> str:
    periods = [min(seconds, time.time() - report.since) for report in reports if report.since]
    shortest, longest = _format_duration(min(periods)), _format_duration(max(periods))
    period = shortest if shortest == longest else f"{shortest} to {longest}"
    return f"Observed for {period} on {len(periods)} of {len(reports)} nodes."


def list_gaps(reports: Iterable[NodeReport]) -> Iterator[str]:
    for report in reports:
        if report.problem:
            yield f"Flows of {report.node} are missing: {report.problem}."
        if not report.counts_untracked:
            yield f"{report.node} ran an older release in this period (see --since), and lacks untracked flows."
        lost = ["allowed"] * report.allowed_lost + ["denied"] * report.denied_lost
        if lost:
            yield f"{report.node} overflowed in that time, and lost some {' and '.join(lost)} flows."


def rate_completeness(reports: Iterable[NodeReport], unseen: Sequence[str]) -> int:
    return EXIT_UNSEEN if unseen or any(report.lacks_allowed_flows for report in reports) else 0


def print_notes(notes: Iterable[str]) -> None:
    sys.stdout.flush()
    for note in notes:
        print(note, file=sys.stderr)
