"""The command line of `script/differential`. It starts a worker for each variant and lane."""

import argparse
import itertools
import os
import pickle
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

from lab.differential.comparison import find_differences
from lab.differential.rounds import Outcome
from lab.differential.scenarios import LANES, ROUND_SIZE, Scenario, make_scenario
from lab.differential.testbed import REFERENCE, VARIANTS, Variant
from lab.differential.worker import CHECKOUT, Job
from lab.environment import reset_environment
from lab.net import ISOLATE, LabError, require_root

_SHOWN_DIFFERENCES = 4


def _build_parser() -> argparse.ArgumentParser:
    """The options are described at the top of script/differential."""
    parser = argparse.ArgumentParser(prog="script/differential", usage="%(prog)s SEEDS ... [OPTION ...]; see --help")
    add = parser.add_argument
    add("seeds", type=_parse_seeds, nargs="+")
    add("--variants", type=_parse_variants, default="defaults,chart,everything")
    add("--sleeve", action="store_true")
    add("--build", type=_parse_checkout, default=CHECKOUT)
    add("--match", default="")
    add("--plan", action="store_true")
    add("--verbose", action="store_true")
    return parser


def _parse_seeds(text: str) -> range:
    found = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if not found or int(found[2] or found[1]) < int(found[1]):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a number nor a range such as 100-599")
    return range(int(found[1]), int(found[2] or found[1]) + 1)


def _parse_variants(text: str) -> list[Variant]:
    try:
        return [VARIANTS[name] for name in dict.fromkeys(text.split(","))]
    except KeyError as error:
        raise argparse.ArgumentTypeError(f"{error} is unknown; choose from {', '.join(VARIANTS)}") from None


def _parse_checkout(text: str) -> Path:
    if not Path(text, "fastdp/offload.bpf.o").is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of weave_py with the flow cache")
    return Path(text).resolve()


def main(argv: list[str]) -> int:
    """Exits with 1 after a difference, and with 2 if the run is impossible."""
    parser = _build_parser()
    arguments = parser.parse_args(argv)
    seeds = sorted(set(itertools.chain(*arguments.seeds)))
    scenarios = [scenario for scenario in map(make_scenario, seeds) if arguments.match in str(scenario)]
    if not scenarios:
        parser.error(f"none of these scenarios has {arguments.match!r}: give more seeds")
    if arguments.plan:
        print(*scenarios, sep="\n")
        return 0
    reset_environment()
    # Without compiled modules every start of a router takes several times as long.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    try:
        require_root()
        directory = Path(tempfile.mkdtemp(prefix="weave-differential-"))
        differing = _report_run(scenarios, arguments, directory)
    except LabError as error:
        print(f"script/differential: {error}", file=sys.stderr)
        return 2
    if differing:
        print(f"The routers' logs are kept in {directory}")
    else:
        shutil.rmtree(directory)
    return int(bool(differing))


def _report_run(scenarios: list[Scenario], arguments: argparse.Namespace, directory: Path) -> int:
    """Print the differences as they are found, and a summary. Return the number of scenarios that have some."""
    counts: Counter[tuple[Variant, str]] = Counter()
    differing = 0
    variants = [replace(variant, over_sleeve=arguments.sleeve) for variant in (REFERENCE, *arguments.variants)]
    for scenario, outcomes in _run_scenarios(scenarios, variants, arguments.build, directory):
        reference = outcomes.pop(variants[0])
        lines = [f"reference: {problem}" for problem in reference.problems]
        for variant, outcome in outcomes.items():
            differences = list(find_differences(reference, outcome, variant))
            shown = differences if arguments.verbose else differences[:_SHOWN_DIFFERENCES]
            lines += [f"{variant.name}: {difference}" for difference in shown]
            facts = {
                "differ": differences,
                "cached": outcome.cached,
                "direct": outcome.direct,
                "exempt": outcome.exempt,
            }
            counts.update((variant, fact) for fact, holds in facts.items() if holds)
        if lines:
            differing += 1
            build = "" if arguments.build == CHECKOUT else f" --build {arguments.build}"
            lines.append(f"to repeat it: script/differential {scenario.seed}{' --sleeve' * arguments.sleeve}{build}")
        if arguments.verbose:
            lines += [f"the reference has {subject}: {value}" for subject, value in reference.record.items()]
        if lines:
            print(scenario, *lines, sep="\n    ", flush=True)
    for variant in variants[1:]:
        print(
            f"{variant.name}: {counts[variant, 'differ']} differ, {counts[variant, 'cached']} proven to be cached, "
            f"{counts[variant, 'direct']} routed directly, {counts[variant, 'exempt']} with a permitted difference"
        )
    print(f"{len(scenarios)} scenarios, {differing} with differences")
    return differing


def _run_scenarios(
    scenarios: list[Scenario], variants: list[Variant], build: Path, directory: Path
) -> Iterator[tuple[Scenario, dict[Variant, Outcome]]]:
    """Yield each scenario once all variants have run it. Raises LabError."""
    rounds = [list(group) for _, group in itertools.groupby(scenarios, lambda scenario: scenario.seed // ROUND_SIZE)]
    jobs = [
        Job(variant, chosen, build, directory / f"{variant.name}-{lane}")
        for lane in range(LANES)
        if (chosen := [members for members in rounds if members[0].lane == lane])
        for variant in variants
    ]
    results: SimpleQueue[tuple[Variant, list[Outcome] | None]] = SimpleQueue()
    pending: dict[int, dict[Variant, Outcome]] = {scenario.seed: {} for scenario in scenarios}
    command = [*ISOLATE, sys.executable, "-P", "-m", "lab.differential.worker"]
    workers = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for _ in jobs]

    def relay(job: Job, worker: subprocess.Popen[bytes]) -> None:
        assert worker.stdin and worker.stdout
        try:
            with worker.stdin:
                pickle.dump(job, worker.stdin)
            for _ in job.rounds:
                results.put((job.variant, pickle.load(worker.stdout)))
        except EOFError, OSError, pickle.UnpicklingError:
            results.put((job.variant, None))

    with ThreadPoolExecutor(len(jobs)) as threads:
        try:
            threads.map(relay, jobs, workers)
            while pending:
                variant, outcomes = results.get()
                if outcomes is None:
                    raise LabError(f"the worker for '{variant.name}' has failed; the routers' logs are in {directory}")
                for outcome in outcomes:
                    pending[outcome.seed][variant] = outcome
                    if len(pending[outcome.seed]) == len(variants):
                        yield make_scenario(outcome.seed), pending.pop(outcome.seed)
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
