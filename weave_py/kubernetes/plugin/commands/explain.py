"""`kubectl weave npc explain`: asks the node that knows most about a connection whether policy allows it."""

from __future__ import annotations

from weave_py.kubernetes.plugin.client import Kubectl
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.node_output import read_referral
from weave_py.kubernetes.plugin.objects import PluginError
from weave_py.kubernetes.plugin.routers import Routers


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    node = invocation.get_single_node()
    if len(invocation.operands) != 4:
        raise PluginError("usage: kubectl weave npc explain <from> <to> <port>[/<protocol>]")
    routers = Routers(kubectl, invocation)
    (source, source_node), (target, target_node) = map(routers.locate, invocation.operands[1:3])
    command = ["weave", "npc", "explain", *invocation.options, source, target, invocation.operands[3]]
    if routers.is_standalone and not node:
        # Only a node itself knows that its network bypasses the rules.
        ends = (routers.by_node.get(end) for end in (target_node, source_node))
        node = next((end.node for end in ends if end and end.state != "Ready"), "")
    # Every node knows all policies, but only the node of an end can also show the rules in its kernel.
    router = routers.choose(node or target_node or source_node)
    if not node:
        # Rules by DNS name depend on the addresses that the source's node has learned.
        referral = read_referral(kubectl.attempt(*router.build_exec(*command, "--json")).text, router.pod_name)
        router = next((other for other in routers.running if other.node == referral), router)
    return kubectl.stream(*router.build_exec(*command))
