"""Turns a seed into a variant of the mesh and a list of steps. Sans-IO.

A plan with fewer steps is a prefix of one with more, so a failure is repeated by its seed and the number of its step.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

SPARSE_HOSTS = 6


class Topology(StrEnum):
    """How the routers are linked."""

    FULL = "full"
    CHAIN = "chain"
    DEGREE = "degree"
    # All peers are given, and the mesh is sparse from `SPARSE_HOSTS` on. No seed chooses it.
    SPARSE = "sparse"


class Release(StrEnum):
    """The program on a host: the one under test, an earlier build of weave_py, or Weave Net 2.8."""

    CURRENT = "current"
    EARLIER = "earlier"
    WEAVE_NET = "weave-net"


class Kind(StrEnum):
    """A kind of fault; `faults.py` describes each."""

    KILL = "kill"
    STOP = "stop"
    REPLACE = "replace"
    OTHER_DATA_PATH = "other-data-path"
    SUSPEND = "suspend"
    REBOOT = "reboot"
    STATE_LOST = "state-lost"
    STATE_OLD = "state-old"
    DISK_FULL = "disk-full"
    CLOCK = "clock"
    FLUSH_RULES = "flush-rules"
    REMOVE_VXLAN = "remove-vxlan"
    REMOVE_QDISC = "remove-qdisc"
    REMOVE_CONTROL_TAP = "remove-control-tap"
    REMOVE_SLEEVE_TAP = "remove-sleeve-tap"
    RESET_PORT_FLAGS = "reset-port-flags"
    FORGET = "forget"
    RMPEER = "rmpeer"
    ROTATE_PASSWORD = "rotate-password"
    ISOLATE_HOST = "isolate-host"
    ISOLATE_PAIR = "isolate-pair"
    CUT_LINK = "cut-link"
    CUT_INBOUND = "cut-inbound"
    CUT_OUTBOUND = "cut-outbound"
    CUT_TCP = "cut-tcp"
    CUT_UDP = "cut-udp"
    CUT_UDP_ONE_WAY = "cut-udp-one-way"
    CUT_VXLAN = "cut-vxlan"
    LOSS = "loss"
    DROP_LARGE = "drop-large"
    LOWER_MTU = "lower-mtu"
    INTERFACE_DOWN = "interface-down"
    NEW_ADDRESS = "new-address"
    NAT = "nat"
    SYMMETRIC_NAT = "symmetric-nat"
    NAT_REBOOT = "nat-reboot"


class Verb(StrEnum):
    """A change of the containers; `workload.py` describes each."""

    ATTACH = "attach"
    DETACH = "detach"
    END = "end"
    SHORT_LIVED = "short-lived"
    MOVE = "move"
    REPLACE = "replace"
    NAME = "name"
    UNNAME = "unname"
    GROUP = "group"


# The router does not respond during these faults.
ROUTER_AWAY = frozenset((
    Kind.KILL, Kind.STOP, Kind.OTHER_DATA_PATH, Kind.SUSPEND, Kind.REBOOT, Kind.STATE_LOST, Kind.STATE_OLD, Kind.RMPEER,
))  # fmt: skip
# These faults leave the kernel's data path and the underlay intact.
ONLY_THE_PROCESS = frozenset((Kind.KILL, Kind.STOP, Kind.SUSPEND, Kind.REPLACE))
PATH_MTU = frozenset((Kind.DROP_LARGE, Kind.LOWER_MTU))
_NEED_FASTDP = frozenset((Kind.REMOVE_VXLAN, Kind.REMOVE_QDISC, Kind.REMOVE_CONTROL_TAP, Kind.CUT_VXLAN))
# The router has to repair these faults by itself.
REMOVALS = _NEED_FASTDP - {Kind.CUT_VXLAN} | {Kind.FLUSH_RULES, Kind.REMOVE_SLEEVE_TAP, Kind.RESET_PORT_FLAGS}
# A TAP device exists only while its router runs.
_ON_A_TAP = frozenset((Kind.REMOVE_CONTROL_TAP, Kind.REMOVE_SLEEVE_TAP))
_ON_A_LINK = frozenset((Kind.FORGET, Kind.ISOLATE_PAIR, Kind.CUT_LINK, Kind.CUT_UDP_ONE_WAY))
_ON_TWO_HOSTS = frozenset((Kind.RMPEER, Kind.NAT, Kind.SYMMETRIC_NAT))
# The other kinds test only the router that they hit, so they spare older routers.
_ON_ANY_RELEASE = _ON_A_LINK | {
    *(Kind.KILL, Kind.STOP, Kind.SUSPEND, Kind.ISOLATE_HOST, Kind.CUT_INBOUND, Kind.CUT_OUTBOUND),
    *(Kind.CUT_TCP, Kind.CUT_UDP, Kind.LOSS, Kind.INTERFACE_DOWN),
}
# Routers must work around these faults within so many seconds: by another link in a full mesh, and else by TCP.
_BY_TCP_S = {Kind.CUT_UDP: 5.0, Kind.CUT_UDP_ONE_WAY: 5.0}
_BY_RELAY_S = {
    Kind.CUT_LINK: 2.0, Kind.CUT_UDP_ONE_WAY: 2.0, Kind.NAT: 6.0, Kind.SYMMETRIC_NAT: 6.0, Kind.NAT_REBOOT: 12.0,
}  # fmt: skip
# Two faults may hit the same host, unless both are in one of these groups.
_RESTARTS = ROUTER_AWAY | {Kind.REPLACE, Kind.CLOCK}
_EXCLUSIVE = (
    # An operator's commands need a running router.
    _RESTARTS | {Kind.FORGET, Kind.ROTATE_PASSWORD},
    # They change eth0.
    {Kind.REBOOT, Kind.LOWER_MTU, Kind.INTERFACE_DOWN, Kind.NEW_ADDRESS, Kind.NAT, Kind.SYMMETRIC_NAT, Kind.NAT_REBOOT},
    # One would delete the object that the other is to delete.
    REMOVALS | {Kind.REBOOT, Kind.OTHER_DATA_PATH},
    # They need room on the disk, as does a start after a clean stop.
    _RESTARTS - {Kind.KILL, Kind.SUSPEND, Kind.REBOOT} | {Kind.DISK_FULL, Kind.FORGET, Kind.ROTATE_PASSWORD},
)
_AMOUNTS: dict[Kind, Sequence[int]] = {
    Kind.LOSS: range(10, 61, 10),
    Kind.CLOCK: (-86400, -3600, -120, 120, 3600, 86400),
}
ALLOCATING = frozenset((Verb.ATTACH, Verb.SHORT_LIVED, Verb.MOVE, Verb.REPLACE))
# Ranges of seconds and their weights. The longest exceeds the protocols' timeouts of 60 s.
_DURATIONS_S = {(1, 8): 84, (15, 35): 12, (70, 70): 4}
LONGEST_S = 70


@dataclass(frozen=True, slots=True)
class Options:
    """The user's choices; the seed decides each one that is None. Each older release in `beside` gets one host."""

    steps: int = 20
    longest_s: int = LONGEST_S
    hosts: int | None = None
    topology: Topology | None = None
    password: bool | None = None
    data_paths: str | None = None
    beside: tuple[Release, ...] = ()
    kinds: tuple[Kind, ...] = tuple(Kind)
    flow_cache: str = "on"
    direct_routing: str = "off"
    slow_heartbeats: bool = False


@dataclass(frozen=True, slots=True)
class Variant:
    """The configuration of a mesh. Hosts are numbered from 1, and those in `fast` start with fastdp."""

    topology: Topology
    degree: int
    password: bool
    releases: tuple[Release, ...]
    fast: frozenset[int]
    flow_cache: str = "on"
    direct_routing: str = "off"
    slow_heartbeats: bool = False

    @property
    def hosts(self) -> range:
        return range(1, len(self.releases) + 1)

    def release(self, host: int) -> Release:
        return self.releases[host - 1]

    def targets(self, host: int) -> list[int]:
        """Return the peers that are listed on a router's command line."""
        if self.topology in (Topology.FULL, Topology.SPARSE):
            return [other for other in self.hosts if other != host]
        return [host - 1] if host > 1 else []

    def __str__(self) -> str:
        hosts = [
            f"{host}:{'fastdp' if host in self.fast else 'sleeve'}"
            + ("" if self.release(host) is Release.CURRENT else f"({self.release(host)})")
            for host in self.hosts
        ]
        shape = f"degree {self.degree}" if self.topology is Topology.DEGREE else self.topology
        password = "with" if self.password else "no"
        modes = f"flow cache {self.flow_cache}, direct routing {self.direct_routing}"
        modes += ", slow heartbeats" * self.slow_heartbeats
        return f"{shape}, {password} password, {modes}, hosts {' '.join(hosts)}"


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault at a host. `other`: the second host, if the kind has one; `amount`: percent lost, or seconds of skew."""

    kind: Kind
    host: int
    other: int = 0
    amount: int = 0

    @property
    def hosts(self) -> frozenset[int]:
        return frozenset((self.host, self.other)) - {0}

    def __str__(self) -> str:
        hosts = f"{self.host},{self.other}" if self.other else self.host
        return f"{self.kind} {hosts}" + (f" ({self.amount})" if self.amount else "")


@dataclass(frozen=True, slots=True)
class Action:
    """A change of a host's containers. `other` is the target of a move; `choice` selects a container or group."""

    verb: Verb
    host: int
    other: int
    choice: int

    def __str__(self) -> str:
        return f"{self.verb} {self.host}" + (f">{self.other}" if self.verb is Verb.MOVE else "")


@dataclass(frozen=True, slots=True)
class Step:
    """Faults that last for `seconds` and are then healed in order, and the actions that run meanwhile."""

    number: int
    faults: tuple[Fault, ...]
    seconds: int
    actions: tuple[Action, ...]

    @property
    def kinds(self) -> frozenset[Kind]:
        return frozenset(fault.kind for fault in self.faults)

    @property
    def hosts(self) -> frozenset[int]:
        """The hosts that have a fault."""
        return frozenset(host for fault in self.faults for host in fault.hosts)

    def find_detour_limit(self, variant: Variant) -> float | None:
        """Return the seconds within which all frames must pass again while the fault lasts; None if they need not."""
        limits = _BY_TCP_S | _BY_RELAY_S if variant.topology is Topology.FULL else _BY_TCP_S
        applies = len(self.faults) == 1 and set(variant.releases) == {Release.CURRENT}
        return limits.get(self.faults[0].kind) if applies else None

    def __str__(self) -> str:
        if not self.faults:
            return f"step {self.number}: the mesh forms"
        faults, actions = " + ".join(map(str, self.faults)), ", ".join(map(str, self.actions))
        return f"step {self.number}: {faults} for {self.seconds} s; {actions}"


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that a seed decides."""

    seed: int
    variant: Variant
    steps: tuple[Step, ...]


def make_plan(seed: int, options: Options) -> Plan:
    """Return the plan of a seed. Raises ValueError if none of the chosen kinds applies to the variant."""
    variant = _choose_variant(random.Random(f"variant {seed}"), options)
    steps = _generate_steps(random.Random(f"steps {seed}"), variant, options)
    return Plan(seed, variant, tuple(next(steps) for _ in range(options.steps)))


def _choose_variant(rng: random.Random, options: Options) -> Variant:
    # Everything is drawn even if an option overrides it, so that one option changes one property.
    count, topology = rng.randint(5, 7), rng.choice((Topology.FULL, Topology.CHAIN, Topology.DEGREE))
    count = max(count, SPARSE_HOSTS) if options.topology is Topology.SPARSE else count
    degree, password = rng.randint(2, 3), rng.random() < 0.25
    data_paths = rng.choice(("mixed", "mixed", "mixed", "fastdp"))
    hosts = list(range(1, (options.hosts or count) + 1))
    in_mixed = rng.sample(hosts, rng.randint(len(hosts) // 2 + 1, len(hosts) - 1))
    fast = {"mixed": in_mixed, "fastdp": hosts, "sleeve": []}[options.data_paths or data_paths]
    older = dict(zip(rng.sample(hosts, len(options.beside)), options.beside, strict=True))
    return Variant(
        # As a relay, an earlier build can keep an empty flood tree for a peer that has returned.
        options.topology or (Topology.FULL if Release.EARLIER in options.beside else topology),
        degree,
        password if options.password is None else options.password,
        tuple(older.get(host, Release.CURRENT) for host in hosts),
        # Weave Net's fast data path needs Open vSwitch, which many kernels lack.
        frozenset(host for host in fast if older.get(host) is not Release.WEAVE_NET),
        options.flow_cache,
        options.direct_routing,
        options.slow_heartbeats,
    )


def _generate_steps(rng: random.Random, variant: Variant, options: Options) -> Iterator[Step]:
    fast, number = set(variant.fast), 0
    while True:
        # Every kind begins one step before any begins a second one.
        before = number
        for kind in rng.sample(options.kinds, len(options.kinds)):
            faults = _choose_faults(rng, variant, fast, kind, options.kinds)
            if not faults:
                continue
            number += 1
            fast ^= {fault.host for fault in faults if fault.kind is Kind.OTHER_DATA_PATH}
            seconds = rng.randint(*rng.choices(list(_DURATIONS_S), list(_DURATIONS_S.values()))[0])
            yield Step(number, faults, min(seconds, options.longest_s), _choose_actions(rng, variant, faults))
        if number == before:
            raise ValueError(f"none of the faults {', '.join(options.kinds)} applies to this mesh: {variant}")


def _choose_faults(
    rng: random.Random, variant: Variant, fast: set[int], kind: Kind, kinds: Sequence[Kind]
) -> tuple[Fault, ...]:
    """Choose a fault of this kind, and often a second one at the same host or at others. Empty if none applies."""
    placements = _list_placements(variant, fast, kind)
    if not placements:
        return ()
    first = _make_fault(rng, kind, placements)
    if rng.random() < 0.5 or kind is Kind.ROTATE_PASSWORD:
        together = rng.random() < 0.5
        for other in rng.sample(kinds, len(kinds)):
            if other is kind or (together and any({kind, other} <= group for group in _EXCLUSIVE)):
                continue
            placements = _list_placements(variant, fast, other)
            if together:
                placements = [hosts for hosts in placements if hosts[0] == first.host]
            else:
                placements = [hosts for hosts in placements if first.hosts.isdisjoint(hosts)]
            if placements:
                second = _make_fault(rng, other, placements)
                needs_router = kind is Kind.ROTATE_PASSWORD or (kind in _ON_A_TAP and other in ROUTER_AWAY)
                return (second, first) if needs_router else (first, second)
    return (first,)


def _make_fault(rng: random.Random, kind: Kind, placements: Sequence[tuple[int, int]]) -> Fault:
    return Fault(kind, *rng.choice(placements), rng.choice(_AMOUNTS.get(kind, (0,))))


def _list_placements(variant: Variant, fast: set[int], kind: Kind) -> list[tuple[int, int]]:
    """Return the values of `host` and `other` that a fault of this kind can have."""
    # A password means sleeve on kernels without ESP, and Weave Net cannot take part in a rotation.
    if kind in _NEED_FASTDP and variant.password:
        return []
    if kind is Kind.ROTATE_PASSWORD and (not variant.password or Release.WEAVE_NET in variant.releases):
        return []
    # Older routers never raise the MTU of a sleeve link again.
    if kind in PATH_MTU and set(variant.releases) != {Release.CURRENT}:
        return []
    hosts = [host for host in variant.hosts if kind in _ON_ANY_RELEASE or variant.release(host) is Release.CURRENT]
    hosts = [host for host in hosts if kind not in _NEED_FASTDP or host in fast]
    if kind in _ON_A_LINK:
        links = [(host, other) for host in hosts for other in variant.targets(host)]
        return links + [(other, host) for host, other in links]
    if kind in _ON_TWO_HOSTS:
        return [(host, other) for host in hosts for other in hosts if other != host]
    return [(host, 0) for host in hosts]


def _choose_actions(rng: random.Random, variant: Variant, faults: Sequence[Fault]) -> tuple[Action, ...]:
    away = {fault.host for fault in faults if fault.kind in ROUTER_AWAY}
    # Our command line cannot attach containers to Weave Net, so its hosts keep those that they have.
    hosts = [host for host in variant.hosts if variant.release(host) is not Release.WEAVE_NET]
    usable = [host for host in hosts if host not in away]
    verbs = list(Verb)
    if any(fault.kind is Kind.RMPEER for fault in faults):
        # The addresses of a removed host are free for others, although this one will return with its containers.
        verbs = [verb for verb in verbs if verb not in ALLOCATING]
    actions = []
    for _ in range(rng.randint(1, 3)):
        verb = rng.choice(verbs)
        possible = hosts if verb in (Verb.END, Verb.GROUP) else usable
        # Hosts with a fault are preferred, because their changes are the most likely to get lost.
        host = rng.choice(possible + 3 * [fault.host for fault in faults if fault.host in possible])
        other = rng.choice([other for other in usable if other != host] or [host])
        actions.append(Action(verb, host, other, rng.randrange(1000)))
    return tuple(actions)
