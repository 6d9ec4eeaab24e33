"""Reads tables from the kernel: chains, rules, elements, counters.

A missing table, chain or set reads as empty. Source: linux/netfilter/nf_tables.h.
"""

import errno
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from linux.nft.ruleset import Family, Hook, Policy
from linux.nft.wire import Attributes, Channel, NftError, attributes, dump, string, text

_GETTABLE, _GETCHAIN, _GETRULE, _GETELEMENT, _GETOBJ = 1, 4, 7, 13, 19
_COMMENT = 0
_VERDICTS = {0: "drop", 1: "accept", -5: "return"}
# The destination port: base (transport header), offset and size; and the positions of its range in struct xt_tcp,
# xt_udp.
_DESTINATION_PORT = [2, 2, 2]
# Base (network header) and offset of the IPv4 source address; of a network only the first bytes may be compared.
_SOURCE = [1, 12]
_PORTS = struct.Struct("=4xHH")
_DIRECTIONS = {6: "in ", 7: "out "}
_INTERVAL_END = 1


class Rule(NamedTuple):
    """One rule. `expressions`: their names in order; `packets` and `octets`: values of its first counter.

    `interfaces`: conditions on them, as `in x`, `out x`, `not out x`. `verdict`: accept, drop, return, the chain of a
    jump, or empty. `port`: the single destination port that the rule matches, or 0. `source`: whether it compares
    the IPv4 source address. `sets`: what it looks up in which set: `in `, `out ` (interfaces), `port`.
    """

    chain: str
    handle: int
    expressions: tuple[str, ...]
    comment: str
    packets: int
    octets: int
    interfaces: tuple[str, ...]
    verdict: str
    port: int
    source: bool = False
    sets: tuple[tuple[str, str], ...] = ()


class BaseChain(NamedTuple):
    """A chain at a hook, in whatever table."""

    family: Family
    table: str
    name: str
    hook: Hook
    policy: Policy


class Element(NamedTuple):
    """One element of a set, encoded. `interval_end`: it is the first value behind an interval."""

    key: bytes
    interval_end: bool


def tables(family: Family = Family.INET, channel: Channel | None = None) -> tuple[str, ...]:
    """The names of all tables of a family, in the namespace of `channel` or of the calling thread."""
    ask = dump if channel is None else channel.dump
    return tuple(text(found[1]) for found in ask(_GETTABLE, family, b"", "the tables"))


def chains(table: str, family: Family = Family.INET) -> tuple[str, ...]:
    """The chains of a table."""
    found = dump(_GETCHAIN, family, string(1, table), f"the chains of table {family.name.lower()} {table}")
    return tuple(text(chain[3]) for chain in found if text(chain[1]) == table)


def base_chains(hook: Hook) -> tuple[BaseChain, ...]:
    """All chains at a hook, in all tables that IP packets pass."""
    return tuple(
        BaseChain(family, text(chain[1]), text(chain[3]), hook, Policy(int.from_bytes(chain[5], "big")))
        for family in Family
        for chain in dump(_GETCHAIN, family, b"", f"the chains of family {family.name.lower()}")
        if _hook(chain) == hook
    )


def _hook(chain: Attributes) -> int | None:
    """The number of the chain's hook; None for a chain without one."""
    return int.from_bytes(dict(attributes(chain[4]))[1], "big") if 4 in chain else None


def rules(table: str, chain: str, family: Family = Family.INET) -> tuple[Rule, ...]:
    """The rules of a chain, in order."""
    what = f"the rules of chain {family.name.lower()} {table} {chain}"
    found = _present(_GETRULE, string(1, table) + string(2, chain), what, family)
    return tuple(_rule(rule) for rule in found if text(rule[1]) == table and text(rule[2]) == chain)


def elements(table: str, name: str, family: Family = Family.INET) -> tuple[Element, ...]:
    """The elements of a set, in the kernel's order."""
    what = f"the elements of set {family.name.lower()} {table} {name}"
    found = _present(_GETELEMENT, string(1, table) + string(2, name), what, family)
    lists = [part[3] for part in found if 3 in part]
    return tuple(_element(dict(attributes(item))) for part in lists for _, item in attributes(part))


def counters(channel: Channel, table: str) -> dict[str, tuple[int, int]]:
    """Packets and bytes of each named counter."""
    try:
        found = channel.dump(_GETOBJ, Family.INET, string(1, table), f"the counters of table inet {table}")
    except NftError as error:
        if error.errno == errno.ENOENT:
            return {}
        raise
    figures = {text(one[2]): dict(attributes(one.get(4, b""))) for one in found if text(one[1]) == table}
    return {name: (_number(figure.get(2)), _number(figure.get(1))) for name, figure in figures.items()}


def _number(value: bytes | None) -> int:
    return int.from_bytes(value or b"", "big")


def _present(kind: int, body: bytes, what: str, family: Family) -> list[Attributes]:
    try:
        return dump(kind, family, body, what)
    except NftError as error:
        if error.errno == errno.ENOENT:
            return []
        raise


def _rule(found: Attributes) -> Rule:
    parts = [dict(attributes(item)) for _, item in attributes(found.get(4, b""))]
    expressions = [(text(part[1]), dict(attributes(part.get(2, b"")))) for part in parts]
    counted = next((content for name, content in expressions if name == "counter"), {})
    return Rule(
        chain=text(found[2]),
        handle=int.from_bytes(found[3], "big"),
        expressions=tuple(name for name, _ in expressions),
        comment=_comment(found.get(7, b"")) or _iptables_comment(expressions),
        packets=int.from_bytes(counted.get(2, b""), "big"),
        octets=int.from_bytes(counted.get(1, b""), "big"),
        interfaces=tuple(_interfaces(expressions)),
        verdict=next((_verdict(content) for name, content in expressions if name == "immediate"), ""),
        port=_port(expressions),
        source=any(name == "payload" and _header(content)[:2] == _SOURCE for name, content in expressions),
        sets=tuple(_sets(expressions)),
    )


def _verdict(immediate: Attributes) -> str:
    verdict = dict(attributes(dict(attributes(immediate[2])).get(2, b"")))
    code = int.from_bytes(verdict.get(1, b""), "big", signed=True)
    return text(verdict[2]) if 2 in verdict else _VERDICTS.get(code, "")


def _interfaces(expressions: Iterable[tuple[str, Attributes]]) -> Iterator[str]:
    """Interface names in comparisons that follow the loading of an interface."""
    loaded = ""
    for name, content in expressions:
        if name == "cmp" and loaded:
            negated = "" if content[2] == bytes(4) else "not "
            yield negated + loaded + text(dict(attributes(content[3]))[1])
        loaded = _DIRECTIONS.get(int.from_bytes(content.get(2, b""), "big"), "") if name == "meta" else ""


def _sets(expressions: Iterable[tuple[str, Attributes]]) -> Iterator[tuple[str, str]]:
    """Lookups that follow the loading of an interface or port; not those for what a set lacks."""
    loaded = ""
    for name, content in expressions:
        if name == "lookup" and loaded and not _number(content.get(5)):
            yield loaded, text(content[1])
        if name == "meta":
            loaded = _DIRECTIONS.get(_number(content.get(2)), "")
        else:
            loaded = "port" if name == "payload" and _header(content) == _DESTINATION_PORT else ""


def _header(content: Attributes) -> list[int]:
    """Base, offset and size of what is loaded of a packet."""
    return [_number(content.get(key)) for key in (2, 3, 4)]


def _port(expressions: Iterable[tuple[str, Attributes]]) -> int:
    """The destination port: as nft writes it (two bytes of the transport header), or as iptables-nft does (a match)."""
    loaded = False
    for name, content in expressions:
        if name == "match" and text(content[1]) in ("tcp", "udp"):
            least, most = _PORTS.unpack_from(content[3])
            return least if least == most else 0
        if name == "cmp" and loaded:
            return int.from_bytes(dict(attributes(content[3]))[1], "big")
        loaded = name == "payload" and _header(content) == _DESTINATION_PORT
    return 0


def _iptables_comment(expressions: Iterable[tuple[str, Attributes]]) -> str:
    """The comment that iptables-nft stores in a match which accepts all packets."""
    return next((text(part[3]) for name, part in expressions if name == "match" and text(part[1]) == "comment"), "")


def _comment(userdata: bytes) -> str:
    """The comment in the user data that nft stores with a rule."""
    position = 0
    while position + 2 <= len(userdata):
        kind, size = userdata[position], userdata[position + 1]
        if kind == _COMMENT:
            return text(userdata[position + 2 : position + 2 + size])
        position += 2 + size
    return ""


def _element(found: Attributes) -> Element:
    key = dict(attributes(found[1]))[1]
    return Element(key, bool(int.from_bytes(found.get(3, b""), "big") & _INTERVAL_END))
