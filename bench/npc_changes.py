"""The single changes that the network policy benchmarks apply, and the time that Weave Net 2.8 takes for each."""

import argparse
from collections.abc import Callable

from bench import npc_objects
from bench.npc_objects import NODE
from weave_py.policy.kinds import NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model

# The milliseconds that Weave Net 2.8 takes for a pod change while policies exist, and for an added policy.
_WEAVE_NET_POD_MS, _WEAVE_NET_POLICY_MS = 5.4, 32.0

Step = tuple[str, Callable[[int], None], float]


def list_steps(model: Model, options: argparse.Namespace) -> tuple[Step, ...]:
    """Return each kind of change: its name, a function that applies change number N, and Weave Net's milliseconds."""
    namespaces, pods = options.namespaces, options.pods

    def relabel_pod(number: int) -> None:
        node = NODE if number % pods < options.local else "node-1"
        POD.apply(model, npc_objects.pod(number % pods, namespaces, node, app=f"app-{number % 7}"))

    def start_pod(number: int) -> None:
        POD.apply(model, npc_objects.pod(pods + number, namespaces, NODE))

    def end_pod(number: int) -> None:
        metadata = npc_objects.pod(pods + number, namespaces, NODE)["metadata"]
        model.delete_pod((metadata["namespace"], metadata["name"]))

    def change_policy(number: int) -> None:
        number %= options.policies
        NETWORK_POLICY.apply(model, npc_objects.policy(number, namespaces, number // namespaces + 1))

    return (
        ("pod relabelled", relabel_pod, _WEAVE_NET_POD_MS),
        ("pod of ours starts", start_pod, _WEAVE_NET_POD_MS),
        ("pod of ours ends", end_pod, _WEAVE_NET_POD_MS),
        ("policy changed", change_policy, _WEAVE_NET_POLICY_MS),
    )
