"""`weave npc flows, try, learn`: the observed flows of the whole cluster, and what policies do to them.

The router gathers the flows, and this node's weave-npc evaluates policies. Results go to standard output, and notes on
their completeness to standard error.
"""

import contextlib
import json
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from weave_py.policy.commands import flow_output
from weave_py.policy.commands.client import EXIT_FAILED, NotRunningError, RefusedError, send_request
from weave_py.policy.commands.flow_output import BREAKS, OPENS
from weave_py.policy.flows import wire
from weave_py.policy.flows.gathering import ClusterFlows, FlowQuery, NodePages, NodeReport, decode_cluster_flows
from weave_py.policy.flows.node_clients import Evidence, HiddenClient, add_surpluses, list_arrivals
from weave_py.policy.flows.records import ALIAS, WORLD, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.model import selector
from weave_py.policy.model.hosts import HOSTS
from weave_py.policy.model.multicast import MULTICAST
from weave_py.policy.model.traffic import Protocol
from weave_py.shared.console.client import JSON_TYPE, CliError, NoRouterError, NotServedError, build_path, call_router
from weave_py.shared.console.durations import parse_duration
from weave_py.shared.console.timing import TIMING as CLI_TIMING

# The interval between two queries of `weave npc flows -f`, and by how much they overlap.
_FOLLOW_INTERVAL_S = 2.0
_FOLLOW_OVERLAP_S = 10.0
_EXIT_BREAKS = 1
_ALL_IPV4 = ip_network("0.0.0.0/0")


class FlowOptions(NamedTuple):
    """The options of the commands about flows."""

    as_json: bool
    follow: bool
    namespace: str
    since: str
    denied: bool
    file_name: str  # what messages call standard input
    gather: Callable[[FlowQuery], dict[str, Any]] | None = None  # replaces the router as the source of flows


def parse_period(since: str) -> float:
    """Return the seconds that --since selects. Raises CliError."""
    return min(parse_duration(since), TIMING.retention) if since else TIMING.retention


def run_subcommand(operands: Sequence[str], options: FlowOptions) -> int:
    try:
        seconds = parse_period(options.since)
        match operands:
            case ["flows"]:
                return show_flows(seconds, options)
            case ["try", path]:
                return _try_policies(path, seconds, options)
            case ["learn", namespace]:
                return _learn_policies(namespace, seconds, options)
    except CliError as error:
        # Exit code 1 means that a flow would break.
        raise CliError(str(error), EXIT_FAILED) from error
    usage = {"flows": "no arguments", "try": "one file, or - for standard input", "learn": "one namespace"}
    raise CliError(f"'weave npc {operands[0]}' takes {usage[operands[0]]}", EXIT_FAILED)


def show_flows(seconds: float, options: FlowOptions) -> int:
    printed: set[object] = set()
    noted: set[str] = set()
    try:
        while True:
            polled_at = time.time()
            records, reports = _fetch_flows(FlowQuery(seconds, options.namespace), options)
            records = [record for record in records if not options.denied or record.key.denied or record.audit_rule]
            notes = _mark_proxied_ports(records)
            notes += flow_output.list_gaps(reports)
            if not options.follow:
                flow_output.print_flows(records, reports, options.as_json)
                flow_output.print_notes([flow_output.describe_period(reports, seconds), *notes])
                return 0
            new = [record for record in records if _identify_line(record) not in printed]
            flow_output.print_new_flows(new, options.as_json, with_headings=not printed)
            printed.update(map(_identify_line, new))
            flow_output.print_notes(note for note in notes if note not in noted)
            noted = set(notes)
            time.sleep(_FOLLOW_INTERVAL_S)
            seconds = time.time() - polled_at + _FOLLOW_OVERLAP_S
    except KeyboardInterrupt:
        return 0


def _mark_proxied_ports(records: list[FlowRecord]) -> list[str]:
    """Mark the flows to which an HTTPPolicy applies. Return a note if weave-npc fails to answer."""
    try:
        for page in wire.split_pages(records):
            for index in send_request({"ask": "guarded-flows", "table": wire.encode_table(page)}):
                page[index].has_http_policy = True
    except NotRunningError, RefusedError:
        # A host that only shows the flows of others has no weave-npc, and the request is unknown without HTTPPolicy.
        pass
    except CliError as error:
        return [f"Flows to which an HTTPPolicy applies may not be marked: {error}"]
    return []


def _identify_line(record: FlowRecord) -> object:
    return record.key._replace(provisional=False), bool(record.audit_rule)


def _try_policies(path: str, seconds: float, options: FlowOptions) -> int:
    from weave_py.policy.flows.policy_file import MAX_FILE_BYTES, PolicyFileError, read_policy_file

    name = options.file_name or ("standard input" if path == "-" else path)
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if path == "-" else open(path, "rb") as file:
            policy_file = read_policy_file(file.read(MAX_FILE_BYTES + 1), name, options.namespace or "default")
    except OSError as error:
        raise CliError(f"{name}: {error.strerror}") from error
    except PolicyFileError as error:
        raise CliError(str(error)) from error
    records, reports = _fetch_flows(FlowQuery(seconds), options)
    nonce = secrets.randbits(48)
    changed = _omit_calls_without_endpoints(list(_find_changes(policy_file.policies, records)), nonce)
    broken = [record for record in changed if not record.key.denied]
    unseen = [*_list_undecided(policy_file.policies, records, broken), *_list_unenforced()]
    unseen += (f"The file's {kind} was not tried: nobody enforces that kind." for kind in sorted(policy_file.foreign))
    if "HTTPPolicy" in policy_file.skipped:
        unseen.append("The file's HTTPPolicy was not tried, since no requests are recorded: apply it for audit.")
    unseen += _list_floods(policy_file.policies, records)
    at_risk = _find_clients_at_risk(policy_file.policies, records, seconds, nonce)
    unseen += _list_notes(at_risk, Evidence.SUSPECTED)
    flow_output.print_flows(changed, reports, options.as_json, is_trial=True, unseen=unseen)
    if not options.as_json:
        print(f"Of {len(records)} observed flows, {len(broken)} {BREAKS} and {len(changed) - len(broken)} {OPENS}.")
    notes = [
        flow_output.describe_period(reports, seconds),
        *flow_output.list_gaps(reports),
        *unseen,
        *_list_notes(at_risk, Evidence.NONE),
    ]
    if policy_file.skipped:
        notes.append(f"Objects of other kinds were ignored: {', '.join(sorted(policy_file.skipped))}.")
    if policy_file.has_names and any(_is_unnamed_address(record) for record in broken):
        notes.append("An address has a DNS name only once a policy lists that name: apply the file for audit first.")
    flow_output.print_notes(notes)
    return _EXIT_BREAKS if broken else flow_output.rate_completeness(reports, unseen)


def _omit_calls_without_endpoints(records: list[FlowRecord], nonce: int) -> list[FlowRecord]:
    """Omit the flows that kept a cluster IP as their destination: without an endpoint, they fail under any policy.

    A cluster IP on which the node itself listens, as for NodeLocal DNS, is recorded as that node.
    """
    outside = {one.key.destination for one in records if one.key.destination.kind is EndpointKind.ADDRESS}
    cluster_ips = set(send_request({"ask": "cluster-ips", "nonce": nonce})) if outside else set()
    services = {end for end in outside if end.address.hex() in cluster_ips}
    return [one for one in records if one.key.destination not in services]


def _is_unnamed_address(record: FlowRecord) -> bool:
    return record.key.destination.kind in (EndpointKind.ADDRESS, EndpointKind.WORLD) and not record.dns_names


def _find_changes(policies: list[dict[str, Any]], records: list[FlowRecord]) -> Iterator[FlowRecord]:
    """Yield the records whose verdict the policies reverse, with the new rule."""
    for page, changes in _ask_in_pages("try", policies, records):
        yield from (replace(page[index], rule=rule, audit_rule="") for index, rule in changes)


def _list_undecided(
    policies: list[dict[str, Any]], records: list[FlowRecord], broken: list[FlowRecord]
) -> Iterator[str]:
    """Yield a note for each record that may hide a broken flow, and for each policy or peer that selects nothing."""
    decided, idle, idle_peers = {record.key for record in broken}, [], []
    for page, answer in _ask_in_pages("undecided", policies, records):
        idle.append(set(answer["idle"]))
        idle_peers.append(set(answer["idle_peers"]))
        for record in (page[index] for index in answer["unrecorded"]):
            yield f"The line {_describe_line(record)} may break, depending on unrecorded labels of pods that are gone."
        for record in (page[index] for index in answer["merged"] if page[index].key not in decided):
            yield f"{_describe_merged(record)}, and the file may deny some of them."
    for name in sorted(set.intersection(*idle)):
        yield f"The policy {name} selects no pod, so nothing was tried on it: check its namespace and selector."
    for text in sorted(set.intersection(*idle_peers)):
        yield f"The {text}, but there are none: check its selectors."


def _list_floods(policies: list[dict[str, Any]], records: list[FlowRecord]) -> Iterator[str]:
    """Yield a note for each broadcast or multicast whose copies the policies may deny. Only its sender is recorded."""
    if not (limiting := list(filter(_limits_copies, policies))):
        return
    namespaces = _list_affected_namespaces(limiting)
    subnets = [_ALL_IPV4, *map(ip_network, send_request({"ask": "networks"}))]
    floods = [ip_network(one.broadcast_address) for one in subnets if one.version == 4]
    floods += map(ip_network, MULTICAST)
    for record in records:
        key = record.key
        is_sent = key.protocol == Protocol.UDP and key.destination.address and not key.denied
        is_near = not namespaces or key.source.namespace in namespaces
        if is_sent and is_near and any(ip_address(key.destination.address) in one for one in floods):
            yield f"The line {_describe_line(record)} may have unrecorded receivers: the policies must allow each."


def _limits_copies(policy: dict[str, Any]) -> bool:
    return _limits_ingress(policy) or any(rule.get("to") for rule in policy.get("spec", {}).get("egress") or ())


def _limits_ingress(policy: dict[str, Any]) -> bool:
    spec = policy.get("spec", {})
    if policy["kind"] == "NetworkPolicy":
        return "Ingress" in (spec.get("policyTypes") or ["Ingress"])
    return any(rule.get("action") == "Deny" for rule in spec.get("ingress", ()))


def _find_clients_at_risk(
    policies: list[dict[str, Any]], records: list[FlowRecord], seconds: float, nonce: int
) -> list[HiddenClient]:
    """Return the flows, recorded or not, that the policies deny once a pod runs on another node."""
    clients = [
        HiddenClient(
            one, Evidence.SUSPECTED, f"The line {_describe_line(one)} may break once its pod leaves that node."
        )
        for one in records
        if one.to_own_node and not (one.may_be_probes or one.key.denied)
        if EndpointKind.NODE in (one.key.source.kind, one.key.destination.kind)
    ]
    clients += _fetch_hidden_clients(_list_affected_namespaces(policies), records, seconds, nonce)
    exposed = {key.destination for one in clients if (key := one.record.key).source == WORLD}
    outside: dict[str, list[str]] = {}
    for key in (one.key for one in records if one.key.source.address and not one.key.denied):
        if key.destination in exposed:
            outside.setdefault(str(key.destination), []).append(key.source.address.hex())
    aliases = {dict(end.labels)[ALIAS] for one in records if (end := one.key.source).kind is EndpointKind.CLUSTER}
    flows = [one.record for one in clients]
    pages = _ask_in_pages("try-moved", policies, flows, outside=outside, aliases=sorted(aliases)) if flows else ()
    denied = {page[index].key for page, indexes in pages for index in indexes}
    return [one for one in clients if one.record.key in denied]


def _list_notes(clients: Iterable[HiddenClient], evidence: Evidence) -> list[str]:
    return list(dict.fromkeys(one.note for one in clients if one.evidence is evidence))


def _list_affected_namespaces(policies: list[dict[str, Any]]) -> set[str]:
    """Return the namespaces that the policies may affect; none if a cluster policy may affect all."""
    is_namespaced = all(policy["kind"] == "NetworkPolicy" for policy in policies)
    return {policy["metadata"]["namespace"] for policy in policies} if is_namespaced else set()


def _describe_line(record: FlowRecord) -> str:
    return f"{record.key.source} -> {record.key.destination} {record.describe_port()}"


def _describe_merged(record: FlowRecord) -> str:
    return f"The line {_describe_line(record)} merges flows whose addresses or ports were not recorded"


def _list_unenforced() -> list[str]:
    return [f"Not considered: {line}." for line in send_request({"ask": "unenforced"})]


def _ask_in_pages(
    topic: str, policies: list[dict[str, Any]], records: list[FlowRecord], **fields: object
) -> Iterator[tuple[list[FlowRecord], Any]]:
    if namespaces := _list_affected_namespaces(policies):
        # Each page carries all policies, so the flows of other namespaces are left out.
        records = [record for record in records if any(end.namespace in namespaces for end in record.key[:2])]
    # Even without flows there is one request, which fails if weave-npc is not ready.
    for page in list(wire.split_pages(records)) or [[]]:
        yield page, send_request({"ask": topic, "policies": policies, "table": wire.encode_table(page), **fields})


def _learn_policies(namespace: str, seconds: float, options: FlowOptions) -> int:
    from weave_py.policy.flows import learning

    records, reports = _fetch_flows(FlowQuery(seconds, namespace), options)
    if namespace == HOSTS:
        records = [one for _, table in _ask_in_pages("roles", [], records) for one in wire.decode_table(table)]
    namespaces = {namespace, *(end.namespace for record in records for end in record.key[:2])}
    contents = send_request({"ask": "workloads", "namespaces": sorted(namespaces)})
    if namespace not in contents:
        raise CliError(f"the cluster has no namespace {namespace!r}; see 'kubectl get namespaces'")
    present = [
        FlowEndpoint(EndpointKind.WORKLOAD, its_namespace, name, tuple(sorted(labels.items())))
        for its_namespace, content in contents.items()
        for name, labels in content["workloads"]
    ]
    enforced = contents[namespace]["enforced"]
    controllers, unseen = _fetch_selectors(contents)
    pod_networks = list(map(ip_network, send_request({"ask": "networks"})))
    nonce = secrets.randbits(48)
    hidden = [] if namespace == HOSTS else _fetch_hidden_clients({namespace}, records, seconds, nonce)
    records = _omit_calls_without_endpoints([one for one in records if not one.may_be_probes], nonce)
    policies = learning.learn_policies(namespace, records, present, enforced, controllers, pod_networks)
    if not records and not contents[namespace]["workloads"]:
        raise CliError(f"the namespace {namespace} has neither pods nor observed flows")
    unseen += learning.list_unseen_controllers(policies, controllers.get(namespace, ()))
    policies.append(learning.make_default_deny(namespace, enforced))
    unseen += (f"{_describe_merged(record)}." for record in records if record.is_merged and not record.key.denied)
    unseen += [*learning.list_doubts(records, controllers, pod_networks), *_list_unenforced()]
    unseen += _list_floods([policy.document for policy in policies], records)
    unseen += _list_notes(hidden, Evidence.SUSPECTED)
    scope = "Rarer flows will be denied, and so will those of a new controller with other labels."
    notes = [f"{flow_output.describe_period(reports, seconds)} {scope}", *flow_output.list_gaps(reports), *unseen]
    notes += _list_notes(hidden, Evidence.NONE)
    if options.as_json:
        items = [policy.document for policy in policies]
        print(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=2))
    else:
        print("".join(f"# {note}\n" for note in notes) + learning.format_policies(policies), end="")
    flow_output.print_notes(
        [*notes, *dict.fromkeys(f"Warning: {text}." for policy in policies for text in policy.warnings)]
    )
    return flow_output.rate_completeness(reports, unseen)


# --- fetching ---


def _fetch_selectors(namespaces: Iterable[str]) -> tuple[dict[str, list[tuple[str, selector.Selector]]], list[str]]:
    """Return the controllers of each namespace, and a note if some could not be read."""
    controllers: dict[str, list[tuple[str, selector.Selector]]] = {}
    for namespace in namespaces:
        answer = send_request({"ask": "selectors", "namespace": namespace})
        if "error" in answer:
            error = wire.read_text(answer["error"])
            return controllers, [f"The selectors of controllers are unknown, so labels were guessed: {error}."]
        controllers[namespace] = [(name, selector.parse(document, name)) for name, document in answer["controllers"]]
    return controllers, []


def _fetch_hidden_clients(
    namespaces: set[str], records: list[FlowRecord], seconds: float, nonce: int
) -> list[HiddenClient]:
    allowed = (one for one in records if one.key.port > 0 and not (one.key.denied or one.may_be_probes))
    arrived = [one for one in allowed if not namespaces or any(map(one.key.involves, namespaces))]
    # One outside address stands for all, and the oldest record remains.
    arrived.sort(key=lambda one: -one.first)
    distinct = {(one.key.source._replace(address=b""), *one.key[1:], one.to_own_node): one for one in arrived}
    start = time.time() - seconds
    pages = wire.split_pages(replace(one, first=max(one.first, start)) for one in distinct.values())
    requests: list[dict[str, Any]] = [
        {"ask": "hidden-clients", "namespaces": sorted(namespaces), "arrivals": list_arrivals(arrived)},
        *({"ask": "node-ports", "table": wire.encode_table(page), "nonce": nonce} for page in pages),
    ]
    clients = []
    for answer in map(send_request, requests):
        rows = zip(wire.decode_table(answer, len(answer["reasons"])), answer["reasons"], strict=True)
        clients += [HiddenClient(record, Evidence(evidence), wire.read_text(note)) for record, (evidence, note) in rows]
    return add_surpluses(clients, records)


def ask_router(query: FlowQuery) -> Any:
    path = build_path("flows", seconds=f"{query.seconds:.1f}", namespace=query.namespace)
    try:
        return json.loads(call_router("GET", path, accept=JSON_TYPE, timeout=CLI_TIMING.operation_timeout))
    except NoRouterError, NotServedError:
        return _fetch_own_flows(query)


def _fetch_flows(query: FlowQuery, options: FlowOptions) -> tuple[list[FlowRecord], list[NodeReport]]:
    records, reports = decode_cluster_flows((options.gather or ask_router)(query))
    if not any(report.since for report in reports):
        reasons = [f"{report.node}: {report.problem}" for report in reports[:3]] or ["none runs weave-npc"]
        raise CliError(f"no node has flows to show: {'; '.join(reasons)}")
    return records, reports


def _fetch_own_flows(query: FlowQuery) -> dict[str, Any]:
    flows = ClusterFlows()
    pages = NodePages(flows, "this node", query._replace(nonce=os.getpid()))
    while pages.query is not None:
        pages.add_page(send_request({"ask": "flows", **pages.query._asdict()}))
    flows.report_absent_nodes(send_request({"ask": "nodes"}), "this node has no router that could ask it")
    return flows.encode()
