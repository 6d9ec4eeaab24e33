"""The parts of `script/differential` that need no router: its generator, its payloads and its comparison."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from lab.differential.comparison import find_differences
from lab.differential.conditions import CONDITIONS, Trait
from lab.differential.flows import format_numbers
from lab.differential.magic import PAYLOAD_SIZE, list_magic_values, make_payloads
from lab.differential.rounds import BURST_SUBJECT, COUNTER_SUBJECT, Outcome
from lab.differential.scenarios import ROUND_SIZE, Action, Opening, PoolEvent, make_scenario
from lab.differential.testbed import VARIANTS

ROOT = Path(__file__).parents[1]
FIXED_SEEDS = [seed for first in (4560, 5870, 6630, 7470) for seed in range(first, first + ROUND_SIZE)]


def run_differential(*arguments):
    command = [sys.executable, "-m", "lab.differential", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_seed_has_the_same_scenario_in_every_process():
    assert run_differential("7", "40-42", "--plan").stdout.splitlines() == [
        str(make_scenario(seed)) for seed in (7, 40, 41, 42)
    ]


def test_scenarios_of_a_round_agree_on_their_hosts():
    for first in range(0, 500, ROUND_SIZE):
        scenarios = [make_scenario(seed) for seed in range(first, first + ROUND_SIZE)]
        assert len({(scenario.lane, scenario.br_netfilter, scenario.shared) for scenario in scenarios}) == 1
        assert len({scenario.slot for scenario in scenarios}) == ROUND_SIZE


def test_generator_draws_every_condition_opening_and_action():
    scenarios = [make_scenario(seed) for seed in range(3000)]
    assert {placement.name for scenario in scenarios for placement in scenario.placements} == set(CONDITIONS)
    assert {scenario.opening for scenario in scenarios} == set(Opening)
    assert {step.action for scenario in scenarios for step in scenario.steps} == set(Action)
    assert {scenario.pool for scenario in scenarios} == {*PoolEvent, None}
    assert not [scenario for scenario in scenarios if scenario.tcp and scenario.has_trait(Trait.UDP_ONLY)]


def test_fixed_seeds_have_every_opening_and_action():
    """If a change of the generator fails this, choose other seeds with `script/differential 0-999 --plan`."""
    scenarios = [make_scenario(seed) for seed in FIXED_SEEDS]
    assert {scenario.opening for scenario in scenarios} == set(Opening)
    assert {step.action for scenario in scenarios for step in scenario.steps} == set(Action)
    assert {scenario.br_netfilter for scenario in scenarios} == {True, False}


def test_payloads_have_each_constant_of_the_source_at_every_offset(tmp_path):
    (tmp_path / "fastdp/include").mkdir(parents=True)
    (tmp_path / "fastdp/include/new.h").write_text("#define MARK NET32(0x0a0b0c0d)\n#define FLAG 0x80\n")
    (tmp_path / "fastdp/codec.py").write_text('_MAGIC = b"marker\\0"\n')
    values = list_magic_values([tmp_path])
    assert values == [b"\x0a\x0b\x0c\x0d", b"\x0d\x0c\x0b\x0a", b"marker\0"]
    payloads = list(make_payloads(values))
    for value in values:
        for offset in range(PAYLOAD_SIZE - len(value) + 1):
            assert any(payload.startswith(value, offset) for payload in payloads)


def test_constants_of_this_checkout_are_found():
    assert {b"weavedrp", b"\x08\0\0\0"} <= set(list_magic_values([ROOT]))


def test_description_of_arrivals_shows_loss_copies_and_order():
    texts = [format_numbers(numbers) for numbers in ([0, 1, 2, 3], [0, 1, 3], [0, 1, 1, 2, 3], [0, 2, 1, 3], [])]
    assert texts == ["0-3", "0-1 3", "0-1 1-3", "0 2 1 3", "none"]


@pytest.mark.parametrize(
    ("subject", "expected", "found", "variant", "exempt", "differs"),
    [
        ("conntrack", "CLOSE", "CLOSE", "defaults", "", False),
        ("conntrack", "CLOSE", "ESTABLISHED", "defaults", "", True),
        ("conntrack", "CLOSE", None, "defaults", "", True),
        ("conntrack", None, "CLOSE", "defaults", "", True),
        ("timeout", (297, 301), (299, 303), "defaults", "", False),
        ("timeout", (297, 301), (86399, 86403), "defaults", "", True),
        ("timeout", (3597, 3601), (117, 121), "defaults", "", True),
        ("encapsulation", "VXLAN", "none", "chart", "", True),
        ("encapsulation", "VXLAN", "none", "everything", "", False),
        ("burst: arrived", "0", "0-1", "everything", "", True),
        ("burst: arrived", "0", "0-1", "chart", BURST_SUBJECT, False),
        ("burst: arrived", "0", "0-1", "chart", COUNTER_SUBJECT, True),
        ("conntrack", "CLOSE", "ESTABLISHED", "chart", BURST_SUBJECT, True),
    ],
)
def test_comparison_permits_only_the_exemptions(subject, expected, found, variant, exempt, differs):
    reference = Outcome(1, {subject: expected} if expected else {})
    outcome = Outcome(1, {subject: found} if found else {}, exempt=(exempt,) if exempt else ())
    assert bool(list(find_differences(reference, outcome, VARIANTS[variant]))) == differs


def test_problem_is_reported_in_place_of_the_missing_subjects():
    reference, outcome = Outcome(1, {"closed": "TIME_WAIT"}), Outcome(1, {}, ["bulk: timed out"])
    assert list(find_differences(reference, outcome, VARIANTS["chart"])) == ["bulk: timed out"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["9-1"], "'9-1' is neither a number nor a range"),
        (["1", "--variants", "fast"], "'fast' is unknown; choose from defaults"),
        (["1", "--build", "/nonexistent"], "/nonexistent is not a checkout"),
        (["1", "--match", "SCTP"], "none of these scenarios has 'SCTP'"),
    ],
)
def test_bad_argument_is_refused(arguments, message):
    done = run_differential(*arguments)
    assert done.returncode == 2 and message in done.stderr


def test_help_describes_every_option():
    options = set(re.findall(r'add\("(--[a-z-]+)"', (ROOT / "lab/differential/__main__.py").read_text()))
    text = subprocess.run([ROOT / "script/differential", "--help"], capture_output=True, text=True, check=True).stdout
    assert options and options <= set(re.findall(r"--[a-z-]+", text))
