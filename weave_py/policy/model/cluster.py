"""The cluster state that policies depend on: pods with their addresses and labels, and the policies that select them.

API objects may arrive in any order. The resulting state depends only on the objects, except for what lingering pods
keep (`weave_py.policy.model.pods`): a deleted namespace stays while it has sandboxes, and a deleted NetworkPolicy stays
in force for this node's lingering pods. The keys of changed objects are collected for the planner
(`weave_py.policy.compiler.planner`), which fetches them with `take_dirty`.
"""

import copy
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

from weave_py.policy.model.cluster_policy import ClusterPolicy
from weave_py.policy.model.hosts import HOSTS, HostGuard, make_host, with_host_peers
from weave_py.policy.model.link_local import is_link_local
from weave_py.policy.model.objects import NO_ADDRESSES, Carrier, Node, Pod, PodKey
from weave_py.policy.model.pods import DirtyKeys, PodModel, remove_from_index
from weave_py.policy.model.policy import NodePeer, PodPeer, Policy, PolicyKey
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.selector import Labels, SelectorIndex
from weave_py.policy.model.traffic import Direction


class Alias(NamedTuple):
    """The addresses under which the pods of a joined cluster appear here."""

    cluster: str
    network: Network


class ClosedPort(NamedTuple):
    """A local pod's TCP port that nobody may reach, whatever the policies allow; or only the node, if it is spared."""

    address: bytes
    port: int
    spares_node: bool = False


class Model(PodModel):
    """Namespaces, pods, policies and nodes, with the indexes that selectors need."""

    def __init__(self, *, blocks_match_bridges: bool = False, guard: HostGuard | None = None, node: str = "") -> None:
        self.blocks_match_bridges = blocks_match_bridges
        # With a guard, policies apply to hosts too. `node` is then the name of this one, and `own_addresses` are those
        # on its interfaces, except for the addresses of Services.
        self.guard, self.node = guard, node
        self.own_addresses: frozenset[bytes] = frozenset()
        # The address and the port of each API server, which no policy for nodes may cut off.
        self.api_servers: frozenset[tuple[bytes, int]] = frozenset()
        # The same for a load balancer in front of them.
        self.api_balancers: frozenset[tuple[bytes, int]] = frozenset()
        # The nodes that have each of the `other_addresses`.
        self._others_at: dict[bytes, set[str]] = {}
        super().__init__()
        self.namespaces: dict[str, Labels] = {}
        self.policies: dict[PolicyKey, Policy] = {}
        # The addresses in each node's status.
        self.nodes: dict[str, frozenset[bytes]] = {}
        self.cluster_policies: dict[str, ClusterPolicy] = {}
        # The addresses of each DNS name pattern, as last read from this node's kernel.
        self.learned: Mapping[str, frozenset[bytes]] = {}
        self.closed_ports: frozenset[ClosedPort] = frozenset()
        # No block for the Internet includes these.
        self.aliases: tuple[Alias, ...] = ()
        # The networks in which pods have their addresses.
        self.pod_networks: tuple[Network, ...] = ()
        # The addresses behind each port of this node's pods, by its name.
        self.ports: Mapping[str, tuple[bytes, ...]] = {}
        # Grows with each change of a policy, a namespace or a node.
        self.policy_version = 0
        self._pod_selectors: SelectorIndex[PolicyKey] = SelectorIndex()
        self._node_objects: dict[str, Node] = {}
        # The cluster policies in the order of their evaluation; None after a change.
        self._ranked: list[ClusterPolicy] | None = None
        # The NetworkPolicies before the aliases were excepted.
        self._declared: dict[PolicyKey, Policy] = {}
        self._kept_namespaces: set[str] = set()
        self._kept_policies: set[PolicyKey] = set()

    def take_dirty(self) -> DirtyKeys:
        """Return the keys of the objects that changed since the last call."""
        dirty, self._dirty = self._dirty, DirtyKeys()
        return dirty

    def peek_dirty(self) -> DirtyKeys:
        """Return what `take_dirty` will. Later changes are added to it."""
        return self._dirty

    def all_keys(self) -> DirtyKeys:
        """The keys of all objects, for the first update of a new planner."""
        return DirtyKeys(
            set(self.pods), set(self.namespaces), set(self.policies), set(self.nodes), set(self.cluster_policies)
        )

    def with_policies(self, policies: Iterable[Policy | ClusterPolicy]) -> Model:
        """A model in which these policies are added or replaced. It shares all other objects: only read it."""
        other = copy.copy(self)
        other.policies, other.cluster_policies = dict(self.policies), dict(self.cluster_policies)
        other._declared = dict(self._declared)
        other._pod_selectors, other._dirty = self._pod_selectors.copy(), DirtyKeys()
        for policy in policies:
            other.put_policy(policy) if isinstance(policy, Policy) else other.put_cluster_policy(policy)
        return other

    # --- namespaces and nodes ---

    def set_namespace(self, name: str, labels: Labels | None) -> None:
        """Set the labels of a namespace; None deletes the namespace, once its pods have no sandboxes."""
        if labels is None and any(self._has_sandbox(self.pods[key]) for key in self.pods_in.get(name, ())):
            self._kept_namespaces.add(name)
            return
        self._kept_namespaces.discard(name)
        if self.namespaces.get(name) == labels:
            return
        if labels is None:
            del self.namespaces[name]
        else:
            self.namespaces[name] = labels
        self._dirty.namespaces.add(name)
        self.policy_version += 1

    def put_node(self, new: Node) -> None:
        self.publications.put_node(new)
        self._update_published(new.name)
        # No rule depends on these fields.
        new = replace(new, pod_addresses=None, carrier=Carrier.NONE, pods_version=0)
        if not self.guard:
            new = replace(new, is_ready=True, other_addresses=NO_ADDRESSES)
        if self._node_objects.get(new.name) == new:
            return
        self._remove_node(new.name)
        self._node_objects[new.name], self.nodes[new.name] = new, new.addresses
        for address in self.node_addresses(new.name):
            self._nodes_at.setdefault(address, set()).add(new.name)
        for address in new.other_addresses:
            self._others_at.setdefault(address, set()).add(new.name)
        self._dirty.nodes.add(new.name)
        self.policy_version += 1

    def delete_node(self, name: str) -> None:
        """Delete a node, if it exists."""
        self.publications.delete_node(name)
        self._update_published(name)
        self._remove_node(name)

    def _remove_node(self, name: str) -> None:
        if name not in self.nodes:
            return
        for address in self.node_addresses(name):
            remove_from_index(self._nodes_at, address, name)
        for address in self._node_objects[name].other_addresses:
            remove_from_index(self._others_at, address, name)
        del self._node_objects[name], self.nodes[name]
        self._dirty.nodes.add(name)
        self.policy_version += 1

    def node_addresses(self, name: str) -> frozenset[bytes]:
        """A node's addresses, those on the pods' bridge included; empty if there is no such node."""
        node = self._node_objects.get(name)
        return frozenset() if node is None else node.addresses | node.bridge_addresses

    def get_source_addresses(self, name: str) -> frozenset[bytes]:
        return self._node_objects[name].source_addresses if name in self.nodes else frozenset()

    def find_bridge_address(self, name: str, destination: bytes) -> bytes | None:
        """The source of a node's packets to a pod: the closest of its addresses on the pods' bridge."""
        addresses = self.get_source_addresses(name) or self._node_objects[name].bridge_addresses
        candidates = (one for one in addresses if len(one) == len(destination))
        return min(candidates, key=lambda one: int.from_bytes(one) ^ int.from_bytes(destination), default=None)

    def select_node_addresses(self, peer: NodePeer) -> set[bytes]:
        return {address for name in self.nodes for address in self._match_node(peer, name)}

    def is_node_address(self, peer: NodePeer, address: bytes) -> bool:
        return any(address in self._match_node(peer, name) for name in self._list_claimants(address))

    def _list_claimants(self, address: bytes) -> list[str]:
        return sorted((*self._nodes_at.get(address, ()), *self._others_at.get(address, ())))

    def _match_node(self, peer: NodePeer, name: str) -> frozenset[bytes]:
        """Return the addresses of a node that a peer selects."""
        node = self._node_objects[name]
        if not peer.nodes.matches(node.labels):
            return frozenset()
        if not peer.blocks:
            return self.host_addresses(name) if peer.with_others else self.node_addresses(name)
        sizes = {len(address) for address in node.addresses if any(address in block for block in peer.blocks)}
        sources = node.bridge_addresses & (node.source_addresses or node.bridge_addresses)
        return frozenset(address for address in sources if len(address) in sizes)

    # --- hosts ---

    @property
    def is_joined(self) -> bool:
        """Whether this is a mesh with access rules instead of a cluster."""
        return self.guard is not None and self.guard.is_joined

    def find_host(self, name: str) -> Pod | None:
        """The pod that stands for a node; None if policies do not apply to hosts."""
        return make_host(self._node_objects[name]) if self.guard and name in self.nodes else None

    def find_host_at(self, address: bytes) -> Pod | None:
        if not self.guard:
            return None
        return self.find_host(self.node if address in self.own_addresses else self.host_of(address))

    def host_addresses(self, name: str) -> frozenset[bytes]:
        node = self._node_objects.get(name)
        return NO_ADDRESSES if node is None else self.node_addresses(name) | node.other_addresses

    def host_of(self, address: bytes) -> str:
        """Like `node_of`, with the `other_addresses`. A dead Node may still list an address that has moved on."""
        names = self._list_claimants(address)
        return max(names, key=self._rank_host) if self.guard and len(names) > 1 else min(names, default="")

    def _rank_host(self, name: str) -> tuple[bool, bool]:
        return self._node_objects[name].is_ready, bool(self.policies_guarding(self.find_host(name)))

    def list_own_addresses(self) -> frozenset[bytes]:
        """This node's addresses without the link-local ones, which come and go with the ports of pods."""
        return self.node_addresses(self.node).union(one for one in self.own_addresses if not is_link_local(one))

    def list_control_plane(self) -> list[bytes]:
        """The addresses of the API servers that are not those of nodes, as in a managed cluster."""
        return sorted({address for address, _ in self.api_servers if not self.host_of(address)})

    def policies_guarding(self, host: Pod | None, *, audit: bool = False) -> list[Policy]:
        """The enforced policies that isolate a host, sorted by name; with `audit`, the audited ones too."""
        keys = sorted(self._pod_selectors.matching(HOSTS, host.labels)) if host else ()
        policies = (one for one in map(self.policies.__getitem__, keys) if Direction.INGRESS in one.rules)
        return [one for one in policies if (audit or not one.audit) and not one.kept_for]

    # --- policies ---

    def set_aliases(self, aliases: tuple[Alias, ...]) -> None:
        if aliases != self.aliases:
            self.aliases = aliases
            for policy in list(self._declared.values()):
                self.put_policy(policy)

    def put_policy(self, new: Policy) -> None:
        self._declared[new.key] = new
        if self.guard:
            new = with_host_peers(new)
        if self.aliases:
            new = new.without_aliases([alias.network for alias in self.aliases])
        if self.blocks_match_bridges:
            new = new.with_node_bridges()
        previous = self.policies.get(new.key)
        if previous == new:
            return
        if previous is not None:
            self._pod_selectors.discard(previous.namespace, previous.target, previous.key)
        self.policies[new.key] = new
        self._pod_selectors.add(new.namespace, new.target, new.key)
        self._dirty.policies.add(new.key)
        self.policy_version += 1

    def delete_policy(self, key: PolicyKey) -> None:
        """Delete a policy, if it exists. This node's lingering pods keep it."""
        previous = self.policies.get(key)
        if previous is None:
            return
        lingering = (self.pods[one] for one in self._admitted if one[0] == key[0] and self.pods[one].is_lingering)
        keepers = [pod.key for pod in lingering if previous in self.policies_selecting(pod)]
        del self.policies[key], self._declared[key]
        self._pod_selectors.discard(previous.namespace, previous.target, key)
        self._dirty.policies.add(key)
        self.policy_version += 1
        if keepers:
            self.keep_policy(replace(previous, kept_for=frozenset()), keepers)

    def put_cluster_policy(self, new: ClusterPolicy) -> None:
        if self.cluster_policies.get(new.name) != new:
            self.cluster_policies[new.name] = new
            self._mark_cluster_policy(new.name)

    def delete_cluster_policy(self, name: str) -> None:
        """Delete a cluster policy, if it exists."""
        if self.cluster_policies.pop(name, None) is not None:
            self._mark_cluster_policy(name)

    def _mark_cluster_policy(self, name: str) -> None:
        self._ranked = None
        self._dirty.cluster_policies.add(name)
        self.policy_version += 1

    def policies_selecting(self, pod: Pod, *, audit: bool = False) -> list[Policy]:
        """The enforced policies that select a pod, sorted by name; with `audit`, the audited ones too.

        No policy selects a hostNetwork pod or a finished pod.
        """
        if pod.host_network or pod.finished:
            return []
        keys = sorted(self._pod_selectors.matching(pod.namespace, pod.labels))
        policies = map(self.policies.__getitem__, keys)
        return [one for one in policies if (audit or not one.audit) and (not one.kept_for or pod.key in one.kept_for)]

    def cluster_policies_selecting(
        self, pod: Pod, *, audit: bool = False, among: Iterable[ClusterPolicy] | None = None
    ) -> list[ClusterPolicy]:
        """The cluster policies that select a pod, in the order of their evaluation; or those `among` the given ones."""
        if pod.host_network or pod.finished:
            return []
        return [
            policy
            for policy in (self.rank_cluster_policies() if among is None else among)
            if (audit or not policy.audit) and policy.subject is not None and self.is_peer(policy.subject, pod)
        ]

    def rank_cluster_policies(self) -> list[ClusterPolicy]:
        """All cluster policies: by tier, then by priority, then by name."""
        if self._ranked is None:
            self._ranked = sorted(self.cluster_policies.values(), key=lambda policy: policy.rank)
        return self._ranked

    def name_patterns_of(self, pod: Pod) -> set[str]:
        """The DNS name patterns in a pod's policies. Audited policies count, so their addresses are known in time."""
        with_names = (policy for policy in self.cluster_policies.values() if policy.name_patterns)
        policies = (
            self.policies_selecting(pod, audit=True),
            self.cluster_policies_selecting(pod, audit=True, among=with_names),
        )
        return {pattern for kind in policies for policy in kind for pattern in policy.name_patterns}

    def list_faults(self) -> dict[str, str]:
        """What is invalid in each policy that has a fault."""
        faults = {str(policy): (policy.error, *policy.faults) for policy in self.policies.values()}
        faults |= {str(policy): ("", *policy.faults) for policy in self.rank_cluster_policies()}
        if self.guard and HOSTS in self.pods_in:
            faults[f"{HOSTS}/*"] = ("this namespace stands for the nodes: move its pods to another one",)
        return {name: "; ".join(filter(None, texts)) for name, texts in faults.items() if any(texts)}

    # --- what lingering pods keep ---

    def restore_namespace(self, name: str, labels: Labels) -> None:
        """Give a sandbox's namespace its last labels, unless the namespace exists."""
        if name not in self.namespaces:
            self.set_namespace(name, labels)
            self._kept_namespaces.add(name)

    def keep_policy(self, policy: Policy, pods: Iterable[PodKey]) -> None:
        """Enforce a deleted policy for these lingering pods, unless another one has its name."""
        present = self.policies.get(policy.key)
        if present is None or present.kept_for:
            self.put_policy(replace(policy, kept_for=(present or policy).kept_for.union(pods)))
            self._kept_policies.add(policy.key)

    def release_kept_objects(self) -> None:
        """Remove the deleted namespaces and policies that no sandbox needs any longer."""
        for name in list(self._kept_namespaces):
            self.set_namespace(name, None)
        for key in list(self._kept_policies):
            policy = self.policies.get(key)
            if policy is None or not policy.kept_for:
                self._kept_policies.remove(key)
            elif not policy.kept_for <= self.pods.keys():
                self.delete_policy(key)

    # --- addresses ---

    def list_unpublished_nodes(self) -> list[str]:
        """The nodes that have pods, and do not publish their addresses, or no longer do."""
        return sorted({pod.node for pod in map(self.pods.__getitem__, self._unpublished) if self._is_unpublished(pod)})

    def _is_unpublished(self, pod: Pod) -> bool:
        if pod.node not in self.nodes:
            return False
        if pod.node not in self._published:
            # Without a mesh, a node lists its pods only while a policy exists.
            return pod.node not in self.publications.nodes_using[Carrier.ANNOTATION]
        if (entry := self._find_entry(pod)) is None:
            # This node's own entries are not in the model.
            return pod.key not in self._admitted and any(map(self.in_pod_networks, pod.addresses))
        return not entry.accounts_for(pod.addresses)

    def set_pod_networks(self, networks: tuple[Network, ...]) -> None:
        if networks != self.pod_networks:
            self.pod_networks = networks
            for name in self.cluster_policies:
                self._mark_cluster_policy(name)

    def list_pod_subnets(self) -> list[Network]:
        """The pods' networks, and the nodes' parts of them that have a broadcast address, as without the router."""
        nodes = self._node_objects.values()
        parts = (one for node in nodes for one in node.pod_cidrs if one[-1].packed in node.bridge_addresses)
        return list(dict.fromkeys((*self.pod_networks, *parts)))

    def in_pod_networks(self, address: bytes) -> bool:
        ip = ip_address(address)
        return any(ip in network for network in self.pod_networks)

    def is_unknown(self, address: bytes, owner: Pod | None) -> bool:
        """Whether an address in the pods' networks belongs to no node, and to no pod of a known namespace."""
        is_known = address in self._nodes_at or (owner is not None and owner.namespace in self.namespaces)
        return not is_known and self.in_pod_networks(address)

    def is_group(self, address: bytes) -> bool:
        """Whether it is a multicast address, or a broadcast address of the pods."""
        ip = ip_address(address)
        if ip.is_multicast or address == b"\xff" * 4:
            return True
        subnets = self.list_pod_subnets() if len(address) == 4 and address[3] == 255 else ()
        return any(ip == subnet.broadcast_address for subnet in subnets)

    def node_of(self, address: bytes) -> str:
        """The node with this address; empty if there is none."""
        return min(self._nodes_at.get(address, ("",)))

    def is_external_address(self, address: bytes) -> bool:
        """Whether it is a node's ExternalIP. Only that node knows whether it has the address itself."""
        return any(address in self._node_objects[name].external_addresses for name in self._nodes_at.get(address, ()))

    def find_alias(self, address: bytes) -> Alias | None:
        """The alias of another cluster that contains this address."""
        return next((alias for alias in self.aliases if ip_address(address) in alias.network), None)

    # --- peers ---

    def is_peer(self, peer: PodPeer, pod: Pod) -> bool:
        """Whether a policy peer selects a pod. No namespace selector matches an unknown namespace."""
        return self.in_namespaces(peer, pod.namespace) and peer.pods.matches(pod.labels)

    def in_namespaces(self, peer: PodPeer, namespace: str) -> bool:
        """Whether the peer's namespace selector includes this namespace."""
        if peer.namespaces is None:
            return namespace == peer.namespace
        labels = self.namespaces.get(namespace)
        return labels is not None and peer.namespaces.matches(labels)

    def peers(self, peer: PodPeer) -> Iterator[Pod]:
        """All pods that the peer selects, with or without an address."""
        for key in self._candidate_pods(peer):
            pod = self.pods[key]
            if peer.pods.matches(pod.labels):
                yield pod

    def _candidate_pods(self, peer: PodPeer) -> Iterable[PodKey]:
        """Pods of the peer's namespaces, among which are all that it selects."""
        if peer.namespace is not None:
            return self.pods_in.get(peer.namespace, ())
        selected = {name for name in self.namespaces if self.in_namespaces(peer, name)}
        if (pair := peer.pods.required_label()) is not None:
            return (key for key in self.pods_with.get(pair, ()) if key[0] in selected)
        return (key for name in selected for key in self.pods_in.get(name, ()))
