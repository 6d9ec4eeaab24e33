"""Turns the kernel's sightings, which have addresses, into records of workloads with their rules. Sans-IO."""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from weave_py.policy.flows.counters import Sighting
from weave_py.policy.flows.evaluation import Decision, PolicySet
from weave_py.policy.flows.history import FlowHistory
from weave_py.policy.flows.node_clients import is_movable
from weave_py.policy.flows.probe_filter import ProbeFilter, Surplus
from weave_py.policy.flows.records import ALIAS, MAX_RECORDS, EndpointKind, FlowEndpoint, FlowKey, FlowRecord
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.flows.wire import MAX_DNS_NAMES, MAX_TEXT
from weave_py.policy.flows.workloads import identify_workload
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HOSTS
from weave_py.policy.model.objects import Pod, PodKey
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import Ends, PolicyConnection, judge

# The kernel keeps the time of a packet in ticks of up to 10 ms.
_CLOCK_TOLERANCE_S = 0.02
# No pod starts without the API server, and a watch resumes within this time after the server has returned.
_MAX_LAG_WAIT_S = 60.0

# A conntrack entry renews its record this rarely. It is longer than the entry of a closed connection lasts.
RENEWAL_S = 300.0
# Returns the DNS names under which an address was given to this node's pods.
FindNames = Callable[[bytes], Sequence[str]]
_NOT_LEARNED = " (address not learned yet)"


@dataclass(slots=True)
class _Tenure:
    pod: Pod
    start: float
    end: float = math.inf


class AddressOwners:
    """Remembers which pod had an address at which time, as the `node` learned of it.

    The kernel's counters are read up to half a minute after a packet. By then its pod may be gone, and another one may
    have the address. The time of a flow's last packet selects the pod. Times are Unix times.
    """

    def __init__(self, model: Model, node: str) -> None:
        self._model = model
        self._node = node
        self._addresses: dict[PodKey, tuple[bytes, ...]] = {}
        self._present: dict[bytes, _Tenure] = {}
        self._previous: dict[bytes, list[_Tenure]] = {}
        # Pods on other nodes that have no address yet.
        self.starting: set[PodKey] = set()
        self.is_complete = False

    def update(self, keys: Iterable[PodKey], now: float, lag: float = 0.0) -> bool:
        """Apply the changes of these pods; the first call has all pods. Returns whether a local pod lost an address.

        The changes may be late by `lag` seconds.
        """
        changed = [(key, self._model.pods.get(key), self._model.addresses(key)) for key in keys]
        has_local_end = False
        for key, pod, addresses in changed:
            for address in self._addresses.pop(key, ()):
                tenure = self._present[address]
                if pod is None or pod.uid != tenure.pod.uid or address not in addresses:
                    tenure.end = now
                    self._previous.setdefault(address, []).append(self._present.pop(address))
                    has_local_end |= tenure.pod.node == self._node
        start = now - lag if self.is_complete else -math.inf
        for key, pod, addresses in changed:
            self.starting.discard(key)
            if pod is None:
                continue
            if addresses:
                self._addresses[key] = addresses
            elif pod.node not in ("", self._node) and not (pod.host_network or pod.finished):
                self.starting.add(key)
            for address in addresses:
                self._present.setdefault(address, _Tenure(pod, start)).pod = pod
        self.is_complete = True
        return has_local_end

    def find_pod(self, address: bytes, at: float) -> Pod | None:
        tenure = self._present.get(address)
        if address in self._previous:
            tenure = next(
                (previous for previous in self._previous[address] if at <= previous.end + _CLOCK_TOLERANCE_S), tenure
            )
        return tenure.pod if tenure is not None and at >= tenure.start - TIMING.status_delay else None

    def was_recently_released(self, address: bytes) -> bool:
        """Whether another pod had the address recently."""
        return address in self._previous

    def list_local_addresses(self) -> frozenset[bytes]:
        return frozenset(address for address, tenure in self._present.items() if tenure.pod.node == self._node)

    def expire(self, now: float) -> None:
        self._previous = {
            address: recent
            for address, tenures in self._previous.items()
            if (recent := [tenure for tenure in tenures if tenure.end > now - TIMING.owner_retention])
        }


class FlowAttribution:
    """Adds the sightings of one node to its history. Set its `node_addresses`, and which of them are on the bridge."""

    def __init__(self, node: str, policies: PolicySet, history: FlowHistory, find_names: FindNames) -> None:
        self.owners = AddressOwners(policies.model, node)
        self.history = history
        self.node_addresses: Collection[bytes] = ()
        self.bridge_addresses: Collection[bytes] = ()
        self._node = node
        self._policies = policies
        self._find_names = find_names
        self._probes = ProbeFilter()
        self._workloads: dict[str, tuple[Pod, FlowEndpoint]] = {}
        # A flow is evaluated once for each version of the policies.
        self._decisions: dict[tuple[object, ...], Decision] = {}
        self._policy_version = -1

    def must_wait(self, sighting: Sighting, now: float, lag: float = 0.0) -> bool:
        """Whether an unknown address may yet turn out to be a pod's: one that is starting, or that the watch missed."""
        model = self._policies.model
        # A node describes a pod only once it has an address.
        may_be_starting = self.owners.starting or model.watched_nodes is not None
        if not (may_be_starting or lag) or now - sighting.at > TIMING.status_delay + min(lag, _MAX_LAG_WAIT_S):
            return False
        return any(
            not (self.owners.find_pod(end, sighting.at) or self._find_node(end) or model.find_alias(end))
            for end in (sighting.source, sighting.destination)
            if not lag or model.in_pod_networks(end)
        )

    def add_sighting(self, sighting: Sighting) -> None:
        """Record a flow of a local pod or to a guarded node, unless it fits the kubelet's schedule."""
        source, destination = (self.owners.find_pod(address, sighting.at) for address in sighting[:2])
        is_outbound, is_inbound = (pod is not None and pod.node == self._node for pod in (source, destination))
        is_from_node = sighting.source in self.node_addresses
        # This node applies the rules of a remote pod after SNAT, and that pod's node never sees what they deny.
        is_masqueraded = is_from_node and sighting.denied and destination is not None and not is_inbound
        host = None if destination else self._find_host(sighting)
        if not (is_outbound or is_inbound or is_masqueraded or (host and self._is_judged_here(sighting, source, host))):
            return
        may_be_probes = False
        if from_own_node := is_from_node and not (is_masqueraded or host):
            if destination is None or sighting.denied or not (rest := self._subtract_probes(sighting, destination)):
                return
            sighting = sighting._replace(source=self._find_bridge_address(sighting), packets=rest.packets)
            may_be_probes = rest.may_be_probes
            if may_be_probes and not is_movable(destination):
                return
        names = tuple(self._find_names(sighting.destination)[:MAX_DNS_NAMES]) if is_outbound else ()
        to_own_node = from_own_node or (is_outbound and sighting.destination in self.node_addresses)
        key = FlowKey(
            self._identify_endpoint(source, sighting.source),
            FlowEndpoint(EndpointKind.NODE, HOSTS, host.name, address=sighting.destination)
            if host
            else self._identify_endpoint(destination, sighting.destination),
            4 if len(sighting.source) == 4 else 6,
            sighting.protocol,
            sighting.port,
            sighting.denied,
        )
        decision = self._decide_flow(key, sighting, Ends(source, destination, names, host), to_own_node)
        if key.denied and decision.allowed and names:
            # The lookup may have come after the packet.
            decision = self._decide_flow(key, sighting, Ends(source, destination, host=host), to_own_node)
            decision = decision._replace(rule=f"{decision.rule[: MAX_TEXT - len(_NOT_LEARNED)]}{_NOT_LEARNED}")
        if not key.denied and destination is not None and not is_inbound:
            # This node has let the packet go, and can only predict the verdict of the destination's node.
            is_refused = not decision.allowed and decision.direction is Direction.INGRESS
            key = FlowKey(*key[:5], denied=is_refused, provisional=True)
        record = FlowRecord(key, key.port, key.port, sighting.packets, sighting.at, sighting.at, *sighting[:2])
        record.to_own_node, record.may_be_probes, record.dns_names = to_own_node, may_be_probes, names
        record.port_name = _find_port_name(destination, sighting)
        # The policies may have changed since the packet.
        record.rule = decision.rule if decision.allowed != key.denied else ""
        if sighting.packets:
            self.history.add(record)
        elif decision.allowed:
            self._add_tracked_flow(record)

    def _find_host(self, sighting: Sighting) -> Pod | None:
        """Return the guarded node to which a flow goes. That is this one for the underlay's multicast, such as VRRP."""
        model = self._policies.model
        if not model.guard:
            return None
        is_received = sighting.source not in self.node_addresses and not model.in_pod_networks(sighting.source)
        if is_received and ip_address(sighting.destination).is_multicast:
            return model.find_host(self._node)
        return model.find_host_at(sighting.destination)

    def _is_judged_here(self, sighting: Sighting, source: Pod | None, host: Pod) -> bool:
        """Whether a flow to a node is this node's to record. Within the cluster, the sender's node does that."""
        model = self._policies.model
        if sighting.denied:
            return True
        is_from_other_node = source or model.host_of(sighting.source) not in ("", self._node)
        if is_from_other_node and model.host_of(sighting.destination):
            return False
        return not judge(model, PolicyConnection(*sighting[:4]), ends=Ends(source, None, host=host)).ingress.exemption

    def _subtract_probes(self, sighting: Sighting, pod: Pod) -> Surplus | None:
        """Take the kubelet's probes out of a sighting.

        The kubelet dials the pod, and so sends from the bridge. The route to a Service gives another source.
        """
        # Only the model follows the phases of probes.
        pod = self._policies.model.find_pod(pod.key, pod.uid) or pod
        is_direct = sighting.source in self.bridge_addresses
        may_be_probe = is_direct and sighting.protocol == Protocol.TCP and sighting.port in pod.probed_ports
        # The kubelet dials only the pod's first address.
        may_be_probe &= sighting.destination not in pod.addresses[1:]
        return self._probes.subtract_probes(sighting, pod) if may_be_probe else Surplus(sighting.packets)

    def _find_bridge_address(self, sighting: Sighting) -> bytes:
        """Return the source that the pod would see on another node: the bridge's address nearest to its own."""
        pod = sighting.destination
        sources = self._policies.model.get_source_addresses(self._node) or self.bridge_addresses
        candidates = (address for address in sources if len(address) == len(pod))
        return min(candidates, key=lambda one: int.from_bytes(one) ^ int.from_bytes(pod), default=sighting.source)

    def _add_tracked_flow(self, record: FlowRecord) -> None:
        """Record a flow that only conntrack shows.

        An entry has no age: it may have been counted already, or belong to an address's previous owner.
        """
        if any(map(self.owners.was_recently_released, (record.source_address, record.destination_address))):
            return
        known = self.history.find(record.key)
        if known is None:
            record.count = 1
        if known is None or known.may_be_probes or record.last - known.last > RENEWAL_S:
            self.history.add(record)

    def _identify_endpoint(self, pod: Pod | None, address: bytes) -> FlowEndpoint:
        if pod is None:
            node = self._find_node(address)
            if not node and (alias := self._policies.model.find_alias(address)):
                return FlowEndpoint(EndpointKind.CLUSTER, name=alias.cluster, labels=((ALIAS, str(alias.network)),))
            return FlowEndpoint(EndpointKind.NODE if node else EndpointKind.ADDRESS, name=node, address=address)
        cached = self._workloads.get(pod.uid)
        if cached is None or cached[0] is not pod:
            cached = self._workloads[pod.uid] = pod, identify_workload(pod)
        return cached[1]

    def _find_node(self, address: bytes) -> str:
        return self._node if address in self.node_addresses else self._policies.model.host_of(address)

    def _decide_flow(self, key: FlowKey, sighting: Sighting, ends: Ends, to_own_node: bool) -> Decision:
        version = self._policies.model.policy_version
        if version != self._policy_version or len(self._decisions) >= MAX_RECORDS:
            self._policy_version = version
            self._decisions.clear()
        # An ipBlock may select a part of a cluster.
        in_clusters = (ip for end, ip in zip(key[:2], sighting[:2], strict=True) if end.kind is EndpointKind.CLUSTER)
        case = (*key[:5], ends.names, sighting.source == sighting.destination, *in_clusters)
        if case not in self._decisions:
            self._decisions[case] = self._policies.decide(
                PolicyConnection(*sighting[:4]), ends, to_own_node=to_own_node
            )
        return self._decisions[case]

    def expire(self, now: float) -> None:
        self._workloads.clear()
        self._probes.expire(now)
        self.owners.expire(now)
        self.history.expire(now)


def _find_port_name(pod: Pod | None, sighting: Sighting) -> str:
    for named, number in () if pod is None else pod.ports:
        if (named.protocol, number) == (sighting.protocol, sighting.port):
            return named.name
    return ""
