"""Runs the rounds of one variant in namespaces of its own: reads a `Job`, and writes the outcomes of each round.

Both are pickled. The kernel removes the routers and their hosts however the process ends.
"""

import itertools
import pickle
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from lab.differential.conditions import Trait
from lab.differential.magic import list_magic_values, make_payloads
from lab.differential.rounds import Outcome, Round
from lab.differential.scenarios import Scenario
from lab.differential.testbed import Testbed, Variant
from lab.net import LabError, run

CHECKOUT = Path(__file__).parents[2]
_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class Job:
    """The `rounds` are those of one lane. The routers are those of `build`, and keep their files in `directory`."""

    variant: Variant
    rounds: list[list[Scenario]]
    build: Path
    directory: Path


def run_rounds(job: Job) -> Iterator[list[Outcome]]:
    """Yield the outcomes of each round. A round in which a starved router has left fastdp is run again."""
    magic = list(dict.fromkeys(make_payloads(list_magic_values({CHECKOUT, job.build}))))
    slots = sorted({scenario.slot for scenarios in job.rounds for scenario in scenarios})
    directories = (job.directory / str(number) for number in itertools.count(1))
    testbed = None
    for scenarios in job.rounds:
        for _ in range(_ATTEMPTS):
            testbed = testbed or Testbed(job.variant, scenarios[0].br_netfilter, slots, next(directories), job.build)
            failovers = testbed.count_failovers()
            try:
                outcomes = Round(testbed, scenarios, magic).run()
            except LabError as error:
                outcomes = [Outcome(scenario.seed, {}, [f"not run: {error}"]) for scenario in scenarios]
            is_spoilt = any(scenario.has_trait(Trait.SPOILS_HOSTS) for scenario in scenarios)
            is_disturbed = testbed.count_failovers() != failovers and not scenarios[0].has_trait(Trait.ENDS_LINK)
            if is_spoilt or is_disturbed or any(outcome.problems for outcome in outcomes):
                testbed.remove()
                testbed = None
            if not is_disturbed:
                break
        else:
            for outcome in outcomes:
                outcome.problems.append(f"the link has left {job.variant.data_path} in each of {_ATTEMPTS} attempts")
        yield outcomes


def main() -> None:
    for path in ("/run", "/dev/shm"):
        run("mount", "-t", "tmpfs", "differential", path)
    for outcomes in run_rounds(pickle.load(sys.stdin.buffer)):
        pickle.dump(outcomes, sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
