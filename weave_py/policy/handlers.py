"""Handles the requests on the control socket, which come from the router for starting pods, and from `weave npc`."""

import asyncio
import copy
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import replace
from ipaddress import ip_address

from linux.nft.wire import NftError
from weave_py.policy import problems
from weave_py.policy.compiler.base_chains import list_isolated
from weave_py.policy.controller import Controller
from weave_py.policy.explain.explanation import explain_query, format_lines
from weave_py.policy.explain.listing import list_cluster_policies, name_cluster_policies
from weave_py.policy.explain.namespace import NamespaceView, explain_in_namespace
from weave_py.policy.explain.query import ExplainQuery, QueryError, parse_queries
from weave_py.policy.explain.simulate import chain_accepts, plan_accepts
from weave_py.policy.extension import Extension
from weave_py.policy.flows.requests import FLOW_TOPICS, FlowRequests
from weave_py.policy.kernel import bridge, flows
from weave_py.policy.kernel.drops import DroppedConnection
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import is_host
from weave_py.policy.model.objects import Pod, pack_address
from weave_py.policy.model.policy import NamePeer, Policy
from weave_py.policy.model.traffic import Direction
from weave_py.policy.model.verdict import PolicyConnection, PolicyExemption, Side, Verdict
from weave_py.policy.names.service import EgressNames
from weave_py.policy.node import NodeMonitor
from weave_py.policy.operands import Operands, add_undescribed_pods, assume_lookup, expand_operands
from weave_py.policy.publisher import AddressPublisher
from weave_py.policy.review import orient_flow
from weave_py.policy.server import Answer, Request, RequestError
from weave_py.policy.service_lookup import describe_service
from weave_py.policy.timing import TIMING
from weave_py.policy.unenforced import UnenforcedPolicies
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError

# With these problems, packets do not meet the rules of the plan, although an audit of the table finds no difference.
_RULE_FAULTS = (
    problems.CLEARED,
    problems.COMMIT_REFUSED,
    problems.RULES_REFUSED,
    problems.BRIDGE_UNFILTERED,
    problems.UNKNOWN_NODE,
)
_START_FAULTS = problems.COMMIT_REFUSED, problems.BRIDGE_UNFILTERED


class RequestHandlers:
    """Answers requests from the model, the statistics and the kernel. `closed`: fail closed when a pod starts."""

    def __init__(
        self,
        controller: Controller,
        node: NodeMonitor,
        names: EgressNames,
        flow_requests: FlowRequests,
        publisher: AddressPublisher,
        unenforced: UnenforcedPolicies,
        client: KubeClient,
        log: logging.Logger,
        *,
        closed: bool,
    ) -> None:
        self._controller = controller
        self._node = node
        self._names = names
        self._flows = flow_requests
        self._publisher = publisher
        self._unenforced = unenforced
        self._client = client
        self._log = log
        self._fail_closed = closed
        self._started = time.time()
        self.extensions: list[Extension] = []

    async def answer(self, request: Request) -> Answer:
        if "expect" in request:
            namespace, name, uid, interface = _parse_pod_identity(request)
            expected = _parse_addresses(request["expect"])
            await self._controller.admission.prepare_pod((namespace, name), uid, expected, interface)
            return {"ok": True}
        if "wait" in request:
            return await self._admit_pod(request)
        if "release" in request:
            await self._controller.admission.release(*_parse_pod_identity(request))
            return {"ok": True}
        topic = request.get("ask")
        if topic == "status":
            await self._names.collect_counts()
            status = self.status()
            for extension in self.extensions:
                extension.extend_status(status)
            return {"answer": status}
        if topic == "obstacle":
            return {"answer": self._describe_obstacle()}
        if topic == "pods":
            return {"answer": self.pods()}
        if topic == "policies":
            return {"answer": self.policies() + [entry for one in self.extensions for entry in one.list_policies()]}
        if topic == "drops":
            return {"answer": [drop.document() for drop in self._node.drops.last]}
        if topic == "explain":
            return {"answer": await self._explain_connection(request)}
        if topic == "explain-in-namespace":
            try:
                return {"answer": {"explanations": await self._explain_in_namespace(request)}}
            except QueryError as error:
                return {"answer": {"refusal": str(error)}}
        if topic == "unenforced":
            return {"answer": [*self._unenforced.describe_foreign(), *self._describe_stale_model()]}
        if topic == "check":
            return {"answer": await self._list_differences()}
        if topic == "clear":
            return {"answer": await self._controller.clear()}
        if topic in FLOW_TOPICS:
            return {"answer": await self._flows.answer(request)}
        for extension in self.extensions:
            if handle := extension.list_topics().get(str(topic)):
                return {"answer": await handle(request)}
        raise RequestError(f"unknown request {topic!r}")

    async def follow(self, request: Request) -> AsyncIterator[Answer]:
        """Report drops as they happen."""
        if request["follow"] != "drops":
            raise RequestError(f"cannot follow {request['follow']!r}: only 'drops' can be followed")
        queue: asyncio.Queue[DroppedConnection] = asyncio.Queue(1000)
        self._node.subscribers.add(queue)
        try:
            for drop in list(self._node.drops.last)[-10:]:
                yield {"answer": drop.document()}
            while True:
                yield {"answer": (await queue.get()).document()}
        finally:
            self._node.subscribers.discard(queue)

    # --- starting pods ---

    async def _admit_pod(self, request: Request) -> Answer:
        """Allow a pod to start once its rules are in the kernel. With --startup=open it may also start without them."""
        addresses, known = _parse_addresses(request["wait"]), False
        namespace, name, uid, interface = _parse_pod_identity(request)
        try:
            async with asyncio.timeout(TIMING.admit_timeout):
                if not name:
                    # Kubernetes does not know this container, so no policy selects it.
                    return {"ok": True}
                known = await self._controller.admission.admit(namespace, name, uid, addresses, interface)
                if known:
                    await self._publisher.wait_until_replaced((namespace, name), addresses)
                # Packets on a new bridge may still bypass the rules.
                reason = (
                    await self._node.ensure_bridge_filtering() if known else f"there is no known pod {namespace}/{name}"
                )
        except TimeoutError:
            missing = ", ".join(self._controller.unlisted_kinds())
            reason = f"still waiting for the list of: {missing}" if missing else "the rules are not in the kernel"
            if known:
                reason = "other nodes have not been told that its address has a new owner"
            elif not missing:
                reason = self._controller.catch_up.describe_obstacle((namespace, name)) or reason
        except (KubeError, NftError, OSError) as error:
            self._log.error("unable to prepare the starting pod %s/%s: %s", namespace, name, error)
            reason = str(error)
        except Exception as error:
            # An unexpected error is reported to the client and must not stop the server.
            self._log.exception("unexpected error while pod %s/%s starts", namespace, name)
            reason = f"{type(error).__name__}: {error}"
        if not reason:
            return {"ok": True}
        if self._fail_closed:
            return {"ok": False, "reason": f"network policy of {namespace}/{name} is not in force: {reason}"}
        return {"ok": True, "unfiltered": reason}

    def _describe_obstacle(self) -> str:
        """Why every pod would now be refused; empty if one can start."""
        if not self._fail_closed:
            return ""
        if missing := self._controller.unlisted_kinds():
            return f"still waiting for the list of: {', '.join(missing)}"
        lines = self._controller.degraded
        return next((lines[one.group] for one in _START_FAULTS if one.group in lines), "")

    # --- queries ---

    def status(self) -> dict[str, object]:
        """Whether policy is in force, and if not, why."""
        controller, plan = self._controller, self._controller.planner.plan
        statistics = controller.statistics
        isolated = list_isolated(plan)
        return {
            "node": controller.node,
            "ready": controller.ready,
            "state": "ready" if controller.ready else "degraded" if controller.degraded else "starting",
            "degraded": controller.degraded,
            "warnings": controller.warnings,
            "problems": problems.encode_findings(),
            "awaited": controller.unlisted_kinds(),
            "unpublishedNodes": controller.model.list_unpublished_nodes(),
            "watchedNodes": None if (watched := controller.model.watched_nodes) is None else sorted(watched),
            "hook": self._node.options.hook.value,
            "bridge": self._node.options.bridge,
            "objects": {
                "pods": len(controller.model.pods),
                "namespaces": len(controller.model.namespaces),
                "policies": len(controller.model.policies),
                "clusterPolicies": len(controller.model.cluster_policies),
                "isolatedAddresses": len(isolated),
                "sets": len(plan.sets),
                "chains": len(plan.chains),
            },
            "names": self._names.describe_state(),
            "flows": self._flows.describe_state(),
            "commits": statistics.commits,
            "lastCommitSeconds": (statistics.durations or [0.0])[-1],
            "latencySeconds": _compute_percentiles(statistics.latency),
            "repairs": statistics.repairs,
            "flowsCut": statistics.flows_cut,
            "dropsPerMinute": round(self._node.drops_per_minute, 1),
            "refused": dict(controller.table.refused),
            "policyErrors": controller.model.list_faults(),
            "clusterPolicyVersion": controller.cluster_policy_version,
        }

    async def _parse_queries(
        self, request: Request, model: Model, own_addresses: Collection[bytes]
    ) -> list[tuple[Operands, ExplainQuery]]:
        """Return a query for each pair of ends and each address family. Raises QueryError."""
        arguments = [request.get(field) for field in ("source", "destination", "port")]
        if not all(isinstance(argument, str) for argument in arguments):
            raise QueryError("source, destination and port must be strings")
        source, destination, port = map(str, arguments)
        model = await add_undescribed_pods(model, self._client, source, destination)
        return [
            (operands, replace(query, notes=(*query.notes, *operands.notes)))
            for operands in await expand_operands(model, self._client, Operands(source, destination, port))
            for query in parse_queries(model, *operands[:3], self._controller.node, own_addresses)
        ]

    async def _explain_connection(self, request: Request) -> list[dict[str, object]]:
        """Explain a connection, with the loaded rules, recent drops and conntrack entries."""
        controller = self._controller
        own_addresses = await asyncio.to_thread(bridge.list_node_addresses)
        try:
            queries = await self._parse_queries(request, controller.model, own_addresses)
        except QueryError as error:
            raise RequestError(str(error)) from error
        await controller.refresh_learned()
        link_local = replace(controller.planner.link_local, addresses=own_addresses)
        documents = []
        for operands, query in queries:
            model = assume_lookup(controller.model, operands)
            explanation = explain_query(
                model,
                query,
                closed=self._node.options.closed,
                link_local=link_local,
                proposals=bool(request.get("whyNot")),
            )
            connection, verdict = explanation.connection, explanation.verdict
            document: dict[str, object] = explanation.document()
            nodes = [side.pod.node for side in (verdict.ingress, verdict.egress) if side.pod]
            if query.ask_node or (nodes and controller.node not in nodes):
                document["askNode"] = query.ask_node or nodes[0]
            sender = None if operands.name else verdict.egress.pod
            has_remote_names = bool(sender and sender.node != controller.node and model.name_patterns_of(sender))
            if sender and has_remote_names:
                document["askNode"] = sender.node
                note = f"only node {sender.node} knows the addresses that DNS has given to {sender}: ask there"
                document["notes"] = [*explanation.query.notes, note]
            document |= await self._describe_unseen(query, verdict, has_remote_names)
            document["programmed"] = await self._describe_loaded_rules(model, connection, verdict)
            document["drops"] = [str(drop) for drop in self._node.drops.between(*_identify_flow(connection))[-3:]]
            document["flows"] = await _describe_flows(model, connection)
            for extension in self.extensions:
                extension.extend_explanation(request, query, document)
            document["text"] = format_lines(document)
            documents.append(document)
        return documents

    async def _explain_in_namespace(self, request: Request) -> list[dict[str, object]]:
        """Explain a connection without a word about other namespaces. Raises QueryError, whose text has none."""
        namespace, model = str(request.get("namespace")), copy.copy(self._controller.model)
        # All pods of this node have contributed to these.
        model.learned = {}
        documents = []
        for operands, query in await self._parse_queries(request, NamespaceView(model, namespace), ()):
            closed, proposals = self._node.options.closed, bool(request.get("whyNot"))
            document = explain_in_namespace(
                assume_lookup(model, operands), query, namespace, closed=closed, proposals=proposals
            )
            if doubts := await self._list_namespace_doubts(query, namespace, "hidden" in document["ingress"]):
                document |= {"unseen": [*document["unseen"], *doubts], "unconfirmed": True}
            extended: dict[str, object] = {"verdict": "", "programmed": ""}
            for extension in self.extensions:
                extension.extend_explanation({}, query, extended)
            if "request" in extended:
                document["unseen"].append("the HTTPPolicy that applies to this port")
            documents.append(document | {"text": format_lines(document)})
        return documents

    async def _list_namespace_doubts(self, query: ExplainQuery, namespace: str, is_to_pod: bool) -> list[str]:
        """Return in general terms what `_describe_unseen` would name."""
        doubts, pods = [], [end.pod for end in (query.source, query.destination) if end.pod]
        if not (is_to_pod or query.destination.node) and await describe_service(self._client, query):
            doubts.append("the endpoints of a Service that may have this address: name one, as 'flows' shows it")
        faults = [*self._unenforced.describe_foreign({namespace}), *self._describe_stale_model()]
        if faults or self._unenforced.list_unconfirmed_nodes(pods):
            doubts.append("a fault of the cluster, which 'kubectl weave doctor' shows to an administrator")
        return doubts

    async def _describe_unseen(
        self, query: ExplainQuery, verdict: Verdict, has_remote_names: bool
    ) -> dict[str, object]:
        """Return the fields `unseen` and `unconfirmed` of an explanation.

        `unseen` is what the verdict could not consider. A denial is `unconfirmed` if no end is sure to apply it.
        """
        pods = [side.pod for side in (verdict.egress, verdict.ingress) if side.pod is not None]
        unseen = [*self._unenforced.describe_foreign({pod.namespace for pod in pods}), *self._describe_stale_model()]
        unseen += query.describe_unseen()
        if verdict.ingress.pod and is_host(verdict.ingress.pod):
            # Each of its addresses may have node ports.
            query = replace(query, destination=replace(query.destination, node=verdict.ingress.pod.name))
        if service := await describe_service(self._client, query):
            unseen.append(service)
        if nodes := self._unenforced.list_unconfirmed_nodes(pods):
            unseen.append(problems.UNCONFIRMED_NODES.line.format(nodes=", ".join(nodes)))
        if (faults := self._describe_rule_faults()) and any(pod.node == self._controller.node for pod in pods):
            unseen += (f"the kernel of {self._controller.node}: {fault}" for fault in faults)
            nodes.append(self._controller.node)
        match = verdict.egress.decision or verdict.egress.match
        if has_remote_names and (not verdict.egress.allowed or (match and isinstance(match.peer, NamePeer))):
            unseen.append(f"the addresses of DNS names on {pods[0].node}")
            verdict = replace(verdict, egress=Side(Direction.EGRESS, None, (), None))
        confirmed = {self._controller.node, *(pod.node for pod in pods)}.difference(nodes)
        is_denied = any(not verdict.restrict_to(node).allowed for node in confirmed)
        is_stale = query.source.is_stale or query.destination.is_stale or bool(self._controller.unlisted_kinds())
        # A node's policies apply before DNAT.
        is_redirected = bool(service or query.unseen) and not (
            is_host(verdict.ingress.pod) and not verdict.ingress.allowed
        )
        return {"unseen": unseen, "unconfirmed": is_stale or is_redirected or not is_denied} if unseen else {}

    def _describe_stale_model(self) -> list[str]:
        """The problems because of which this node may not know the cluster's present policies."""
        lines = self._controller.degraded | self._controller.warnings
        causes = (problems.API_UNREACHABLE, problems.CLUSTER_POLICIES_FORBIDDEN, problems.PODS_UNCONFIRMED)
        stale = [lines[one.group] for one in causes if one.group in lines]
        return stale + [
            f"objects of the kind {kind}, which are not listed yet" for kind in self._controller.unlisted_kinds()
        ]

    def _describe_rule_faults(self) -> list[str]:
        lines = self._controller.degraded
        faults = [lines[one.group] for one in _RULE_FAULTS if one.group in lines]
        faults += (fault for one in self.extensions for fault in one.list_rule_faults())
        return faults if faults or self._controller.synced else ["the rules are not written yet"]

    async def _list_differences(self) -> list[str]:
        return self._describe_rule_faults() + await self._controller.audit(repair=False)

    async def _describe_loaded_rules(self, model: Model, connection: PolicyConnection, verdict: Verdict) -> str:
        """Describe what the rules loaded on this node do with the connection."""
        local = [
            pod
            for pod in (model.owner(connection.source), verdict.ingress.pod)
            if pod is not None and pod.node == self._controller.node
        ]
        if not (local or verdict.link_local):
            return "neither end is on this node"
        if differences := await self._list_differences():
            return f"the kernel's rules differ from the policies: {'; '.join(differences[:3])}"
        planner, host = self._controller.planner, verdict.ingress.pod if is_host(verdict.ingress.pod) else None
        chain = planner.hosts.find_class(host.name) if host and planner.hosts and not verdict.ingress.exemption else ""
        if verdict.exemption is PolicyExemption.OWN_NODE and not (verdict.egress.tiers or chain):
            return "the rules do not apply between a node and its own pods"
        if connection.loopback and model.cluster_policies:
            return "the rules do not apply inside a pod"
        to_node = verdict.exemption is PolicyExemption.OWN_NODE and model.owner(connection.destination) is None
        passes = plan_accepts(planner.plan, connection, model.learned, to_node=to_node)
        passes = passes and (not chain or chain_accepts(planner.plan, chain, connection))
        if passes == verdict.allowed:
            return f"the loaded rules agree: {'accept' if passes else 'drop'}"
        if passes:
            return "the rules here accept it; the other end's node has to accept it, too"
        return "DISAGREES: the loaded rules drop it"

    def pods(self) -> list[dict[str, object]]:
        """The pods of this node, with the policies that isolate them."""
        model = self._controller.model
        local = (pod for pod in model.pods.values() if pod.node == self._controller.node and not pod.finished)
        return [self._describe_pod(pod) for pod in sorted(local, key=lambda pod: pod.key)]

    def _describe_pod(self, pod: Pod) -> dict[str, object]:
        model = self._controller.model
        selecting = model.policies_selecting(pod)
        return {
            "pod": str(pod),
            "addresses": [str(ip_address(address)) for address in model.addresses(pod.key)],
            "hostNetwork": pod.host_network,
            **({"lingering": True} if pod.is_lingering else {}),
            "clusterPolicies": name_cluster_policies(model, pod),
            **{
                direction.name.lower(): [str(policy) for policy in selecting if direction in policy.rules]
                for direction in Direction
            },
        }

    def policies(self) -> list[dict[str, object]]:
        """All policies, each with the pods of this node that it selects. Cluster policies come first."""
        model = self._controller.model
        targets: dict[tuple[str, str], list[str]] = {}
        for pod in model.pods.values():
            if pod.node == self._controller.node:
                for policy in model.policies_selecting(pod, audit=True):
                    targets.setdefault(policy.key, []).append(str(pod))
        for policy in model.policies_guarding(model.find_host(model.node), audit=True):
            targets.setdefault(policy.key, []).append(f"node:{model.node}")
        dropped = self._count_drops()
        denied: Counter[str] = Counter()
        for name, (packets, _bytes) in self._controller.table.counters().items():
            denied[self._controller.planner.cluster_policy_of(name)] += packets
        return list_cluster_policies(model, self._controller.node, denied) + [
            self._describe_policy(policy, targets.get(key, []), dropped.get(key, 0))
            for key, policy in sorted(model.policies.items())
        ]

    def _describe_policy(self, policy: Policy, targets: list[str], dropped: int) -> dict[str, object]:
        return {
            "policy": str(policy),
            "directions": [direction.name.lower() for direction in Direction if direction in policy.rules],
            "pods": sorted(targets),
            "dropped": dropped,
            "error": "; ".join(filter(None, (policy.error, *policy.faults))),
            "audit": policy.audit,
        }

    def _count_drops(self) -> Mapping[tuple[str, str], int]:
        """The number of packets dropped by the classes that a policy belongs to."""
        totals: dict[tuple[str, str], int] = {}
        for name, (packets, _bytes) in self._controller.table.counters().items():
            for key in self._controller.planner.policies_of(name):
                totals[key] = totals.get(key, 0) + packets
        return totals


def _compute_percentiles(seconds: Collection[float]) -> dict[str, float]:
    """Median and 99th percentile."""
    ordered = sorted(seconds)
    return {"median": ordered[len(ordered) // 2], "p99": ordered[len(ordered) * 99 // 100]} if ordered else {}


def _identify_flow(flow: PolicyConnection | flows.Flow) -> tuple[bytes, bytes, int, int]:
    return flow.source, flow.destination, flow.protocol, flow.port


async def _describe_flows(model: Model, connection: PolicyConnection) -> list[str]:
    """Describe the established and ended connections between two ends at this port, whose packets meet no rule."""
    ends = (connection.source, connection.destination)
    way = " -> ".join(str(ip_address(end)) for end in ends)
    ended, entries = await asyncio.to_thread(lambda: (flows.list_ended(), flows.list_tracked_flows(ends)))
    oriented = (orient_flow(model, one) for one in entries)
    tracked = [one for one in oriented if one.connection not in ended]
    # A packet that only the other node drops has an entry here too.
    unanswered = await asyncio.to_thread(flows.list_unanswered, ends) if tracked else ()
    established = [
        f"{way}, protocol {one.flow.protocol}, port {one.flow.port}, "
        + ("has had no reply" if one.entry.original in unanswered else "is established and passes this node")
        for one in tracked
        if _identify_flow(one.flow) == _identify_flow(connection)
    ]
    dropped = [
        f"{way}, protocol {flow.protocol}, from port {flow.port} to {client_port}, is dropped by "
        f"table {flows.TABLE}: it answers a connection that policy has ended and still denies"
        for flow, client_port in ended
        if (flow.destination, flow.source, flow.protocol, client_port) == _identify_flow(connection)
    ]
    return established[:3] + dropped[:3]


def _parse_addresses(texts: object) -> list[bytes]:
    packed = [pack_address(text) for text in texts] if isinstance(texts, list) else [None]
    if None in packed:
        raise RequestError(f"expected a list of IP addresses, got {texts!r}")
    return list(filter(None, packed))


def _parse_pod_identity(request: Request) -> tuple[str, str, str, str]:
    values = [request.get(field) or "" for field in ("namespace", "name", "uid", "interface")]
    if not all(isinstance(value, str) for value in values):
        raise RequestError("namespace, name, uid and interface must be strings")
    return values[0], values[1], values[2], values[3]
