"""Describes packets, and the rules and chains of nftables and iptables, in a form that can be evaluated. Sans-IO."""

import re
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import product
from typing import NamedTuple

# Conntrack's states, as nftables encodes them.
INVALID, ESTABLISHED, NEW, UNTRACKED = 1, 2, 8, 64
# The flags of a cached TCP segment: ACK, with any of FIN, PSH, URG, ECE and CWR.
_CACHED_FLAGS = tuple(sum(flags, 0x10) for flags in product((0, 0x01), (0, 0x08), (0, 0x20), (0, 0x40), (0, 0x80)))
_SYN, _SYN_ACK = 0x02, 0x12

# A rule that logs at such a rate wants only samples.
RATE_LIMITS = ("limit", "hashlimit")
# The types of addresses, as routes have them.
UNICAST, LOCAL, BROADCAST, MULTICAST = 1, 2, 3, 5
# No interface can have this name.
OTHER_INTERFACE = "/"

# This prefix marks our rules in the chains of iptables.
COMMENT_PREFIX = "weave: "
# The comments of all releases. An operator's comment may begin with the prefix too.
_OWN_COMMENT = re.compile(
    rf"{COMMENT_PREFIX}(?:(?:between|from|answers to) containers|what network policy let pass|to [0-9a-f.:]+/\d+"
    r"|DNS at [0-9a-f.:]+, (?:tcp|udp))"
)


class Traffic(NamedTuple):
    """A kind of packets. None is any value; a missing interface is "" and 0."""

    version: int
    protocol: int | None = None
    state: int | None = None
    port: int | None = None  # the destination port
    input: str | None = None
    input_index: int | None = None
    output: str | None = None
    output_index: int | None = None
    source: bytes | None = None
    destination: bytes | None = None
    packet_type: int | None = None
    source_port: int | None = None
    # The mark of the packet and of its connection.
    mark: int | None = None
    has_ipsec: bool | None = None
    destination_type: int | None = None
    # Conntrack's status bits; 0 for a new connection without NAT.
    status: int | None = None
    # Whether a conntrack helper, such as the one for FTP, follows the connection or has expected it.
    has_helper: bool | None = None


# Returns whether traffic matches, or None if some of its flows may.
Condition = Callable[[Traffic], bool | None]


@dataclass(slots=True, eq=False, repr=False)
class Exclusion:
    """An inverted condition, such as `! --mark 1`. Where it cannot be decided, most flows are likely to meet it."""

    condition: Condition

    def __call__(self, traffic: Traffic) -> bool | None:
        return self.condition(traffic)


class Verdict(Enum):
    CONTINUE = auto()
    RETURN = auto()
    ACCEPT = auto()
    DROP = auto()


@dataclass(slots=True, eq=False, repr=False)
class Rule:
    """A rule, as far as it matters to our packets."""

    name: str
    conditions: list[Condition] = field(default_factory=list)
    per_packet: str = ""  # names what the rule tests or does for each packet
    verdict: Verdict = Verdict.CONTINUE
    jump: str = ""
    alters: bool = False  # it changes packets or marks
    remembers: bool = False  # it writes what other rules can read, such as a set of banned addresses
    counts: bool = False  # it counts or logs packets
    logs: bool = False
    may_untrack: bool = False
    tests_link: bool = False  # it depends on a MAC address or a bridge port
    # It matches all interfaces but some, as `! -o wg0` does. Loopback, which forwards nothing, does not count.
    excepts_interface: bool = False
    selects_few: bool = False  # it matches listed hosts, excessive rates or unusual headers
    has_matched: bool = False  # its counter is above zero
    # Its comparisons with one interface or port, such as `input eth0` or `not port 53`. Only nftables supplies them.
    literals: tuple[str, ...] = ()

    def require(self, attribute: str, test: Callable[..., bool], *, inverted: bool = False) -> None:
        """Add a condition on a field of `Traffic`. `inverted` means that the test excludes the values that it names."""

        def condition(traffic: Traffic) -> bool | None:
            return None if (value := getattr(traffic, attribute)) is None else test(value)

        self.conditions.append(Exclusion(condition) if inverted else condition)

    def require_unknown(self, *, inverted: bool = False) -> None:
        """Add a condition on something else that the packets of a flow share."""
        self.conditions.append(Exclusion(lambda _: None) if inverted else lambda _: None)

    def require_flags(self, test: Callable[[int], bool]) -> None:
        """Add a condition on the flags of TCP."""
        results = set(map(test, _CACHED_FLAGS))
        # The verdict on a SYN-ACK gives the server's direction its first lifetime.
        if len(results | {matches_syn_ack := test(_SYN_ACK)}) > 1:
            self.per_packet = self.per_packet or "TCP flags"

        def may_match(traffic: Traffic) -> bool | None:
            if traffic.protocol != socket.IPPROTO_TCP:
                return None if traffic.protocol is None else False
            if traffic.state == NEW:
                return test(_SYN)
            # By now the rule is complete. One that drops or alters only a SYN-ACK lets nothing be cached.
            spares = self.verdict in (Verdict.ACCEPT, Verdict.RETURN)
            return any(results) or (matches_syn_ack and spares)

        self.conditions.append(may_match)


# One rule of the kernel. If it has a verdict map, there is a `Rule` for each key.
Entry = Sequence[Rule]


class InstalledRule(NamedTuple):
    """A rule, ours or another program's. nftables knows it by its `handle`, and legacy iptables by its `arguments`."""

    comment: str
    entry: Entry
    handle: int = 0
    arguments: Sequence[str] = ()
    expressions: Sequence[str] = ()

    @property
    def is_ours(self) -> bool:
        return bool(_OWN_COMMENT.fullmatch(self.comment)) and all(part.verdict is Verdict.ACCEPT for part in self.entry)


class Chain(NamedTuple):
    """A base chain."""

    name: str  # in nftables, this includes family and table
    rules: Sequence[InstalledRule]
    policy: Rule
    read_chain: Callable[[str], Sequence[Rule]]  # reads the target of a jump

    @property
    def entries(self) -> list[Entry]:
        """The rules, followed by the policy."""
        return [*(rule.entry for rule in self.rules), [self.policy]]
