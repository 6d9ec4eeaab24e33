"""All commands that the plugin only passes on to `weave` in one router, and their help."""

from __future__ import annotations

import re

from weave_py.kubernetes.plugin.client import Kubectl
from weave_py.kubernetes.plugin.invocation import TOKEN_PREFIX, Invocation
from weave_py.kubernetes.plugin.objects import PluginError
from weave_py.kubernetes.plugin.routers import Router, Routers, run_weave
from weave_py.kubernetes.plugin.terminal import warn

_DONE_BY_DAEMONSET = re.compile(r"(launch|stop|reset|hand-back) |setup-")
_CHANGES_ONE_NODE = re.compile(r"attach|(detach|expose|hide|connect|forget|rejoin) |npc clear$")


def run(kubectl: Kubectl, invocation: Invocation) -> int:
    if invocation.wants_help:
        return run_weave(kubectl, Routers(kubectl, invocation).choose(), "help", invocation.command)
    if invocation.command == "events":
        # Any router has the events of all nodes, so --node is a filter.
        filters = [f"--node={node}" for node in invocation.nodes]
        return run_weave(kubectl, Routers(kubectl, invocation).choose(), "events", *invocation.arguments, *filters)
    check_command(invocation)
    router = announce_router(Routers(kubectl, invocation), invocation)
    return run_weave(kubectl, router, invocation.command, *invocation.arguments)


def check_command(invocation: Invocation) -> None:
    """Raise PluginError if the command must not run in a router as it is."""
    command, node = invocation.command, invocation.get_single_node()
    # The API server logs the arguments of exec.
    if re.search(f"{TOKEN_PREFIX}|weavehost[0-9]+-", " ".join([command, *invocation.arguments])):
        raise PluginError("only 'kubectl weave cluster join' takes a token")
    if command in ("init", "invite", "join", "revoke"):
        raise PluginError(f"'{command}' is for hosts outside Kubernetes; to join clusters, use 'kubectl weave cluster'")
    words = f"{command} {invocation.subcommand}"
    if _DONE_BY_DAEMONSET.match(words):
        remedy = "to remove the network, use 'kubectl weave uninstall'"
        raise PluginError(f"the DaemonSet does the work of '{command}'; {remedy}")
    if _CHANGES_ONE_NODE.match(words) and not node:
        raise PluginError("this command changes one node: name it with --node")


def announce_router(routers: Routers, invocation: Invocation) -> Router:
    """Choose the router, and name its node unless the user did."""
    router = routers.choose(invocation.get_single_node())
    if not invocation.nodes:
        warn(f"On node {router.node} (--node selects another):")
    return router
