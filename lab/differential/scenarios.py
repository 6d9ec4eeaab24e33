"""Generates the scenario of a seed. Sans-IO.

A scenario is one flow between containers of its own, from a client on host 1. Consecutive seeds form a *round*: they
run at the same time on the same hosts, and so share br_netfilter and a condition of a host. These depend only on the
round's number, so a seed has the same scenario when it runs alone.
"""

import random
from dataclasses import dataclass
from enum import StrEnum

from lab.differential.conditions import BLOCKS, CONDITIONS, Condition, Scope, Time, Trait

ROUND_SIZE = 10
# Rounds are dealt out to this many pairs of hosts, which run side by side. The last pair lacks br_netfilter.
LANES = 3
# A packet rule may end caching for its whole host, so only some rounds have any, in their first scenarios.
_RULES, _RULES_PER_ROUND = "rules", 4


class Opening(StrEnum):
    PLAIN = "plain"
    REFUSED_FIRST = "refused-first"
    SYN_REPEATED = "syn-repeated"
    SIMULTANEOUS = "simultaneous"
    FAST_OPEN = "fast-open"


class Action(StrEnum):
    """What one end of a flow does."""

    MAGIC = "magic-payloads"
    BULK = "bulk"
    IDLE = "idle"
    UNACKNOWLEDGED = "unacknowledged-data"
    RESET_OUTSIDE = "stray-reset-outside-window"
    RESET_INSIDE = "stray-reset-inside-window"
    SYN = "stray-syn"
    FIN = "stray-fin"
    OLD_DATA = "stray-old-data"
    FRAGMENTS = "fragments"
    OUTSIDER = "outsider"
    CLOSE = "close"
    HALF_CLOSE = "half-close"
    CLOSE_BOTH = "simultaneous-close"
    RESET = "reset"
    REUSE = "reuse-port"


class PoolEvent(StrEnum):
    """What happens to a pool of connections during its second pause."""

    NOTHING = "nothing"
    DROP_RULE = "drop-rule"
    SET_ELEMENT = "set-element"
    DELETED_ENTRY = "deleted-entry"
    ENDED_BY_POLICY = "ended-by-policy"
    BLACKHOLE_ROUTE = "blackhole-route"
    ISOLATED_PORT = "isolated-port"
    EXPIRY = "expiry"


STRAYS = (Action.RESET_OUTSIDE, Action.RESET_INSIDE, Action.SYN, Action.FIN, Action.OLD_DATA)
_TCP_ACTIONS = (Action.MAGIC, Action.BULK, Action.BULK, Action.IDLE, Action.UNACKNOWLEDGED, *STRAYS)
_UDP_ACTIONS = (Action.MAGIC, Action.IDLE, Action.FRAGMENTS, Action.OUTSIDER)
_CLOSINGS = (Action.CLOSE, Action.HALF_CLOSE, Action.CLOSE_BOTH, Action.RESET, Action.RESET)


@dataclass(frozen=True, slots=True)
class Step:
    action: Action
    by_client: bool

    def __str__(self) -> str:
        return f"{self.action} by the {'client' if self.by_client else 'server'}"


@dataclass(frozen=True, slots=True)
class Placement:
    """A condition at one end. For a condition of a host, the client's end is host 1 and the other is host 2."""

    name: str
    at_client: bool
    time: Time

    @property
    def condition(self) -> Condition:
        return CONDITIONS[self.name]

    def holds(self, changed: bool) -> bool:
        return self.time is not (Time.REMOVED if changed else Time.ADDED)

    def __str__(self) -> str:
        places = ("host 2", "host 1") if self.condition.scope in (Scope.HOST, Scope.SWITCH) else ("server", "client")
        return f"{self.name} ({places[self.at_client]}, {self.time})"


@dataclass(frozen=True, slots=True)
class Scenario:
    """`shared` is the condition of the round. With `forged_syns`, the underlay sends SYNs with the flow's addresses.

    `steps` follow the change of the conditions. A `brief` connection is a further one, which is closed in the same way
    right after its first messages. With `pool`, further connections between the same containers meet that event, which
    is the same for a whole round, since one that ends all leases would hide the others.
    """

    seed: int
    br_netfilter: bool
    shared: Placement | None
    own: Placement | None
    tcp: bool
    version: int
    remote: bool
    dnat: bool
    snat: bool
    one_way: bool
    mark: int
    traffic_class: int
    forged_syns: bool
    opening: Opening
    steps: tuple[Step, ...]
    brief: tuple[Step, ...]
    pool: PoolEvent | None

    @property
    def slot(self) -> int:
        """The number of the scenario's containers."""
        return self.seed % ROUND_SIZE

    @property
    def lane(self) -> int:
        return self.seed // ROUND_SIZE % LANES

    @property
    def placements(self) -> list[Placement]:
        return [placement for placement in (self.shared, self.own) if placement]

    def has_trait(self, trait: Trait) -> bool:
        return any(trait in placement.condition.traits for placement in self.placements)

    def __str__(self) -> str:
        words = {
            f"{'TCP' if self.tcp else 'UDP'} over IPv{self.version}": True,
            "two hosts" if self.remote else "one host": True,
            "br_netfilter" if self.br_netfilter else "no br_netfilter": True,
            "DNAT": self.dnat,
            "SNAT": self.snat,
            "one-way": self.one_way,
            f"connection mark {self.mark:#x}": self.mark,
            f"traffic class {self.traffic_class:#x}": self.traffic_class,
            "forged SYNs": self.forged_syns,
            f"opening {self.opening}": self.tcp,
            f"a pool with {self.pool}": self.pool,
        }
        parts = [word for word, applies in words.items() if applies] + list(map(str, self.placements))
        steps = "".join(f"; {step}" for step in self.steps)
        return f"seed {self.seed}: {', '.join(parts)}{steps}{'; also on a brief connection' if self.brief else ''}"


def _list_conditions(*scopes: Scope) -> list[str]:
    return [name for name, condition in CONDITIONS.items() if condition.scope in scopes]


def _deal_round(number: int) -> str:
    """Return the condition of a round, `_RULES` or "". Rounds come from a shuffled deck, so a long run has each."""
    deck = [*_list_conditions(Scope.HOST, Scope.SWITCH), *[_RULES] * 5, "", ""]
    cycle, position = divmod(number, len(deck))
    random.Random(f"deck {cycle}").shuffle(deck)
    return deck[position]


def _place_condition(rng: random.Random, name: str) -> Placement:
    condition = CONDITIONS[name]
    time = rng.choice(condition.times)
    return Placement(name, rng.random() < 0.5, time)


def _draw_steps(rng: random.Random, tcp: bool, one_way: bool) -> tuple[tuple[Step, ...], tuple[Step, ...]]:
    """Return the steps of the open flow, and those that close it."""
    actions = dict.fromkeys(rng.choices(_TCP_ACTIONS if tcp else _UDP_ACTIONS, k=rng.randint(0, 3)))
    steps = tuple(Step(action, one_way or action is Action.OUTSIDER or rng.random() < 0.5) for action in actions)
    closing = (Step(rng.choice(_CLOSINGS), rng.random() < 0.5),) if tcp else ()
    return steps, closing + ((Step(Action.REUSE, True),) if rng.random() < 0.6 else ())


def make_scenario(seed: int) -> Scenario:
    number, slot = divmod(seed, ROUND_SIZE)
    common, rng = random.Random(f"round {number}"), random.Random(f"scenario {seed}")
    br_netfilter = number % LANES != LANES - 1
    kind = _deal_round(number)
    shared = _place_condition(common, kind) if kind in CONDITIONS else None
    is_blocked = shared is not None and not BLOCKS.isdisjoint(shared.condition.traits)
    own = None
    if kind == _RULES and slot < _RULES_PER_ROUND:
        own = _place_condition(rng, rng.choice(_list_conditions(Scope.RULE)))
    elif not is_blocked and rng.random() < 0.3:
        own = _place_condition(rng, rng.choice(_list_conditions(Scope.PORT, Scope.CONTAINER)))
    traits = {trait for placement in (shared, own) if placement for trait in placement.condition.traits}
    tcp = rng.random() < 0.7 and Trait.UDP_ONLY not in traits
    remote = rng.random() < 0.7 or is_blocked or Trait.EXPECTS_VXLAN in traits
    dnat, snat = rng.choice(((False, False), (False, False), (True, False), (True, False), (False, True), (True, True)))
    if not br_netfilter:
        # The host translates only what it routes, and a reply returns to it only after SNAT.
        dnat = snat = dnat and snat
    one_way = not tcp and not is_blocked and rng.random() < 0.3
    opening = rng.choice((Opening.PLAIN, *Opening)) if tcp else Opening.PLAIN
    if opening is Opening.SIMULTANEOUS and (dnat or snat):
        opening = Opening.PLAIN
    steps, closing = _draw_steps(rng, tcp, one_way)
    if is_blocked or Trait.LIMITS_RATE in traits:
        steps = closing = ()
    mark, traffic_class = rng.choice((0, 0x2A, 0x4000)), rng.choice((0, 0, 0xB8, 0xE0))
    forged_syns = tcp and remote and not (dnat or snat) and rng.random() < 0.3
    brief = closing if tcp and rng.random() < 0.5 else ()
    flow = tcp, rng.choice((4, 6)), remote, dnat, snat, one_way, mark, traffic_class, forged_syns, opening
    # To wait for the end of a long lease takes as long as two rounds.
    event = common.choices(list(PoolEvent), [1 if event is PoolEvent.EXPIRY else 3 for event in PoolEvent])[0]
    pool = event if tcp and rng.random() < 0.5 else None
    return Scenario(seed, br_netfilter, shared, own, *flow, steps + closing, brief, pool)
