"""Describes the rules of nftables by their expressions. Sans-IO. Source: linux/netfilter/nf_tables.h."""

import dataclasses
import operator
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Protocol

from linux.netlink.codec import Attributes, decode_be, decode_string, parse_attributes
from linux.nft.readback import ParsedExpression, SetEntry
from weave_py.router.bridge.foreign_rules import xtables
from weave_py.router.bridge.foreign_rules.model import Exclusion, Rule, Traffic, Verdict

# What a register holds: a key of `_ENCODERS`, or "" for anything else.
_FLAGS = "flags"
_META_FIELDS = {
    1: "ethertype", 4: "input_index", 5: "output_index", 6: "input", 7: "output", 15: "version",
    16: "protocol", 19: "packet_type", 3: "mark", 25: "has_ipsec",
}  # fmt: skip
_PER_PACKET_META = {0: "length", 20: "cpu", 24: "random"}
# A checkpoint also has another priority and packet type.
_LINK_META = (2, 19)
_CT_FIELDS = {0: "state", 2: "status", 3: "mark"}
_CT_HELPER = 6
_PER_PACKET_CT = {5: "ct expiration", 14: "ct packets", 15: "ct bytes", 16: "ct avgpkt"}
_LINK_LAYER, _NETWORK, _TRANSPORT = 0, 1, 2
# The known fields of the payload, by base, offset and size.
_PAYLOAD_FIELDS = {
    (_LINK_LAYER, 12, 2): "ethertype",
    (_TRANSPORT, 0, 2): "source_port",
    (_TRANSPORT, 2, 2): "port",
    (_TRANSPORT, 13, 1): _FLAGS,
}
# By IP version: the protocol's offset, and the bytes that a flow shares (also the fragment field and the addresses).
_PROTOCOL_OFFSETS = {4: 9, 6: 6}
_SHARED_IP_BYTES = {4: frozenset((6, 7, 9, *range(12, 20))), 6: frozenset((6, *range(8, 40)))}
# By IP version and offset. For a network, only the first bytes of an address may be loaded.
_ADDRESS_FIELDS = {(4, 12): "source", (4, 16): "destination", (6, 8): "source", (6, 24): "destination"}
_ADDRESS_SIZES = {4: 4, 6: 16}
# nft and iptables-nft merge the comparisons of adjacent fields. By IP version (0 for any), base, offset and size.
_FIELD_PAIRS = {(0, _TRANSPORT, 0, 4): ("source_port", "port"), (4, _NETWORK, 12, 8): ("source", "destination")}
_ETHERNET_HEADER, _PORTS = 14, 4
_ENCODERS: dict[str, Callable[..., bytes]] = {
    "ethertype": {4: b"\x08\x00", 6: b"\x86\xdd"}.__getitem__,
    "version": {4: b"\x02", 6: b"\x0a"}.__getitem__,
    **dict.fromkeys(("input_index", "output_index"), lambda index: index.to_bytes(4, sys.byteorder)),
    **dict.fromkeys(("protocol", "packet_type", "has_ipsec"), lambda number: bytes((number,))),
    **dict.fromkeys(("state", "status", "mark", "destination_type"), lambda bits: bits.to_bytes(4, sys.byteorder)),
    **dict.fromkeys(("port", "source_port"), lambda port: port.to_bytes(2, "big")),
    **dict.fromkeys(("input", "output"), lambda name: name.encode().ljust(16, b"\0")),
    **dict.fromkeys(("source", "destination"), bytes),
    _FLAGS: lambda flags: bytes((flags,)),
}
_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
# Drop, accept, continue, jump, goto and return.
_VERDICTS = {
    0: Verdict.DROP, 1: Verdict.ACCEPT, -1: Verdict.CONTINUE, -3: Verdict.CONTINUE, -4: Verdict.RETURN,
    -5: Verdict.RETURN,
}  # fmt: skip
_VERDICT_REGISTER, _TCP_OPTION = 0, 1
_REGISTER_BYTES, _INTERFACE_BYTES = 4, 16
# The result and the flags of `fib daddr type`.
_DESTINATION_TYPE = (3, 2)
_COUNTER_OBJECT, _QUOTA_OBJECT, _LIMIT_OBJECT = 1, 2, 4
_PER_PACKET_OBJECTS = {_QUOTA_OBJECT: "quota", _LIMIT_OBJECT: "limit"}
# These load or compute something that the packets of a flow share, unless their input differs.
_FLOW_LOADS = frozenset(("byteorder", "hash", "rt", "socket", "xfrm", "tunnel"))
_FLOW_ACTIONS = frozenset(("notrack", "tproxy"))
_SELECTIVE = frozenset(("connlimit", "dynset", "exthdr", "limit"))
_OBSERVERS = frozenset(("counter", "log", "last"))
# Any other expression may have an effect of its own.
_PER_PACKET_TESTS = frozenset(("quota", "numgen"))


class Sets(Protocol):
    """The sets and maps of a table."""

    def has_intervals(self, name: str) -> bool: ...

    def list_entries(self, name: str) -> Sequence[SetEntry]: ...

    def read_expressions(self, name: str) -> bytes:
        """Return the encoded expressions of the set's elements, such as a limit."""

    def contains(self, name: str, key: bytes) -> bool | None:
        """Return whether the set has a key, or None if that is not known."""


def describe_rule(rule: Rule, expressions: Sequence[ParsedExpression], sets: Sets) -> Iterator[Rule]:
    """Complete a rule and yield it, or yield a copy for each entry of its verdict map."""
    parser = _RuleParser(rule, sets)
    for kind, options in expressions:
        if kind == "lookup" and 3 in options and decode_be(options[3]) == _VERDICT_REGISTER:
            yield from parser.expand_map(decode_string(options[1]))
            return
        parser.add_expression(kind, options)
    yield rule


def _apply_verdict(rule: Rule, verdict: Attributes) -> None:
    code = int.from_bytes(verdict.get(1, b""), "big", signed=True)
    rule.jump = decode_string(verdict.get(2, b""))
    rule.verdict = _VERDICTS.get(code, Verdict.ACCEPT)
    if code not in _VERDICTS:
        rule.per_packet = "queue"


def _is_in_intervals(value: bytes, entries: Sequence[SetEntry]) -> bool:
    """Whether a value is in a set of intervals.

    The nearest boundary at or below the value decides. An interval may begin where another one ends.
    """
    boundaries = [(entry.key, not entry.interval_end) for entry in entries if entry.key <= value]
    return bool(boundaries) and max(boundaries)[1]


def _is_in_interval(first: bytes, end: bytes | None, value: bytes) -> bool:
    return first <= value and (end is None or value < end)


def _is_field_between(field: str, first: bytes, last: bytes, value: object) -> bool:
    return first <= _ENCODERS[field](value).ljust(_REGISTER_BYTES, b"\0") <= last


def _read_value(attribute: bytes) -> bytes:
    return parse_attributes(attribute).get(1, b"")


class _RuleParser:
    """Follows the register that the next test reads. A concatenation fills several."""

    def __init__(self, rule: Rule, sets: Sets) -> None:
        self.rule = rule
        self._sets = sets
        self._field = ""
        self._mask = self._xor = b""
        # The fields that were loaded since the last test; "" for a masked one.
        self._loads: list[str] = []
        self._pair: tuple[str, str] | None = None
        # The fields that may fill more than one register.
        self._sizes = {"input": _INTERFACE_BYTES, "output": _INTERFACE_BYTES}

    def add_expression(self, kind: str, options: Attributes) -> None:
        rule = self.rule
        rule.selects_few |= kind in _SELECTIVE
        if handler := getattr(self, f"_add_{kind}", None):
            handler(options)
        elif kind in _FLOW_LOADS:
            self._load("")
        elif kind == "connlimit":
            rule.require_unknown()
        elif kind in _OBSERVERS:
            rule.counts = True
            rule.logs |= kind == "log"
            rule.has_matched |= kind == "counter" and bool(decode_be(options.get(2)))
        elif kind == "reject":
            rule.verdict = Verdict.DROP
        elif kind in _FLOW_ACTIONS:
            rule.alters = True
            rule.may_untrack |= kind == "notrack"
        else:
            rule.alters |= kind not in _PER_PACKET_TESTS
            rule.counts |= kind == "quota"
            self._load("", kind)

    def _load(self, field: str, per_packet: str = "") -> None:
        self._field, self._mask, self._xor, self._loads = field, b"", b"", [*self._loads, field]
        self._pair = None
        self.rule.per_packet = self.rule.per_packet or per_packet

    def _require(self, rule: Rule, test: Callable[[bytes], bool] | None, *, inverted: bool = False) -> None:
        field, mask, xor = self._field, self._mask, self._xor

        def test_value(value: object) -> bool:
            register = _ENCODERS[field](value)
            if mask:
                register = bytes(byte & bits ^ flip for byte, bits, flip in zip(register, mask, xor, strict=False))
            return test is not None and test(register)

        if test is None or not field or len(self._loads) > 1:
            rule.per_packet = rule.per_packet or ("TCP flags" if field == _FLAGS else "")
            rule.require_unknown(inverted=inverted)
        elif field == _FLAGS:
            rule.require_flags(test_value)
        else:
            rule.require("version" if field == "ethertype" else field, test_value, inverted=inverted)

    def _excludes(self, *kinds: Traffic) -> bool:
        """Return whether the tests so far rule out all these kinds of traffic."""
        return all(any(condition(traffic) is False for condition in self.rule.conditions) for traffic in kinds)

    def _finish_test(self, test: Callable[[bytes], bool] | None, *, inverted: bool = False) -> None:
        self._require(self.rule, test, inverted=inverted)
        self._loads = []

    def _require_element(self, name: str, inverted: bool) -> None:
        """Add a condition that looks up the loaded fields in a set whenever it is evaluated."""
        fields, sets = self._loads, self._sets
        if not fields or not set(fields).issubset(Traffic._fields):
            self._finish_test(None, inverted=inverted)
            return

        def condition(traffic: Traffic) -> bool | None:
            if any(getattr(traffic, field) is None for field in fields):
                return None
            parts = [_ENCODERS[field](getattr(traffic, field)) for field in fields]
            key = b"".join(part.ljust(_REGISTER_BYTES, b"\0") for part in parts) if len(parts) > 1 else parts[0]
            return None if (is_element := sets.contains(name, key)) is None else is_element != inverted

        self.rule.conditions.append(Exclusion(condition) if inverted else condition)
        self._loads = []

    def expand_map(self, name: str) -> Iterator[Rule]:
        self._add_element_state(self._sets.read_expressions(name))
        entries, has_intervals = self._sets.list_entries(name), self._sets.has_intervals(name)
        next_keys = dict(pairwise(sorted({entry.key for entry in entries}))) if has_intervals else {}
        # The catch-all element applies only if no other one does.
        for entry in sorted((entry for entry in entries if entry.verdict), key=lambda entry: not entry.key):
            rule = dataclasses.replace(self.rule, conditions=list(self.rule.conditions))
            if not entry.key:
                self._require(rule, None)
            elif len(self._loads) > 1:
                self._require_concatenation(rule, entry)
            elif has_intervals:
                self._require(rule, partial(_is_in_interval, entry.key, next_keys.get(entry.key)))
            else:
                self._require(rule, partial(operator.eq, entry.key))
            _apply_verdict(rule, entry.verdict)
            yield rule

    def _require_concatenation(self, rule: Rule, entry: SetEntry) -> None:
        """Add a condition for each field of an element's key."""
        sizes = [self._sizes.get(field, _REGISTER_BYTES) for field in self._loads]
        if not set(self._loads).issubset(Traffic._fields) or sum(sizes) != len(entry.key):
            self._require(rule, None)
            return
        first, last = entry.key, entry.last or entry.key
        for field, size in zip(self._loads, sizes, strict=True):
            rule.require(field, partial(_is_field_between, field, first[:size], last[:size]))
            first, last = first[size:], last[size:]

    def _add_element_state(self, expressions: bytes) -> None:
        self.rule.counts |= b"counter\0" in expressions
        for name in _PER_PACKET_OBJECTS.values():
            if f"{name}\0".encode() in expressions:
                self.rule.per_packet = self.rule.per_packet or name
                self.rule.require_unknown()

    # --- one method for each kind of expression ---

    def _add_meta(self, options: Attributes) -> None:
        key = decode_be(options[2])
        if 1 in options:
            self.rule.tests_link |= key in _LINK_META
            self._load(_META_FIELDS.get(key, ""), _PER_PACKET_META.get(key, ""))
        else:
            self.rule.alters = True

    def _add_ct(self, options: Attributes) -> None:
        key = decode_be(options[2])
        if 1 in options:
            if key == _CT_HELPER:
                # Without a helper, the kernel skips the rule.
                self.rule.require("has_helper", bool)
            self._load(_CT_FIELDS.get(key, ""), _PER_PACKET_CT.get(key, ""))
        else:
            self.rule.alters = True

    def _add_payload(self, options: Attributes) -> None:
        base, offset, size = (decode_be(options[kind]) for kind in (2, 3, 4))
        if 1 not in options:
            # The cache notices a change of the IP header.
            self.rule.alters = True
            self.rule.per_packet = self.rule.per_packet or ("" if base == _NETWORK else "a change of the payload")
            return
        field = _PAYLOAD_FIELDS.get((base, offset, size), "")
        if field == _FLAGS and not self._excludes(Traffic(4, socket.IPPROTO_UDP), Traffic(6, socket.IPPROTO_UDP)):
            field = ""
        self.rule.tests_link |= base == _LINK_LAYER and not field
        version = 0
        if base == _NETWORK:
            # The table's family or an earlier test has selected the IP version.
            version = 6 if self._excludes(Traffic(4)) else 4
            field = "protocol" if (offset, size) == (_PROTOCOL_OFFSETS[version], 1) else ""
            if size <= _ADDRESS_SIZES[version]:
                field = _ADDRESS_FIELDS.get((version, offset), field)
            is_shared = _SHARED_IP_BYTES[version].issuperset(range(offset, offset + size))
        else:
            is_shared = offset + size <= {_LINK_LAYER: _ETHERNET_HEADER, _TRANSPORT: _PORTS}.get(base, 0)
        self._load(field, "" if field or is_shared else "a header field or the payload")
        self._sizes[field] = max(size, _REGISTER_BYTES)
        self._pair = _FIELD_PAIRS.get((version, base, offset, size))

    def _add_fib(self, options: Attributes) -> None:
        self._load("destination_type" if (decode_be(options[2]), decode_be(options[3])) == _DESTINATION_TYPE else "")

    def _add_limit(self, options: Attributes) -> None:
        self.rule.per_packet = self.rule.per_packet or "limit"
        # The only flag means `rate over`.
        if decode_be(options.get(5)):
            self.rule.require_unknown()

    def _add_exthdr(self, options: Attributes) -> None:
        # Packets with IP options or extension headers are never cached.
        self.rule.alters |= 1 not in options
        self._load("", "a TCP option" if decode_be(options.get(6)) == _TCP_OPTION else "")

    def _add_bitwise(self, options: Attributes) -> None:
        if 4 in options and 5 in options and not self._mask:
            self._mask, self._xor = _read_value(options[4]), _read_value(options[5])
            self._loads[-1:] = [""]
        else:
            self._load("", "TCP flags" if self._field == _FLAGS else "")

    def _add_cmp(self, options: Attributes) -> None:
        compare, value = _COMPARISONS[decode_be(options[2])], _read_value(options[3])
        if self._pair and compare is operator.eq and not self._mask:
            half = len(value) // 2
            for field, part in zip(self._pair, (value[:half], value[half:]), strict=True):
                self._field = field
                self._finish_test(partial(operator.eq, part))
            return
        if compare is operator.ne and self._field in ("input", "output"):
            self.rule.excepts_interface |= not value.startswith(b"lo\0")
        if self._field in ("input", "output", "port"):
            literal = decode_be(value) if self._field == "port" else decode_string(value)
            self.rule.literals += (f"{'' if compare is operator.eq else 'not '}{self._field} {literal}",)
        # A difference from zero selects a flag.
        inverted = compare is operator.ne and any(value)
        self._finish_test(lambda register: compare(register[: len(value)], value), inverted=inverted)

    def _add_range(self, options: Attributes) -> None:
        inverted, first, last = bool(decode_be(options[2])), _read_value(options[3]), _read_value(options[4])
        self._finish_test(lambda register: (first <= register <= last) != inverted, inverted=inverted)

    def _add_lookup(self, options: Attributes) -> None:
        name = decode_string(options[1])
        self._add_element_state(self._sets.read_expressions(name))
        self.rule.selects_few |= not name.startswith("__set")
        # A named set may be large, and rules can change it without a new generation.
        entries = self._sets.list_entries(name) if self._field and name.startswith("__set") else None
        inverted = bool(decode_be(options.get(5)))
        if len(self._loads) > 1 or entries is None or not all(entry.key for entry in entries):
            self._require_element(name, inverted)
        elif self._sets.has_intervals(name) and self._field == "port":
            self._finish_test(lambda port: _is_in_intervals(port, entries) != inverted, inverted=inverted)
        elif self._sets.has_intervals(name):
            self._require_element(name, inverted)
        else:
            keys = {entry.key for entry in entries}
            self.rule.excepts_interface |= inverted and self._field in ("input", "output")
            self._finish_test(lambda register: (register in keys) != inverted, inverted=inverted)
        self._field = ""

    def _add_immediate(self, options: Attributes) -> None:
        if decode_be(options[1]) == _VERDICT_REGISTER:
            _apply_verdict(self.rule, parse_attributes(parse_attributes(options[2]).get(2, b"")))

    def _add_dynset(self, options: Attributes) -> None:
        # A meter has its limit or quota in a nested expression.
        declared = self._sets.read_expressions(decode_string(options[1]))
        self._add_element_state(options.get(7, b"") + options.get(10, b"") + declared)
        self.rule.remembers = True
        self._finish_test(None)

    def _add_objref(self, options: Attributes) -> None:
        kind = decode_be(options.get(1))
        self.rule.counts |= kind in (_COUNTER_OBJECT, _QUOTA_OBJECT)
        # Without a type, a map supplies the object.
        per_packet = _PER_PACKET_OBJECTS.get(kind, "") if kind else "a map of stateful objects"
        self.rule.per_packet = self.rule.per_packet or per_packet
        self.rule.alters |= not per_packet and kind != _COUNTER_OBJECT
        # All rules that name an object share its state.
        self.rule.remembers |= bool(per_packet)
        if per_packet:
            # The object may select the packets below its limit, or those above.
            self.rule.require_unknown()
        self._loads = []

    def _add_match(self, options: Attributes) -> None:
        xtables.add_stored_match(self.rule, decode_string(options[1]), options.get(3, b""))

    def _add_target(self, options: Attributes) -> None:
        xtables.add_target(self.rule, decode_string(options[1]))
