"""Measures network policy for a large cluster: the planner by itself, then weave-npc with cluster policies.

    python -m bench.npc                     10,000 pods, 100 of them ours, 1,000 policies, 100 namespaces
    python -m bench.npc --pods 1000         a smaller cluster, in which a change should cost the same
    python -m bench.npc --only cluster      100 cluster policies: first sync, changes, packets; needs root

The planner's changes are measured in CPU time, and compared with recorded times of Weave Net 2.8's controller.
"""

import argparse
import gc
import time
from collections.abc import Callable, Iterable
from statistics import median, quantiles
from typing import Any

from bench import npc_objects
from bench.npc_changes import list_steps
from bench.npc_objects import NODE
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.kinds import NAMESPACE, NETWORK_POLICY, POD, Kind
from weave_py.policy.model.cluster import Model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pods", type=int, default=10_000)
    parser.add_argument("--local", type=int, default=100)
    parser.add_argument("--policies", type=int, default=1_000)
    parser.add_argument("--namespaces", type=int, default=100)
    parser.add_argument("--changes", type=int, default=1_000)
    parser.add_argument("--cluster-policies", type=int, default=100)
    parser.add_argument("--ports", choices=npc_objects.PORT_SHAPES, default="", help="the ports of each cluster rule")
    parser.add_argument("--only", choices=("planner", "cluster"))
    options = parser.parse_args()
    if options.only != "cluster":
        measure_planner(options)
    if options.only != "planner":
        # Late, so that its modules do not count as the planner's memory.
        from bench.npc_cluster import measure_cluster_policies

        measure_cluster_policies(options)


def measure_planner(options: argparse.Namespace) -> None:
    """Measure the whole plan, its memory, and single changes."""
    before = read_rss()
    trimmed: dict[Kind[Any, Any], Iterable[Any]] = {
        NAMESPACE: [NAMESPACE.trim(document) for document in npc_objects.namespaces(options.namespaces)],
        NETWORK_POLICY: [
            NETWORK_POLICY.trim(document) for document in npc_objects.policies(options.policies, options.namespaces)
        ],
        POD: [POD.trim(document) for document in npc_objects.pods(options.pods, options.namespaces, options.local)],
    }
    listed = read_rss()
    started, cpu_s = time.perf_counter(), time.process_time()
    model = Model()
    for kind, documents in trimmed.items():
        for document in documents:
            kind.put(model, kind.parse(document))
    modelled = time.perf_counter()
    planner = Planner(model, NODE)
    change = planner.update(model.take_dirty())
    planned, cpu_s = time.perf_counter(), time.process_time() - cpu_s
    gc.collect()
    plan = planner.plan
    elements = sum(len(members) for members in change.added.values())
    sizes = f"{options.policies} policies, {options.namespaces} namespaces"
    print(f"plan of {options.pods} pods ({options.local} here), {sizes}")
    print(
        f"  {len(plan.chains)} chains, {len(plan.sets)} sets, {elements} elements, {change.size()} with rules and maps"
    )
    print(f"  model {modelled - started:.2f} s, plan {planned - modelled:.2f} s; CPU of both {cpu_s:.2f} s")
    print(f"  resident {before:.0f} MB at first, {listed:.0f} MB with the objects, {read_rss():.0f} MB with all")
    measure_changes(model, planner, options)


def measure_changes(model: Model, planner: Planner, options: argparse.Namespace) -> None:
    """Measure single changes of each kind."""
    count = options.changes

    def time_change(step: Callable[[int], None], number: int) -> tuple[float, int]:
        started = time.process_time()
        step(number)
        size = planner.update(model.take_dirty()).size()
        return (time.process_time() - started) * 1000, size

    print(f"{count} changes of each kind, CPU milliseconds: median, p99, most; parts of the table; 2.8 beside it")
    for name, step, weave_net_ms in list_steps(model, options):
        print_row(name, [time_change(step, number) for number in range(count)], weave_net_ms)


def print_row(name: str, samples: Iterable[tuple[float, int]], weave_net_ms: float) -> None:
    """Print the line of one kind of change."""
    costs, sizes = zip(*samples, strict=True)
    p99 = quantiles(costs, n=100)[-1]
    print(
        f"  {name:20} {median(costs):7.2f} {p99:7.2f} {max(costs):7.2f}   {median(sizes):6.0f} parts"
        f"   2.8: {weave_net_ms:.1f}, {weave_net_ms / median(costs):.0f} times as much"
    )


def read_rss() -> float:
    """Return the RSS of this process, in MB."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) / 1024 for line in status if line.startswith("VmRSS"))


if __name__ == "__main__":
    main()
