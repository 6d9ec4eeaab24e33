"""The part of HTTPPolicy in weave-npc: watches the policies, serves weave-http, and closes unproxied ports."""

import asyncio
import time
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from weave_py.kubernetes.http_policy import problems, wire
from weave_py.kubernetes.http_policy.denials import DenialLog, describe_refused_probe
from weave_py.kubernetes.http_policy.explain import explain_request, parse_request
from weave_py.kubernetes.http_policy.model import HttpPolicy, parse_policy
from weave_py.kubernetes.http_policy.planner import PlannedProxy, ProxyPlanner
from weave_py.kubernetes.http_policy.sessions import AgentSessions
from weave_py.kubernetes.http_policy.wire import (
    Denial,
    PeerAddresses,
    ProxyReport,
    ProxySpec,
    RequestAction,
    select_fields,
)
from weave_py.policy.catch_up import PolicyWatch
from weave_py.policy.explain.query import ExplainQuery, QueryError
from weave_py.policy.extension import Extension, NpcParts, TopicHandler
from weave_py.policy.flows.evaluation import WorkloadIndex
from weave_py.policy.flows.wire import decode_table
from weave_py.policy.kinds import Kind
from weave_py.policy.model.cluster import ClosedPort
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.server import Request, RequestError
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Discovered, Synced
from weave_py.shared.kube_api.resource import Resource
from weave_py.shared.runtime.component import Tasks
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.metrics import MetricFamily, counter, gauge
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.waiting import wait_for_event

HTTP_POLICIES = Resource("weave.works", "v1alpha1", "httppolicies")
_CHECK_INTERVAL_S = 2.0
# The first commit waits this long for weave-http, so that a restart does not close ports whose proxies run.
_FIRST_REPORT_TIMEOUT_S = 3.0
# Every proxy is missing for a moment while its pod starts.
_FAULT_DELAY_S = 5.0


class HttpPolicyExtension(Extension):
    def __init__(self, parts: NpcParts) -> None:
        self._parts = parts
        self._controller = controller = parts.controller
        self._planner = planner = ProxyPlanner(controller.model, controller.node)
        self._sessions = AgentSessions()
        self._denials = DenialLog(parts.node.describe_address)
        self._kind: Kind[HttpPolicy, HttpPolicy] = Kind(
            "HTTPPolicy",
            HTTP_POLICIES,
            trim=parse_policy,
            parse=lambda policy: policy,
            put=lambda model, policy: planner.put_policy(policy),
            delete=lambda model, policy: planner.delete_policy(policy.key),
        )
        self._informer = PolicyWatch(HTTP_POLICIES, parse_policy, optional=True, log=parts.log)
        self._is_installed = True
        # As of the last commit: what is sent to weave-http, and what the kernel closes. Each commit sets the event.
        self._published: tuple[Mapping[str, ProxySpec], PeerAddresses] | None = None
        self._closed: frozenset[ClosedPort] = frozenset()
        self._committed = asyncio.Event()
        self._has_report = asyncio.Event()
        self._faulty_since: dict[str, float] = {}
        self._recorded_events: set[tuple[str, str]] = set()
        # If the policies cannot be read, the previous rules stay: an empty list would remove all proxies.
        controller.expect_kind(self._kind)
        controller.catch_up.watches.append(self._informer)
        controller.before_commit.append(self._plan_proxies)
        controller.after_commit.append(self._publish_proxies)

    def list_tasks(self) -> Tasks:
        watch = partial(self._informer.run, self._parts.client, self._apply_change)
        return {"http-policies": watch, "http-guards": self._monitor_proxies}

    def list_topics(self) -> Mapping[str, TopicHandler]:
        return {wire.TOPIC: self._synchronise_agent, "guarded-flows": self._find_proxied_flows}

    async def _apply_change(self, change: Change) -> None:
        match change:
            case Applied(policy):
                self._controller.apply(self._kind, policy)
            case Deleted(policy):
                self._controller.delete(self._kind, policy)
            case Discovered(version):
                self._is_installed = bool(version)
            case Synced() if self._kind.name in self._controller.unlisted_kinds():
                await wait_for_event(self._has_report, _FIRST_REPORT_TIMEOUT_S if self._planner.policies else 0)
                self._controller.mark_listed(self._kind)

    # --- proxies ---

    @property
    def _proxies(self) -> Mapping[str, PlannedProxy]:
        return {} if self._sessions.is_off or self._controller.cleared else self._planner.proxies

    def _list_closed_ports(self) -> frozenset[ClosedPort]:
        return frozenset(port for item in self._proxies.items() for port in self._sessions.list_closed_ports(*item))

    def _plan_proxies(self, dirty: DirtyKeys) -> None:
        self._planner.update(dirty)
        self._controller.model.closed_ports = self._list_closed_ports()

    async def _publish_proxies(self) -> None:
        specs = {name: proxy.spec for name, proxy in self._proxies.items() if not proxy.error}
        self._published = specs, {name: self._planner.peers[name] for spec in specs.values() for name in spec.peers}
        self._closed = self._controller.model.closed_ports
        self._committed.set()
        self._committed = asyncio.Event()

    async def _commit_ports(self, *, force: bool = False) -> bool:
        """Return whether the kernel closes all ports that lack a proxy."""
        if self._controller.cleared:
            self._published = {}, {}
        elif self._published is not None:
            closed = self._list_closed_ports()
            if force or not closed == self._closed == self._controller.model.closed_ports:
                return await self._controller.commit()
        return self._published is not None

    async def _synchronise_agent(self, request: Request) -> object:
        """Answer weave-http as `wire` describes; None unless the request's reports have taken effect."""
        reports = {
            name: ProxyReport(**select_fields(ProxyReport._fields, fields))
            for name, fields in request["reports"].items()
        }
        was_off, now = self._sessions.is_off, time.monotonic()
        session = self._sessions.record_request(
            request["agent"], request["serial"], reports, request["off"], now, tuple(request.get("rank", ()))
        )
        self._sessions.forget_reports(set(request["abandoned"]))
        if not request.get("partial"):
            self._has_report.set()
        for fields in request["denials"]:
            self._record_denial(Denial(**select_fields(Denial._fields, fields)))
        if not await self._commit_ports(force=was_off != self._sessions.is_off) or self._published is None:
            await wait_for_event(self._committed, wire.POLL_S)
            return None
        deadline = now + wire.POLL_S * request["hold"]
        while session.is_current(*self._published) and time.monotonic() < deadline:
            await wait_for_event(self._committed, deadline - time.monotonic())
        self._sessions.limit_reports(self._published[0])
        return {
            **session.encode_changes(*self._published),
            "bridge": self._controller.options.bridge,
        }

    def _record_denial(self, denial: Denial) -> None:
        proxy = self._planner.proxies.get(denial.guard)
        if proxy and (refused := self._denials.record_denial(denial, proxy, time.time())):
            self._parts.node.drops.last.append(refused)
            self._parts.node.announce_drop(refused)
        if proxy and (text := describe_refused_probe(denial, proxy, self._planner.list_kubelet_addresses(proxy.pod))):
            pod = proxy.pod
            self._parts.events.record_pod_event(pod.namespace, pod.name, pod.uid, "HTTPProbeRefused", text)

    # --- problems ---

    async def _monitor_proxies(self) -> None:
        unread = Problem(problems.POLICIES_UNREAD, self._parts.log, threshold=3)
        absent = Problem(problems.AGENT_ABSENT, self._parts.log, threshold=5)
        off, faulty = (Problem(kind, self._parts.log) for kind in (problems.TURNED_OFF, problems.POLICIES_FAULTY))
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            self._sessions.expire_sessions(time.monotonic())
            await self._commit_ports()
            unread.set_error(self._describe_watch_error())
            absent.clear() if self._sessions.has_agent else absent.set()
            off.set() if self._sessions.is_off else off.clear()
            faults = self._list_policy_faults()
            faulty.set(policy=min(faults), error=faults[min(faults)]) if faults else faulty.clear()
            self._report_missing_proxies(time.monotonic())

    def _describe_watch_error(self) -> str:
        return str(self._informer.error or "") if self._is_installed else "their CRD is not installed"

    def _list_policy_faults(self) -> dict[str, str]:
        faults = {str(one): "; ".join(self._planner.list_faults(one)) for one in self._planner.policies.values()}
        return {name: text for name, text in faults.items() if text}

    def _list_proxy_faults(self) -> dict[str, str]:
        faults = {name: self._sessions.describe_fault(name, proxy) for name, proxy in self._proxies.items()}
        return {name: text for name, text in faults.items() if text}

    def _report_missing_proxies(self, now: float) -> None:
        faults, problem = self._list_proxy_faults(), Problem(problems.PROXIES_MISSING, self._parts.log)
        self._faulty_since = {name: self._faulty_since.get(name, now) for name in faults}
        lasting = {(name, text) for name, text in faults.items() if now - self._faulty_since[name] > _FAULT_DELAY_S}
        for name, text in lasting - self._recorded_events:
            pod, message = self._proxies[name].pod, f"its ports under HTTPPolicy may be closed: {text}"
            self._parts.events.record_pod_event(pod.namespace, pod.name, pod.uid, "HTTPPortsClosed", message)
        self._recorded_events = lasting
        error = min((text for _, text in lasting), default="")
        pods = sorted(self._proxies[name].spec.pod for name, text in lasting if text == error)
        problem.set(pods=abbreviate_names(pods), error=error) if error else problem.clear()

    # --- queries ---

    def metrics(self) -> Iterator[MetricFamily]:
        missing = len(self._list_proxy_faults())
        states = {"running": len(self._proxies) - missing, "missing": missing}
        yield gauge("weavenpc_http_guards", "Pods of this node with ports under HTTPPolicy.", states, "state")
        text = "Requests that an HTTPPolicy has refused, or would have."
        yield counter("weavenpc_http_denials", text, self._denials.counts, "policy", "action")

    def extend_status(self, status: dict[str, Any]) -> None:
        faults = {self._proxies[name].spec.pod: text for name, text in self._list_proxy_faults().items()}
        status["httpPolicy"] = {"policies": len(self._planner.policies), "pods": len(self._proxies), "faults": faults}
        status["policyErrors"] |= {f"HTTPPolicy/{name}": text for name, text in self._list_policy_faults().items()}

    def list_policies(self) -> Iterator[dict[str, object]]:
        pods: dict[str, set[str]] = {}
        for proxy in self._proxies.values():
            for policy in self._planner.select_policies(proxy.pod):
                pods.setdefault(str(policy), set()).add(proxy.spec.pod)
        counts, faults = self._denials.counts, self._list_policy_faults()
        for name, audit in sorted((str(policy), policy.audit) for policy in self._planner.policies.values()):
            yield {
                "policy": f"HTTPPolicy/{name}",
                "directions": ["ingress"],
                "pods": sorted(pods.get(name, ())),
                "dropped": counts[name, RequestAction.DENY] + counts[name, RequestAction.AMBIGUOUS],
                "error": faults.get(name, ""),
                "audit": audit,
            }

    async def _find_proxied_flows(self, request: Request) -> list[int]:
        """Return the indexes of the records whose port has an HTTPPolicy now."""
        workloads = WorkloadIndex(self._controller.model)
        return [
            index
            for index, key in enumerate(record.key for record in decode_table(request["table"]))
            if any(self._is_proxied(pod, key.protocol, key.port) for pod in workloads.list_pods(key.destination)[:1])
        ]

    def _is_proxied(self, pod: Pod, protocol: int, port: int) -> bool:
        policies = self._planner.select_policies(pod) if protocol == Protocol.TCP else ()
        return any(port in policy.resolve_ports(pod) for policy in policies)

    def extend_explanation(self, request: Request, query: ExplainQuery, document: dict[str, Any]) -> None:
        try:
            asked = parse_request(request)
        except QueryError as error:
            raise RequestError(str(error)) from error
        pod, connection, unseen = query.destination.pod, query.connection, []
        if error_text := self._describe_watch_error():
            unseen.append(problems.POLICIES_UNREAD.text.format(error=error_text))
        if pod and not connection.loopback and self._is_proxied(pod, connection.protocol, connection.port):
            rules = self._planner.compile_rules(pod)
            closed, doubt = self._examine_proxy(pod, query)
            closed = closed or (rules.error if connection.port in rules.enforced else "")
            unseen += [doubt] if doubt else []
            document["request"] = explain_request(self._controller.model, query, rules, asked, closed)
            if not document["request"]["allowed"] and document["verdict"] == "allow":
                document |= {"verdict": "deny", "unconfirmed": bool(unseen)}
            if closed:
                del document["programmed"]
        elif asked:
            document["request"] = {"allowed": True, "policies": [], "text": "no HTTPPolicy applies to this request"}
        if unseen:
            document["unseen"] = [*document.get("unseen", ()), *unseen]

    def _examine_proxy(self, pod: Pod, query: ExplainQuery) -> tuple[str, str]:
        """Return why the query's port is closed, and why its rules may not be in force. Either may be empty."""
        if pod.node != self._controller.node:
            return "", f"whether the proxy of {pod} runs: ask on {pod.node}"
        name = next((name for name, proxy in self._proxies.items() if proxy.pod.key == pod.key), "")
        if not name:
            return "", f"{pod.node} does not enforce HTTPPolicies at present"
        fault, target = self._sessions.describe_fault(name, self._proxies[name]), query.connection
        for port in self._closed:
            is_spared = port.spares_node and query.source.node == pod.node
            if (port.address, port.port) == (target.destination, target.port) and not is_spared:
                return fault or "the pod's status shows no address yet", ""
        return "", fault
