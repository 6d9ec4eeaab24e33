"""Plans the proxies of a node from the model, at a cost that follows the size of each change. Sans-IO."""

import hashlib
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from weave_py.kubernetes.http_policy.model import HttpPolicy, resolve_port
from weave_py.kubernetes.http_policy.rules import PodRules, compile_pod, name_peer
from weave_py.kubernetes.http_policy.wire import PeerAddresses, ProxySpec, encode_address
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod, PodKey
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.policy import PodPeer, PolicyKey
from weave_py.policy.model.selector import SelectorIndex

# The limit for all selectors of one pod. Its proxy holds each address.
MAX_POD_ADDRESSES = 100_000


class PlannedProxy(NamedTuple):
    """The proxy that a pod should have."""

    pod: Pod
    addresses: tuple[bytes, ...]
    rules: PodRules
    spec: ProxySpec
    error: str  # if set, weave-http does not get the spec


class _SelectedPods:
    """The addresses of the pods that a peer selects."""

    def __init__(self, model: Model, peer: PodPeer) -> None:
        self._model = model
        self._peer = peer
        self._by_pod: dict[PodKey, tuple[bytes, ...]] = {}
        self.name = name_peer(peer)
        self.addresses: frozenset[str] = frozenset()  # stays the same object until they change
        self.update_pods(pod.key for pod in model.peers(peer))

    def update_pods(self, keys: Iterable[PodKey]) -> None:
        before: set[bytes] = set()
        after: set[bytes] = set()
        for key in keys:
            before.update(self._by_pod.pop(key, ()))
            if (pod := self._model.pods.get(key)) and self._model.is_peer(self._peer, pod):
                self._by_pod[key] = self._model.addresses(key)
                after.update(self._by_pod[key])
        if before != after:
            self.addresses = self.addresses.difference(map(encode_address, before)).union(map(encode_address, after))


class ProxyPlanner:
    """Holds the policies. `proxies`, by ID, and `peers` are replaced by each `update`, and never modified."""

    def __init__(self, model: Model, node: str) -> None:
        self.policies: dict[PolicyKey, HttpPolicy] = {}
        self.proxies: dict[str, PlannedProxy] = {}
        self.peers: PeerAddresses = {}
        self._model = model
        self._node = node
        self._targets: SelectorIndex[PolicyKey] = SelectorIndex()
        self._changed_namespaces: set[str] = set()
        self._by_pod: dict[PodKey, PlannedProxy] = {}
        self._selected: dict[PodPeer, _SelectedPods] = {}

    def put_policy(self, policy: HttpPolicy) -> None:
        self.delete_policy(policy.key)
        self.policies[policy.key] = policy
        self._targets.add(policy.key[0], policy.target, policy.key)

    def delete_policy(self, key: PolicyKey) -> None:
        self._changed_namespaces.add(key[0])
        if previous := self.policies.pop(key, None):
            self._targets.discard(key[0], previous.target, key)

    def select_policies(self, pod: Pod) -> list[HttpPolicy]:
        keys = () if pod.host_network or pod.finished else self._targets.matching(pod.namespace, pod.labels)
        return [self.policies[key] for key in sorted(keys)]

    def compile_rules(self, pod: Pod) -> PodRules:
        """The rules of a pod on any node."""
        return compile_pod(pod, self.select_policies(pod), self.list_kubelet_addresses(pod))

    def list_kubelet_addresses(self, pod: Pod) -> list[bytes]:
        """The source addresses of the pod's probes."""
        addresses = self._model.addresses(pod.key) if pod.node in self._model.nodes else ()
        return list(filter(None, (self._model.find_bridge_address(pod.node, address) for address in addresses)))

    def list_faults(self, policy: HttpPolicy) -> Iterator[str]:
        """Yield the faults in a policy's text, and the names of ports that may be misspelt."""
        yield from policy.faults
        target = PodPeer(policy.key[0], None, policy.target)
        for name in (port for port in policy.ports if isinstance(port, str)):
            if any(self._model.peers(target)) and not any(resolve_port(pod, name) for pod in self._model.peers(target)):
                yield f"spec.ports: no selected pod declares a TCP port {name!r:.40} (that name covers nothing)"

    def update(self, dirty: DirtyKeys) -> None:
        """Apply every result of `Model.take_dirty`, and the changes of policies since the last call."""
        namespaces, self._changed_namespaces = self._changed_namespaces, set()
        changed = dirty.pods.union(self._list_pods(namespaces), self._by_pod if self._node in dirty.nodes else ())
        for key in changed:
            self._plan_pod(key)
        self._update_peers(dirty.pods.union(self._list_pods(dirty.namespaces)))
        ports = {address: name for name, addresses in self._model.ports.items() for address in addresses}
        self.proxies = {}
        for proxy in self._by_pod.values():
            port, count = ports.get(proxy.addresses[0], ""), sum(len(self.peers[name]) for name in proxy.spec.peers)
            error = proxy.error if port else "it has no port on the bridge"
            if count > MAX_POD_ADDRESSES:
                error = f"its HTTPPolicies select {count} addresses, but at most {MAX_POD_ADDRESSES} are allowed"
            digest = hashlib.sha256(f"{proxy.pod} {proxy.pod.uid}".encode()).hexdigest()[:12]
            self.proxies[f"{port}.{digest}"] = proxy._replace(error=error)

    def _list_pods(self, namespaces: Iterable[str]) -> Iterator[PodKey]:
        return (key for name in namespaces for key in self._model.pods_in.get(name, ()))

    def _plan_pod(self, key: PodKey) -> None:
        self._by_pod.pop(key, None)
        pod = self._model.pods.get(key)
        if pod is None or pod.node != self._node or not (addresses := self._model.addresses(key)):
            return
        # The first address decides on the sandbox.
        addresses = tuple(sorted(addresses, key=lambda address: address not in pod.addresses))
        if (rules := self.compile_rules(pod)).policies:
            spec = ProxySpec(
                pod=str(pod),
                addresses=[str(ip_address(address)) for address in addresses],
                has_started=not set(pod.addresses).isdisjoint(addresses),
                ports=sorted(rules.policies),
                enforced=rules.enforced,
                rules=[f"{one.pattern} {one.action}" for one in rules.expressions],
                peers=sorted(map(name_peer, rules.peers)),
                is_terminating=pod.is_terminating,
            )
            self._by_pod[key] = PlannedProxy(pod, addresses, rules, spec, rules.error)

    def _update_peers(self, changed: set[PodKey]) -> None:
        used = frozenset().union(*(proxy.rules.peers for proxy in self._by_pod.values()))
        self._selected = {peer: pods for peer, pods in self._selected.items() if peer in used}
        for pods in self._selected.values():
            pods.update_pods(changed)
        self._selected |= {peer: _SelectedPods(self._model, peer) for peer in used - self._selected.keys()}
        self.peers = {pods.name: pods.addresses for pods in self._selected.values()}
