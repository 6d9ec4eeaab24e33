"""The plan: the desired content of the table `inet weave_npc` as values, and the difference between two plans.

Keys of sets and maps are encoded as the kernel compares them: addresses in network byte order, and the parts of a
concatenation each padded to four bytes (`element`). A plan can thus be compared with the kernel's table byte for byte.
An object's name is a hash of its content, and its comment describes it. This module knows neither Kubernetes objects
nor netlink.

A packet traverses the exemptions of the base chain, the verdict map of its direction, and the chain of its pod class.
The class chain jumps to the chain of each policy and then drops. The tiers of cluster policies precede all this.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import PortRange

TABLE = "weave_npc"
# The table that is in force while the main one is replaced.
STAND_IN = "weave_npc_stand_in"

# Prefixes of chain names; the letter of the direction and a dash follow. A cluster policy has chains for long runs
# of rules, and one for the packets that they deny.
CLASS, POLICY, CLUSTER_POLICY, DENIED = "c", "p", "t", "d"
# The whole prefix for a NetworkPolicy as it applies to other nodes' pods.
REMOTE_POLICY = "rp-"


# --- matches ---


class Field(Enum):
    """A header field of a packet: its name in nft and its size in bytes."""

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
    # The kernel has these sets as maps from the first part to the second, so no two elements may share a priority.
    PRIORITY_TO_ADDRESS4 = ("classid", "ipv4_addr")
    PRIORITY_TO_ADDRESS6 = ("classid", "ipv6_addr")


def element(*parts: bytes) -> bytes:
    """Encode a key of several parts, each padded to four bytes. A single part is not padded."""
    if len(parts) == 1:
        return parts[0]
    return b"".join(part + bytes(-len(part) % 4) for part in parts)


@dataclass(frozen=True, slots=True)
class Established:
    """The packet belongs to a known connection (`ct state established,related`)."""


@dataclass(frozen=True, slots=True)
class FromOwnNode:
    """The source is an address of this node (`fib saddr type local`)."""


@dataclass(frozen=True, slots=True)
class ToOwnNode:
    """The destination is an address of this node (`fib daddr type local`) or, with `negate`, any other."""

    negate: bool = False


@dataclass(frozen=True, slots=True)
class HasSocket:
    """A process of this node has sent the packet."""


@dataclass(frozen=True, slots=True)
class Redirected:
    """DNAT has changed the connection's destination (`ct status dnat`)."""


@dataclass(frozen=True, slots=True)
class NotRouted:
    """The node has sent or bridged the packet (`iif 0` at POSTROUTING). Before Linux 5.5, all packets match."""


@dataclass(frozen=True, slots=True)
class InInterface:
    """The packet has arrived on this interface or, with `negate`, on another."""

    name: str
    negate: bool = False


@dataclass(frozen=True, slots=True)
class NotFromTunnel:
    """A container of this host has sent the packet to be routed. This holds only for what leaves the bridge."""


@dataclass(frozen=True, slots=True)
class OutInterface:
    """The packet leaves by this interface. For a packet between two ports, it is their bridge."""

    name: str


@dataclass(frozen=True, slots=True)
class IcmpType:
    """A message of this type in the ICMP of an IP version."""

    version: int
    number: int


@dataclass(frozen=True, slots=True)
class Icmp6Types:
    """ICMPv6 with a type in one of these ranges (first, last), both included, and with this hop limit."""

    ranges: tuple[tuple[int, int], ...]
    hop_limit: int


@dataclass(frozen=True, slots=True)
class ToNetwork:
    """The destination is in a network, IPv4 or IPv6, given as text; with `negate`, elsewhere in its family."""

    network: str
    negate: bool = False


@dataclass(frozen=True, slots=True)
class FromNetwork:
    """The source is in a network."""

    network: str


@dataclass(frozen=True, slots=True)
class InSet:
    """The concatenated fields are an element of a set or, with `negate`, are not.

    The fields determine the address family; packets of the other family never match.
    """

    fields: tuple[Field, ...]
    name: str
    negate: bool = False


@dataclass(frozen=True, slots=True)
class PortsIn:
    """The protocol and destination port are in one of these sorted, disjoint ranges.

    They have one protocol, and are compared one after another.
    """

    ranges: tuple[PortRange, ...]


@dataclass(frozen=True, slots=True)
class IpProtocol:
    """The packet has this IP protocol."""

    number: int


@dataclass(frozen=True, slots=True)
class HasPriority:
    """The tc priority has this value under the mask or, with `negate`, another one."""

    value: int
    mask: int = 0xFFFFFFFF
    negate: bool = False


@dataclass(frozen=True, slots=True)
class New:
    """The packet's conntrack state is `new` or, with `negate`, any other."""

    negate: bool = False


@dataclass(frozen=True, slots=True)
class Untracked:
    """The packet's conntrack state is `invalid` or `untracked`."""


@dataclass(frozen=True, slots=True)
class TrackedToNetwork:
    """Like `ToNetwork`, for the destination that conntrack has recorded, which `SetDestination` does not change."""

    network: str
    negate: bool = False


@dataclass(frozen=True, slots=True)
class TrackedFromSet:
    """The source that conntrack has recorded, which SNAT does not change, is in a set of addresses of this size."""

    size: int
    name: str


@dataclass(frozen=True, slots=True)
class DialledInSet:
    """The destination before DNAT is in a set of addresses of this size."""

    size: int
    name: str


@dataclass(frozen=True, slots=True)
class SimultaneousOpen:
    """A TCP SYN without ACK that conntrack takes for a reply."""


@dataclass(frozen=True, slots=True)
class LaterSegment:
    """Any TCP segment but a SYN without ACK."""


_ConntrackMatch = Established | TrackedFromSet | DialledInSet | SimultaneousOpen | Redirected
_OriginMatch = FromOwnNode | ToOwnNode | HasSocket | NotRouted | NotFromTunnel
_GroupMatch = HasPriority | New | Untracked | TrackedToNetwork
_HeaderMatch = IcmpType | Icmp6Types | ToNetwork | FromNetwork | InSet | PortsIn | IpProtocol | LaterSegment
Match = _ConntrackMatch | _OriginMatch | InInterface | OutInterface | _HeaderMatch | _GroupMatch


# --- actions ---


@dataclass(frozen=True, slots=True)
class Accept:
    """Accept the packet in this base chain. If it is `counted`, its flow is counted as allowed."""

    counted: bool = False


@dataclass(frozen=True, slots=True)
class Drop:
    """Drop the packet. If it is `counted`, its flow is counted as denied."""

    counted: bool = False


@dataclass(frozen=True, slots=True)
class Return:
    """Continue after the jump that led to this chain."""


@dataclass(frozen=True, slots=True)
class Jump:
    """Continue in another chain, then return here."""

    chain: str


@dataclass(frozen=True, slots=True)
class Goto:
    """Continue in another chain, which takes the place of this one."""

    chain: str


@dataclass(frozen=True, slots=True)
class Vmap:
    """Go to the chain that the map has for the field. If the map has no entry, continue in this chain."""

    field: Field
    name: str


@dataclass(frozen=True, slots=True)
class Count:
    """Increment a named counter."""

    counter: str


@dataclass(frozen=True, slots=True)
class Log:
    """Send the first `snaplen` bytes to an NFLOG group, with a rate limit of `rate` packets a second and a `burst`.

    Above the rate limit the rule does not match, so the verdict must be in a separate rule.
    """

    prefix: str
    group: int = 86
    snaplen: int = 96
    rate: int = 50
    burst: int = 100


@dataclass(frozen=True, slots=True)
class SetDestination:
    """Replace the destination, until `RestoreDestination`, by the address that a set has for the tc priority.

    The rule ends here if it has none, or if the packet has the other IP version.
    """

    version: int
    name: str


@dataclass(frozen=True, slots=True)
class RestoreDestination:
    """Give a packet of this IP version the destination that conntrack has recorded."""

    version: int


Action = Accept | Drop | Return | Jump | Goto | Vmap | Count | Log | SetDestination | RestoreDestination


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
    INPUT = "input"
    FORWARD = "forward"
    POSTROUTING = "postrouting"


@dataclass(frozen=True, slots=True)
class Base:
    """A base chain's hook and priority; packets that no rule decides are accepted."""

    hook: Hook
    priority: int


@dataclass(frozen=True, slots=True)
class Chain:
    """A chain with its rules. A chain without `base` is a regular chain, which only jumps reach."""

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
    external: bool = False  # another writer fills the set


@dataclass(frozen=True, slots=True)
class RangeSet:
    """An interval set of addresses: sorted, disjoint ranges (first, last), both included.

    It is immutable: a set with other content has another name.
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


class FilteredPodPort(NamedTuple):
    """A filtered pod's port on the bridge."""

    name: str
    addresses: tuple[bytes, ...]
    tag: int = 0  # the tc priority of its copies of group traffic, or 0 (`groups`)
    # The pod's addresses on its other interfaces, which it accepts on this one too.
    siblings: frozenset[bytes] = frozenset()
    is_filtered: bool = True  # if false, only other pods' egress rules concern the port


@dataclass(frozen=True, slots=True)
class FramePlan:
    """The input from which the table `bridge weave_npc` is built."""

    filtered: frozenset[bytes] = frozenset()  # the addresses of the local pods that a policy applies to
    ports: frozenset[FilteredPodPort] = frozenset()  # their ports, as far as known
    pod_networks: tuple[Network, ...] = ()
    closed: tuple[Network, ...] = ()  # in these networks, unknown addresses are dropped
    # If there are any, every other port might lead to a pod to which group traffic can be denied.
    known_ports: frozenset[str] | None = None
    # Whether the other ports, and the addresses that are not `filtered`, get no IP packet at all.
    closes_unknown: bool = False

    @property
    def needs_table(self) -> bool:
        return bool(self.filtered or self.closed or self.ports) or self.known_ports is not None

    @property
    def has_all_ports(self) -> bool:
        return self.filtered <= {address for port in self.ports for address in port.addresses}


@dataclass(slots=True)
class Plan:
    """The whole table, each object by its name."""

    chains: dict[str, Chain] = field(default_factory=dict)
    sets: dict[str, Set] = field(default_factory=dict)
    maps: dict[str, VerdictMap] = field(default_factory=dict)
    counters: set[str] = field(default_factory=set)
    counts_flows: bool = True
    audits: bool = False  # the counted drops accept instead
    bridge: str = "weave"
    frames: FramePlan = field(default=FramePlan(), compare=False)


@dataclass(slots=True)
class Change:
    """The difference between two plans, to be applied in the order of the fields.

    Objects are created before they are referenced, and deleted after their last reference.
    """

    new_counters: set[str] = field(default_factory=set)
    new_sets: dict[str, Set] = field(default_factory=dict)
    new_maps: dict[str, VerdictMap] = field(default_factory=dict)
    new_chains: dict[str, Base | None] = field(default_factory=dict)
    added: dict[str, set[bytes]] = field(default_factory=dict)  # includes the elements of new sets
    # Includes the rules of new chains. An existing chain is flushed first.
    rules: dict[str, tuple[Rule, ...]] = field(default_factory=dict)
    unmapped: dict[str, set[bytes]] = field(default_factory=dict)
    # Includes the elements of new maps. A key that moves to another chain is in `unmapped` too.
    mapped: dict[str, dict[bytes, str]] = field(default_factory=dict)
    removed: dict[str, set[bytes]] = field(default_factory=dict)
    gone_chains: dict[str, Base | None] = field(default_factory=dict)
    gone_sets: set[str] = field(default_factory=set)
    gone_counters: set[str] = field(default_factory=set)
    # The next three do not affect the table. These addresses' connections may have lost a permission.
    review: set[bytes] = field(default_factory=set)
    assigned: set[bytes] = field(default_factory=set)  # the addresses that had no pod before
    released: set[bytes] = field(default_factory=set)  # the addresses whose sandbox has ended without a successor
    # The plan's `frames` have changed, which needs a commit even if this table stays as it is.
    has_new_frames: bool = False

    def __bool__(self) -> bool:
        """Whether the table changes."""
        return any(getattr(self, name) for name in self.__slots__ if name not in ("review", "assigned", "released"))

    def size(self) -> int:
        """The number of changed elements and rules, which determines the cost of the transaction."""
        edits: Iterable[dict[str, set[bytes]] | dict[str, dict[bytes, str]] | dict[str, tuple[Rule, ...]]]
        edits = (self.added, self.removed, self.unmapped, self.mapped, self.rules)
        return sum(len(entry) for by_name in edits for entry in by_name.values())
