"""The content of the table `inet weave_npc` as values: chains, sets, maps, counters; and changes of it.

Keys of sets and maps are encoded as the kernel compares them: addresses in network byte order, parts of a concatenation
one after another, each padded to four bytes (`element`). So a plan can be compared with the kernel's table byte for
byte. Names contain a hash of the object's content, comments tell it in words. This module knows neither Kubernetes nor
netlink.

A packet passes, in this order: the base chain's exemptions, the verdict map of the direction, the class chain. That one
has administrators' policies (reserved), a jump to each policy's chain, then the drop, or defaults (reserved).
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, IntEnum

TABLE = "weave_npc"
# The table that is in force while the main one is replaced.
STAND_IN = "weave_npc_stand_in"

# First letters of chains that base chains lead to; the letter of the direction and a dash follow.
CLASS, POLICY = "c", "p"
# For ClusterNetworkPolicy: ordered rules before the policies, and defaults in place of the drop. Not used yet.
RESERVED_ADMIN, RESERVED_BASELINE = "a", "b"


class Direction(Enum):
    """The direction in which a chain judges; the value is the letter in names of chains."""

    INGRESS = "i"
    EGRESS = "e"


class Protocol(IntEnum):
    """Transport protocols in policies."""

    TCP = 6
    UDP = 17
    SCTP = 132


# --- matches ---


class Field(Enum):
    """A field of a packet: its name and size in bytes."""

    SOURCE4 = ("saddr", 4)
    DESTINATION4 = ("daddr", 4)
    SOURCE6 = ("saddr", 16)
    DESTINATION6 = ("daddr", 16)
    PROTOCOL = ("l4proto", 1)
    PORT = ("dport", 2)

    @property
    def size(self) -> int:
        """The number of bytes, without padding."""
        return self.value[1]


class Key(Enum):
    """The type of a set's or map's keys: the types of the parts, leftmost first."""

    ADDRESS4 = ("ipv4_addr",)
    ADDRESS6 = ("ipv6_addr",)
    ADDRESS4_PROTOCOL_PORT = ("ipv4_addr", "inet_proto", "inet_service")
    ADDRESS6_PROTOCOL_PORT = ("ipv6_addr", "inet_proto", "inet_service")
    ADDRESS4_ADDRESS4 = ("ipv4_addr", "ipv4_addr")
    ADDRESS6_ADDRESS6 = ("ipv6_addr", "ipv6_addr")


def element(*parts: bytes) -> bytes:
    """Encode a key of several parts, each padded to four bytes. A single part is not padded."""
    if len(parts) == 1:
        return parts[0]
    return b"".join(part + bytes(-len(part) % 4) for part in parts)


@dataclass(frozen=True, slots=True, order=True)
class PortRange:
    """Ports `first` to `last` of a protocol, both included; 0 to 65535 means all."""

    protocol: Protocol
    first: int
    last: int


@dataclass(frozen=True, slots=True)
class Established:
    """`ct state established,related`."""


@dataclass(frozen=True, slots=True)
class FromOwnNode:
    """`fib saddr type local`: the source is an address of this node."""


@dataclass(frozen=True, slots=True)
class InInterface:
    """`iifname NAME`."""

    name: str


@dataclass(frozen=True, slots=True)
class Icmp6Types:
    """ICMPv6 with a type in one of these ranges (first, last), both included."""

    ranges: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class ToNetwork:
    """The destination is in a network, IPv4 or IPv6, given as text."""

    network: str


@dataclass(frozen=True, slots=True)
class InSet:
    """The fields, joined, are an element of a set or, with `negate`, are not.

    The fields determine the address family; packets of the other one never match.
    """

    fields: tuple[Field, ...]
    name: str
    negate: bool = False


@dataclass(frozen=True, slots=True)
class PortsIn:
    """Protocol and destination port are in one of these sorted, disjoint ranges: an anonymous set."""

    ranges: tuple[PortRange, ...]


Match = Established | FromOwnNode | InInterface | Icmp6Types | ToNetwork | InSet | PortsIn


# --- actions ---


@dataclass(frozen=True, slots=True)
class Accept:
    """Accept the packet in this base chain."""


@dataclass(frozen=True, slots=True)
class Drop:
    """The packet is dropped."""


@dataclass(frozen=True, slots=True)
class Jump:
    """Continue in another chain, then return here."""

    chain: str


@dataclass(frozen=True, slots=True)
class Vmap:
    """Continue in the chain that the map has for the field (`goto`); without an entry continue here."""

    field: Field
    name: str


@dataclass(frozen=True, slots=True)
class Count:
    """Count in a named counter."""

    counter: str


@dataclass(frozen=True, slots=True)
class Log:
    """Send packets to an NFLOG group, cut to `snaplen` bytes: at most `rate` a second, `burst` at once.

    Beyond the rate the rule does not match, so the verdict must be in a rule of its own.
    """

    prefix: str
    group: int = 86
    snaplen: int = 96
    rate: int = 50
    burst: int = 100


Action = Accept | Drop | Jump | Vmap | Count | Log


@dataclass(frozen=True, slots=True)
class Rule:
    """Matches, and actions in order for packets that meet all of them."""

    matches: tuple[Match, ...]
    actions: tuple[Action, ...]
    comment: str = ""


# --- objects of the table ---


class Hook(Enum):
    """The hook of a base chain, with nft's names."""

    PREROUTING = "prerouting"
    FORWARD = "forward"
    POSTROUTING = "postrouting"


@dataclass(frozen=True, slots=True)
class Base:
    """A base chain's hook and priority; packets that no rule decides are accepted."""

    hook: Hook
    priority: int


@dataclass(frozen=True, slots=True)
class Chain:
    """A chain with its rules. Without `base` it is reached by jumps only."""

    name: str
    rules: tuple[Rule, ...]
    base: Base | None = None


@dataclass(slots=True)
class ElementSet:
    """A hash set, whose elements can be changed."""

    name: str
    key: Key
    elements: set[bytes] = field(default_factory=set)
    comment: str = ""


@dataclass(frozen=True, slots=True)
class RangeSet:
    """An interval set of addresses: sorted, disjoint ranges (first, last), both included.

    It is never edited: other content has another name.
    """

    name: str
    key: Key
    ranges: tuple[tuple[bytes, bytes], ...]
    comment: str = ""


Set = ElementSet | RangeSet


@dataclass(slots=True)
class VerdictMap:
    """A map from addresses to chains."""

    name: str
    key: Key
    chains: dict[bytes, str] = field(default_factory=dict)


@dataclass(slots=True)
class Plan:
    """The whole table, each object by its name."""

    chains: dict[str, Chain] = field(default_factory=dict)
    sets: dict[str, Set] = field(default_factory=dict)
    maps: dict[str, VerdictMap] = field(default_factory=dict)
    counters: set[str] = field(default_factory=set)


@dataclass(slots=True)
class Change:
    """The difference between two plans, to be applied in the order of the fields.

    New objects come before references to them, deleted ones after. `added` and `mapped` include the elements of new
    sets and maps, `rules` the rules of new chains; an existing chain in `rules` loses its old ones. A key of `mapped`
    that led elsewhere is also in `unmapped`, which is applied first. `review` does not concern the table: isolated
    local addresses that may have lost a permission, whose established connections must be judged again.
    """

    new_counters: set[str] = field(default_factory=set)
    new_sets: dict[str, Set] = field(default_factory=dict)
    new_maps: dict[str, VerdictMap] = field(default_factory=dict)
    new_chains: dict[str, Base | None] = field(default_factory=dict)
    added: dict[str, set[bytes]] = field(default_factory=dict)
    rules: dict[str, tuple[Rule, ...]] = field(default_factory=dict)
    unmapped: dict[str, set[bytes]] = field(default_factory=dict)
    mapped: dict[str, dict[bytes, str]] = field(default_factory=dict)
    removed: dict[str, set[bytes]] = field(default_factory=dict)
    gone_chains: set[str] = field(default_factory=set)
    gone_maps: set[str] = field(default_factory=set)
    gone_sets: set[str] = field(default_factory=set)
    gone_counters: set[str] = field(default_factory=set)
    review: set[bytes] = field(default_factory=set)

    def __bool__(self) -> bool:
        """Whether the table changes."""
        return any(getattr(self, name) for name in self.__slots__ if name != "review")

    def size(self) -> int:
        """The number of changed elements and rules, which determines the cost of the transaction."""
        lists: Iterable[dict[str, set[bytes]] | dict[str, dict[bytes, str]] | dict[str, tuple[Rule, ...]]]
        lists = (self.added, self.removed, self.unmapped, self.mapped, self.rules)
        return sum(len(entry) for each in lists for entry in each.values())
