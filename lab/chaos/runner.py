"""Executes the steps of a plan: injects the faults, runs the actions, heals, and checks the invariants.

A check of the state is repeated until it holds or times out. Frame delivery is evaluated from the record of the whole
step: it has healed once a round was complete and no later frame was lost.
"""

import contextlib
import http.client
import itertools
import json
import math
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from lab.chaos import checks, doctor, exemptions, fast_paths
from lab.chaos.checks import Snapshot
from lab.chaos.cluster import Cluster, Programs
from lab.chaos.delivery import Traffic
from lab.chaos.faults import INJECTORS, Phases, Site, UnavailableError
from lab.chaos.flows import Flows
from lab.chaos.frames import HEALING_LIMIT_S, Expectation, Judge, Timeline, derive_expectation
from lab.chaos.inspection import Inspector
from lab.chaos.plan import PATH_MTU, Fault, Kind, Plan, Release, Step
from lab.chaos.probes import Prober
from lab.chaos.services import Services
from lab.chaos.starvation import Limit, Sampler, Starvation
from lab.chaos.summary import Outcome
from lab.chaos.workload import Workload
from lab.many_links import await_offers
from lab.net import LabError

Check = Callable[[Snapshot], Iterable[str]]
# Gossip repairs a lost message within 30 s, and a larger path MTU is found within 60 s. Agreement follows both.
_STATE_LIMIT_S, _PATHS_LIMIT_S, _AGREE_LIMIT_S = 45.0, 60.0, 75.0
_DOCTOR_LIMIT_S = 20.0
# Direct routing waits up to 8 s after a failed round of probes.
_FAST_PATHS_LIMIT_S = 15.0
# A check that takes longer is shown with what it waited for.
_SLOW_S = 15.0
_TRANSIT_S = 2.0
_POLL_S = 0.5
_STEPS_PER_BACKUP = 5
_NO_ANSWER = (LabError, OSError, http.client.HTTPException)


class Runner:
    """Runs a plan against a mesh. With `strict`, an overloaded machine excuses no missed time limit."""

    def __init__(self, plan: Plan, programs: Programs, directory: Path, *, strict: bool) -> None:
        self._plan = plan
        self._directory = directory
        self._cluster = Cluster(plan.variant, programs, directory)
        self._prober = Prober(plan.seed)
        self._services = Services(self._cluster)
        self._flows = Flows(plan.seed, self._services.find_address)
        self._workload = Workload(self._cluster, self._prober, self._flows)
        self._sampler = Sampler(self._cluster.list_pids)
        self._starvation = Starvation(0.0) if strict else self._sampler.starvation
        self._inspector = Inspector(self._cluster, self._workload)
        self._snapshot: Snapshot | None = None
        # When each fault was healed.
        self._past_faults: list[tuple[Fault, float]] = []
        self._counts: fast_paths.Counts = {}
        self._storm_drops = 0
        # The hosts that have used fastdp at some time during the present step.
        self._fastdp: set[int] = set()

    def run(self, seconds: float) -> Iterator[Outcome]:
        """Form the mesh, as step 0, and execute the steps. One that begins after `seconds` is the last.

        The run also ends if the mesh does not recover from a violation.
        """
        deadline = time.monotonic() + seconds
        try:
            for step in (Step(0, (), 0, ()), *self._plan.steps):
                print(step, flush=True)
                outcome, began = Outcome(step), time.monotonic()
                is_last = step.number == len(self._plan.steps) or time.monotonic() >= deadline
                try:
                    self._execute_step(step, outcome, is_last=is_last)
                except _NO_ANSWER as error:
                    outcome.record("commands", [f"{type(error).__name__}: {error}"])
                outcome.record("logs", list(self._inspector.check_logs()))
                ended = time.monotonic()
                outcome.starved = self._starvation.measure(began, ended) / (ended - began)
                if outcome.violations or outcome.undecided:
                    self._save_evidence(outcome)
                yield outcome
                if is_last:
                    return
                unhealed = math.inf in outcome.times.values()
                if "commands" in outcome.violations or (unhealed and not self._restart_mesh()):
                    print("The mesh is left in an unknown state, so the run ends here.")
                    return
        finally:
            self._prober.close()
            self._flows.close()
            self._sampler.close()
            self._cluster.stop_all()

    def _execute_step(self, step: Step, outcome: Outcome, *, is_last: bool) -> None:
        if step.number % _STEPS_PER_BACKUP == 1:
            for node in self._cluster.nodes.values():
                node.back_up_state()
        if step.number and self._plan.variant.slow_heartbeats:
            await_offers()
        self._fastdp = set(filter(self._snapshot.has_fastdp, self._cluster.nodes)) if self._snapshot else set()
        expectation, timeline = self._derive_expectation(step), Timeline(time.monotonic())
        self._prober.watch(list(expectation.protected), expectation.broadcasters)
        self._mark_logs(f"{step}")
        sites = [Site(fault, self._cluster, self._workload, self._services) for fault in step.faults]
        faults = [(site.fault, INJECTORS[site.fault.kind](site)) for site in sites]
        self._advance_faults(faults, outcome)
        self._perform_actions(step)
        if not step.number:
            self._cluster.start_all()
        elif not outcome.unavailable:
            outcome.record("doctor", list(doctor.check_symptom(self._cluster, step)))
        if seconds := step.find_detour_limit(self._plan.variant):
            timeline.detoured = self._check_detours(outcome, seconds)
        timeline.healings = self._advance_faults(faults, outcome)
        if not step.number:
            self._replenish_containers(2)
        self._cluster.redial_from_older_routers()
        timeline.healed = time.monotonic()
        self._prober.begin_rounds(may_fragment=bool(step.kinds & PATH_MTU))
        self._mark_logs("healed")
        self._past_faults += [(fault, timeline.healed) for fault in step.faults]
        for fault in step.faults:
            self._workload.extend_grace(fault.host)
        self._advance_faults(faults, outcome)
        self._workload.repeat_failed_requests()
        self._replenish_containers(1)
        self._check_state(outcome, timeline.healed)
        if math.inf not in outcome.times.values():
            self._await_late_failovers(outcome, timeline.healed)
            self._open_flows(outcome)
            self._check_doctor(outcome, timeline.healed, on_all_hosts=is_last)
        expectation.add_unlisted(self._list_links())
        self._check_frames(outcome, expectation, timeline)
        if math.inf not in outcome.times.values():
            self._check_fast_paths(outcome)
        outcome.record("leases", self._workload.conflicts)
        self._workload.conflicts = []

    def _derive_expectation(self, step: Step) -> Expectation:
        if self._snapshot is None:
            return Expectation()
        links = self._list_links()
        expectation = derive_expectation(self._plan.variant, step, self._workload.list_lasting(), links, self._fastdp)
        expectation.add_unlisted(links)
        return expectation

    def _list_links(self) -> dict[int, dict[int, Any]]:
        assert self._snapshot is not None
        return {host: self._snapshot.list_links(host) for host in self._cluster.nodes}

    def _advance_faults(self, faults: list[tuple[Fault, Phases]], outcome: Outcome) -> dict[Fault, tuple[float, float]]:
        """Run the next phase of each fault, and return when each began and ended."""
        times = {}
        for fault, phases in faults:
            began = time.monotonic()
            try:
                next(phases, None)
            except UnavailableError as error:
                outcome.unavailable[fault.kind] = str(error)
            times[fault] = began, time.monotonic()
        return times

    def _perform_actions(self, step: Step) -> None:
        started = time.monotonic()
        for index, action in enumerate(step.actions, 1):
            _sleep_until(started + step.seconds * index / (len(step.actions) + 1))
            self._workload.perform(action)
        _sleep_until(started + step.seconds)

    def _replenish_containers(self, minimum: int) -> None:
        for host in self._cluster.nodes:
            while len(self._workload.list_containers(host)) < minimum:
                if self._workload.attach(host, timeout=_STATE_LIMIT_S) is None:
                    raise LabError(f"host {host} allocates no address")

    def _open_flows(self, outcome: Outcome) -> None:
        lasting = self._workload.list_lasting()
        self._services.set_endpoints(lasting)
        if self._services.problem:
            outcome.unavailable["flows through a Service"] = self._services.problem
        outcome.record("flows", list(self._flows.connect(list(lasting.values()))))

    # --- checks ---

    def _await_check(
        self, outcome: Outcome, name: str, check: Callable[[], Iterable[str]], limit: Limit, poll_s: float = 0.1
    ) -> bool:
        """Repeat a check until it holds or its limit is decided, and record the result. Returns whether it holds."""
        while True:
            began = time.monotonic()
            if not (lines := list(check())):
                return True
            if limit.is_decided(began):
                outcome.undecided.pop(name, None)
                outcome.record_delay(name, lines, limit, began)
                return False
            if began - limit.start > _SLOW_S:
                outcome.awaited[name] = lines[0]
            if not limit.is_met(began):
                outcome.undecided[name] = lines
            time.sleep(poll_s)

    def _await_round(self, outcome: Outcome, name: str, start: float, seconds: float) -> dict[Traffic, float]:
        """Wait for a complete round, and return when each class of frames had one."""

        def list_incomplete() -> list[str]:
            completions = self._prober.find_completions()
            return [f"{traffic}: no complete round" for traffic in Traffic if completions[traffic] == math.inf]

        self._await_check(outcome, name, list_incomplete, Limit(self._starvation, start, seconds))
        self._prober.end_rounds()
        return self._prober.find_completions()

    def _check_detours(self, outcome: Outcome, seconds: float) -> float:
        """Check, before the healing, that every pair and every flood gets around the fault. Returns when they have."""
        self._prober.begin_rounds()
        # A container that was attached during the fault may have to repeat its ARP request.
        completions = self._await_round(outcome, "detours", time.monotonic(), max(seconds, HEALING_LIMIT_S))
        return math.inf if math.inf in completions.values() else time.monotonic()

    def _check_state(self, outcome: Outcome, healed: float) -> None:
        inspector = self._inspector

        def check_names(snapshot: Snapshot) -> list[str]:
            try:
                return list(checks.check_names(snapshot)) or list(inspector.check_answers(snapshot))
            except ConnectionRefusedError:
                # Packet rules lead port 53 to the server, so after a flush it is closed until they are restored.
                if Kind.FLUSH_RULES not in outcome.step.kinds:
                    raise
                return ["a name server refuses queries"]

        pending: dict[str, tuple[Check, float]] = {
            "links": (checks.check_links, _STATE_LIMIT_S),
            "paths": (checks.check_data_paths, _PATHS_LIMIT_S),
            "ring": (checks.check_ring, _STATE_LIMIT_S),
            "leases": (checks.check_leases, _STATE_LIMIT_S),
            "names": (check_names, _STATE_LIMIT_S),
            "agree": (checks.check_agreement, _AGREE_LIMIT_S),
            "ready": (checks.check_readiness, _STATE_LIMIT_S),
            "kernel objects": (inspector.check_kernel_objects, _STATE_LIMIT_S),
            "resources": (inspector.check_resources, _STATE_LIMIT_S),
        }
        self._remove_abandoned_names(outcome)
        for polls in itertools.count():
            self._snapshot = snapshot = inspector.take_snapshot()
            self._fastdp.update(filter(snapshot.has_fastdp, snapshot.reports))
            now = time.monotonic()
            elapsed = now - healed
            if "names" not in outcome.violations:
                outcome.record("names", list(checks.find_outliving_names(snapshot)))
            for name, (check, seconds) in list(pending.items()):
                # While links are missing, these checks are expensive or hold vacuously.
                if name in ("paths", "agree", "kernel objects", "resources") and "links" in pending:
                    continue
                lines = list(check(snapshot))
                if lines and elapsed > _SLOW_S:
                    outcome.awaited[name] = lines[0]
                limit = Limit(self._starvation, healed, seconds)
                if not lines or limit.is_decided(now):
                    outcome.times[name] = math.inf if lines else elapsed
                    outcome.record_delay(name, lines or [f"it took {elapsed:.1f} s"], limit, now)
                    del pending[name]
            if not pending:
                return
            time.sleep(_POLL_S * min(1 + polls // 4, 3))

    def _await_late_failovers(self, outcome: Outcome, healed: float) -> None:
        """Check the data paths again when the healing's time is over, so that the next step is not blamed for it.

        A link that is still considered silent can pass every check on its old data path, and only then change to TCP.
        """

        def check_paths() -> Iterator[str]:
            return checks.check_data_paths(self._inspector.take_snapshot())

        _sleep_until(healed + HEALING_LIMIT_S)
        self._await_check(outcome, "paths", check_paths, Limit(self._starvation, healed, _PATHS_LIMIT_S), _POLL_S)

    def _remove_abandoned_names(self, outcome: Outcome) -> None:
        """Remove the names that an older router would keep for ever, as its operator has to."""
        for container in self._workload.ended:
            if container.names and (reason := exemptions.excuse_stale_name(self._plan.variant, container.host)):
                self._workload.remove_names(container)
                outcome.exempt[reason] += 1

    def _check_doctor(self, outcome: Outcome, healed: float, *, on_all_hosts: bool) -> None:
        """Check the faulty hosts and one more in turn, since the command takes 0.5 s."""
        step, nodes = outcome.step, self._cluster.nodes
        hosts = {fault.host for fault in step.faults} | {step.number % len(nodes) + 1}
        limit = Limit(self._starvation, time.monotonic(), _DOCTOR_LIMIT_S)
        damping = Limit(self._starvation, healed, HEALING_LIMIT_S + doctor.MAX_DAMPING_S)

        def list_findings(host: int) -> list[str]:
            while (findings := self._list_false_findings(host)) and doctor.reports_only_damping(findings):
                outcome.awaited["doctor"] = f"host {host} reports: {findings[0]}"
                if damping.is_decided(time.monotonic()):
                    break
                time.sleep(4 * _POLL_S)
            return [f"host {host} reports: {finding}" for finding in findings]

        for host in nodes if on_all_hosts else sorted(hosts):
            if nodes[host].release is Release.CURRENT:
                self._await_check(outcome, "doctor", partial(list_findings, host), limit, 4 * _POLL_S)

    def _list_false_findings(self, host: int) -> list[str]:
        node, since = self._cluster.nodes[host], time.monotonic() - doctor.LOSS_MEMORY_S
        orphans = node.list_allocations().keys() & {container.name for container in self._workload.ended}
        past = [fault for fault, _ in self._past_faults if fault.host == host]
        recent = [fault for fault, healed in self._past_faults if healed > since]
        peers = [peer for peer in self._cluster.nodes if doctor.explains_loss(recent, {host, peer})]
        findings = doctor.list_findings(node)
        return doctor.select_false_findings(findings, past, has_orphans=bool(orphans), lossy_peers=peers)

    def _check_frames(self, outcome: Outcome, expectation: Expectation, timeline: Timeline) -> None:
        completions = self._await_round(outcome, "rounds", timeline.healed, _STATE_LIMIT_S)
        # Now that the state has settled, frames must pass at the full MTU without exception.
        timeline.settled = settled = time.monotonic()
        self._prober.begin_rounds()
        last = self._await_round(outcome, "rounds", settled, HEALING_LIMIT_S)
        until = time.monotonic()
        # TCP's backoff can delay its next attempt for as long as it has failed.
        limit = Limit(self._starvation, until, HEALING_LIMIT_S + until - timeline.began)
        if not self._await_check(outcome, "flows", partial(self._flows.list_stalled, until), limit):
            self._flows.list_stalled(until, close=True)
        outcome.record("flows", self._flows.take_failures())
        transit = Limit(self._starvation, until, _TRANSIT_S)
        while not self._prober.has_arrived(settled, until) and not transit.is_decided(time.monotonic()):
            time.sleep(0.1)
        record = self._prober.take_record(until) + self._flows.take_record(until)
        judge = Judge(self._plan.variant, expectation, timeline, self._starvation, outcome)
        for traffic in Traffic:
            if math.inf in (completions[traffic], last[traffic]):
                outcome.times[traffic] = math.inf
                outcome.awaited[traffic] = judge.describe_last_loss(record, traffic)
            else:
                judge.check_healing(record, traffic, completions[traffic])
        judge.check_losses(record)
        judge.check_copies(record, self._fastdp)
        before, self._storm_drops = self._storm_drops, self._cluster.switch.count_storm_drops()
        if self._storm_drops > before:
            outcome.record("storms", [f"{self._storm_drops - before} packets exceeded the underlay's rate limit"])

    def _check_fast_paths(self, outcome: Outcome) -> None:
        snapshot, before = self._snapshot, self._counts
        assert snapshot is not None

        def check_use() -> Iterator[str]:
            hosts = (host for host in snapshot.reports if fast_paths.has_programs(snapshot, host))
            self._counts = fast_paths.read_counts({host: self._cluster.nodes[host].report() for host in hosts})
            return fast_paths.check_use(snapshot, self._counts)

        limit = Limit(self._starvation, time.monotonic(), _FAST_PATHS_LIMIT_S)
        self._await_check(outcome, "fast paths", check_use, limit, _POLL_S)
        for (_, path), packets in fast_paths.count_carried(before, self._counts).items():
            outcome.carried[path] += packets

    # --- after a violation ---

    def _mark_logs(self, text: str) -> None:
        """Write a marker of the test's progress into every router's log."""
        for node in self._cluster.nodes.values():
            with (node.directory / "weaver.log").open("a") as log:
                log.write(f"CHAOS: {time.strftime('%Y/%m/%d %H:%M:%S')}.{int(time.time() % 1 * 1000):03d} {text}\n")

    def _save_evidence(self, outcome: Outcome) -> None:
        name = f"step{outcome.step.number}"
        failed = (*outcome.violations.items(), *outcome.undecided.items())
        lines = [f"{check}: {line}\n" for check, deviations in failed for line in deviations]
        (self._directory / f"{name}-violations.txt").write_text("".join(lines))
        for node in self._cluster.nodes.values():
            with contextlib.suppress(*_NO_ANSWER):
                (node.directory / f"{name}-report.json").write_text(json.dumps(node.report(), indent=1))

    def _restart_mesh(self) -> bool:
        """Restart all routers, so that one lasting defect does not fail all later steps. Returns whether it helped."""
        print("    restarting all routers", flush=True)
        outcome, began = Outcome(Step(0, (), 0, ())), time.monotonic()
        try:
            self._cluster.stop_all()
            self._cluster.start_all()
            for host in self._cluster.nodes:
                self._workload.extend_grace(host)
                self._workload.register_names_again(host)
            healed = time.monotonic()
            self._prober.begin_rounds()
            self._check_state(outcome, healed)
            self._check_frames(outcome, Expectation(), Timeline(began, healed=healed))
        except _NO_ANSWER:
            return False
        return math.inf not in outcome.times.values()


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))
