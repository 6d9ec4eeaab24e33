"""Plans how a node applies the egress rules of all pods to its own pods' copies of broadcast and multicast.

The sender's node passes one frame to the whole mesh, so only the receiver's node can deny a single copy. While any pod
of the cluster has egress rules that can deny, every local pod's copies therefore get a tag (`groups`). The base chain
gives such a sender's copy the receiver's address, and judges it before the ingress rules do.

The node's own copy keeps the group's address, and passes only a rule that includes that.
"""

from collections.abc import Iterator, Mapping

from weave_py.policy.compiler import base_chains as base
from weave_py.policy.compiler import groups, plan
from weave_py.policy.compiler.plan import Chain, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import PodSets
from weave_py.policy.compiler.remote_pods import RemotePods
from weave_py.policy.compiler.remote_rules import RemoteRules, Scope
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.multicast import MULTICAST
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.traffic import Direction

# A denied copy is no flow, since most pods have not joined its group.
_SCOPE = Scope(Direction.EGRESS, "group-egress", "sender", counts_flows=False)
_TO_NODE, _COPY = "group-egress-to-node", "group-egress-copy"
_SOURCES = base.OWN_ADDRESS[Direction.EGRESS]
_ACCEPT = (plan.Accept(),)
_TO_NODE_PRIORITY = 100


class GroupEgress(RemotePods):
    """The egress rules for broadcast and multicast to local pods.

    Call `update` with all local pods. No connection needs a review, since a group never replies.
    """

    def __init__(self, model: Model, editor: PlanEditor, sets: PodSets, options: base.Options) -> None:
        super().__init__(RemoteRules(_SCOPE, model, editor, sets), model, editor, sets)
        self._options = options
        # The local pods whose copies need a tag.
        self.receivers: frozenset[bytes] = frozenset()

    def _follow_counterparts(self, counterparts: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        self.receivers = frozenset(address for addresses in counterparts.values() for address in addresses)

    def _add_objects(self) -> None:
        between_pods = Rule((groups.HAS_ANY_TAG,), (plan.Goto(_COPY),))
        to_node = tuple(Rule((plan.ToNetwork(network),), (plan.Goto(_COPY),)) for network in MULTICAST)
        self._editor.put_chain(Chain(_SCOPE.name, (between_pods,), base.make_group_base(self._options)))
        self._editor.put_chain(Chain(_TO_NODE, to_node, plan.Base(plan.Hook.INPUT, _TO_NODE_PRIORITY)))
        self._editor.put_chain(Chain(_COPY, tuple(self._make_copy_rules())))

    def _drop_objects(self) -> None:
        self.receivers = frozenset()
        for name in (_SCOPE.name, _TO_NODE, _COPY):
            self._editor.drop_chain(name)

    def _make_copy_rules(self) -> Iterator[Rule]:
        for size, source in _SOURCES.items():
            yield Rule((InSet((source,), self._subject_sets[size], negate=True),), _ACCEPT)
            # A pod reaches its own node.
            yield Rule((groups.HAS_NO_TAG, InSet((source, source), base.SELF[size])), _ACCEPT)
        yield Rule((plan.Established(),), _ACCEPT)
        yield from base.ACCEPT_DISCOVERY
        yield Rule((groups.HAS_ANY_TAG, plan.Untracked()), (plan.Drop(),), "could not be restored")
        yield from (Rule((), (action,)) for action in groups.SET_DESTINATION)
        for size, source in _SOURCES.items():
            yield Rule((InSet((source, base.OWN_ADDRESS[Direction.INGRESS][size]), base.SELF[size]),), _ACCEPT)
        yield Rule((), (plan.Jump(self._policies_chain),))
        yield Rule((), (plan.Goto(_SCOPE.denied),))
