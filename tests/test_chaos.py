"""script/chaos: its plans are reproducible, and its checks can fail."""

import math
import os
import random
import re
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from lab.chaos import checks, delivery, doctor, exemptions, fast_paths
from lab.chaos.delivery import BROADCAST, Delivery, Endpoint, Probe, Traffic
from lab.chaos.fast_paths import FastPath
from lab.chaos.faults import INJECTORS
from lab.chaos.flows import BrokenFlowError, Datagrams, Stream
from lab.chaos.frames import Judge, Timeline, derive_expectation
from lab.chaos.plan import ROUTER_AWAY, Fault, Kind, Options, Release, Step, Topology, Variant, Verb, make_plan
from lab.chaos.starvation import Limit, Starvation
from lab.chaos.summary import Outcome, Verdict, format_summary
from lab.chaos.workload import Container
from lab.net import load_factor
from lab.router import peer_name
from weave_py.shared.store.last_start import UNVERIFIED

ROOT = Path(__file__).parents[1]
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
    assert len({(plan.variant.topology, plan.variant.password) for plan in plans}) == 2 * len(
        set(Topology) - {Topology.SPARSE}
    )


def test_plans_send_no_command_to_a_router_that_is_away() -> None:
    for seed in range(40):
        for step in make_plan(seed, Options(steps=40, beside=(Release.EARLIER, Release.WEAVE_NET))).steps:
            away = {fault.host for fault in step.faults if fault.kind in ROUTER_AWAY}
            commands = [action for action in step.actions if action.verb not in (Verb.END, Verb.GROUP)]
            assert not away & {host for action in commands for host in (action.host, action.other)}, step


@pytest.mark.parametrize("removal", [Kind.REMOVE_CONTROL_TAP, Kind.REMOVE_SLEEVE_TAP])
def test_plans_remove_a_tap_only_after_its_router_is_back(removal: Kind) -> None:
    plan = make_plan(1, Options(steps=40, data_paths="fastdp", kinds=(removal, Kind.STOP)))
    pairs = {tuple(fault.kind for fault in step.faults) for step in plan.steps if len(step.faults) == 2}
    assert pairs == {(Kind.STOP, removal)}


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
    assert bool(Step(1, tuple(Fault(kind, 1) for kind in kinds), 1, ()).find_detour_limit(variant)) == expected


def test_two_faults_can_hit_one_host_unless_both_restart_its_router():
    pairs = [step.faults for seed in range(40) for step in make_plan(seed, Options(steps=200)).steps]
    shared = [{fault.kind for fault in pair} for pair in pairs if len(pair) == 2 and pair[0].host == pair[1].host]
    assert len(shared) > len(pairs) / 6
    assert {Kind.KILL, Kind.DISK_FULL} in shared and {Kind.KILL, Kind.CUT_LINK} in shared
    assert not any(kinds <= ROUTER_AWAY for kinds in shared)


@pytest.mark.parametrize(
    ("options", "modes"),
    [
        ("", "flow cache on, direct routing off"),
        ("--flow-cache auto --direct-routing routed", "flow cache auto, direct routing routed"),
    ],
)
def test_options_set_the_modes_of_the_fast_paths(options, modes, monkeypatch):
    monkeypatch.delenv("WEAVE_TEST_OFFLOAD", raising=False)
    assert modes in run_chaos("--seed", "1", "--plan", *options.split()).stdout


def test_kinds_that_do_not_apply_are_refused() -> None:
    done = run_chaos("--seed", "1", "--no-password", "--faults", "rotate-password", "--plan")
    assert done.returncode == 2 and "none of the faults rotate-password applies" in done.stderr


@pytest.mark.parametrize(("program", "code"), [("programs/weaver.py", 0), ("weaver.py", 2), ("other.py", 2)])
def test_beside_build_accepts_checkouts_of_the_current_layout_only(program: str, code: int, tmp_path: Path) -> None:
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
    trio = replace(PAIR, releases=(Release.CURRENT,) * 3)
    restart, removal = Fault(Kind.STOP, 1), {Fault(Kind.REMOVE_QDISC, JOB.host): (10.0, 10.02)}

    def is_excused(arrival, copies=2, second=restart, removal=removal):
        healings = removal | ({second: (10.02, 11.0)} if second else {})
        return exemptions.excuse_unchecked_copy(trio, Delivery(make_flood(arrival), JOB, copies), healings)

    assert is_excused(10.1)
    assert not is_excused(10.2)
    assert not is_excused(9.99)
    assert not is_excused(10.1, copies=3)
    assert not is_excused(10.1, second=None)
    assert not is_excused(10.1, removal={Fault(Kind.REMOVE_QDISC, 3): (10.0, 10.02)})
    assert is_excused(11.1, second=Fault(Kind.STOP, JOB.host)), "only a running router restores them"


# --- frames of a step that begins at 10 s, has its detour at 13 s, and is healed at 14 s ---

MESH = Variant(Topology.FULL, 0, False, (Release.CURRENT,) * 5, frozenset(range(1, 5)))
LASTING = {host: Endpoint(f"c{host}", host, f"10.32.0.{host}", f"fd00::{host}") for host in MESH.hosts}
CUT = Fault(Kind.CUT_LINK, 1, 2)


def make_starvation(share):
    starvation = Starvation(0.0)
    for tenth in range(1, 400):
        starvation.add_sample(tenth / 10, share / 10)
    return starvation


def make_probe(sender, receiver, sent, *delays, flood=False):
    traffic, destination = (Traffic.FLOODS, BROADCAST) if flood else (Traffic.IPV4, LASTING[receiver].address)
    arrivals = {LASTING[receiver]: [sent + delay for delay in delays]} if delays else {}
    return Probe(traffic, LASTING[sender], destination, 100, (LASTING[receiver],), sent, arrivals, in_flow=not flood)


def judge_record(record, fault=CUT, variant=MESH, starved=0.0, snapshots=()):
    step = Step(1, (fault,), 4, ())
    expectation = derive_expectation(variant, step, LASTING, dict.fromkeys(MESH.hosts, MESH.hosts), MESH.fast)
    for links in snapshots:
        expectation.add_unlisted(links)
    outcome = Outcome(step, {"links": 1.0})
    judge = Judge(variant, expectation, Timeline(10.0, 13.0, 14.0, 30.0), make_starvation(starved), outcome)
    for traffic in Traffic:
        judge.check_healing(record, traffic, 14.1)
    judge.check_losses(record)
    judge.check_copies(record, MESH.fast)
    return outcome


def lose_probes(count, start, interval, **options):
    return [make_probe(1, 2, start + (index + 0.5) * interval, **options) for index in range(count)]


@pytest.mark.parametrize(
    ("record", "violations"),
    [
        pytest.param([make_probe(3, 4, 11)], {"healthy hosts"}, id="healthy pair loses a datagram"),
        pytest.param([make_probe(3, 5, 11, flood=True)], {"healthy hosts"}, id="healthy pair loses a flood"),
        pytest.param(lose_probes(20, 10, 0.1), set(), id="detour in time"),
        pytest.param(lose_probes(22, 10, 0.1), {"detours"}, id="late detour"),
        pytest.param(lose_probes(8, 15, 0.05, flood=True), set(), id="floods lost at the return"),
        pytest.param(lose_probes(10, 15, 0.05, flood=True), {"route changes"}, id="too many of them"),
        pytest.param([make_probe(1, 2, 18.9)], set(), id="loss soon after the healing"),
        pytest.param([make_probe(1, 2, 19.1)], {"IPv4"}, id="later loss"),
        pytest.param([make_probe(1, 2, 15, 0, 0.06, flood=True)], set(), id="copy after the hold-down"),
        pytest.param([make_probe(1, 2, 15, 0, 0.04, flood=True)], {"duplicates"}, id="copy within the hold-down"),
        pytest.param([make_probe(1, 2, 15, 0, 0.06, 0.07, flood=True)], {"duplicates"}, id="two further copies"),
        pytest.param([make_probe(1, 2, 17, 0, 0.06, flood=True)], {"duplicates"}, id="copy with stable routes"),
        pytest.param([make_probe(3, 4, 15, 0, 0.06, flood=True)], {"duplicates"}, id="copy between healthy hosts"),
        pytest.param([make_probe(1, 2, 15, 0, 0.06)], {"duplicates"}, id="copy of unicast"),
    ],
)
def test_losses_and_copies_around_a_cut_link_are_bounded(record, violations):
    assert judge_record(record).violations.keys() == violations


@pytest.mark.parametrize("rows", [({"Unlisted": True}, {}), ({}, {"Unlisted": True})], ids=["before", "after"])
def test_only_floods_of_a_pair_whose_link_is_unlisted_before_or_after_a_step_may_meet_its_fault(rows):
    snapshots = [{host: {4: row} if host == 3 else {} for host in MESH.hosts} for row in rows]
    floods = [make_probe(3, 4, 11, flood=True), make_probe(3, 4, 15, 0, 0.06, flood=True)]
    assert not judge_record(floods, snapshots=snapshots).violations
    for loss in (make_probe(3, 4, 11), make_probe(3, 5, 11, flood=True)):
        assert judge_record([loss], snapshots=snapshots).violations.keys() == {"healthy hosts"}


@pytest.mark.parametrize(
    ("topology", "sender", "receiver", "violations"),
    [
        (Topology.FULL, 1, 2, {"unicast without a router"}),
        (Topology.FULL, 5, 2, set()),
        (Topology.FULL, 1, 5, {"healthy hosts"}),
        (Topology.CHAIN, 1, 5, set()),
        (Topology.CHAIN, 1, 3, {"unicast without a router"}),
        (Topology.CHAIN, 3, 5, {"healthy hosts"}),
    ],
)
def test_killed_router_may_cost_only_frames_that_pass_it_on_sleeve(topology, sender, receiver, violations):
    outcome = judge_record([make_probe(sender, receiver, 11)], Fault(Kind.KILL, 2), replace(MESH, topology=topology))
    assert outcome.violations.keys() == violations


# --- load ---


@pytest.mark.parametrize(
    ("lost", "starved", "verdict"),
    [(20, 0.3, Verdict.PASSED), (25, 0.3, Verdict.NOT_RUN), (25, 0.1, Verdict.FAILED)],
)
def test_missed_limit_never_passes_and_fails_unless_starvation_explains_it(lost, starved, verdict):
    assert judge_record(lose_probes(lost, 10, 0.1), starved=starved).verdict is verdict


def test_overloaded_step_is_not_run_unless_it_has_a_violation():
    outcome = Outcome(Step(1, (CUT,), 1, ()), starved=0.9)
    assert outcome.verdict is Verdict.NOT_RUN and "not run: the machine is overloaded" in str(outcome)
    outcome.record("flows", ["reset"])
    assert outcome.verdict is Verdict.FAILED


def test_waiting_ends_at_twice_the_limit_whatever_the_load():
    limit = Limit(make_starvation(1.0), 10.0, 5.0)
    assert not limit.is_decided(19.9)
    assert limit.is_decided(20.1) and not limit.is_violated(20.1)


def test_timeouts_stop_growing_with_the_load(monkeypatch):
    monkeypatch.setattr(os, "getloadavg", lambda: (1e6, 0, 0))
    assert load_factor() == 12


# --- flows ---


@pytest.mark.parametrize("fault", ["none", "changed byte", "repeated bytes", "end"])
def test_stream_accepts_only_the_bytes_that_were_sent(fault):
    (sender, path_in), (path_out, receiver) = socket.socketpair(), socket.socketpair()
    with sender, path_in, path_out, receiver:
        stream = Stream(sender, receiver)
        stream.send(random.Random(1))
        sent = path_in.recv(9000)
        changed = sent[:-1] + bytes([sent[-1] ^ 1])
        path_out.sendall({"none": sent, "changed byte": changed, "repeated bytes": sent + sent[:9], "end": b""}[fault])
        path_out.shutdown(socket.SHUT_WR)
        if fault == "none":
            stream.receive()
        else:
            with pytest.raises(BrokenFlowError):
                stream.receive()
        assert (stream.delivered > -math.inf) == (fault == "none")


def test_stream_waits_for_room_in_its_send_buffer():
    sender, receiver = socket.socketpair()
    with sender, receiver:
        sender.setblocking(False)
        backlog = sender.send(bytes(1 << 24))
        stream = Stream(sender, receiver)
        stream.send(random.Random(1))
        receiver.recv(backlog, socket.MSG_WAITALL)
        stream.send(random.Random(2))
        stream.receive()
        assert stream.delivered > -math.inf


def test_udp_flow_counts_copies_and_refuses_changed_or_untranslated_datagrams():
    sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(3)]
    with sockets[0] as sender, sockets[1] as receiver, sockets[2] as other:
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        flow = Datagrams((sender, receiver), (WEB, JOB), sender.getsockname(), receiver.getsockname())
        flow.send(random.Random(1))
        flow.receive()
        [(probe, payload)] = flow.probes.values()
        sender.sendto(payload, receiver.getsockname())
        flow.receive()
        assert [each.copies for each in delivery.find_duplicates([probe])] == [2]
        for sock, datagram in ((sender, payload[:-1]), (other, payload)):
            sock.sendto(datagram, receiver.getsockname())
            with pytest.raises(BrokenFlowError):
                flow.receive()


# --- state ---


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


def test_doctor_may_doubt_the_previous_start_only_after_a_restored_backup():
    assert doctor.select_false_findings([UNVERIFIED], [Fault(Kind.STATE_OLD, 1)], has_orphans=False) == []
    assert doctor.select_false_findings([UNVERIFIED], [Fault(Kind.STATE_LOST, 1)], has_orphans=False) == [UNVERIFIED]


@pytest.mark.parametrize(
    ("faults", "expected"),
    [
        ([Fault(Kind.LOSS, 2)], True),
        ([Fault(Kind.LOSS, 3)], False),
        ([CUT, Fault(Kind.DROP_LARGE, 1)], False),
        ([CUT, Fault(Kind.DROP_LARGE, 1), Fault(Kind.CUT_INBOUND, 2)], True),
        ([CUT, Fault(Kind.CUT_LINK, 1, 3), Fault(Kind.CUT_INBOUND, 2)], False),
        ([CUT, Fault(Kind.KILL, 1), Fault(Kind.CUT_INBOUND, 2)], False),
    ],
)
def test_loss_is_explained_by_random_loss_or_three_outages_of_the_link(faults, expected):
    assert doctor.explains_loss(faults, {1, 2}) == expected


def test_doctor_may_report_loss_only_where_it_is_explained() -> None:
    findings = ["the link to host1 loses 4% of its probes, there and back"]
    assert doctor.select_false_findings(findings, [], has_orphans=False, lossy_peers=[2]) == findings
    assert doctor.select_false_findings(findings, [], has_orphans=False, lossy_peers=[1]) == []


def test_doctor_gets_more_time_only_if_flap_damping_explains_every_finding():
    damped = "the link to host1 uses TCP; UDP is answered again"
    assert doctor.reports_only_damping([damped])
    assert not doctor.reports_only_damping([damped, "the clock of this host is 54 s ahead"])


def make_fast_reports(hits, sent):
    reports = {1: make_report(2), 2: make_report(1)}
    for report in reports.values():
        report["FlowCache"] = {"Mode": "on", "Counts": {"hits": hits}}
        report["Router"]["Fastdp"] = {"DirectRouting": [{"Peer": "other", "Sent": sent}]}
    return reports


@pytest.mark.parametrize(
    ("direct_routing", "hits", "sent", "deviation"),
    [
        ("auto", 6, 6, ""),
        ("off", 6, 5, ""),
        ("auto", 5, 6, "the flow cache of host 1 has carried nothing"),
        ("auto", 6, 5, "direct routing of host 1 has carried nothing"),
        ("off", 6, 6, "direct routing of host 1 is off, but"),
    ],
)
def test_fast_path_must_carry_packets_exactly_if_it_is_on(direct_routing, hits, sent, deviation):
    mesh = checks.Snapshot(replace(PAIR, direct_routing=direct_routing), make_fast_reports(5, 5), {}, {}, [], [])
    lines = list(fast_paths.check_use(mesh, fast_paths.read_counts(make_fast_reports(hits, sent))))
    assert lines[0].startswith(deviation) if deviation else not lines


def test_flow_cache_must_carry_packets_over_sleeve_too():
    reports = make_fast_reports(5, 0)
    for report in reports.values():
        del report["Router"]["Fastdp"]
    mesh = checks.Snapshot(PAIR, reports, {}, {}, [], [])
    assert "has carried nothing" in next(fast_paths.check_use(mesh, fast_paths.read_counts(reports)))


def test_carried_packets_are_counted_across_a_reset_of_the_counters():
    before, after = (fast_paths.read_counts(make_fast_reports(*counts)) for counts in ((10, 10), (14, 3)))
    carried = fast_paths.count_carried(before, after)
    assert (carried[1, FastPath.FLOW_CACHE], carried[1, FastPath.DIRECT_ROUTING]) == (4, 3)


def test_summary_has_times_counts_and_faults_that_did_not_run() -> None:
    steps = make_plan(1, Options(steps=4, kinds=(Kind.CLOCK,))).steps
    outcomes = [Outcome(step, {"IPv4": seconds}) for step, seconds in zip(steps, (1.0, 2.0, 9.0, 50.0), strict=True)]
    outcomes[2].record("IPv4", ["late"])
    outcomes[3].unavailable[Kind.CLOCK] = "no libfaketime"
    outcomes[0].carried[FastPath.FLOW_CACHE] = outcomes[1].carried[FastPath.FLOW_CACHE] = 21
    text = format_summary(outcomes)
    assert re.search(r"^clock +3 +2\.0 / 9\.0 ", text, re.MULTILINE)
    assert text.splitlines()[-4:] == [
        "not run: clock: no libfaketime",
        "the flow cache carried 42 packets",
        "direct routing carried 0 packets",
        "4 steps, 4 faults, 1 steps not run, 1 violations, 1 of IPv4",
    ]


# --- the runs of tests/e2e/test_chaos.py ---

# The options of each run, and its faults. Each of these begins one step.
RUNS = {
    "--seed 1 --topology full --no-password --data-paths mixed": (
        "cut-link,cut-udp,cut-udp-one-way,cut-vxlan,drop-large,lower-mtu,other-data-path,remove-vxlan,"
        "remove-sleeve-tap,reset-port-flags,nat-reboot"
    ),
    "--seed 2 --topology chain --no-password --data-paths fastdp --direct-routing auto": (
        "kill,stop,suspend,reboot,disk-full,remove-qdisc,remove-control-tap,cut-inbound,cut-tcp,loss"
    ),
    "--seed 3 --topology full --password": "state-lost,state-old,rmpeer,rotate-password,cut-outbound,nat,forget",
    "--seed 4 --topology degree --no-password --data-paths fastdp": (
        "replace,clock,flush-rules,isolate-host,isolate-pair,interface-down,new-address,symmetric-nat"
    ),
}


def list_arguments(options, faults):
    return f"{options} --hosts 5 --longest 2 --faults {faults} --steps {len(faults.split(','))}".split()


def test_fixed_seeds_have_every_kind_of_fault():
    plans = "".join(run_chaos(*list_arguments(*run), "--plan").stdout for run in RUNS.items())
    assert set(re.findall(r"(?:step \d+: |\+ )([a-z-]+) \d", plans)) == set(Kind)
