"""Measures the DaemonSet's programs on a busy Kubernetes node, beside those of the latest release.

    script/bench node                                        50 and 500 nodes; about ten minutes
    script/bench node --nodes 2000                           each result beside its limit; about eight minutes
    script/bench node --nodes 1000 --loads restarts --profile DIR
    script/bench node --sizes large --alone --cpu-limit 0.25 --dual-stack --proxy-mode nftables
    script/bench node --sizes usual --alone --churn 10 --seconds 7200 --watch 300

One node is real, with the manifest's settings, readiness probes, and a scrape of its metrics. The other nodes, their
pods, kube-proxy and the API server are simulated. Pods are replaced, a Service changes every second, and connections
carry 1,000 exchanges a second. Every pod asks for an address once a minute. CNI ADD and new flows are timed after
the CPU time has been read, under the same load. Above 256 nodes, the mesh is sparse.

The mesh has a password, which encrypts handshakes and gossip. The underlay is a trusted subnet, so frames stay in the
kernel without ESP. The work of setting up and renewing its security associations is therefore missing.
"""

import argparse
import json
import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from typing import NoReturn

import uvloop

from bench.machine import PRODUCT, ROOT
from bench.node.layout import LOADS, Load
from bench.node.limits import ADD_TIME, PHASES, Results, compare_with_limits
from bench.node.scenario import Case, Scenario
from bench.tables import Table, Value, report_tables
from lab.net import ISOLATE, LabError, require_root, run
from lab.releases import LATEST_RELEASE, LATEST_VERSION, build_release
from mesh.base.config import LIMITS
from weave_py.shared.runtime.limits import raise_descriptor_limit

_ISOLATED = "--isolated"
# Each node needs a short ID.
_MAX_NODES = 4095


def run_isolated_case(case: Case) -> NoReturn:
    """Run a case as the first process of its namespaces. It exits abruptly, since the kernel cleans up."""

    def report(results: Results) -> None:
        (case.directory / "results.json").write_text(json.dumps(results))
        os._exit(0)

    run("mount", "-t", "tmpfs", "-o", "mode=755", "bench", "/run")
    raise_descriptor_limit()
    try:
        uvloop.new_event_loop().run_until_complete(Scenario(case).run(report))
    finally:
        traceback.print_exc()
        os._exit(1)


def measure_case(case: Case) -> dict[str, dict[str, float]]:
    print(case.directory.name, flush=True)
    case.directory.mkdir(parents=True, exist_ok=True)
    # The image has compiled modules too.
    run(sys.executable, "-m", "compileall", "-q", *(str(case.build / package) for package in PRODUCT))
    command = [*ISOLATE, sys.executable, "-m", "bench.node", _ISOLATED]
    if subprocess.run(command, input=pickle.dumps(case), check=False).returncode:
        raise LabError(f"the case {case.directory.name} has failed")
    return dict(json.loads((case.directory / "results.json").read_text()))


def build_case(options: argparse.Namespace, load: Load, build: Path, directory: Path) -> Case:
    overrides = {name: value for name in ("connections", "partners") if (value := getattr(options, name))}
    return Case(
        load=load._replace(churn=load.churn * options.churn, **overrides),
        build=build,
        directory=directory,
        seconds=options.seconds,
        cpu_limit=options.cpu_limit,
        dual_stack=options.dual_stack,
        proxy_mode=options.proxy_mode,
        is_sparse=build == ROOT and load.nodes > LIMITS.sparse_above,
        phases=tuple(phase for phase in PHASES if phase in options.loads) if options.nodes else ("steady",),
        watch_interval=options.watch,
        profiles=bool(options.profile),
    )


def measure_build(options: argparse.Namespace, build: Path, directory: Path) -> dict[str, dict[str, float]]:
    """Return the results for each size."""
    results = {}
    for size in ("empty", *options.sizes):
        case = build_case(
            options, LOADS[size], build, directory / (size if build == ROOT else f"{size}-{LATEST_VERSION}")
        )
        results[size] = measure_case(case._replace(seconds=0, watch_interval=0) if size == "empty" else case)["steady"]
        results[size]["CNI ADD, ratio to an empty node"] = results[size][ADD_TIME] / results["empty"][ADD_TIME]
    return results


def build_table(sizes: list[str], ours: dict[str, dict[str, float]], old: dict[str, dict[str, float]]) -> Table:
    header = ["measurement"]
    rows: dict[str, list[Value]] = {label: [label] for label in ours[sizes[0]]}
    for size in sizes:
        header += [f"{LOADS[size].nodes:,} nodes", *([LATEST_VERSION, "ratio"] if old else [])]
        for label, row in rows.items():
            row.append(value := ours[size][label])
            if old:
                other = old[size][label]
                row += [other, value / other if other and isinstance(other, float) else None]
    return Table("node", header, list(rows.values()))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--sizes", nargs="+", choices=list(LOADS)[1:], default=["usual", "large"], help="50 or 500 nodes")
    add("--nodes", type=int, metavar="N", help="instead, give the large cluster N nodes, and compare with the limits")
    loads = "; ".join(f"{phase}: {addition}" for phase, addition in PHASES.items())
    add("--loads", nargs="+", choices=PHASES, default=PHASES, help=f"with --nodes, what to add in turn ({loads})")
    add("--alone", action="store_true", help="leave out the latest release")
    add("--seconds", type=float, default=60.0, help="duration of the measurement (default 60)")
    add("--churn", type=float, default=1.0, metavar="FACTOR", help="replace pods this many times as often")
    add("--connections", type=int, metavar="N", help="open this many; the other conntrack entries are idle")
    add("--partners", type=int, metavar="N", help="spread them over this many nodes (default: one in 50)")
    add("--cpu-limit", type=float, default=0.0, metavar="CORES", help="limit each program during the measurement")
    add("--dual-stack", action="store_true", help="give pods and Services IPv6 addresses, too")
    add("--proxy-mode", choices=("iptables", "nftables"), default="iptables", help="kube-proxy's mode")
    add("--watch", type=float, default=0.0, metavar="SECONDS", help="print the resources in use at this interval")
    add("--profile", type=Path, metavar="DIR", help="write profiles and logs there; this adds some CPU time")
    options = parser.parse_args()
    if options.churn <= 0:
        parser.error(f"--churn {options.churn:g} replaces no pods: give a factor above 0")
    if options.nodes is not None and not LIMITS.sparse_above < options.nodes <= _MAX_NODES:
        parser.error(f"--nodes {options.nodes} is no sparse mesh: give {LIMITS.sparse_above + 1} to {_MAX_NODES}")
    if options.loads is not PHASES and not options.nodes:
        parser.error("--loads needs --nodes")
    return options


def main() -> None:
    if sys.argv[1:] == [_ISOLATED]:
        run_isolated_case(pickle.load(sys.stdin.buffer))
    options = parse_options()
    require_root()
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as temporary:
        directory = (options.profile or Path(temporary)).resolve()
        if options.nodes:
            load = LOADS["large"]._replace(nodes=options.nodes, partners=options.nodes // 50)
            results = measure_case(build_case(options, load, ROOT, directory / f"{options.nodes}-nodes"))
            report_tables(compare_with_limits(options.nodes, results))
            return
        ours, old = measure_build(options, ROOT, directory), {}
        if not options.alone:
            # weave-npc imports modules after it has become another user.
            (build := Path(temporary)).chmod(0o755)
            build_release(LATEST_RELEASE, build)
            run(sys.executable, str(build / "weave_py/cni/build_shim.py"), str(build / "weave_py"))
            old = measure_build(options, build, directory)
    report_tables(build_table(options.sizes, ours, old))


if __name__ == "__main__":
    main()
