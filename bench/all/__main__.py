"""Runs the benchmarks of docs/performance.md, and writes their tables into that page and README.md.

    WEAVE_NET_ROUTER=... WEAVE_NET_PLUGIN=... script/bench all      about an hour; the machine should be idle
    script/bench all --quick [PART...]      try the parts in a tiny form; writes and saves nothing
    script/bench all --again sleeve         measure that part again, and keep the results of the others

Results are saved in build/bench as they come. Another run uses them if the product's source, the machine and the kernel
are the same. Every region of the pages is rewritten: that of a part which failed or was skipped says so. The exit
status is 1 if a part failed or missed a target.
"""

import argparse
import datetime
import json
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.all.parts import PARTS, REFERENCE_VARIABLES, Part, list_missing
from bench.all.results import Origin, Result, SavedResults
from bench.all.texts import build_texts
from bench.machine import ROOT, describe_machine, list_product_changes, read_product_commit
from bench.regions import fill_regions, read_regions
from bench.tables import OUTPUT_VARIABLE, decode_tables
from lab.environment import reset_environment
from lab.net import ISOLATE, LabError, require_root

PAGES = (ROOT / "docs/performance.md", ROOT / "README.md")
_RESULTS = ROOT / "build/bench"
# The shell stays as process 1, which collects orphans.
_WITH_EMPTY_RUN = ("sh", "-c", 'mount -t tmpfs bench /run && "$@"; exit $?', "sh")
_TIMEOUT_FACTOR, _MIN_TIMEOUT_S = 3, 300


def run_part(part: Part, *, quick: bool) -> tuple[Result | str, bool]:
    """Run a benchmark in its own namespaces. Returns its result or why it has none, and whether it met its targets."""
    arguments = shlex.split(f"{part.arguments} {part.quick if quick else ''}")
    command = [*ISOLATE, *_WITH_EMPTY_RUN, sys.executable, "-u", "-m", f"bench.{part.name}", *arguments]
    unwanted = set(REFERENCE_VARIABLES) - set(part.variables)
    environment = {name: value for name, value in os.environ.items() if name not in unwanted}
    started, timeout = time.monotonic(), max(_TIMEOUT_FACTOR * part.seconds, _MIN_TIMEOUT_S)
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        output = Path(directory) / "tables.json"
        environment |= {OUTPUT_VARIABLE: str(output), "TMPDIR": directory}
        try:
            status = subprocess.call(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, timeout=timeout)
        except subprocess.TimeoutExpired:
            return f"the benchmark did not end within {timeout} s", False
        tables = decode_tables(json.loads(output.read_text())) if output.exists() else []
    if not set(part.regions) <= {table.name for table in tables}:
        return "the benchmark failed", False
    return Result(tables, datetime.date.today().isoformat(), time.monotonic() - started), status == 0


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    names = [part.name for part in PARTS]
    epilog = f"parts: {' '.join(names)}"
    parser = argparse.ArgumentParser("script/bench all", description=__doc__, epilog=epilog, formatter_class=formatter)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", nargs="*", metavar="PART", help="try these parts, or all")
    mode.add_argument("--again", nargs="*", metavar="PART", help="discard the saved results of these parts, or of all")
    parser.add_argument("--skip", nargs="+", default=[], metavar="PART", help="leave these parts out")
    options = parser.parse_args(arguments)
    for name in (*(options.quick or ()), *(options.again or ()), *options.skip):
        if name not in names:
            parser.error(f"no part {name!r}; choose from {', '.join(names)}")
    return options


def _check_prerequisites(parts: Sequence[Part], *, quick: bool) -> None:
    """Raise LabError unless all these parts can run."""
    require_root()
    if not quick and (changes := list_product_changes()):
        raise LabError(f"{changes[0]} has uncommitted changes, but results are saved by commit: commit or undo them")
    blocked = {part.name: remedies for part in parts if (remedies := list(list_missing(part)))}
    if blocked:
        steps = dict.fromkeys(remedy for remedies in blocked.values() for remedy in remedies)
        raise LabError(f"{'; '.join(steps)}; or use --skip {' '.join(blocked)}")


def _prepare_environment() -> None:
    reset_environment()
    # Routers run as installed ones do: with compiled bytecode and the C extension.
    for name in ("PYTHONDONTWRITEBYTECODE", "WEAVE_SLEEVE", "WEAVE_TEST_OFFLOAD"):
        os.environ.pop(name, None)
    os.environ.setdefault("NEBULA", shutil.which("nebula") or "")


def _print_summary(outcomes: Mapping[str, Result | str], faulty: Sequence[str]) -> None:
    print()
    for name, outcome in outcomes.items():
        if isinstance(outcome, Result):
            print(f"{name:14}{outcome.seconds:5.0f} s{'  missed a target' if name in faulty else ''}")
        else:
            print(f"{name:14}{outcome}")
    seconds = sum(outcome.seconds for outcome in outcomes.values() if isinstance(outcome, Result))
    print(f"{'in total':14}{seconds / 60:5.1f} min")


def _run_parts(options: argparse.Namespace) -> bool:
    """Run what is not saved yet, and write the pages. Returns whether all went well. Raises LabError."""
    quick = options.quick is not None
    origin = Origin(read_product_commit(), describe_machine(), platform.node(), platform.release())
    saved = SavedResults(_RESULTS, origin)
    chosen = [part for part in PARTS if part.name not in options.skip and part.name in (options.quick or [part.name])]
    outcomes: dict[str, Result | str] = {part.name: "the benchmark was skipped" for part in PARTS}
    pending = []
    for part in chosen:
        is_repeated = quick or (options.again is not None and part.name in (options.again or [part.name]))
        if not is_repeated and (result := saved.load(part)):
            outcomes[part.name] = result
        else:
            pending.append(part)
    _check_prerequisites(pending, quick=quick)
    for part in () if quick else pending:
        saved.discard(part)
    faulty = []
    for part in pending:
        print(f"\n== {part.name}, load average {os.getloadavg()[0]:.1f}", flush=True)
        outcome, met_targets = run_part(part, quick=quick)
        outcomes[part.name] = outcome
        # A tiny form need not meet the targets.
        if isinstance(outcome, str) or not (met_targets or quick):
            faulty.append(part.name)
        if isinstance(outcome, Result) and not quick:
            if list_product_changes() or read_product_commit() != origin.commit:
                raise LabError("the product's source changed during the run: undo that, or run again")
            saved.save(part, outcome)
    _print_summary(outcomes, faulty)
    if not any(isinstance(outcome, Result) for outcome in outcomes.values()):
        raise LabError("no part has a result, so the pages are unchanged")
    # The benchmarks with these names write their own regions, which have their own dates.
    separate = {name: read_regions(PAGES[0].read_text())[name] for name in ("clusters", "encryption")}
    texts = build_texts(origin, outcomes, separate["encryption"]) | separate
    pages = {page: fill_regions(page.read_text(), texts) for page in PAGES}
    for page, text in () if quick else pages.items():
        page.write_text(text)
        print(f"wrote {page}")
    return not faulty


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parse_options(arguments)
    _prepare_environment()
    try:
        return 0 if _run_parts(options) else 1
    except LabError as error:
        print(f"script/bench all: {error}", file=sys.stderr)
    except KeyboardInterrupt:
        print("script/bench all: interrupted; run it again to resume", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
