"""Plans how ingress Deny rules apply to clients that the backend sees as a node, such as those of a node port.

Only the node that translates such a connection knows both its client and its backend. So it applies the backend's
cluster policies, after SNAT and to the source that conntrack has recorded.

A pod that dials another node is masqueraded by its own before that. Another node's address might thus be any pod: it
matches every Deny rule that has pods as peers, and any rule that selects all pods. Clients outside the cluster, and a
node's own connections to a pod or to a cluster IP, match no such rule.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import OWN_ADDRESS
from weave_py.policy.compiler.plan import Chain, ElementSet, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS, PodSets
from weave_py.policy.compiler.remote_pods import RemotePods
from weave_py.policy.compiler.remote_rules import Clause, RemoteRules, Scope
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import ClusterPolicy
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.policy import NodePeer, Peer, Policy
from weave_py.policy.model.selector import EVERYTHING
from weave_py.policy.model.traffic import Direction

_INGRESS = Direction.INGRESS
_SCOPE = Scope(_INGRESS, "hidden-clients", "hidden", counts_flows=True, has_network_policies=False)
_ALL_NODES, _NODES_USER = NodePeer(EVERYTHING), ((_SCOPE.user_namespace, "nodes"), _INGRESS)
_OWN_NODE = {4: "own-node4", 16: "own-node6"}
_SOURCES = {(field,) for field in OWN_ADDRESS[Direction.EGRESS].values()}
_AFTER_SNAT = 102


class _TierRules(RemoteRules):
    def _list_clauses(self, policy: Policy | ClusterPolicy | None) -> Iterator[Clause]:
        if not isinstance(policy, ClusterPolicy) or policy.subject is None or policy.audit:
            return
        for number, rule in enumerate(policy.rules.get(_INGRESS, ())):
            if traffic := rule.traffic:
                peers = (*traffic.peers, _ALL_NODES) if rule.matches_hidden_pod else traffic.peers
                yield Clause(replace(traffic, peers=peers), rule.action, f"{policy}#{number}")

    def _is_selective(self, peer: Peer) -> bool:
        """The client may run on any node."""
        return False

    def _adapt_match(self, match: plan.Match) -> plan.Match:
        if isinstance(match, InSet) and match.fields in _SOURCES:
            return plan.TrackedFromSet(match.fields[0].size, match.name)
        return match


class HiddenClients(RemotePods):
    """The Deny rules for clients that this node's SNAT hides from their server.

    Call `follow`, and then `record_review` with the resulting change.
    """

    def __init__(self, model: Model, node: str, editor: PlanEditor, sets: PodSets) -> None:
        super().__init__(_TierRules(_SCOPE, model, editor, sets), model, editor, sets)
        self._node = node
        self._has_deny_rule = False

    def list_backends(self) -> set[bytes]:
        """The addresses of the pods to which a Deny rule applies, on all nodes."""
        return {address for one in self._placed.values() for address in one.addresses}

    def covers(self, backend: bytes) -> bool:
        return self.is_active and backend in self._get_set(self._subject_sets[len(backend)]).elements

    def follow(self, dirty: DirtyKeys, pods: set[PodKey]) -> None:
        """Apply changes of the model. `pods` are those that have changed, or whose namespace has."""
        if dirty.cluster_policies:
            self._has_deny_rule = any(map(self._find_deniable_subject, self._model.cluster_policies.values()))
        self.update(dirty, pods, {})
        if not self.is_active:
            return
        if self._node in dirty.nodes:
            self._write_own_addresses()
        if dirty.cluster_policies:
            self._review |= self.list_backends()

    def record_review(self, change: plan.Change) -> None:
        """Record the backends whose rules have changed, and the clients that have joined or left a rule's peers."""
        change.review |= self._review
        for edits in (change.added, change.removed) if self.is_active else ():
            for name, elements in edits.items():
                is_ours = any(key[0] == _SCOPE.user_namespace for key, _ in self._sets.users(name))
                if is_ours and name not in change.new_sets:
                    change.review.update(self._sets.list_addresses(name, elements))

    def _is_needed(self, counterparts: Mapping[PodKey, tuple[bytes, ...]]) -> bool:
        return self._has_deny_rule

    def _write_own_addresses(self) -> None:
        own = self._model.node_addresses(self._node)
        for size, name in _OWN_NODE.items():
            self._editor.replace_elements(self._get_set(name), {address for address in own if len(address) == size})

    def _add_objects(self) -> None:
        for size, name in _OWN_NODE.items():
            self._editor.add_set(ElementSet(name, ADDRESS_KEYS[size]))
        self._write_own_addresses()
        exempt: list[plan.Match] = [plan.New(negate=True)]
        hidden: list[plan.Match] = [plan.FromOwnNode()]
        for size, destination in OWN_ADDRESS[_INGRESS].items():
            backends = self._subject_sets[size]
            exempt += InSet((destination,), backends, negate=True), plan.DialledInSet(size, backends)
            exempt.append(plan.TrackedFromSet(size, _OWN_NODE[size]))
            hidden.append(plan.TrackedFromSet(size, self._sets.ensure_set(_ALL_NODES, size)))
        self._sets.hold(_NODES_USER, {_ALL_NODES})
        rules = [Rule((match,), (plan.Accept(),)) for match in exempt]
        rules += (Rule((match,), (plan.Goto(self._policies_chain),)) for match in hidden)
        self._editor.put_chain(Chain(_SCOPE.name, tuple(rules), plan.Base(plan.Hook.POSTROUTING, _AFTER_SNAT)))

    def _drop_objects(self) -> None:
        self._editor.drop_chain(_SCOPE.name)
        self._sets.hold(_NODES_USER, set())
        for name in _OWN_NODE.values():
            self._editor.drop_set(name)
