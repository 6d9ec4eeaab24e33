"""Judges the frames of one step by what `mesh.overlay.table` guarantees about losses and copies. Sans-IO.

Losses are counted in probes, which are sent at a fixed interval or, on a busy machine, less often.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from lab.chaos import delivery, exemptions
from lab.chaos.delivery import BROADCAST, DATAGRAM_INTERVAL_S, TICK_S, Delivery, Endpoint, Probe, Traffic
from lab.chaos.plan import ONLY_THE_PROCESS, Fault, Kind, Release, Step, Topology, Variant
from lab.chaos.probes import FLOODS_TO_ALL
from lab.chaos.starvation import Limit, Starvation
from lab.chaos.summary import Outcome

Pair = tuple[Endpoint, Endpoint]
HEALING_LIMIT_S = 5.0
_HOLD_DOWN_S = 0.05
# The time from a topology change until the data paths have the new routes.
_ROUTES_S = 1.0
# When one of these is healed after a detour, a single link returns.
_ON_ONE_LINK = frozenset((Kind.CUT_LINK, Kind.CUT_UDP_ONE_WAY))


@dataclass(slots=True)
class Expectation:
    """The pairs of lasting containers that may lose nothing in a step, and those that broadcast on every tick.

    No fault is on the path of a `healthy` pair. On that of a `protected` one, only a router's process is away while
    its kernel forwards unicast. The floods of an `unlisted` pair do not take its link, and may meet any fault.
    """

    healthy: set[Pair] = field(default_factory=set)
    protected: set[Pair] = field(default_factory=set)
    broadcasters: list[Endpoint] = field(default_factory=list)
    unlisted: set[Pair] = field(default_factory=set)

    def add_unlisted(self, links: Mapping[int, Mapping[int, Collection[str]]]) -> None:
        """Note the unlisted links in each host's status rows. A fault elsewhere may make a host unlist more."""
        self.unlisted |= {pair for pair in self.healthy if "Unlisted" in links[pair[0].host].get(pair[1].host, ())}


@dataclass(slots=True)
class Timeline:
    """The moments of a step. At `detoured`, all frames got around its fault, and at `settled` all state was right.

    `healings` has the start and end of each fault's healing.
    """

    began: float
    detoured: float = math.inf
    healed: float = math.inf
    settled: float = math.inf
    healings: dict[Fault, tuple[float, float]] = field(default_factory=dict)


def derive_expectation(
    variant: Variant,
    step: Step,
    lasting: Mapping[int, Endpoint],
    links: Mapping[int, Collection[int]],
    fast: Collection[int],
) -> Expectation:
    """Decide what a step may not lose, from each host's neighbours and the hosts with fastdp before it."""
    expectation = Expectation()
    for one, other in itertools.permutations(lasting, 2):
        in_chain = variant.topology is Topology.CHAIN
        path = set(range(min(one, other), max(one, other) + 1)) if in_chain else {one, other}
        if (in_chain or other in links[one]) and all(variant.release(host) is Release.CURRENT for host in path):
            kinds = {fault.kind for fault in step.faults if fault.hosts & path}
            if not kinds:
                expectation.healthy.add((lasting[one], lasting[other]))
            elif kinds <= ONLY_THE_PROCESS and path <= set(fast):
                expectation.protected.add((lasting[one], lasting[other]))
    if step.kinds <= _ON_ONE_LINK and step.find_detour_limit(variant):
        expectation.broadcasters = [lasting[host] for host in sorted(step.hosts)]
    return expectation


def compute_flood_loss_limit(hosts: int) -> float:
    """Return for how many seconds a route change may lose floods, if its announcement crosses two links."""
    return 2 * (0.05 + 0.01 * hosts) + (0.1 + 0.005 * hosts) + _HOLD_DOWN_S


@dataclass(frozen=True, slots=True)
class Judge:
    """Adds its verdicts on a step's record to `outcome`."""

    variant: Variant
    expectation: Expectation
    timeline: Timeline
    starvation: Starvation
    outcome: Outcome

    def check_healing(self, record: Sequence[Probe], traffic: Traffic, completed: float) -> None:
        """A round was complete soon after the healing, at the time `completed`, and no frame was lost later."""
        healed = self.timeline.healed
        delays = [(Limit(self.starvation, healed, HEALING_LIMIT_S), completed, "no complete round in time")]
        for loss in delivery.find_losses(record):
            if loss.probe.traffic is traffic and loss.probe.sent > healed:
                start = loss.probe.sent - delivery.measure_delay(loss, healed)
                delays.append((Limit(self.starvation, start, HEALING_LIMIT_S), loss.probe.sent, loss.describe(healed)))
        self.outcome.times[traffic] = max(until - limit.start for limit, until, _ in delays)
        for limit, until, line in reversed(delays):
            self.outcome.record_delay(traffic, [line], limit, until)

    def describe_last_loss(self, record: Sequence[Probe], traffic: Traffic) -> str:
        losses = [loss for loss in delivery.find_losses(record) if loss.probe.traffic is traffic]
        return max(losses, key=lambda loss: loss.probe.sent).describe(self.timeline.healed) if losses else "no loss"

    def check_losses(self, record: Sequence[Probe]) -> None:
        """Healthy and protected pairs lose nothing, and a detour and its end lose no more than their bounds."""
        expectation, timeline = self.expectation, self.timeline
        losses = list(delivery.find_losses(record))
        for loss in losses:
            pair, is_unicast = (loss.probe.sender, loss.receiver), loss.probe.traffic is not Traffic.FLOODS
            takes_link = is_unicast or (loss.probe.destination in FLOODS_TO_ALL and pair not in expectation.unlisted)
            if pair in expectation.healthy and takes_link:
                self.outcome.record("healthy hosts", [loss.describe(timeline.healed)])
            elif pair in expectation.protected and is_unicast:
                self.outcome.record("unicast without a router", [loss.describe(timeline.healed)])
        if (seconds := self.outcome.step.find_detour_limit(self.variant)) and timeline.detoured < math.inf:
            # The healing of a NAT fault is an outage of its own, and begins at `detoured`.
            lost = (loss for loss in losses if loss.probe.in_flow and loss.probe.sent < timeline.detoured)
            when = f"before a detour around {self.outcome.step.faults[0].kind}"
            self._count_losses("detours", when, lost, DATAGRAM_INTERVAL_S, seconds)
        if expectation.broadcasters and timeline.detoured < math.inf:
            lost = (
                loss
                for loss in losses
                if loss.probe.sender in expectation.broadcasters
                and loss.probe.destination == BROADCAST
                and loss.probe.sent > timeline.detoured
            )
            seconds = compute_flood_loss_limit(len(self.variant.hosts))
            self._count_losses("route changes", "of floods when a link returns", lost, TICK_S, seconds)

    def _count_losses(self, check: str, when: str, losses: Iterable[Delivery], interval: float, seconds: float) -> None:
        """No pair loses more probes than are sent in `seconds`. Those of one interval count as one."""
        by_pair = defaultdict(list)
        for loss in losses:
            by_pair[loss.probe.sender, loss.receiver].append(loss.probe.sent)
        self.outcome.losses[when] = 0.0
        for (sender, receiver), times in by_pair.items():
            count = len({sent // interval for sent in times})
            self.outcome.losses[when] = max(self.outcome.losses[when], count * interval)
            line = f"{count} probes from {sender} to {receiver} were lost {when}, more than those of {seconds:.2f} s"
            # An outage of the limit's length can touch one interval more.
            limit = Limit(self.starvation, min(times), seconds + interval)
            self.outcome.record_delay(check, [line], limit, min(times) + count * interval)

    def check_copies(self, record: Sequence[Probe], fast: Collection[int]) -> None:
        """Every frame arrives at most once. `fast` lists the hosts that have used fastdp during the step."""
        timeline = self.timeline
        linked = min(timeline.settled, timeline.healed + self.outcome.times["links"] + _ROUTES_S)
        for duplicate in sorted(delivery.find_duplicates(record), key=lambda duplicate: -duplicate.copies):
            pair, is_unicast = (
                (duplicate.probe.sender, duplicate.receiver),
                duplicate.probe.traffic is not Traffic.FLOODS,
            )
            in_kernel = is_unicast and pair in self.expectation.protected
            reason = (
                exemptions.excuse_duplicate(self.variant, duplicate, linked, fast, protected=in_kernel)
                or exemptions.excuse_unchecked_copy(self.variant, duplicate, timeline.healings)
                or self._excuse_delayed_copy(duplicate, linked)
            )
            if reason:
                self.outcome.exempt[reason] += 1
            else:
                self.outcome.record("duplicates", [duplicate.describe(timeline.healed)])

    def _excuse_delayed_copy(self, duplicate: Delivery, linked: float) -> str:
        """Permit the one further copy of a flood that a change of a parent lets through after its hold-down."""
        probe = duplicate.probe
        may_change = (
            self.timeline.began <= probe.sent < linked
            and (probe.sender, duplicate.receiver) not in self.expectation.healthy - self.expectation.unlisted
        )
        is_delayed = max(probe.arrivals[duplicate.receiver]) - probe.sent >= _HOLD_DOWN_S
        if probe.traffic is Traffic.FLOODS and duplicate.copies == 2 and may_change and is_delayed:
            return "while routes changed, a second copy of a flood was delayed for longer than the hold-down"
        return ""
