"""nftables objects as one transaction writes them: a table, its chains, sets with elements, rules.

    with Transaction("weave") as change:
        change.replace_table()
        change.add_chain("input", Hook.INPUT)
        change.add_rule("input", in_interface("ethwe"), ip_destination("224.0.0.0/4"), drop())

Tables are of family `inet` unless another is named. Nothing is sent before the block ends, and nothing at all if it
ends by an exception.
Source: linux/netfilter/nf_tables.h.
"""

import itertools
from collections.abc import Iterable, Sequence
from enum import Enum, IntEnum
from types import TracebackType

from linux.nft.elements import (
    Key,
    KeyType,
    Member,
    encoded,
    key_bytes,
    lists,
    network,
    parts,
    sizes,
    type_number,
    userdata,
)
from linux.nft.expressions import ANONYMOUS_NAME, Anonymous, Expression
from linux.nft.wire import NLM_F_APPEND, NLM_F_CREATE, Message, attribute, commit, nested, string, u32

_NEWTABLE, _DELTABLE, _NEWCHAIN, _DELCHAIN, _NEWRULE, _DELRULE = 0, 2, 3, 5, 6, 8
_NEWSET, _DELSET, _NEWELEMENT, _DELELEMENT = 9, 11, 12, 14
_NEWOBJ, _DELOBJ = 18, 20
_ANONYMOUS_CONSTANT = 0x1 | 0x2
_SET_INTERVAL, _SET_MAP, _SET_TIMEOUT, _SET_CONCATENATION = 0x4, 0x8, 0x10, 0x80
_VERDICT_TYPE = 0xFFFFFF00
_SET_COMMENT = 7
_COUNTER_OBJECT = 1


class Family(IntEnum):
    """Address families of tables."""

    INET = 1
    IP = 2
    IP6 = 10


class Hook(IntEnum):
    """The hook of a base chain."""

    PREROUTING = 0
    INPUT = 1
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


class ChainType(Enum):
    """The type of a base chain."""

    FILTER = "filter"
    NAT = "nat"


class Policy(IntEnum):
    """What a base chain does with packets that no rule decides."""

    DROP = 0
    ACCEPT = 1


class Transaction:
    """Changes of one table, made together when the `with` block ends. Raises NftError then."""

    def __init__(self, table: str, family: Family = Family.INET) -> None:
        self._table = table
        self._family = family
        self._messages: list[Message] = []
        self._set_ids = itertools.count(1)

    @property
    def messages(self) -> Sequence[Message]:
        """The messages to be sent, in order."""
        return self._messages

    def __enter__(self) -> "Transaction":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            commit(self._messages)

    def _add(self, kind: int, flags: int, body: bytes, what: str) -> None:
        self._messages.append(Message(kind, self._family, flags, string(1, self._table) + body, what))

    def _named(self, what: str, *names: str) -> str:
        return " ".join((what, self._family.name.lower(), self._table, *names))

    # --- tables ---

    def ensure_table(self, comment: str = "") -> None:
        """Create the table unless it exists; the comment is for a new one."""
        self._add(_NEWTABLE, NLM_F_CREATE, userdata(6, comment), self._named("table"))

    def delete_table(self) -> None:
        """Delete the table if it exists."""
        self.ensure_table()
        self._add(_DELTABLE, 0, b"", self._named("table"))

    def replace_table(self, comment: str = "") -> None:
        """Replace the table by an empty one."""
        self.delete_table()
        self.ensure_table(comment)

    def flush_table(self) -> None:
        """Delete all rules of an existing table; chains and sets stay."""
        self._add(_DELRULE, 0, b"", self._named("table"))

    # --- chains ---

    def add_chain(
        self,
        name: str,
        hook: Hook | None = None,
        priority: int = 0,
        *,
        kind: ChainType = ChainType.FILTER,
        policy: Policy = Policy.ACCEPT,
        comment: str = "",
    ) -> None:
        """Create a chain, with or without a hook. An existing one keeps its rules."""
        body = string(3, name) + userdata(12, comment)
        if hook is not None:
            body += nested(4, u32(1, hook), u32(2, priority)) + u32(5, policy) + string(7, kind.value)
        self._add(_NEWCHAIN, NLM_F_CREATE, body, self._named("chain", name))

    def flush_chain(self, name: str) -> None:
        """Delete all rules of an existing chain."""
        self._add(_DELRULE, 0, string(2, name), self._named("chain", name))

    def delete_chain(self, name: str) -> None:
        """Delete an existing chain with its rules; no rule may jump to it."""
        self.flush_chain(name)
        self._add(_DELCHAIN, 0, string(3, name), self._named("chain", name))

    # --- rules ---

    def add_rule(self, chain: str, *expressions: Expression, comment: str = "", first: bool = False) -> None:
        """Append a rule to a chain, or put it before all others."""
        body = string(2, chain) + nested(4, *expressions) + userdata(7, comment)
        flags = NLM_F_CREATE | (0 if first else NLM_F_APPEND)
        self._add(_NEWRULE, flags, body, self._named("a rule of chain", chain))

    def delete_rule(self, chain: str, handle: int) -> None:
        """Delete the rule with a handle from `linux.nft.readback.rules`."""
        body = string(2, chain) + attribute(3, handle.to_bytes(8, "big"))
        self._add(_DELRULE, 0, body, self._named(f"rule {handle} of chain", chain))

    # --- counters ---

    def add_counter(self, name: str, packets: int = 0, octets: int = 0, *, comment: str = "") -> None:
        """Create a named counter for rules of the table; an existing one keeps its values."""
        figures = nested(4, attribute(1, octets.to_bytes(8, "big")), attribute(2, packets.to_bytes(8, "big")))
        body = string(2, name) + u32(3, _COUNTER_OBJECT) + figures + userdata(8, comment)
        self._add(_NEWOBJ, NLM_F_CREATE, body, self._named("counter", name))

    def delete_counter(self, name: str) -> None:
        """Delete an existing counter that no rule uses."""
        self._add(_DELOBJ, 0, string(2, name) + u32(3, _COUNTER_OBJECT), self._named("counter", name))

    # --- sets and maps ---

    def add_set(
        self, name: str, key: KeyType, *, interval: bool = False, comment: str = "", timeout: float = 0.0
    ) -> None:
        """Create a set unless it exists; with `interval` it holds networks and ranges.

        Elements expire after `timeout` seconds, if given.
        """
        self._add_set(name, key, _SET_INTERVAL if interval else 0, comment, timeout)

    def add_verdict_map(self, name: str, key: KeyType, *, interval: bool = False, comment: str = "") -> None:
        """Create a map from keys to verdicts unless it exists."""
        self._add_set(name, key, _SET_MAP | (_SET_INTERVAL if interval else 0), comment)

    def add_anonymous(self, key: KeyType, members: Iterable[Member], *, interval: bool = False) -> Anonymous:
        """Create a set for one rule of this transaction; it is deleted with the rule."""
        number = self._add_set(ANONYMOUS_NAME, key, _ANONYMOUS_CONSTANT | (_SET_INTERVAL if interval else 0), "")
        items = encoded(members, key, interval=interval)
        for row in lists(items):
            body = string(2, ANONYMOUS_NAME) + u32(4, number) + nested(3, *row)
            self._add(_NEWELEMENT, NLM_F_CREATE, body, self._named("elements of a rule"))
        return Anonymous(number)

    def _add_set(self, name: str, key: KeyType, flags: int, comment: str, timeout: float = 0.0) -> int:
        number = next(self._set_ids)
        # The kernel needs the sizes of parts only if they are intervals.
        ranges = len(parts(key)) > 1 and bool(flags & _SET_INTERVAL)
        flags |= (_SET_CONCATENATION if ranges else 0) | (_SET_TIMEOUT if timeout else 0)
        body = string(2, name) + u32(3, flags) + u32(4, type_number(key)) + u32(5, sum(sizes(key)))
        if flags & _SET_MAP:
            body += u32(6, _VERDICT_TYPE)
        if ranges:
            body += nested(9, nested(2, *(nested(1, u32(1, size)) for size in sizes(key))))
        if timeout:
            body += attribute(11, round(1000 * timeout).to_bytes(8, "big"))
        body += u32(10, number) + userdata(13, comment, _SET_COMMENT)
        self._add(_NEWSET, NLM_F_CREATE, body, self._named("set", name))
        return number

    def delete_set(self, name: str) -> None:
        """Delete an existing set or map that no rule uses."""
        self._add(_DELSET, 0, string(2, name), self._named("set", name))

    def add_members(self, name: str, key: KeyType, members: Iterable[Member], *, interval: bool = False) -> None:
        """Add elements to a set or map. Existing ones are no error (in interval sets: if they are equal)."""
        self._elements(_NEWELEMENT, NLM_F_CREATE, name, encoded(members, key, interval=interval))

    def delete_members(self, name: str, key: KeyType, members: Iterable[Member], *, interval: bool = False) -> None:
        """Delete elements; a missing one makes the transaction fail."""
        self._elements(_DELELEMENT, 0, name, encoded(members, key, interval=interval))

    def add_elements(self, name: str, key: Key, values: Iterable[str], *, interval: bool = False) -> None:
        """Add elements given as text: addresses, networks, ports, names of interfaces. Raises ValueError."""
        self.add_members(name, key, _members(key, values, interval), interval=interval)

    def flush_set(self, name: str) -> None:
        """Delete all elements of an existing set."""
        self._add(_DELELEMENT, 0, string(2, name), self._named("set", name))

    def _elements(self, kind: int, flags: int, name: str, items: Iterable[bytes]) -> None:
        # A list of elements is one attribute, whose length has 16 bits.
        for row in lists(items):
            self._add(kind, flags, string(2, name) + nested(3, *row), self._named("elements of set", name))


def _members(key: Key, values: Iterable[str], interval: bool) -> Sequence[Member]:
    """Convert text to elements. Raises ValueError if it does not fit the key's type."""
    return [network(key, value) if interval else Member(key_bytes(key, value)) for value in values]
