"""Answers the requests about flows on weave-npc's control socket.

{"ask": "flows", "seconds": 60, "namespace": "", "after": 0}   a page of this node's history, or `busy`
{"ask": "nodes"}                                               the cluster's nodes that have pods
{"ask": "networks"}                                            the pods' networks
{"ask": "try", "policies": [...], "table": {...}}              [index, rule] of each record whose verdict changes
{"ask": "undecided", "policies": [...], "table": {...}}        the indexes of records that may break: `merged` ones, and
                                                               those that depend on `unrecorded` labels; the policies
                                                               that are `idle` and the `idle_peers` of Deny rules, which
                                                               select nothing
{"ask": "selectors", "namespace": "shop"}                      the names and selectors of its `controllers`, or `error`
{"ask": "workloads", "namespaces": [...]}                      their present workloads and enforced policies
{"ask": "roles", "table": {...}}                               a table of those flows to nodes that need a rule
{"ask": "hidden-clients", "namespaces": [...],                 a table of the flows from a server's own node that may be
 "arrivals": [[server, version, protocol, port, node], ...]}   missing, and [evidence, note] of each in `reasons`
{"ask": "node-ports", "table": {...}, "nonce": 1}              the same for the forms that these flows may take if they
                                                               came through a node port; pages with one `nonce` share a
                                                               list of the Services
{"ask": "cluster-ips", "nonce": 1}                             the cluster IPs in that list, in hexadecimal
{"ask": "try-moved", "policies": [...], "table": {...},        the indexes of such flows that break if their pod moves;
 "outside": {server: [address, ...]}, "aliases": [...]}        the recorded clients of node ports, and joined clusters
"""

import asyncio
import secrets
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from ipaddress import ip_network
from typing import Any

from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.controller import Controller
from weave_py.policy.flows import wire
from weave_py.policy.flows.evaluation import Decision, PolicySet, WorkloadIndex
from weave_py.policy.flows.exposure import fetch_exposure
from weave_py.policy.flows.gathering import FlowQuery
from weave_py.policy.flows.hosts import assign_roles, list_roles
from weave_py.policy.flows.merged import list_samples, sample_unknown_clients
from weave_py.policy.flows.node_clients import Arrival, HiddenClient, has_several_nodes, is_movable, list_hidden_clients
from weave_py.policy.flows.node_ports import (
    ANY_NODE,
    Exposure,
    list_masqueraded,
    list_node_port_clients,
    select_candidates,
)
from weave_py.policy.flows.recorder import FlowRecorder
from weave_py.policy.flows.records import WORLD, FlowRecord
from weave_py.policy.flows.selectors import read_controller_selector
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.kinds import CLUSTER_POLICY, NETWORK_POLICY
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy
from weave_py.policy.model.hosts import HOSTS
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.policy import NodePeer, Peer, PodPeer, Policy
from weave_py.policy.model.traffic import Direction
from weave_py.policy.server import Request, RequestError
from weave_py.policy.slices import iterate_in_slices
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS

FLOW_TOPICS = (
    "flows",
    "nodes",
    "networks",
    "try",
    "try-moved",
    "undecided",
    "selectors",
    "workloads",
    "roles",
    "hidden-clients",
    "node-ports",
    "cluster-ips",
)
_CONTROLLERS = (DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS)
_MAX_PENDING_PAGES = 16
_POLICY_PARSERS = {kind.name: kind.parse for kind in (NETWORK_POLICY, CLUSTER_POLICY)}

AnyPolicy = Policy | ClusterPolicy


class FlowRequests:
    """Answers requests about flows. Without a `recorder` this node counts none, but evaluates other nodes' flows."""

    def __init__(
        self, controller: Controller, options: Options, recorder: FlowRecorder | None, client: KubeClient
    ) -> None:
        self._client = client
        self._controller = controller
        self._model = controller.model
        self._enforced = PolicySet(controller.model, options)
        self._recorder = recorder
        # Serial numbers are valid within one process.
        self._run = secrets.randbits(48)
        self._pending: dict[FlowQuery, asyncio.Task[dict[str, object]]] = {}
        # The Services that were read for the latest nonce.
        self._exposure: dict[int, Exposure | None] = {}

    def describe_state(self) -> dict[str, object] | None:
        return None if self._recorder is None else self._recorder.describe_state()

    async def answer(self, request: Request) -> object:
        """Answer a request with one of the `FLOW_TOPICS`. Raises RequestError."""
        if not self._controller.synced:
            raise RequestError("weave-npc has not listed the cluster yet")
        try:
            match request["ask"]:
                case "flows":
                    return await self._await_page(FlowQuery.parse(request))
                case "networks":
                    return list(map(str, self._model.list_pod_subnets()))
                case "try":
                    return await self._try_policies(request["policies"], wire.decode_table(request["table"]))
                case "try-moved":
                    return await self._try_after_move(request)
                case "undecided":
                    return await self._find_undecided(request["policies"], wire.decode_table(request["table"]))
                case "selectors":
                    return await self._fetch_selectors(wire.read_text(request["namespace"]))
                case "hidden-clients":
                    namespaces = set(map(wire.read_text, request["namespaces"])) or self._model.namespaces
                    arrivals = [_read_arrival(*row) for row in request["arrivals"]]
                    return _encode_clients(list_hidden_clients(self._model, namespaces, arrivals))
                case "node-ports":
                    return _encode_clients(await self._list_node_port_clients(request))
                case "cluster-ips":
                    exposure = await self._fetch_exposure(request)
                    return [address.hex() for address in exposure.cluster_ips] if exposure else []
                case "roles":
                    return self._assign_roles(wire.decode_table(request["table"]))
                case "workloads":
                    return self._list_workloads(list(map(wire.read_text, request["namespaces"])))
        except wire.FormatError as error:
            raise RequestError(str(error)) from error
        pods = self._model.pods.values()
        return sorted(
            {pod.node for pod in pods if not pod.host_network and not pod.finished} & self._model.nodes.keys()
        )

    def _assign_roles(self, records: list[FlowRecord]) -> wire.Table:
        if not self._model.guard:
            raise RequestError("policies do not apply to nodes: set networkPolicy.hosts=true")
        return wire.encode_table(assign_roles(self._model, records))

    async def _list_node_port_clients(self, request: Request) -> Iterable[HiddenClient]:
        if not (candidates := list(select_candidates(self._model, wire.decode_table(request["table"])))):
            return ()
        clients = list_node_port_clients(self._model, candidates, await self._fetch_exposure(request))
        return {one.record.key: one for one in clients}.values()

    async def _fetch_exposure(self, request: Request) -> Exposure | None:
        if (nonce := wire.read_number(request["nonce"], 2**63)) not in self._exposure:
            self._exposure = {nonce: await fetch_exposure(self._client, self._model)}
        return self._exposure[nonce]

    async def _try_after_move(self, request: Request) -> list[int]:
        if not has_several_nodes(self._model):
            return []
        records, policies = wire.decode_table(request["table"]), await _parse_policies(request["policies"])
        aliases = list(map(ip_network, request["aliases"]))
        before, after = self._enforced.adapt_to(records), self._enforced.adapt_to(records, policies)
        tried = set(map(str, policies))
        workloads, denied = WorkloadIndex(self._model), []
        async for index, record in iterate_in_slices(enumerate(records), TIMING.time_slice):
            key = record.key
            pods = workloads.list_pods(key.destination) or workloads.list_pods(key.source)
            if record.to_own_node and not any(map(is_movable, pods)):
                continue
            # Each node has its own gateway, and the unlisted address of NodeLocal DNS.
            if (to := key.destination.address) and (self._model.in_pod_networks(to) or not self._model.node_of(to)):
                continue
            direction = Direction.EGRESS if key.destination == WORLD else None
            if all(
                tried.isdisjoint(_name_policies(one.model, pod, direction)) for one in (before, after) for pod in pods
            ):
                continue
            if key.destination == WORLD:
                # The destination after the move is unknown, so any limit on egress may deny it.
                if not all(_has_open_egress(after.model, pod) for pod in pods):
                    denied.append(index)
                continue
            samples = list_masqueraded(self._model, record) if key.source == ANY_NODE else [record]
            if key.source == WORLD:
                # Only the user knows the masqueraded clients, so any rule beyond the recorded ones is taken for theirs.
                recorded = set(map(bytes.fromhex, request["outside"].get(str(key.destination), ())))
                samples = list(sample_unknown_clients(record, workloads, after.model, recorded, aliases))
            denials = [workloads.may_deny(one, after) async for one in iterate_in_slices(samples, TIMING.time_slice)]
            if all(denials) if key.source == WORLD else any(denials):
                denied.append(index)
        return denied

    async def _await_page(self, query: FlowQuery) -> dict[str, object]:
        """Return a page, or `busy`.

        A reading after a scan, or an audit with many rules, can take longer than the client waits.
        """
        if self._recorder is None:
            raise RequestError("it counts no flows (--flows=false)")
        if self._controller.cleared:
            raise RequestError("it counts no flows, since its rules were removed by 'weave npc clear'")
        if query not in self._pending:
            if len(self._pending) == _MAX_PENDING_PAGES:
                raise RequestError("it is answering too many other queries")
            self._pending[query] = asyncio.create_task(self._make_page(self._recorder, query))
        task = self._pending[query]
        if not (await asyncio.wait([task], timeout=TIMING.busy_after))[0]:
            forget = partial(
                asyncio.get_running_loop().call_later, TIMING.page_retention, self._pending.pop, query, None
            )
            task.add_done_callback(lambda _: forget())
            return {"busy": True}
        self._pending.pop(query, None)
        return task.result()

    async def _make_page(self, recorder: FlowRecorder, query: FlowQuery) -> dict[str, object]:
        if not query.after:
            await recorder.refresh()
        history, since = recorder.history, time.time() - min(query.seconds, TIMING.retention)
        page = next(wire.split_pages(history.select(since, query.namespace, query.after)), [])
        has_more = bool(page) and any(history.select(since, query.namespace, page[-1].serial))
        await self._apply_audit(page)
        return {
            "node": self._controller.node,
            "run": self._run,
            "next": page[-1].serial if has_more else 0,
            "since": history.coverage.since,
            "allowed_lost": history.coverage.allowed_lost > since,
            "denied_lost": history.coverage.denied_lost > since,
            "counts_untracked": history.coverage.older_release_until <= since,
            **wire.encode_table(page),
        }

    async def _apply_audit(self, records: list[FlowRecord]) -> None:
        version = self._model.policy_version
        records = [record for record in records if record.audit_version != version]
        changes = {}
        policies: list[AnyPolicy] = [*self._model.policies.values(), *self._model.cluster_policies.values()]
        if records and (audited := [policy for policy in policies if policy.audit]):
            enforced = self._enforced.adapt_to(records)
            changes = await self._find_changes(records, enforced, enforced._replace(audit=True), audited)
        for index, record in enumerate(records):
            record.audit_rule, record.audit_version = changes[index].rule if index in changes else "", version

    async def _try_policies(self, documents: Any, records: list[FlowRecord]) -> list[tuple[int, str]]:
        policies = await _parse_policies(documents)
        before, after = self._enforced.adapt_to(records), self._enforced.adapt_to(records, policies)
        changes = await self._find_changes(records, before, after, policies)
        return [(index, decision.rule) for index, decision in changes.items() if decision.is_certain]

    async def _find_changes(
        self, records: list[FlowRecord], before: PolicySet, after: PolicySet, changed: list[AnyPolicy]
    ) -> dict[int, Decision]:
        """The new decision on each record whose verdict the `changed` policies may reverse, by its index."""
        # A NetworkPolicy affects only the flows of its namespace.
        namespaces = {policy.namespace if isinstance(policy, Policy) else None for policy in changed}
        workloads = WorkloadIndex(self._model)
        return {
            index: decision
            async for index, record in iterate_in_slices(enumerate(records), TIMING.time_slice)
            if not namespaces.isdisjoint((None, record.key.source.namespace, record.key.destination.namespace))
            and (decision := workloads.find_change(record, before, after))
        }

    async def _find_undecided(self, documents: Any, records: list[FlowRecord]) -> dict[str, object]:
        policies = await _parse_policies(documents)
        before, after = self._enforced.adapt_to(records), self._enforced.adapt_to(records, policies)
        workloads, merged, unrecorded = WorkloadIndex(self._model), [], []
        async for index, record in iterate_in_slices(enumerate(records), TIMING.time_slice):
            if record.key.denied:
                continue
            change = (
                workloads.find_change(record, before, after) if any(map(workloads.is_gone, record.key[:2])) else None
            )
            if change and not change.is_certain:
                unrecorded.append(index)
            elif record.is_merged and await _may_break(record, workloads, before, after):
                merged.append(index)
        # A CronJob between two runs has only its records.
        endpoints = {end for record in records for end in record.key[:2]}
        recorded = [pod for end in endpoints for pod in workloads.list_pods(end)]
        pods = [*self._model.pods.values(), *recorded]
        hosts = map(self._model.find_host, self._model.nodes)
        idle = set(map(str, policies)) - {str(one) for host in hosts for one in after.model.policies_guarding(host)}
        async for pod in iterate_in_slices(pods, TIMING.time_slice):
            if idle:
                idle -= _name_policies(after.model, pod)
        idle_peers = [
            name
            async for name, peer in iterate_in_slices(_list_denied_peers(policies), TIMING.time_slice)
            if _selects_nothing(peer, after.model, recorded)
        ]
        return {"merged": merged, "unrecorded": unrecorded, "idle": sorted(idle), "idle_peers": idle_peers}

    async def _fetch_selectors(self, namespace: str) -> dict[str, object]:
        """Read the controllers' selectors. That is done on demand, since only `learn` needs them."""
        if namespace == HOSTS:
            return {"controllers": [[role.name, selector] for role, selector in list_roles(self._model).items()]}
        try:
            items = [item for kind in _CONTROLLERS for item in await self._client.list_all(kind, namespace)]
        except KubeError as error:
            if error.status != HTTPStatus.FORBIDDEN:
                return {"error": str(error)}
            rule = f"{{apiGroups: [apps], resources: [{', '.join(one.plural for one in _CONTROLLERS)}], verbs: [list]}}"
            return {"error": f"add {rule} to the ClusterRole of weave-npc"}
        # No policy selects a pod on the host network.
        items = [one for one in items if not one["spec"].get("template", {}).get("spec", {}).get("hostNetwork")]
        return {"controllers": [[item["metadata"]["name"], read_controller_selector(item["spec"])] for item in items]}

    def _list_workloads(self, namespaces: list[str]) -> dict[str, object]:
        index = WorkloadIndex(self._model)
        return {
            namespace: {
                "workloads": [
                    [end.name, dict(end.labels)]
                    for end in (list_roles(self._model) if namespace == HOSTS else index.list_workloads(namespace))
                ],
                "enforced": [
                    key[1] for key, one in self._model.policies.items() if key[0] == namespace and not one.audit
                ],
            }
            for namespace in namespaces
            if namespace in self._model.namespaces
        }


def _encode_clients(clients: Iterable[HiddenClient]) -> dict[str, object]:
    listed = list(clients)
    return {"reasons": [one[1:] for one in listed], **wire.encode_table(one.record for one in listed)}


def _read_arrival(server: Any, version: Any, protocol: Any, port: Any, node: Any) -> Arrival:
    numbers = wire.read_number(version, 7), wire.read_number(protocol, 256), wire.read_number(port, 65536)
    return Arrival(wire.read_text(server), *numbers, wire.read_text(node))


def _name_policies(model: Model, pod: Pod, direction: Direction | None = None) -> set[str]:
    """The policies of both kinds that select a pod, in one direction if that is given."""
    own = (one for one in model.policies_selecting(pod) if direction is None or direction in one.rules)
    tiered = (one for one in model.cluster_policies_selecting(pod) if direction is None or one.rules.get(direction))
    return set(map(str, (*own, *tiered)))


def _has_open_egress(model: Model, pod: Pod) -> bool:
    if any(one.rules.get(Direction.EGRESS) for one in model.cluster_policies_selecting(pod)):
        return False
    own = [one.rules[Direction.EGRESS] for one in model.policies_selecting(pod) if Direction.EGRESS in one.rules]
    return not own or any(rule.portless and not rule.peers for rules in own for rule in rules)


async def _parse_policies(documents: Any) -> list[AnyPolicy]:
    return [
        replace(_POLICY_PARSERS[document["kind"]](document), audit=False)
        async for document in iterate_in_slices(documents, TIMING.time_slice)
    ]


def _list_denied_peers(policies: list[AnyPolicy]) -> Iterator[tuple[str, Peer]]:
    """List the peers of Deny rules.

    A mistake in another rule's peer breaks flows, whereas one in these goes unnoticed.
    """
    for policy in policies:
        for direction, rules in policy.rules.items() if isinstance(policy, ClusterPolicy) else ():
            for number, rule in enumerate(rules):
                for peer in rule.traffic.peers if rule.traffic and rule.action is Action.DENY else ():
                    yield f"{direction.name.lower()} rule {policy}#{number} denies {peer}", peer


def _selects_nothing(peer: Peer, model: Model, recorded: list[Pod]) -> bool:
    if isinstance(peer, PodPeer):
        is_present = any(not pod.host_network for pod in model.peers(peer))
        return not is_present and not any(model.is_peer(peer, pod) for pod in recorded)
    return isinstance(peer, NodePeer) and not model.select_node_addresses(peer)


async def _may_break(merged: FlowRecord, workloads: WorkloadIndex, before: PolicySet, after: PolicySet) -> bool:
    samples = list_samples(merged, workloads, before.model, after.model)
    async for sample in iterate_in_slices(samples or (), TIMING.time_slice):
        if workloads.find_change(sample, before, after):
            return True
    return samples is None
