"""Measures network policy in the kernel for a large cluster: the whole table, single changes, an audit.

    python -m bench.npc_kernel              10,000 pods, 100 of them ours, 1,000 policies, 100 namespaces

It runs in a temporary network namespace, and times the way from an object to the rules in the kernel: model, plan and
nftables transaction. The results are compared with recorded times of Weave Net 2.8's controller.
"""

import argparse
import gc
import os
import time
from collections.abc import Callable, Iterable
from statistics import median, quantiles
from typing import Any

from bench import npc_objects
from bench.npc import read_rss
from bench.npc_changes import list_steps
from bench.npc_objects import NODE
from lab.net import run
from linux.netns import run_in_namespace
from weave_py.policy.compiler import nft_rules as rules
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.kernel.table import PolicyTable
from weave_py.policy.kinds import NAMESPACE, NETWORK_POLICY, POD, Kind
from weave_py.policy.model.cluster import Model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, count in (("pods", 10_000), ("local", 100), ("policies", 1_000), ("namespaces", 100), ("changes", 300)):
        parser.add_argument(f"--{name}", type=int, default=count)
    options = parser.parse_args()
    name = f"bench-npc{os.getpid()}"
    run("ip", "netns", "add", name)
    try:
        run_in_namespace(f"/run/netns/{name}", lambda: measure(options))
    finally:
        run("ip", "netns", "del", name)


def measure(options: argparse.Namespace) -> None:
    """Run all measurements in the namespace of the calling thread."""
    objects: dict[Kind[Any, Any], Iterable[Any]] = {
        NAMESPACE: npc_objects.namespaces(options.namespaces),
        NETWORK_POLICY: npc_objects.policies(options.policies, options.namespaces),
        POD: npc_objects.pods(options.pods, options.namespaces, options.local),
    }
    trimmed = {kind: [kind.trim(document) for document in documents] for kind, documents in objects.items()}
    table = PolicyTable()
    started = time.perf_counter()
    model = Model()
    for kind, documents in trimmed.items():
        for document in documents:
            kind.put(model, kind.parse(document))
    planner = Planner(model, NODE)
    planner.update(model.take_dirty())
    planned = time.perf_counter()
    change = rules.full_table(planner.plan)
    written = time.perf_counter()
    table.replace(planner.plan)
    loaded = time.perf_counter()
    print(f"{options.pods} pods ({options.local} here), {options.policies} policies, {options.namespaces} namespaces")
    size = sum(len(message.body) for message in change.messages)
    print(f"  model and plan {planned - started:.2f} s, encoding {written - planned:.2f} s, encoding and commit "
          f"{loaded - written:.2f} s of {len(change.messages)} messages, {size / 1e6:.1f} MB")  # fmt: skip
    print(f"  from the lists to the rules in force {loaded - started - (written - planned):.2f} s")
    started = time.perf_counter()
    assert table.audit(planner.plan) == []
    print(f"  an audit takes {time.perf_counter() - started:.2f} s; resident {read_rss():.0f} MB")
    # The daemon does the same once it has listed the cluster.
    gc.collect()
    gc.freeze()
    measure_changes(table, model, planner, options)
    table.remove()


def measure_changes(table: PolicyTable, model: Model, planner: Planner, options: argparse.Namespace) -> None:
    """Measure single changes of each kind, until the kernel has committed them."""
    count = options.changes

    def time_change(step: Callable[[int], None], number: int) -> tuple[float, float, float]:
        started, cpu_started = time.perf_counter(), time.process_time()
        step(number)
        change = planner.update(model.take_dirty())
        planned = time.perf_counter()
        if change:
            table.apply(change, planner.plan)
        committed = time.perf_counter()
        return (committed - started) * 1e3, (time.process_time() - cpu_started) * 1e3, (committed - planned) * 1e3

    print(f"{count} changes of each kind, milliseconds (median, p99): wall, CPU, of it encoding and commit")
    for name, step, weave_net_ms in list_steps(model, options):
        columns = list(zip(*(time_change(step, number) for number in range(count)), strict=True))
        cells = "   ".join(f"{median(column):6.2f} {quantiles(column, n=100)[-1]:6.2f}" for column in columns)
        print(f"  {name:20} {cells}   2.8: {weave_net_ms:.1f}, {weave_net_ms / median(columns[0]):.1f} times as much")
    assert table.audit(planner.plan) == []


if __name__ == "__main__":
    main()
