"""The command line of `script/chaos`.

A run has its own mount, network and PID namespaces. It is thus isolated from the machine and from other runs, and the
kernel removes its routers, mounts and network namespaces however it ends.
"""

import argparse
import math
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from lab.chaos.cluster import Programs
from lab.chaos.plan import LONGEST_S, Kind, Options, Plan, Release, Topology, make_plan
from lab.chaos.runner import Runner
from lab.chaos.summary import Verdict, format_summary
from lab.environment import read_offload_settings, reset_environment
from lab.net import ISOLATE, LabError, require_root, run

_NOT_RUN = 3


def _build_parser() -> argparse.ArgumentParser:
    """The options are described at the top of script/chaos."""
    parser = argparse.ArgumentParser(prog="script/chaos", usage="%(prog)s --seed N [OPTION ...]; see --help")
    add = parser.add_argument
    add("--seed", type=int, required=True)
    add("--steps", type=_parse_count, default=20)
    add("--minutes", type=_parse_count, default=math.inf)
    add("--longest", type=_parse_count, default=LONGEST_S)
    add("--faults", type=_parse_kinds, default=tuple(Kind))
    add("--hosts", type=int, choices=range(5, 8))
    add("--topology", type=Topology, choices=list(Topology))
    add("--data-paths", choices=("mixed", "fastdp", "sleeve"))
    add("--password", action=argparse.BooleanOptionalAction)
    add("--flow-cache", choices=("auto", "on", "off"))
    add("--direct-routing", choices=("auto", "routed", "off"), default="off")
    add("--slow-heartbeats", action="store_true")
    add("--build", type=_parse_checkout)
    add("--beside-build", type=_parse_checkout)
    add("--beside-weave-net", action="store_true")
    add("--strict", action="store_true")
    add("--plan", action="store_true")
    add("--isolated-in", type=Path, help=argparse.SUPPRESS)
    return parser


def _parse_count(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a non-negative integer")
    return int(text)


def _parse_kinds(text: str) -> tuple[Kind, ...]:
    try:
        return tuple(dict.fromkeys(Kind(name) for name in text.split(",")))
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}; choose from {', '.join(Kind)}") from None


def _parse_checkout(text: str) -> Path:
    if not Path(text, "weave_py/programs/weaver.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of weave_py: it lacks weave_py/programs/weaver.py")
    return Path(text).resolve()


def main(argv: list[str]) -> int:
    """Exits with 1 after a violation, with 2 if the run is impossible, and with 3 if a step was not run."""
    parser = _build_parser()
    arguments = parser.parse_args(argv)
    reset_environment()
    weave_net = shutil.which(os.environ.get("WEAVE_NET_ROUTER", ""))
    if arguments.beside_weave_net and weave_net is None:
        parser.error("--beside-weave-net needs the path of the program weaver of Weave Net 2.8 in WEAVE_NET_ROUTER")
    beside = (Release.EARLIER,) * bool(arguments.beside_build) + (Release.WEAVE_NET,) * arguments.beside_weave_net
    variant = arguments.hosts, arguments.topology, arguments.password, arguments.data_paths
    try:
        modes = arguments.flow_cache or read_offload_settings().get("WEAVE_FLOW_CACHE", "on"), arguments.direct_routing
        options = Options(arguments.steps, arguments.longest, *variant, beside, arguments.faults, *modes)
        plan = make_plan(arguments.seed, replace(options, slow_heartbeats=arguments.slow_heartbeats))
    except ValueError as error:
        parser.error(str(error))
    if arguments.plan:
        print(f"seed {plan.seed}: {plan.variant}", *plan.steps, sep="\n")
        return 0
    try:
        require_root()
        if arguments.isolated_in is None:
            return _run_isolated(argv)
        programs = Programs(arguments.build, arguments.beside_build, weave_net and os.path.abspath(weave_net))
        return _run_plan(plan, programs, arguments, argv[:-2])
    except LabError as error:
        print(f"script/chaos: {error}", file=sys.stderr)
        return 2


def _run_isolated(argv: list[str]) -> int:
    directory = tempfile.mkdtemp(prefix="weave-chaos-")
    # Without compiled modules every start of a router or a command takes several times as long.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    code = subprocess.call([*ISOLATE, sys.executable, "-P", "-m", "lab.chaos", *argv, "--isolated-in", directory])
    if code:
        print(f"Logs and reports are kept in {directory}")
    else:
        shutil.rmtree(directory)
    return code


def _run_plan(plan: Plan, programs: Programs, arguments: argparse.Namespace, argv: list[str]) -> int:
    for path in ("/run", "/dev/shm"):
        run("mount", "-t", "tmpfs", "chaos", path)
    # The plan has the routers' modes, which this variable would override.
    os.environ.pop("WEAVE_TEST_OFFLOAD", None)
    print(f"seed {plan.seed}: {plan.variant}", flush=True)
    outcomes = []
    for outcome in Runner(plan, programs, arguments.isolated_in, strict=arguments.strict).run(60 * arguments.minutes):
        print(outcome, flush=True)
        outcomes.append(outcome)
    print(f"\n{format_summary(outcomes)}")
    failed = [outcome.step for outcome in outcomes if outcome.violations]
    if failed:
        print(f"FAILED with seed {plan.seed}:", *(f"    {step}" for step in failed), sep="\n")
        print(f"To repeat it up to the first failure: script/chaos {shlex.join(argv)} --steps {failed[0].number}")
        return 1
    return _NOT_RUN if any(outcome.verdict is Verdict.NOT_RUN for outcome in outcomes) else 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
