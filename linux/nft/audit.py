"""Detects drift: compares the intended contents of a table with its contents in the kernel.

The intended contents are read from the messages of a transaction that writes the whole table. Counter values, handles
and numbers that the kernel assigns are left out on both sides, and so are the elements that rules add to dynamic sets.
`nft` compiles a saved rule to other expressions than ours, so a reloaded ruleset differs until we have rewritten it.

The cost does not depend on other tables. The kernel can list chains only for a whole family, so they are looked up by
name, and listed only if the table's count of objects shows that it has an unknown one.
Source: linux/netfilter/nf_tables.h.
"""

import errno
import re
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, StrEnum, auto
from functools import lru_cache
from typing import NamedTuple

from linux.netlink.codec import Attributes, decode_be, decode_string, parse_attributes, split_attributes, string
from linux.nft.expressions import COUNTER_OBJECT
from linux.nft.readback import GETCHAIN, GETELEMENT, GETOBJ, GETRULE, GETSET, find_table
from linux.nft.ruleset import (
    NEWCHAIN,
    NEWELEMENT,
    NEWOBJ,
    NEWRULE,
    NEWSET,
    SET_DYNAMIC,
    SET_INTERVAL,
    Description,
    Family,
)
from linux.nft.wire import NftError, NftMessage, NftSession

_SET_ANONYMOUS, _SET_FLAGS_MASK = 0x1, 0xFF
_CACHED_EXPRESSIONS = 8192
# The cache would fill with the values of counters, and an anonymous set's name does not determine its elements.
_is_transient = re.compile(rb"__set|counter\0").search
# The size of an attribute, the low byte of its type (the high one has flags), and the size of the attribute in it.
_KEY_HEADERS = struct.Struct("<HBxH" if sys.byteorder == "little" else ">HxBH")
# The attributes of an expression that hold a value or a verdict.
_DATA_ATTRIBUTES = {"cmp": (3,), "immediate": (2,), "bitwise": (4, 5), "range": (3, 4)}
# For NAT to a single address or port, the kernel repeats the register as the end of a range, and sets a flag.
# By expression: the attributes of the first and the last register with that flag, and the attribute of the flags.
_NAT_RANGES = {"nat": (((3, 4, 0x1), (5, 6, 0x2)), 7), "redir": (((1, 2, 0x2),), 3)}

# Key, last key of a concatenated interval, flags and verdict; or only the key, if it has nothing else.
NormalElement = bytes | tuple[bytes, bytes, int, object]
# Name and contents.
NormalExpression = tuple[str, object]


class Kind(StrEnum):
    TABLE = auto()
    CHAIN = auto()
    SET = auto()
    COUNTER = auto()


class Repair(IntEnum):
    """What an object needs: to be completed, emptied and filled, created, deleted and created, or deleted.

    Each repair makes the earlier ones needless.
    """

    COMPLETE = auto()
    REFILL = auto()
    ADD = auto()
    REPLACE = auto()
    DELETE = auto()


class Difference(NamedTuple):
    """An object that differs from its description."""

    kind: Kind
    name: str
    repair: Repair
    text: str = ""  # describes the difference, for a log


# By the type of a message: the kind of object that it writes, and the attribute with that object's name.
_WRITTEN_OBJECTS = {
    NEWCHAIN: (Kind.CHAIN, 3),
    NEWRULE: (Kind.CHAIN, 2),
    NEWSET: (Kind.SET, 2),
    NEWELEMENT: (Kind.SET, 2),
    NEWOBJ: (Kind.COUNTER, 2),
}


class _Contents:
    """A table in a form that can be compared.

    Chains map to hook, priority and type (empty without a hook); sets map to flags, key type and key size.
    """

    def __init__(self) -> None:
        self.chains: dict[str, tuple[bytes, ...]] = {}
        self.policies: dict[str, bytes] = {}
        # Each rule is its comment, followed by its expressions.
        self.rules: dict[str, list[tuple[object, ...]]] = {}
        self.sets: dict[str, tuple[int, int, int]] = {}
        self.elements: dict[str, set[NormalElement]] = {}
        self.counters: dict[str, None] = {}

    def record_chain(self, chain: Attributes) -> None:
        name, hook = decode_string(chain[3]), parse_attributes(chain.get(4, b""))
        self.chains[name] = (hook[1], hook[2], chain.get(7, b"")) if hook else ()
        self.policies[name] = chain.get(5, b"")

    def record_rule(self, rule: Attributes) -> None:
        expressions = (
            _decode_expression(encoded, self.elements) if _is_transient(encoded) else _decode_plain_expression(encoded)
            for _, encoded in split_attributes(rule.get(4, b""))
        )
        self.rules.setdefault(decode_string(rule[2]), []).append((rule.get(7), *expressions))

    def record_set(self, declaration: Attributes) -> None:
        if not decode_be(declaration.get(3)) & _SET_ANONYMOUS:
            self.sets[decode_string(declaration[2])] = _normalize_set(declaration)


def compare_table(
    channel: NftSession, table: str, family: Family, description: Description, *, is_shared: bool
) -> list[Difference]:
    """Return the objects that differ. The table itself comes first if it is missing or dormant. Raises NftError."""
    expected = _replay_messages(description.messages)
    reader = _Reader(channel, table, family)
    state = find_table(channel, table, family)
    if state is not None and is_shared:
        reader.read_described(description, expected)
    elif state is not None:
        reader.read_all(description, expected, state.object_count)
    differences = list(_list_differences(description, expected, reader.contents))
    # A table in which nothing is wanted need not exist.
    if differences if state is None else state.is_dormant:
        text = "the table is gone" if state is None else "the table is dormant"
        differences.insert(0, Difference(Kind.TABLE, table, Repair.ADD, text))
    return differences


def explain_differences(differences: Sequence[Difference]) -> list[str]:
    """Return a line for each difference, or only one if the whole table is out of force."""
    return [one.text for one in differences if one.kind is Kind.TABLE] or [one.text for one in differences]


def identify_object(message: NftMessage) -> tuple[Kind, str]:
    """Return the object that a message of a description creates or fills."""
    kind, name_attribute = _WRITTEN_OBJECTS.get(message.kind, (Kind.TABLE, 1))
    return kind, decode_string(parse_attributes(message.body)[name_attribute])


def _replay_messages(messages: Iterable[NftMessage]) -> _Contents:
    """Return the table that these messages create, starting from an empty one."""
    contents = _Contents()
    for message in messages:
        attributes = parse_attributes(message.body)
        if message.kind == NEWCHAIN:
            contents.record_chain(attributes)
        elif message.kind == NEWRULE:
            contents.record_rule(attributes)
        elif message.kind == NEWSET:
            contents.record_set(attributes)
        elif message.kind == NEWELEMENT:
            name = _qualify_set_name(attributes[2], attributes.get(4))
            contents.elements.setdefault(name, set()).update(_normalize_elements(attributes))
        elif message.kind == NEWOBJ:
            contents.counters[decode_string(attributes[2])] = None
    return contents


class _Reader:
    """Reads a table from the kernel into `contents`. What another program deletes meanwhile reads as empty."""

    def __init__(self, channel: NftSession, table: str, family: Family) -> None:
        self._channel, self._table, self._family = channel, table, family
        self._selector = string(1, table)
        self.contents = _Contents()

    def read_described(self, description: Description, expected: _Contents) -> None:
        """Read only the objects that a description names."""
        names = expected.sets.keys() | description.absent_sets
        self._read_sets(
            (one for one in self._dump(GETSET, "sets") if decode_string(one[2]) in names), description, expected
        )
        self._record_counters(
            one for one in self._dump(GETOBJ, "counters") if decode_string(one[2]) in expected.counters
        )
        self._find_chains((*expected.chains, *sorted(description.absent_chains)))
        for name in self.contents.chains:
            for rule in self._dump(GETRULE, "rules", string(2, name)):
                self.contents.record_rule(rule)

    def read_all(self, description: Description, expected: _Contents, object_count: int) -> None:
        sets, stateful = self._dump(GETSET, "sets"), self._dump(GETOBJ, "counters")
        self._read_sets(sets, description, expected)
        self._record_counters(stateful)
        for rule in self._dump(GETRULE, "rules"):
            self.contents.record_rule(rule)
        self._find_chains({**expected.chains, **self.contents.rules})
        # Only some kernels count anonymous sets.
        if object_count - len(self.contents.chains) - len(stateful) not in (len(sets), len(self.contents.sets)):
            for chain in self._dump(GETCHAIN, "chains"):
                self.contents.record_chain(chain)

    def _find_chains(self, names: Iterable[str]) -> None:
        for name in names:
            request = self._selector + string(3, name)
            if chain := self._channel.find(GETCHAIN, self._family, request, f"chain {self._table} {name}"):
                self.contents.record_chain(chain)

    def _read_sets(self, declarations: Iterable[Attributes], description: Description, expected: _Contents) -> None:
        """Record sets, and read the elements that the description decides on."""
        for declaration in declarations:
            self.contents.record_set(declaration)
            name = decode_string(declaration[2])
            is_unconstrained = name in description.open_sets and name not in expected.elements
            if not (is_unconstrained or decode_be(declaration.get(3)) & SET_DYNAMIC):
                replies = self._dump(GETELEMENT, f"elements of set {name}", string(2, name))
                self.contents.elements[name] = {element for reply in replies for element in _normalize_elements(reply)}

    def _record_counters(self, stateful: Iterable[Attributes]) -> None:
        """Record the counters. Other stateful objects have no effect without a rule."""
        counters = (one for one in stateful if decode_be(one[3]) == COUNTER_OBJECT)
        self.contents.counters = dict.fromkeys(decode_string(counter[2]) for counter in counters)

    def _dump(self, kind: int, plural: str, selector: bytes = b"") -> list[Attributes]:
        subject = f"the {plural} of table {self._family.name.lower()} {self._table}"
        try:
            objects = self._channel.dump(kind, self._family, self._selector + selector, subject)
        except NftError as error:
            if error.errno != errno.ENOENT:
                raise
            return []
        return [attributes for attributes in objects if decode_string(attributes[1]) == self._table]


def _list_differences(description: Description, expected: _Contents, actual: _Contents) -> Iterator[Difference]:
    yield from _compare_declarations(Kind.CHAIN, expected.chains, actual.chains)
    yield from _compare_declarations(Kind.SET, expected.sets, actual.sets)
    yield from _compare_declarations(Kind.COUNTER, expected.counters, actual.counters)
    for name, hook in expected.chains.items():
        if actual.chains.get(name) != hook:
            continue
        rules = [contents.rules.get(name, []) for contents in (expected, actual)]
        if name in description.unordered_chains:
            rules = [sorted(of_chain, key=repr) for of_chain in rules]
        if expected.policies[name] != actual.policies[name]:
            yield Difference(Kind.CHAIN, name, Repair.REFILL, f"chain {name}: changed")
        elif rules[0] != rules[1]:
            yield Difference(Kind.CHAIN, name, Repair.REFILL, f"rules of chain {name}")
    for name, declaration in expected.sets.items():
        if actual.sets.get(name) != declaration or name not in actual.elements:
            continue
        wanted, present = expected.elements.get(name, set()), actual.elements[name]
        missing, surplus = len(wanted - present), 0 if name in description.open_sets else len(present - wanted)
        if missing or surplus:
            # A new interval may overlap an old one.
            repair = Repair.REFILL if surplus or declaration[0] & SET_INTERVAL else Repair.COMPLETE
            yield Difference(Kind.SET, name, repair, f"set {name}: {missing} elements missing, {surplus} too many")


def _compare_declarations(
    kind: Kind, expected: Mapping[str, object], actual: Mapping[str, object]
) -> Iterator[Difference]:
    for name in {**expected, **actual}:
        if name not in actual:
            yield Difference(kind, name, Repair.ADD, f"{kind} {name}: missing")
        elif name not in expected:
            yield Difference(kind, name, Repair.DELETE, f"{kind} {name}: foreign")
        elif expected[name] != actual[name]:
            yield Difference(kind, name, Repair.REPLACE, f"{kind} {name}: changed")


@lru_cache(_CACHED_EXPRESSIONS)
def _decode_plain_expression(encoded: bytes) -> NormalExpression:
    """Decode an expression without an anonymous set or a counter. Most of them occur in many rules."""
    return _decode_expression(encoded, {})


def _decode_expression(encoded: bytes, elements: Mapping[str, Iterable[NormalElement]]) -> NormalExpression:
    expression = parse_attributes(encoded)
    return _normalize_expression(decode_string(expression[1]), parse_attributes(expression.get(2, b"")), elements)


def _normalize_set(attributes: Attributes) -> tuple[int, int, int]:
    return decode_be(attributes.get(3)) & _SET_FLAGS_MASK, decode_be(attributes[4]), decode_be(attributes[5])


def _qualify_set_name(encoded_name: bytes, set_id: bytes | None) -> str:
    """Decode a set's name. In a transaction all anonymous sets have the same name, so their ID is appended."""
    name = decode_string(encoded_name)
    return f"{name}{decode_be(set_id)}" if "%" in name else name


def _normalize_elements(message: Attributes) -> Iterator[NormalElement]:
    for _, encoded in split_attributes(message.get(3, b"")):
        # Most elements have nothing but a key: two nested headers, the inner one with the size of the rest.
        if len(encoded) > 8 and _KEY_HEADERS.unpack_from(encoded) == (len(encoded), 1, len(encoded) - 4):
            yield encoded[8:]
            continue
        element = parse_attributes(encoded)
        key, last = (parse_attributes(element.get(kind, b"")).get(1, b"") for kind in (1, 10))
        # The kernel returns a single value in a set of ranges either as a value or as a range.
        normal = key, last or key, decode_be(element.get(3)), _normalize_data(element.get(2, b""))
        yield key if normal == (key, key, 0, b"") else normal


def _normalize_data(encoded: bytes) -> object:
    """Return a verdict's code and chain, or a value's bytes."""
    attributes = parse_attributes(encoded)
    verdict = parse_attributes(attributes.get(2, b""))
    return (verdict[1], decode_string(verdict.get(2, b""))) if verdict else attributes.get(1, b"")


def _normalize_expression(
    name: str, options: Attributes, elements: Mapping[str, Iterable[NormalElement]]
) -> NormalExpression:
    """Drop counter values, and replace the name of an anonymous set by its elements."""
    if name == "counter":
        return name, ()
    if name == "dynset" and 7 in options:
        attached = parse_attributes(options.pop(7))
        inner = _normalize_expression(decode_string(attached[1]), parse_attributes(attached.get(2, b"")), elements)
        return name, (_select_nonzero(options, sorted(options)), inner)
    if name == "lookup":
        set_name = _qualify_set_name(options[1], options.pop(4, None))
        if set_name.startswith("__set"):
            return name, (frozenset(elements.get(set_name, ())), _select_nonzero(options, (2, 3, 5)))
    if name in _NAT_RANGES:
        _complete_nat_ranges(options, *_NAT_RANGES[name])
    values = {kind: _normalize_data(options.pop(kind)) for kind in _DATA_ATTRIBUTES.get(name, ()) if kind in options}
    return name, (_select_nonzero(options, sorted(options)), tuple(values.items()))


def _complete_nat_ranges(options: Attributes, ranges: Iterable[tuple[int, int, int]], flags: int) -> None:
    for first, last, flag in ranges:
        if first in options:
            options.setdefault(last, options[first])
            options[flags] = (decode_be(options.get(flags)) | flag).to_bytes(4, "big")


def _select_nonzero(options: Attributes, kinds: Sequence[int]) -> tuple[tuple[int, bytes], ...]:
    """Select attributes, leaving out zeros: the kernel treats them like a missing attribute."""
    return tuple((kind, options[kind]) for kind in kinds if options.get(kind, b"").strip(b"\0"))
