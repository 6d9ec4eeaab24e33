"""`weave-kube plugin cluster`: the steps of `kubectl weave cluster` that run in a router's pod.

| step | does |
| --- | --- |
| `plan` | checks the command, and prints the objects, of which the plugin uses the settings and the port |
| `await` | waits until the gateway has acted on them, and prints the result |
| `token` | prints the token of the applied settings, which the plugin sends as an object of the kind `Plan` |
| `status` | prints the table |

The API server logs the arguments of `exec`, so the user's arguments come on standard input, too (`request`).
"""

import json
import os
import sys

from weave_py.kubernetes.clusters.commands.request import StepRequest, parse_request
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.node.plugin import RUN_CLUSTER_STEP
from weave_py.kubernetes.plugin.plugin_input import EXIT_REPEAT, EXIT_START_OVER
from weave_py.shared.arguments.parser import UsageError


@RUN_CLUSTER_STEP.register
def run_cluster_step(step: str) -> int:
    """Run a step and return its exit code. Raises PluginError."""
    try:
        request = parse_request(sys.stdin.buffer.read().decode(errors="replace"))
        return _STEPS[step](request)
    except (ClusterError, UsageError) as error:
        print(f"kubectl weave: {error}", file=sys.stderr)
        return 1


def _print_plan(request: StepRequest) -> int:
    from weave_py.kubernetes.clusters.commands.changes import plan_change

    if (plan := plan_change(request, _fetch_pod_ranges, os.urandom)) is None:
        return EXIT_START_OVER
    print(json.dumps({"apiVersion": "v1", "kind": "List", "items": plan.objects}))
    return 0 if plan.is_complete else EXIT_REPEAT


def _fetch_pod_ranges() -> tuple[Network, ...]:
    from ipaddress import IPv4Interface

    from weave_py.shared.console.client import CliError, call_router
    from weave_py.shared.console.families import fetch_families

    try:
        subnet = IPv4Interface(call_router("GET", "/ipinfo/defaultsubnet").strip())
        ranges = [address.network for address in fetch_families().interfaces(subnet)]
    except CliError as error:
        raise ClusterError(f"the router does not report its pod range ({error}): see 'kubectl weave doctor'") from error
    return tuple(sorted(ranges, key=lambda network: network.version))


def _await_gateway(request: StepRequest) -> int:
    import asyncio

    from weave_py.kubernetes.clusters.commands.outcome import await_outcome

    outcome = asyncio.run(await_outcome(request))
    if outcome.is_removed:
        return EXIT_START_OVER
    if outcome.output:
        print(outcome.output)
    for line in outcome.errors:
        print(line, file=sys.stderr)
    return int(outcome.has_failed)


def _print_token(request: StepRequest) -> int:
    from weave_py.kubernetes.clusters.commands.changes import build_token

    token, explanation = build_token(request)
    print(explanation, file=sys.stderr)
    print(token)
    return 0


def _print_status(request: StepRequest) -> int:
    from weave_py.kubernetes.clusters.commands.status import describe_clusters

    text, has_problem = describe_clusters(request)
    print(text)
    return int(has_problem)


_STEPS = {"plan": _print_plan, "await": _await_gateway, "token": _print_token, "status": _print_status}
