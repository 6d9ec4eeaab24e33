"""Detects drift: compares the intended contents of a table with its contents in the kernel.

The intended contents are read from the messages of a transaction that writes the whole table. Counter values, handles
and numbers that the kernel assigns are left out on both sides, and so are the elements that rules add to dynamic sets.
Source: linux/netfilter/nf_tables.h.
"""

import errno
import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import filterfalse

from linux.netlink.codec import Attributes, decode_be, decode_string, parse_attributes, split_attributes, string
from linux.nft.readback import GETCHAIN, GETELEMENT, GETOBJ, GETRULE, GETSET, is_dormant
from linux.nft.ruleset import DELTABLE, NEWCHAIN, NEWELEMENT, NEWOBJ, NEWRULE, NEWSET, SET_DYNAMIC, Family
from linux.nft.wire import NftError, NftMessage, NftSession

_SET_ANONYMOUS, _SET_FLAGS_MASK = 0x1, 0xFF
_CACHED_EXPRESSIONS = 8192
# The size of an attribute, the low byte of its type (the high one has flags), and the size of the attribute in it.
_KEY_HEADERS = struct.Struct("<HBxH" if sys.byteorder == "little" else ">HxBH")
# The attributes of an expression that hold a value or a verdict.
_DATA_ATTRIBUTES = {"cmp": (3,), "immediate": (2,), "bitwise": (4, 5), "range": (3, 4)}

# Key, last key of a concatenated interval, flags and verdict; or only the key, if it has nothing else.
NormalElement = bytes | tuple[bytes, bytes, int, object]
# Name and contents.
NormalExpression = tuple[str, object]


@dataclass(slots=True)
class TableContents:
    """A table in a form that can be compared; `missing` if it does not exist or is dormant.

    Chains map to hook, priority, policy and type (empty without a hook); sets map to flags, key type and key size.
    """

    missing: bool = False
    chains: dict[str, tuple[bytes, ...]] = field(default_factory=dict)
    rules: dict[str, list[tuple[NormalExpression, ...]]] = field(default_factory=dict)
    sets: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    elements: dict[str, frozenset[NormalElement]] = field(default_factory=dict)
    counters: frozenset[str] = frozenset()


def replay_messages(messages: Iterable[NftMessage]) -> TableContents:
    """Return the table that these messages create, starting from an empty one."""
    contents = TableContents()
    elements: dict[str, set[NormalElement]] = {}
    counters: set[str] = set()
    for message in messages:
        attributes = parse_attributes(message.body)
        if message.kind == DELTABLE:
            contents, elements, counters = TableContents(), {}, set()
        elif message.kind == NEWCHAIN:
            _record_chain(contents, attributes)
        elif message.kind == NEWRULE:
            _record_rule(contents, attributes, elements)
        elif message.kind == NEWSET:
            name = _qualify_set_name(attributes[2], attributes.get(10))
            elements.setdefault(name, set())
            if name == decode_string(attributes[2]):
                contents.sets[name] = _normalize_set(attributes)
        elif message.kind == NEWELEMENT:
            name = _qualify_set_name(attributes[2], attributes.get(4))
            elements.setdefault(name, set()).update(_normalize_elements(attributes))
        elif message.kind == NEWOBJ:
            counters.add(decode_string(attributes[2]))
    contents.elements = {name: frozenset(elements.pop(name, ())) for name in contents.sets}
    contents.counters = frozenset(counters)
    return contents


def read_table(
    channel: NftSession, table: str, family: Family = Family.INET, *, as_empty: Callable[[str], bool] | None = None
) -> TableContents:
    """Read a table from the kernel. The sets whose names `as_empty` selects count as empty. Raises NftError."""
    if is_dormant(table, family, channel):
        return TableContents(missing=True)
    selector = string(1, table)

    def dump_objects(kind: int, body: bytes, plural: str) -> list[Attributes]:
        objects = channel.dump(kind, family, body, f"the {plural} of table {family.name.lower()} {table}")
        return [attributes for attributes in objects if decode_string(attributes[1]) == table]

    try:
        chains = dump_objects(GETCHAIN, b"", "chains")
        sets = {decode_string(attributes[2]): attributes for attributes in dump_objects(GETSET, selector, "sets")}
        rules = dump_objects(GETRULE, selector, "rules")
        counters = dump_objects(GETOBJ, selector, "counters")
        elements: dict[str, set[NormalElement]] = {name: set() for name in sets}
        for name in filterfalse(as_empty, sets) if as_empty else sets:
            if decode_be(sets[name].get(3)) & SET_DYNAMIC:
                continue
            replies = channel.dump(GETELEMENT, family, selector + string(2, name), f"elements of set {table} {name}")
            elements[name] = {element for reply in replies for element in _normalize_elements(reply)}
    except NftError as error:
        if error.errno != errno.ENOENT:
            raise
        return TableContents(missing=True)
    contents = TableContents(missing=not chains and not sets)
    for chain in chains:
        _record_chain(contents, chain)
    for rule in rules:
        _record_rule(contents, rule, elements)
    for name, attributes in sets.items():
        if not decode_be(attributes.get(3)) & _SET_ANONYMOUS:
            contents.sets[name], contents.elements[name] = _normalize_set(attributes), frozenset(elements.pop(name))
    contents.counters = frozenset(decode_string(counter[2]) for counter in counters)
    return contents


def list_differences(expected: TableContents, actual: TableContents) -> list[str]:
    if actual.missing:
        return ["the table is gone"]
    lines = [*_diff_objects("chain", expected.chains, actual.chains), *_diff_objects("set", expected.sets, actual.sets)]
    for name, rules in expected.rules.items():
        if name in actual.chains and actual.rules.get(name, []) != rules:
            lines.append(f"rules of chain {name}")
    lines += [
        f"rules of chain {name}" for name in actual.rules if name in expected.chains and name not in expected.rules
    ]
    for name, elements in expected.elements.items():
        present = actual.elements.get(name, elements)
        if present != elements:
            lines.append(f"set {name}: {len(elements - present)} elements missing, {len(present - elements)} too many")
    lines += [f"counter {name}: missing" for name in sorted(expected.counters - actual.counters)]
    return lines + [f"counter {name}: foreign" for name in actual.counters - expected.counters]


def _diff_objects(kind: str, expected: Mapping[str, object], actual: Mapping[str, object]) -> Iterator[str]:
    for name in expected.keys() - actual.keys():
        yield f"{kind} {name}: missing"
    for name in actual.keys() - expected.keys():
        yield f"{kind} {name}: foreign"
    for name in expected.keys() & actual.keys():
        if expected[name] != actual[name]:
            yield f"{kind} {name}: changed"


def _record_chain(contents: TableContents, chain: Attributes) -> None:
    hook = parse_attributes(chain.get(4, b""))
    contents.chains[decode_string(chain[3])] = (hook[1], hook[2], chain.get(5, b""), chain.get(7, b"")) if hook else ()


def _record_rule(contents: TableContents, rule: Attributes, elements: Mapping[str, Iterable[NormalElement]]) -> None:
    expressions = tuple(
        _decode_expression(encoded, elements) if b"__set" in encoded else _decode_plain_expression(encoded)
        for _, encoded in split_attributes(rule.get(4, b""))
    )
    contents.rules.setdefault(decode_string(rule[2]), []).append(expressions)


@lru_cache(_CACHED_EXPRESSIONS)
def _decode_plain_expression(encoded: bytes) -> NormalExpression:
    """Decode an expression without an anonymous set. Most of them occur in many rules."""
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
    values = {kind: _normalize_data(options.pop(kind)) for kind in _DATA_ATTRIBUTES.get(name, ()) if kind in options}
    return name, (_select_nonzero(options, sorted(options)), tuple(values.items()))


def _select_nonzero(options: Attributes, kinds: Sequence[int]) -> tuple[tuple[int, bytes], ...]:
    """Select attributes, leaving out zeros: the kernel treats them like a missing attribute."""
    return tuple((kind, options[kind]) for kind in kinds if options.get(kind, b"").strip(b"\0"))
