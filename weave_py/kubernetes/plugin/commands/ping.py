"""`kubectl weave ping`: runs `weave ping` on the node of one pod, towards another pod or node."""

from __future__ import annotations

from weave_py.kubernetes.plugin.client import Kubectl
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.objects import PluginError
from weave_py.kubernetes.plugin.routers import Routers, run_weave
from weave_py.kubernetes.plugin.terminal import warn


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    ends = invocation.operands
    if len(ends) not in (1, 2):
        raise PluginError("usage: kubectl weave ping [<from>] <to>")
    if len(ends) == 2 and invocation.nodes:
        raise PluginError("ping takes either <from> or --node")
    node = invocation.get_single_node()
    routers = Routers(kubectl, invocation)
    if len(ends) == 2:
        _, node = routers.locate(ends[0])
        if not node:
            raise PluginError(f"<from> must be a pod or a node, got '{ends[0]}'")
    target, _ = routers.locate(ends[-1])
    router = routers.choose(node)
    warn(f"From node {router.node}:")
    return run_weave(kubectl, router, "ping", *invocation.options, target.removeprefix("node:"))
