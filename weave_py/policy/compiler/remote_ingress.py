"""Plans how a node applies the ingress rules of other nodes' pods to what its own pods send them.

A packet that only the destination's node drops leaves a conntrack entry on the sender's node, which then takes the
destination's packets for replies. Two pods that deny each other would open both nodes for each other. No packet
distinguishes that from an allowed exchange, so the sender's node must know the verdict, and drop the packet before it
has an entry.

This concerns only *senders*: the local pods to which ingress rules can deny something. And it concerns neither TCP nor
ICMP, whose replies differ from requests. The exception is TCP's simultaneous open, so a SYN is never taken for a reply
if it comes from such a remote pod, or from a node, which may have masqueraded one.

The base chain runs after SNAT, so that it sees the source that the destination's node will.
"""

from collections.abc import Mapping

from weave_py.policy.compiler import base_chains as base
from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import ESTABLISHED, REMOTE_INGRESS, SENDERS
from weave_py.policy.compiler.plan import Chain, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import PodSets
from weave_py.policy.compiler.remote_pods import RemotePods
from weave_py.policy.compiler.remote_rules import RemoteRules, Scope
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.policy import NodePeer
from weave_py.policy.model.selector import EVERYTHING
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import ICMP, ICMP6

_INGRESS = Direction.INGRESS
_SCOPE = Scope(_INGRESS, REMOTE_INGRESS, "remote", counts_flows=True)
_LEFT_TO_DESTINATION = (Protocol.TCP, ICMP, ICMP6)
_ALL_NODES, _NODES_USER = NodePeer(EVERYTHING), ((_SCOPE.user_namespace, "nodes"), _INGRESS)
_AFTER_SNAT = 101
_ACCEPT = (plan.Accept(),)


class RemoteIngress(RemotePods):
    """The ingress rules of other nodes' pods, as the sender's node applies them.

    Call `update` with the senders, and then `record_review` with the resulting change.
    """

    def __init__(self, model: Model, node: str, editor: PlanEditor, sets: PodSets) -> None:
        super().__init__(RemoteRules(_SCOPE, model, editor, sets), model, editor, sets, node)

    def covers(self, source: bytes, destination: bytes, protocol: int) -> bool:
        """Whether the rules judge such a connection. Its source is that before SNAT."""
        if not self.is_active or protocol in _LEFT_TO_DESTINATION:
            return False
        senders, subjects = (self._get_set(names[len(source)]) for names in (SENDERS, self._subject_sets))
        return source in senders.elements and destination in subjects.elements

    def record_review(self, change: plan.Change) -> None:
        """Record the addresses whose connections may have lost a permission."""
        change.review |= self._review

    def _follow_counterparts(self, counterparts: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        for size, name in SENDERS.items():
            addresses = {address for own in counterparts.values() for address in own if len(address) == size}
            self._editor.replace_elements(self._get_set(name), addresses)

    def _add_objects(self) -> None:
        self._editor.put_chain(self._make_base_chain())
        self._editor.put_chain(self._make_established_chain())

    def _make_established_chain(self) -> Chain:
        """Return the chain that accepts established connections, but no SYN of a pod that may have denied ours."""
        judged = [
            Rule((plan.SimultaneousOpen(), InSet((source,), name)), (plan.Return(),))
            for size, source in base.OWN_ADDRESS[Direction.EGRESS].items()
            for name in (self._subject_sets[size], self._sets.ensure_set(_ALL_NODES, size))
        ]
        self._sets.hold(_NODES_USER, {_ALL_NODES})
        return Chain(ESTABLISHED, (*judged, Rule((), _ACCEPT)))

    def _drop_objects(self) -> None:
        self._follow_counterparts({})
        for name in (REMOTE_INGRESS, ESTABLISHED):
            self._editor.drop_chain(name)
        self._sets.hold(_NODES_USER, set())

    def _make_base_chain(self) -> Chain:
        """Return the base chain.

        All packets of the node pass it, so the commonest leave first. One without an entry has no sender.
        """
        tcp, *icmp = map(plan.IpProtocol, _LEFT_TO_DESTINATION)
        ends = base.OWN_ADDRESS[_INGRESS].items()
        elsewhere = (InSet((end,), self._subject_sets[size], negate=True) for size, end in ends)
        exempt: tuple[plan.Match, ...] = (plan.New(negate=True), tcp, *elsewhere, *icmp)
        rules = [Rule((match,), _ACCEPT) for match in exempt]
        for size, name in SENDERS.items():
            from_sender = (plan.TrackedFromSet(size, name),)
            rules.append(Rule(from_sender, (plan.Jump(self._policies_chain),)))
            rules.append(Rule(from_sender, (plan.Goto(_SCOPE.denied),)))
        return Chain(REMOTE_INGRESS, tuple(rules), plan.Base(plan.Hook.POSTROUTING, _AFTER_SNAT))
