"""Reads tables, chains, rules, set elements and counters from the kernel.

A missing table, chain or set reads as empty. Errors are raised as NftError. Source: linux/netfilter/nf_tables.h.
"""

import contextlib
import errno
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from linux.netlink.codec import Attributes, be32, decode_be, decode_string, parse_attributes, split_attributes, string
from linux.nft.elements import INTERVAL_END
from linux.nft.expressions import CT_HELPER_OBJECT
from linux.nft.ruleset import ChainPolicy, Family, Hook
from linux.nft.wire import NftError, NftSession, dump

GETTABLE, GETCHAIN, GETRULE, GETSET, GETELEMENT, GETOBJ = 1, 4, 7, 10, 13, 19
_USERDATA_COMMENT = 0
_TABLE_DORMANT = 0x1

ParsedExpression = tuple[str, Attributes]


class RuleSummary(NamedTuple):
    """A summary of a rule."""

    chain: str
    handle: int
    expressions: tuple[str, ...]  # their names, in order
    comment: str
    packets: int  # both counts are from the rule's first counter
    byte_count: int


class BaseChain(NamedTuple):
    """A chain that is attached to a hook, in any table."""

    family: Family
    table: str
    name: str
    hook: Hook
    policy: ChainPolicy


class TableRecord(NamedTuple):
    """A table of any family. One that is created again gets another `handle`."""

    family: int
    name: str
    handle: int
    is_dormant: bool


class TableState(NamedTuple):
    """The state of a table in the kernel."""

    is_dormant: bool
    object_count: int  # includes chains, sets, flowtables and stateful objects such as counters


class ChainRecord(NamedTuple):
    """A chain of any family."""

    family: int
    table: str
    handle: int
    name: str
    hook: Attributes  # the attributes NFTA_HOOK_*; empty for a regular chain
    drops: bool
    is_nat: bool


class Element(NamedTuple):
    """A set element with its encoded key."""

    key: bytes
    interval_end: bool  # the key is the first value after an interval
    comment: str = ""


class SetEntry(NamedTuple):
    """A set element's key, and its verdict if the set is a verdict map. A catch-all element has an empty key."""

    key: bytes
    verdict: Attributes
    # The key is the first value after an interval.
    interval_end: bool = False
    # In a concatenation of intervals, the last value of each field.
    last: bytes = b""


def list_tables(family: Family = Family.INET, channel: NftSession | None = None) -> tuple[str, ...]:
    """Return the names of a family's tables, in the namespace of `channel` or of the calling thread."""
    dump_objects = dump if channel is None else channel.dump
    return tuple(decode_string(table[1]) for table in dump_objects(GETTABLE, family, b"", "the tables"))


def list_all_tables(channel: NftSession | None = None) -> list[TableRecord]:
    with NftSession() if channel is None else contextlib.nullcontext(channel) as session:
        return [
            TableRecord(
                family, decode_string(table[1]), decode_be(table[4]), bool(decode_be(table[2]) & _TABLE_DORMANT)
            )
            for family, table in session.dump_families(GETTABLE, "the tables")
        ]


def is_dormant(table: str, family: Family = Family.INET, channel: NftSession | None = None) -> bool:
    """Return whether a table has the flag `dormant`, with which no packet passes its chains."""
    tables = (dump if channel is None else channel.dump)(GETTABLE, family, b"", "the tables")
    return any(decode_string(found[1]) == table and decode_be(found.get(2)) & _TABLE_DORMANT for found in tables)


def find_table(channel: NftSession, table: str, family: Family) -> TableState | None:
    found = channel.find(GETTABLE, family, string(1, table), f"table {family.name.lower()} {table}")
    return None if found is None else TableState(bool(decode_be(found[2]) & _TABLE_DORMANT), decode_be(found[3]))


def has_ct_helpers() -> bool:
    """Return whether any table declares a conntrack helper (`ct helper`)."""
    return bool(dump(GETOBJ, 0, be32(3, CT_HELPER_OBJECT), "the conntrack helpers"))


def find_chain(table: str, name: str, family: int = Family.INET) -> ChainRecord | None:
    with NftSession() as session:
        found = session.find(GETCHAIN, family, string(1, table) + string(3, name), f"chain {table} {name}")
    return None if found is None else parse_chain(family, found)


def parse_chain(family: int, chain: Attributes) -> ChainRecord:
    """Parse a reply or a notification."""
    hook = parse_attributes(chain[4]) if 4 in chain else {}
    drops, is_nat = 5 in chain and decode_be(chain[5]) == ChainPolicy.DROP, chain.get(7) == b"nat\0"
    return ChainRecord(
        family, decode_string(chain[1]), decode_be(chain[2]), decode_string(chain[3]), hook, drops, is_nat
    )


def list_all_chains(session: NftSession, ignored: Mapping[str, str] | None = None) -> Iterator[ChainRecord]:
    """Yield the chains of all families. If others are deleted meanwhile, some may be missing.

    `ignored` has the prefix of the chains to omit, by table.
    """
    # The table comes first. A chain passes if the kernel puts its handle before its name.
    patterns = [
        b".{4}" + re.escape(string(1, table)) + b".{4}" + re.escape(prefix.encode())
        for table, prefix in (ignored or {}).items()
    ]
    skip = re.compile(b"|".join(patterns), re.DOTALL).match if patterns else None
    return (parse_chain(*reply) for reply in session.dump_families(GETCHAIN, "the chains", skip))


def list_chains(table: str, family: Family = Family.INET) -> tuple[str, ...]:
    """List a table's chains. The kernel sends those of all tables of the family, so prefer `find_chain`."""
    replies = dump(GETCHAIN, family, string(1, table), f"the chains of table {family.name.lower()} {table}")
    return tuple(decode_string(chain[3]) for chain in replies if decode_string(chain[1]) == table)


def list_base_chains(hook: Hook) -> tuple[BaseChain, ...]:
    """Return the chains at a hook, from all tables that IP packets pass."""
    with NftSession() as session:
        return select_base_chains(list_all_chains(session), hook)


def select_base_chains(chains: Iterable[ChainRecord], hook: Hook) -> tuple[BaseChain, ...]:
    dormant = {table[:2] for table in list_all_tables() if table.is_dormant}
    hooked = [chain for chain in chains if chain.hook and decode_be(chain.hook[1]) == hook and chain[:2] not in dormant]
    return tuple(
        BaseChain(family, chain.table, chain.name, hook, ChainPolicy.DROP if chain.drops else ChainPolicy.ACCEPT)
        for family in (Family.INET, Family.IP, Family.IP6)
        for chain in hooked
        if chain.family == family
    )


def list_rules(table: str, chain: str, family: Family = Family.INET) -> tuple[RuleSummary, ...]:
    """Return the rules of a chain, in order."""
    description = f"the rules of chain {family.name.lower()} {table} {chain}"
    replies = _dump_if_exists(GETRULE, family, string(1, table) + string(2, chain), description)
    return tuple(
        _parse_rule(rule) for rule in replies if (decode_string(rule[1]), decode_string(rule[2])) == (table, chain)
    )


def list_rule_expressions(
    channel: NftSession, family: int, table: str, chain: str
) -> list[tuple[int, list[ParsedExpression]]]:
    """Return the handle and the expressions of each rule of a chain, in a table of any family."""
    replies = _dump_if_exists(GETRULE, family, string(1, table) + string(2, chain), f"chain {table} {chain}", channel)
    return [(decode_be(rule[3]), parse_expressions(rule)) for rule in replies]


def list_set_entries(channel: NftSession, family: int, table: str, name: str) -> list[SetEntry]:
    """Return the elements of a set or map, in a table of any family."""
    replies = _dump_if_exists(GETELEMENT, family, string(1, table) + string(2, name), f"set {table} {name}", channel)
    elements = [parse_attributes(item) for reply in replies for _, item in split_attributes(reply.get(3, b""))]
    return [
        SetEntry(
            parse_attributes(element.get(1, b"")).get(1, b""),
            parse_attributes(parse_attributes(element.get(2, b"")).get(2, b"")),
            bool(decode_be(element.get(3)) & INTERVAL_END),
            parse_attributes(element.get(10, b"")).get(1, b""),
        )
        for element in elements
    ]


def read_element_expressions(channel: NftSession, family: int, table: str, name: str) -> bytes:
    """Return the encoded limits, quotas and counters of a set's elements, in a table of any family."""
    replies = _dump_if_exists(GETELEMENT, family, string(1, table) + string(2, name), f"set {table} {name}", channel)
    # Sets can be large, and searching their bytes is much quicker than parsing them.
    lists = (items for reply in replies if re.search(rb"(limit|quota|counter)\0", items := reply.get(3, b"")))
    elements = (parse_attributes(item) for items in lists for _, item in split_attributes(items))
    return b"".join(element.get(7, b"") + element.get(11, b"") for element in elements)


def list_sets(channel: NftSession, table: str) -> tuple[str, ...]:
    """Return the names of the sets and maps of an `inet` table, including anonymous ones."""
    replies = _dump_if_exists(GETSET, Family.INET, string(1, table), f"the sets of table inet {table}", channel)
    return tuple(decode_string(reply[2]) for reply in replies)


def list_elements(
    table: str, name: str, family: Family = Family.INET, channel: NftSession | None = None
) -> tuple[Element, ...]:
    """Return the elements of a set, in the kernel's order."""
    return tuple(element for reply in _dump_elements(table, name, family, channel) for element in parse_elements(reply))


def _dump_elements(table: str, name: str, family: Family, channel: NftSession | None) -> Iterable[Attributes]:
    description = f"the elements of set {family.name.lower()} {table} {name}"
    return _dump_if_exists(GETELEMENT, family, string(1, table) + string(2, name), description, channel)


def list_counted_elements(channel: NftSession, table: str, name: str) -> Iterator[tuple[bytes, int, float]]:
    """Yield the key, the packets and the seconds until expiry of each element of a dynamic set with counters.

    If rules add elements meanwhile, the kernel may skip or repeat some.
    """
    for reply in _dump_elements(table, name, Family.INET, channel):
        for _, encoded in split_attributes(reply.get(3, b"")):
            element = parse_attributes(encoded)
            counter = parse_attributes(parse_attributes(element.get(7, b"")).get(2, b""))
            yield parse_attributes(element[1])[1], decode_be(counter.get(2)), decode_be(element.get(5)) / 1000


def parse_elements(message: Attributes) -> Iterator[Element]:
    """Yield the elements in a reply or a notification."""
    return (_parse_element(item) for _, item in split_attributes(message.get(3, b"")))


def read_counters(channel: NftSession, table: str) -> dict[str, tuple[int, int]]:
    """Return packets and bytes of each named counter."""
    replies = _dump_if_exists(GETOBJ, Family.INET, string(1, table), f"the counters of table inet {table}", channel)
    own = (counter for counter in replies if decode_string(counter[1]) == table)
    return {decode_string(counter[2]): _parse_counter(parse_attributes(counter.get(4, b""))) for counter in own}


def parse_expressions(rule: Attributes) -> list[ParsedExpression]:
    """Return the name and the attributes of each expression of a rule."""
    items = (parse_attributes(item) for _, item in split_attributes(rule.get(4, b"")))
    return [(decode_string(item[1]), parse_attributes(item.get(2, b""))) for item in items]


def _dump_if_exists(
    kind: int, family: int, body: bytes, description: str, channel: NftSession | None = None
) -> list[Attributes]:
    try:
        return (dump if channel is None else channel.dump)(kind, family, body, description)
    except NftError as error:
        if error.errno == errno.ENOENT:
            return []
        raise


def _parse_rule(rule: Attributes) -> RuleSummary:
    expressions = parse_expressions(rule)
    packets, byte_count = _parse_counter(next((options for name, options in expressions if name == "counter"), {}))
    return RuleSummary(
        chain=decode_string(rule[2]),
        handle=decode_be(rule[3]),
        expressions=tuple(name for name, _ in expressions),
        comment=_parse_comment(rule.get(7, b"")) or _find_iptables_comment(expressions),
        packets=packets,
        byte_count=byte_count,
    )


def _parse_counter(counter: Attributes) -> tuple[int, int]:
    return decode_be(counter.get(2)), decode_be(counter.get(1))


def _find_iptables_comment(expressions: Iterable[ParsedExpression]) -> str:
    """Return the comment that iptables-nft stores as the xtables match `comment`."""
    matches = (options for name, options in expressions if name == "match")
    return next((decode_string(match[3]) for match in matches if decode_string(match[1]) == "comment"), "")


def _parse_comment(userdata: bytes) -> str:
    """Return the comment in the user data that nft stores with a rule or an element."""
    position = 0
    while position + 2 <= len(userdata):
        kind, size = userdata[position], userdata[position + 1]
        if kind == _USERDATA_COMMENT:
            return decode_string(userdata[position + 2 : position + 2 + size])
        position += 2 + size
    return ""


def _parse_element(encoded: bytes) -> Element:
    element = parse_attributes(encoded)
    is_end = bool(decode_be(element.get(3)) & INTERVAL_END)
    return Element(parse_attributes(element[1])[1], is_end, _parse_comment(element.get(6, b"")))
