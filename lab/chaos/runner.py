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
from pathlib import Path

from lab.chaos import checks, delivery, doctor, exemptions
from lab.chaos.checks import Snapshot
from lab.chaos.cluster import Cluster, Programs
from lab.chaos.delivery import Endpoint, Traffic
from lab.chaos.faults import INJECTORS, Phases, Site, UnavailableError
from lab.chaos.inspection import Inspector
from lab.chaos.plan import ONLY_THE_PROCESS, PATH_MTU, Fault, Kind, Plan, Release, Step, Topology
from lab.chaos.probes import Prober
from lab.chaos.summary import Outcome
from lab.chaos.workload import Workload
from lab.net import LabError, load_factor

Check = Callable[[Snapshot], Iterable[str]]
_FRAMES_LIMIT_S = 5.0
# Gossip repairs a lost message within 30 s, and a larger path MTU is found within 60 s. Agreement follows both.
_STATE_LIMIT_S, _PATHS_LIMIT_S, _AGREE_LIMIT_S = 45.0, 60.0, 75.0
_DOCTOR_LIMIT_S = 20.0
# Far below the 60 s after which a silent connection times out.
_DETOUR_LIMIT_S = 15.0
# Load delays the routers' work but not their timers, so strict limits grow by a margin, not by a factor.
_LOAD_MARGIN_S = 5.0
# A check that takes longer is shown with what it waited for.
_SLOW_S = 15.0
# The time from a topology change until the data paths have the new routes.
_ROUTES_S = 1.0
# The time in which a router attaches the deleted programs of its VXLAN device again.
_REPAIR_S = 0.15
_TRANSIT_S = 2.0
_POLL_S = 0.5
_STEPS_PER_BACKUP = 5
_NO_ANSWER = (LabError, OSError, http.client.HTTPException)


class Runner:
    """Runs a plan against a mesh. With `strict`, the time limit for frames does not grow with the machine's load."""

    def __init__(self, plan: Plan, programs: Programs, directory: Path, *, strict: bool) -> None:
        self._plan = plan
        self._directory = directory
        self._strict = strict
        self._cluster = Cluster(plan.variant, programs, directory)
        self._prober = Prober(plan.seed)
        self._workload = Workload(self._cluster, self._prober)
        self._inspector = Inspector(self._cluster, self._workload)
        self._snapshot: Snapshot | None = None
        self._past_faults: list[Fault] = []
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
                outcome = Outcome(step)
                is_last = step.number == len(self._plan.steps) or time.monotonic() >= deadline
                try:
                    self._execute_step(step, outcome, is_last=is_last)
                except _NO_ANSWER as error:
                    outcome.record("commands", [f"{type(error).__name__}: {error}"])
                outcome.record("logs", list(self._inspector.check_logs()))
                if outcome.violations:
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
            self._cluster.stop_all()

    def _execute_step(self, step: Step, outcome: Outcome, *, is_last: bool) -> None:
        if step.number % _STEPS_PER_BACKUP == 1:
            for node in self._cluster.nodes.values():
                node.back_up_state()
        self._fastdp = set(filter(self._snapshot.has_fastdp, self._cluster.nodes)) if self._snapshot else set()
        protected = self._choose_protected_pairs(step)
        self._prober.watch(protected)
        self._mark_logs(f"{step}")
        faults = [(fault, INJECTORS[fault.kind](Site(fault, self._cluster, self._workload))) for fault in step.faults]
        self._advance_faults(faults, outcome)
        started = time.monotonic()
        for index, action in enumerate(step.actions, 1):
            _sleep_until(started + step.seconds * index / (len(step.actions) + 1))
            self._workload.perform(action)
        _sleep_until(started + step.seconds)
        if not step.number:
            self._cluster.start_all()
        elif not outcome.unavailable:
            outcome.record("doctor", list(doctor.check_symptom(self._cluster, step)))
        if step.is_survivable(self._plan.variant):
            self._check_detours(outcome)
        self._advance_faults(faults, outcome)
        if not step.number:
            self._replenish_containers(2)
        self._cluster.redial_from_older_routers()
        healed = time.monotonic()
        self._prober.begin_rounds(may_fragment=bool(step.kinds & PATH_MTU))
        self._mark_logs("healed")
        self._past_faults += step.faults
        for fault in step.faults:
            self._workload.extend_grace(fault.host)
        self._advance_faults(faults, outcome)
        self._workload.repeat_failed_requests()
        self._replenish_containers(1)
        self._check_state(outcome, healed)
        if math.inf not in outcome.times.values():
            self._check_doctor(outcome, on_all_hosts=is_last)
        self._check_frames(outcome, healed, protected)
        outcome.record("leases", self._workload.conflicts)
        self._workload.conflicts = []

    def _advance_faults(self, faults: list[tuple[Fault, Phases]], outcome: Outcome) -> None:
        """Run the next phase of each fault."""
        for fault, phases in faults:
            try:
                next(phases, None)
            except UnavailableError as error:
                outcome.unavailable[fault.kind] = str(error)

    def _replenish_containers(self, minimum: int) -> None:
        for host in self._cluster.nodes:
            while len(self._workload.list_containers(host)) < minimum:
                if self._workload.attach(host, timeout=_STATE_LIMIT_S) is None:
                    raise LabError(f"host {host} allocates no address")

    def _choose_protected_pairs(self, step: Step) -> list[tuple[Endpoint, Endpoint]]:
        """Choose pairs that must lose no unicast frame, because only the kernel forwards it through the faulty host."""
        snapshot, variant = self._snapshot, self._plan.variant
        if snapshot is None or not step.kinds <= ONLY_THE_PROCESS:
            return []
        current = [host for host in variant.hosts if variant.release(host) is Release.CURRENT]
        fast = set(filter(snapshot.has_fastdp, current))
        pairs: list[tuple[Endpoint, Endpoint]] = []
        for one, other in itertools.permutations(sorted(fast), 2):
            in_chain = variant.topology is Topology.CHAIN
            path = set(range(min(one, other), max(one, other) + 1)) if in_chain else {one, other}
            known = in_chain or other in snapshot.list_links(one)
            if known and path <= fast and any(fault.host in path for fault in step.faults):
                pairs.append((self._workload.list_containers(one)[0], self._workload.list_containers(other)[0]))
        return pairs

    # --- checks ---

    def _extend_limit(self, seconds: float) -> float:
        return seconds + (_LOAD_MARGIN_S if self._strict else seconds) * (load_factor() - 1)

    def _check_detours(self, outcome: Outcome) -> None:
        """Check, before the healing, that every pair and every flood gets around the fault."""
        begun = time.monotonic()
        self._prober.begin_rounds()
        completions = self._await_round(begun + self._extend_limit(_DETOUR_LIMIT_S))
        incomplete = [traffic for traffic, completed in completions.items() if completed == math.inf]
        outcome.record("detours", [f"{traffic}: no complete round while the fault lasted" for traffic in incomplete])

    def _check_state(self, outcome: Outcome, healed: float) -> None:
        inspector = self._inspector

        def check_names(snapshot: Snapshot) -> list[str]:
            return list(checks.check_names(snapshot)) or list(inspector.check_answers(snapshot))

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
            elapsed = time.monotonic() - healed
            if "names" not in outcome.violations:
                outcome.record("names", list(checks.find_outliving_names(snapshot)))
            for name, (check, limit) in list(pending.items()):
                # While links are missing, these checks are expensive or hold vacuously.
                if name in ("paths", "agree", "kernel objects", "resources") and "links" in pending:
                    continue
                lines = list(check(snapshot))
                if lines and elapsed > _SLOW_S:
                    outcome.awaited[name] = lines[0]
                if not lines or elapsed > self._extend_limit(limit):
                    outcome.times[name] = math.inf if lines else elapsed
                    outcome.record(name, lines)
                    del pending[name]
            if not pending:
                return
            time.sleep(_POLL_S * min(1 + polls // 4, 3))

    def _remove_abandoned_names(self, outcome: Outcome) -> None:
        """Remove the names that an older router would keep for ever, as its operator has to."""
        for container in self._workload.ended:
            if container.names and (reason := exemptions.excuse_stale_name(self._plan.variant, container.host)):
                self._workload.remove_names(container)
                outcome.exempt[reason] += 1

    def _check_doctor(self, outcome: Outcome, *, on_all_hosts: bool) -> None:
        """Check the faulty hosts and one more in turn, since the command takes 0.5 s."""
        step, nodes = outcome.step, self._cluster.nodes
        hosts = {fault.host for fault in step.faults} | {step.number % len(nodes) + 1}
        deadline = time.monotonic() + self._extend_limit(_DOCTOR_LIMIT_S)
        for host in nodes if on_all_hosts else sorted(hosts):
            while nodes[host].release is Release.CURRENT:
                orphans = nodes[host].list_allocations().keys() & {container.name for container in self._workload.ended}
                past = [fault for fault in self._past_faults if fault.host == host]
                findings = doctor.list_findings(nodes[host])
                had_loss = any(fault.kind is Kind.LOSS for fault in self._past_faults)
                findings = doctor.select_false_findings(findings, past, has_orphans=bool(orphans), had_loss=had_loss)
                if not findings or time.monotonic() > deadline + doctor.allow_for_damping(findings):
                    outcome.record("doctor", [f"host {host} reports: {finding}" for finding in findings])
                    break
                outcome.awaited["doctor"] = f"host {host} reports: {findings[0]}"
                time.sleep(4 * _POLL_S)

    def _check_frames(self, outcome: Outcome, healed: float, protected: list[tuple[Endpoint, Endpoint]]) -> None:
        completions = self._await_round(healed + self._extend_limit(_STATE_LIMIT_S))
        # Now that the state has settled, frames must pass at the full MTU without exception.
        settled = time.monotonic()
        self._prober.begin_rounds()
        last = self._await_round(settled + _FRAMES_LIMIT_S * load_factor())
        until = time.monotonic()
        while not self._prober.has_arrived(settled, until) and time.monotonic() < until + _TRANSIT_S * load_factor():
            time.sleep(0.1)
        record, variant = self._prober.take_record(until), self._plan.variant
        limit = _FRAMES_LIMIT_S * (1.0 if self._strict else load_factor())
        losses = list(delivery.find_losses(record))
        for traffic in Traffic:
            late = [loss for loss in losses if loss.probe.traffic is traffic and loss.probe.sent > healed]
            late.sort(key=lambda loss: -delivery.measure_delay(loss, healed))
            delays = [completions[traffic] - healed, *(delivery.measure_delay(loss, healed) for loss in late[:1])]
            outcome.times[traffic] = math.inf if last[traffic] == math.inf else max(delays)
            if outcome.times[traffic] > limit:
                lines = [loss.describe(healed) for loss in late if delivery.measure_delay(loss, healed) > limit]
                outcome.record(traffic, lines or [f"the first complete round took {outcome.times[traffic]:.1f} s"])
        lost = [loss for loss in losses if loss.probe.traffic is not Traffic.FLOODS]
        lost = [loss for loss in lost if (loss.probe.sender, loss.receiver) in protected]
        outcome.record("unicast without a router", [loss.describe(healed) for loss in lost])
        linked = min(settled, healed + outcome.times["links"] + _ROUTES_S * load_factor())
        faults, repair_s = outcome.step.faults, _REPAIR_S * load_factor()
        for duplicate in sorted(delivery.find_duplicates(record), key=lambda duplicate: -duplicate.copies):
            unicast = duplicate.probe.traffic is not Traffic.FLOODS
            in_kernel = unicast and (duplicate.probe.sender, duplicate.receiver) in protected
            reason = exemptions.excuse_duplicate(variant, duplicate, linked, self._fastdp, protected=in_kernel)
            if reason := reason or exemptions.excuse_unchecked_copy(variant, duplicate, faults, healed, repair_s):
                outcome.exempt[reason] += 1
            else:
                outcome.record("duplicates", [duplicate.describe(healed)])
        before, self._storm_drops = self._storm_drops, self._cluster.switch.count_storm_drops()
        if self._storm_drops > before:
            outcome.record("storms", [f"{self._storm_drops - before} packets exceeded the underlay's rate limit"])

    def _await_round(self, deadline: float) -> dict[Traffic, float]:
        while math.inf in (completions := self._prober.find_completions()).values() and time.monotonic() < deadline:
            time.sleep(0.1)
        self._prober.end_rounds()
        return completions

    # --- after a violation ---

    def _mark_logs(self, text: str) -> None:
        """Write a marker of the test's progress into every router's log."""
        for node in self._cluster.nodes.values():
            with (node.directory / "weaver.log").open("a") as log:
                log.write(f"CHAOS: {time.strftime('%Y/%m/%d %H:%M:%S')}.{int(time.time() % 1 * 1000):03d} {text}\n")

    def _save_evidence(self, outcome: Outcome) -> None:
        name = f"step{outcome.step.number}"
        lines = [f"{check}: {line}\n" for check, violations in outcome.violations.items() for line in violations]
        (self._directory / f"{name}-violations.txt").write_text("".join(lines))
        for node in self._cluster.nodes.values():
            with contextlib.suppress(*_NO_ANSWER):
                (node.directory / f"{name}-report.json").write_text(json.dumps(node.report(), indent=1))

    def _restart_mesh(self) -> bool:
        """Restart all routers, so that one lasting defect does not fail all later steps. Returns whether it helped."""
        print("    restarting all routers", flush=True)
        outcome = Outcome(Step(0, (), 0, ()))
        try:
            self._cluster.stop_all()
            self._cluster.start_all()
            for host in self._cluster.nodes:
                self._workload.extend_grace(host)
                self._workload.register_names_again(host)
            healed = time.monotonic()
            self._prober.begin_rounds()
            self._check_state(outcome, healed)
            self._check_frames(outcome, healed, [])
        except _NO_ANSWER:
            return False
        return math.inf not in outcome.times.values()


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))
