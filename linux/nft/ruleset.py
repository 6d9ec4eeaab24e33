"""Builds an nftables transaction that changes one table: its chains, rules, counters, sets and elements. Sans-IO.

    with Transaction("weave") as change:
        change.replace_table()
        change.add_chain("input", Hook.INPUT)
        change.add_rule("input", in_interface("ethwe"), ip_destination("224.0.0.0/4"), drop())

A table has the family `inet` unless another is given. Nothing is sent before the block ends, and nothing at all if it
ends with an exception. Source: linux/netfilter/nf_tables.h.
"""

import itertools
import sys
from collections.abc import Iterable
from enum import Enum, IntEnum

from linux.netlink.codec import NLM_F_APPEND, NLM_F_CREATE, be32, be64, nested, string
from linux.nft.elements import (
    Key,
    KeyType,
    SetMember,
    chunk_elements,
    encode_comment,
    encode_key,
    encode_keys,
    encode_members,
    get_part_sizes,
    get_type_number,
    parse_interval,
    split_key_type,
)
from linux.nft.expressions import (
    ANONYMOUS_NAME,
    COUNTER_OBJECT,
    AnonymousSet,
    Expression,
)
from linux.nft.wire import NftMessage, commit

NEWTABLE, DELTABLE, NEWCHAIN, DELCHAIN, NEWRULE, DELRULE = 0, 2, 3, 5, 6, 8
NEWSET, DELSET, NEWELEMENT, DELELEMENT = 9, 11, 12, 14
NEWOBJ, DELOBJ = 18, 20
_ANONYMOUS_CONSTANT = 0x1 | 0x2
SET_INTERVAL, _SET_MAP, _SET_TIMEOUT, _SET_CONCATENATION = 0x4, 0x8, 0x10, 0x80
SET_DYNAMIC = 0x20
# The kernel walks a whole set to find its expired elements, by default every second.
_GARBAGE_COLLECTION_MS = 10_000
_VERDICT_TYPE = 0xFFFFFF00
_SET_COMMENT = 7
# User data of a set, without which nft lists the names of interfaces as empty.
_KEYS_IN_HOST_ORDER = bytes((0, 4)) + (1).to_bytes(4, sys.byteorder)


class Family(IntEnum):
    INET = 1
    IP = 2
    BRIDGE = 7
    IP6 = 10


class Hook(IntEnum):
    """The netfilter hook of a base chain."""

    PREROUTING = 0
    INPUT = 1
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


class ChainType(Enum):
    FILTER = "filter"
    NAT = "nat"
    # The packet is routed again if the chain has changed its mark or its addresses.
    ROUTE = "route"


class ChainPolicy(IntEnum):
    """The verdict of a base chain for packets that reach its end."""

    DROP = 0
    ACCEPT = 1


class Transaction:
    """Changes to one table. They are committed atomically when the `with` block ends, which may raise NftError."""

    def __init__(self, table: str, family: Family = Family.INET) -> None:
        self._family = family
        self._table_attribute = string(1, table)
        self._table_description = f"{family.name.lower()} {table}"
        # The messages to be sent, in order.
        self.messages: list[NftMessage] = []
        self._set_ids = itertools.count(1)

    def __enter__(self) -> Transaction:
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if kind is None:
            commit(self.messages)

    def _add_message(self, kind: int, flags: int, body: bytes, noun: str, *names: str) -> None:
        description = " ".join((noun, self._table_description, *names))
        self.messages.append(NftMessage(kind, self._family, flags, self._table_attribute + body, description))

    # --- tables ---

    def ensure_table(self, comment: str = "") -> None:
        """Create the table unless it exists; only a new table gets the comment."""
        self._add_message(NEWTABLE, NLM_F_CREATE, encode_comment(6, comment), "table")

    def wake_table(self) -> None:
        """Clear the flag `dormant`. The kernel refuses that in a transaction that also changes base chains."""
        self._add_message(NEWTABLE, NLM_F_CREATE, be32(2, 0), "table")

    def delete_table(self) -> None:
        """Delete the table if it exists."""
        self.ensure_table()
        self._add_message(DELTABLE, 0, b"", "table")

    def replace_table(self, comment: str = "") -> None:
        """Replace the table by an empty one."""
        self.delete_table()
        self.ensure_table(comment)

    def flush_table(self) -> None:
        """Delete all rules of an existing table; chains and sets stay."""
        self._add_message(DELRULE, 0, b"", "table")

    # --- chains ---

    def add_chain(
        self,
        name: str,
        hook: Hook | None = None,
        priority: int = 0,
        *,
        kind: ChainType = ChainType.FILTER,
        policy: ChainPolicy = ChainPolicy.ACCEPT,
        comment: str = "",
    ) -> None:
        """Create a base chain, or a regular chain if there is no hook. An existing chain keeps its rules."""
        body = string(3, name) + encode_comment(12, comment)
        if hook is not None:
            body += nested(4, be32(1, hook), be32(2, priority)) + be32(5, policy) + string(7, kind.value)
        self._add_message(NEWCHAIN, NLM_F_CREATE, body, "chain", name)

    def flush_chain(self, name: str) -> None:
        """Delete all rules of an existing chain."""
        self._add_message(DELRULE, 0, string(2, name), "chain", name)

    def delete_chain(self, name: str) -> None:
        """Delete an existing chain with its rules; no rule may jump to it."""
        self._add_message(DELCHAIN, 0, string(3, name), "chain", name)

    # --- rules ---

    def add_rule(
        self,
        chain: str,
        *expressions: Expression,
        comment: str = "",
        first: bool = False,
        after: int | None = None,
        xt_protocol: int | None = None,
    ) -> None:
        """Append a rule to a chain; or insert it at the top (`first`), or else `after` the rule with that handle.

        An xtables match of a transport protocol needs that protocol's number as `xt_protocol`.
        """
        body = string(2, chain) + nested(4, *expressions) + encode_comment(7, comment)
        if after is not None:
            body += be64(6, after)
        if xt_protocol is not None:
            body += nested(5, be32(1, xt_protocol), be32(2, 0))
        flags = NLM_F_CREATE | (0 if first else NLM_F_APPEND)
        self._add_message(NEWRULE, flags, body, "a rule of chain", chain)

    def delete_rule(self, chain: str, handle: int) -> None:
        """Delete the rule with a handle from `linux.nft.readback.list_rules`."""
        body = string(2, chain) + be64(3, handle)
        self._add_message(DELRULE, 0, body, f"rule {handle} of chain", chain)

    # --- counters ---

    def add_counter(self, name: str, packets: int = 0, byte_count: int = 0, *, comment: str = "") -> None:
        """Create a named counter for rules of the table; an existing one keeps its values."""
        initial_values = nested(4, be64(1, byte_count), be64(2, packets))
        body = string(2, name) + be32(3, COUNTER_OBJECT) + initial_values + encode_comment(8, comment)
        self._add_message(NEWOBJ, NLM_F_CREATE, body, "counter", name)

    def delete_counter(self, name: str) -> None:
        """Delete an existing counter that no rule uses."""
        self._add_message(DELOBJ, 0, string(2, name) + be32(3, COUNTER_OBJECT), "counter", name)

    # --- sets and maps ---

    def add_set(
        self, name: str, key: KeyType, *, interval: bool = False, comment: str = "", timeout: float = 0.0
    ) -> None:
        """Create a set unless it exists; with `interval` it holds networks and ranges.

        Elements expire after `timeout` seconds, if given.
        """
        self._add_set(name, key, SET_INTERVAL if interval else 0, comment, timeout)

    def add_dynamic_set(self, name: str, key: KeyType, *, size: int, timeout: float) -> None:
        """Create a set that rules fill with up to `size` elements, which expire after `timeout` seconds."""
        limits = nested(9, be32(1, size)) + be32(12, _GARBAGE_COLLECTION_MS)
        self._add_set(name, key, SET_DYNAMIC, "", timeout, limits)

    def add_verdict_map(self, name: str, key: KeyType) -> None:
        """Create a map from keys to verdicts unless it exists."""
        self._add_set(name, key, _SET_MAP, "", attributes=be32(6, _VERDICT_TYPE))

    def add_map(self, name: str, key: KeyType, value: Key) -> None:
        """Create a map from keys to values in network byte order, unless it exists."""
        self._add_set(name, key, _SET_MAP, "", attributes=be32(6, value.value.number) + be32(7, value.value.size))

    def add_anonymous_set(self, key: KeyType, members: Iterable[SetMember], *, interval: bool = False) -> AnonymousSet:
        """Create an anonymous set for one rule of this transaction; the kernel deletes it with the rule."""
        set_id = self._add_set(ANONYMOUS_NAME, key, _ANONYMOUS_CONSTANT | (SET_INTERVAL if interval else 0), "")
        items = encode_members(members, key, interval=interval)
        for chunk in chunk_elements(items):
            body = string(2, ANONYMOUS_NAME) + be32(4, set_id) + nested(3, *chunk)
            self._add_message(NEWELEMENT, NLM_F_CREATE, body, "elements of a rule")
        return AnonymousSet(set_id)

    def _add_set(
        self, name: str, key: KeyType, flags: int, comment: str, timeout: float = 0.0, attributes: bytes = b""
    ) -> int:
        set_id = next(self._set_ids)
        # The kernel needs the sizes of a concatenation's parts only if the set holds intervals.
        has_ranges = len(split_key_type(key)) > 1 and bool(flags & SET_INTERVAL)
        flags |= (_SET_CONCATENATION if has_ranges else 0) | (_SET_TIMEOUT if timeout else 0)
        body = string(2, name) + be32(3, flags) + be32(4, get_type_number(key)) + be32(5, sum(get_part_sizes(key)))
        if has_ranges:
            body += nested(9, nested(2, *(nested(1, be32(1, size)) for size in get_part_sizes(key))))
        if timeout:
            body += be64(11, round(1000 * timeout))
        byte_order = _KEYS_IN_HOST_ORDER if key in (Key.INTERFACE, Key.TC_CLASS) else b""
        body += attributes + be32(10, set_id) + encode_comment(13, comment, _SET_COMMENT, byte_order)
        self._add_message(NEWSET, NLM_F_CREATE, body, "set", name)
        return set_id

    def delete_set(self, name: str) -> None:
        """Delete an existing set or map that no rule uses."""
        self._add_message(DELSET, 0, string(2, name), "set", name)

    def add_members(self, name: str, key: KeyType, members: Iterable[SetMember], *, interval: bool = False) -> None:
        """Add elements to a set or map. An existing element is not an error; an existing interval must be equal."""
        self._add_element_messages(NEWELEMENT, NLM_F_CREATE, name, encode_members(members, key, interval=interval))

    def add_keys(self, name: str, keys: Iterable[bytes]) -> None:
        """Add many plain elements to a hash set, much faster than `add_members` (`encode_keys`)."""
        self._add_element_messages(NEWELEMENT, NLM_F_CREATE, name, encode_keys(list(keys)))

    def delete_members(self, name: str, key: KeyType, members: Iterable[SetMember], *, interval: bool = False) -> None:
        """Delete elements; a missing one makes the transaction fail."""
        self._add_element_messages(DELELEMENT, 0, name, encode_members(members, key, interval=interval))

    def add_elements(self, name: str, key: Key, values: Iterable[str], *, interval: bool = False) -> None:
        """Add elements given as text: addresses, networks, ports or interface names. Raises ValueError."""
        members = [parse_interval(key, value) if interval else SetMember(encode_key(key, value)) for value in values]
        self.add_members(name, key, members, interval=interval)

    def flush_set(self, name: str) -> None:
        """Delete all elements of an existing set."""
        self._add_message(DELELEMENT, 0, string(2, name), "set", name)

    def _add_element_messages(self, kind: int, flags: int, name: str, items: Iterable[bytes]) -> None:
        # A list of elements is one attribute, whose length has 16 bits.
        for chunk in chunk_elements(items):
            self._add_message(kind, flags, string(2, name) + nested(3, *chunk), "elements of set", name)


class Description(Transaction):
    """The intended objects of a table, as the transaction that creates them. `linux.nft.table` puts it in force."""

    def __init__(self, table: str, family: Family = Family.INET) -> None:
        super().__init__(table, family)
        # The sets to which others add elements. Only the described ones are required.
        self.open_sets: set[str] = set()
        # The chains whose rules may have any order.
        self.unordered_chains: set[str] = set()
        # In a shared table: this owner's objects that must not exist.
        self.absent_chains: set[str] = set()
        self.absent_sets: set[str] = set()
