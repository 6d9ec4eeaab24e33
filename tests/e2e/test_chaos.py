"""script/chaos: its plans are reproducible, its checks can fail, and fixed seeds end without a violation."""

import math
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from lab.chaos import checks, delivery, doctor, exemptions
from lab.chaos.delivery import Delivery, Probe, Traffic
from lab.chaos.faults import INJECTORS
from lab.chaos.plan import ROUTER_AWAY, Fault, Kind, Options, Release, Step, Topology, Variant, Verb, make_plan
from lab.chaos.summary import Outcome, format_summary
from lab.chaos.workload import Container
from lab.router import peer_name

ROOT = Path(__file__).parents[2]
PAIR = Variant(Topology.FULL, 0, False, (Release.CURRENT,) * 2, frozenset())
WEB = Container("web", 1, "10.32.0.1", "fd00::1", names={"web.weave.local."})
JOB = Container("job", 2, "10.32.0.2", "fd00::2", names={"job.weave.local."})


def run_chaos(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "lab.chaos", *words], cwd=ROOT, capture_output=True, text=True)


# --- plans ---


def test_seed_gives_the_same_plan_in_another_process() -> None:
    printed = run_chaos("--seed", "7", "--steps", "60", "--plan").stdout.splitlines()
    assert printed[1:] == [str(step) for step in make_plan(7, Options(steps=60)).steps]
    assert make_plan(7, Options()).steps != make_plan(8, Options()).steps


def test_shorter_plan_is_a_prefix() -> None:
    assert make_plan(3, Options(steps=5)).steps == make_plan(3, Options(steps=50)).steps[:5]


def test_option_changes_only_its_property_of_the_variant() -> None:
    variant = make_plan(3, Options()).variant
    changed = make_plan(3, Options(password=not variant.password)).variant
    assert changed == replace(variant, password=not variant.password)


def test_plans_cover_every_kind_and_variant() -> None:
    plans = [make_plan(seed, Options(steps=40)) for seed in range(40)]
    assert {kind for plan in plans for step in plan.steps for kind in step.kinds} == set(Kind) == set(INJECTORS)
    assert len({(plan.variant.topology, plan.variant.password) for plan in plans}) == 2 * len(Topology)


def test_plans_send_no_command_to_a_router_that_is_away() -> None:
    for seed in range(40):
        for step in make_plan(seed, Options(steps=40, beside=(Release.EARLIER, Release.WEAVE_NET))).steps:
            away = {fault.host for fault in step.faults if fault.kind in ROUTER_AWAY}
            commands = [action for action in step.actions if action.verb not in (Verb.END, Verb.GROUP)]
            assert not away & {host for action in commands for host in (action.host, action.other)}, step


@pytest.mark.parametrize(
    ("kinds", "variant", "expected"),
    [
        ([Kind.CUT_LINK], PAIR, True),
        ([Kind.CUT_LINK], replace(PAIR, topology=Topology.CHAIN), False),
        ([Kind.CUT_UDP], replace(PAIR, topology=Topology.CHAIN), True),
        ([Kind.CUT_UDP], replace(PAIR, releases=(Release.CURRENT, Release.WEAVE_NET)), False),
        ([Kind.NAT, Kind.CUT_LINK], PAIR, False),
        ([Kind.ISOLATE_HOST], PAIR, False),
    ],
)
def test_detours_are_required_only_where_one_exists(kinds: list[Kind], variant: Variant, expected: bool) -> None:
    assert Step(1, tuple(Fault(kind, 1) for kind in kinds), 1, ()).is_survivable(variant) == expected


def test_kinds_that_do_not_apply_are_refused() -> None:
    done = run_chaos("--seed", "1", "--no-password", "--faults", "rotate-password", "--plan")
    assert done.returncode == 2 and "none of the faults rotate-password applies" in done.stderr


@pytest.mark.parametrize(("program", "code"), [("programs/weaver.py", 0), ("weaver.py", 0), ("other.py", 2)])
def test_beside_build_accepts_checkouts_of_both_layouts_only(program: str, code: int, tmp_path: Path) -> None:
    (tmp_path / "weave_py/programs").mkdir(parents=True)
    (tmp_path / "weave_py" / program).touch()
    done = run_chaos("--seed", "1", "--beside-build", str(tmp_path), "--plan")
    assert done.returncode == code, done.stderr


def test_help_describes_every_option() -> None:
    options = set(re.findall(r'add\("(--[a-z-]+)"', (ROOT / "lab/chaos/__main__.py").read_text())) - {"--isolated-in"}
    text = subprocess.run([ROOT / "script/chaos", "--help"], capture_output=True, text=True, check=True).stdout
    assert options and options <= set(re.findall(r"--[a-z-]+", text))


# --- checks ---


def make_flood(*arrivals: float) -> Probe:
    return Probe(Traffic.FLOODS, WEB, "239.1.0.1", 100, (JOB,), 10.0, {JOB: list(arrivals)} if arrivals else {})


@pytest.mark.parametrize(
    ("arrivals", "losses", "duplicates", "completion"),
    [((), 1, 0, math.inf), ((10.5,), 0, 0, 10.5), ((10.5, 10.6), 0, 1, 10.5)],
)
def test_flood_must_arrive_once(arrivals: tuple[float, ...], losses: int, duplicates: int, completion: float) -> None:
    record = [make_flood(*arrivals)]
    assert len(list(delivery.find_losses(record))) == losses
    assert len(list(delivery.find_duplicates(record))) == duplicates
    assert delivery.find_completion(record, Traffic.FLOODS) == completion


def test_duplicate_is_excused_only_at_an_older_router_before_the_mesh_has_settled() -> None:
    duplicate, mixed = Delivery(make_flood(1, 2), JOB, 2), replace(PAIR, releases=(Release.CURRENT, Release.EARLIER))
    assert exemptions.excuse_duplicate(mixed, duplicate, settled=11.0)
    assert not exemptions.excuse_duplicate(mixed, duplicate, settled=9.0)
    assert not exemptions.excuse_duplicate(PAIR, duplicate, settled=11.0)


def test_unicast_copies_are_excused_only_beside_older_routers_before_the_mesh_has_settled() -> None:
    trio = replace(PAIR, releases=(Release.CURRENT, Release.CURRENT, Release.EARLIER))
    probe = replace(make_flood(), traffic=Traffic.IPV4)
    twice, fast = Delivery(probe, JOB, 2), (1, 2)
    assert exemptions.excuse_duplicate(trio, twice, 11.0, fast)
    assert not exemptions.excuse_duplicate(replace(trio, releases=(Release.CURRENT,) * 3), twice, 11.0, fast)
    assert not exemptions.excuse_duplicate(trio, twice, 9.0, fast)
    assert not exemptions.excuse_duplicate(trio, twice, 11.0, fast[:1])
    assert not exemptions.excuse_duplicate(trio, twice, 11.0, fast, protected=True)
    assert not exemptions.excuse_duplicate(trio, Delivery(probe, JOB, 3), 11.0, fast)
    assert not exemptions.excuse_duplicate(trio, Delivery(make_flood(), JOB, 2), 11.0, fast)


def test_copies_are_excused_only_while_the_receivers_programs_are_being_restored() -> None:
    trio, flood = replace(PAIR, releases=(Release.CURRENT,) * 3), make_flood()
    restart, removal = Fault(Kind.STOP, 1), Fault(Kind.REMOVE_QDISC, JOB.host)

    def is_excused(faults=(restart, removal), copies=2, after=0.1):
        return exemptions.excuse_unchecked_copy(trio, Delivery(flood, JOB, copies), faults, flood.sent - after, 0.15)

    assert is_excused()
    assert not is_excused(after=0.2)
    assert not is_excused(after=-0.2)
    assert not is_excused(copies=3)
    assert not is_excused(faults=[removal])
    assert not is_excused(faults=[restart, Fault(Kind.REMOVE_QDISC, 3)])


def make_report(other: int) -> dict[str, Any]:
    peers = [{"Name": peer_name(n), "Connections": [{"Name": peer_name(3 - n), "Established": True}]} for n in (1, 2)]
    link = {"State": "established", "Info": f"{peer_name(other)}(host)", "Attrs": {"name": "sleeve", "mtu": 1438}}
    names = [
        {"Hostname": min(each.names), "ContainerID": each.name, "Address": each.address, "Tombstone": 0}
        for each in (WEB, JOB)
    ]
    return {
        "Router": {"Connections": [link], "UnicastRoutes": [1, 2], "Peers": peers},
        "IPAM": {"Entries": [{"Token": "10.32.0.0", "Peer": peer_name(1)}]},
        "DNS": {"Entries": names},
        "Agreement": {"Peers": [{"Name": peer_name(other), "Says": ["ring"], "Differs": []}]},
    }


DIFFERENCE = {"Subject": "ring", "Lasting": False}
DEFECTS: dict[str, Any] = {
    "check_links": lambda mesh: mesh.reports[1]["Router"]["Peers"].pop(),
    "check_data_paths": lambda mesh: mesh.reports[1]["Router"]["Connections"][0]["Attrs"].update(mtu=552),
    "check_ring": lambda mesh: mesh.reports[2]["IPAM"]["Entries"][0].update(Peer=peer_name(2)),
    "check_leases": lambda mesh: mesh.leases[2]["job"].append(WEB.address),
    "check_names": lambda mesh: mesh.reports[2]["DNS"]["Entries"][0].update(Tombstone=1),
    "find_outliving_names": lambda mesh: mesh.leases[2].clear(),
    "check_agreement": lambda mesh: mesh.reports[1]["Agreement"]["Peers"][0]["Differs"].append(DIFFERENCE),
    "check_readiness": lambda mesh: mesh.unready.update({1: "no ring"}),
}


@pytest.mark.parametrize("name", DEFECTS)
def test_check_passes_a_healthy_mesh_and_reports_its_defect(name: str) -> None:
    leases = {each.host: {each.name: [each.address]} for each in (WEB, JOB)}
    mesh = checks.Snapshot(PAIR, {1: make_report(2), 2: make_report(1)}, leases, {}, [WEB], [JOB])
    assert not list(getattr(checks, name)(mesh))
    DEFECTS[name](mesh)
    assert list(getattr(checks, name)(mesh))


def test_doctor_may_keep_only_history_that_a_fault_explains() -> None:
    findings = ["another program keeps changing bridge weave", "the clock of this host is 54 s ahead"]
    assert doctor.select_false_findings(findings, [Fault(Kind.CLOCK, 1)], has_orphans=False) == findings
    assert doctor.select_false_findings(findings, [Fault(Kind.REMOVE_VXLAN, 1)], has_orphans=False) == findings[1:]


def test_doctor_may_report_loss_only_after_random_loss() -> None:
    findings = ["the link to host1 loses 4% of its probes, there and back"]
    assert doctor.select_false_findings(findings, [], has_orphans=False) == findings
    assert doctor.select_false_findings(findings, [], has_orphans=False, had_loss=True) == []


def test_doctor_gets_more_time_only_if_flap_damping_explains_every_finding():
    damped = "the link to host1 uses TCP; UDP is answered again"
    assert doctor.allow_for_damping([damped]) == 30
    assert doctor.allow_for_damping([damped, "the clock of this host is 54 s ahead"]) == 0


def test_summary_has_times_counts_and_faults_that_did_not_run() -> None:
    steps = make_plan(1, Options(steps=4, kinds=(Kind.CLOCK,))).steps
    outcomes = [Outcome(step, {"IPv4": seconds}) for step, seconds in zip(steps, (1.0, 2.0, 9.0, 50.0), strict=True)]
    outcomes[2].record("IPv4", ["late"])
    outcomes[3].unavailable[Kind.CLOCK] = "no libfaketime"
    text = format_summary(outcomes)
    assert re.search(r"^clock +3 +2\.0 / 9\.0 ", text, re.MULTILINE)
    assert text.endswith("not run: clock: no libfaketime\n4 steps, 4 faults, 1 violations, 1 of IPv4")


# --- real routers ---


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        "--seed 1 --topology full --no-password --data-paths mixed --faults cut-udp,remove-vxlan,lower-mtu",
        "--seed 2 --topology chain --no-password --data-paths fastdp --faults kill,suspend,cut-link",
        "--seed 3 --topology full --password --faults state-lost,isolate-host,reboot",
        "--seed 8 --topology full --password --faults nat,nat-reboot,cut-link",
    ],
    ids=["full", "chain", "password", "nat"],
)
def test_fixed_seed_ends_without_a_violation(options: str) -> None:
    done = run_chaos(*options.split(), "--hosts", "5", "--steps", "3", "--longest", "2")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^3 steps, \d faults, 0 violations$", done.stdout, re.MULTILINE), done.stdout
