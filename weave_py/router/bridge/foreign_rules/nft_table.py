"""Reads the rules of a table of nftables from the kernel, as `model` describes them."""

from collections.abc import Sequence
from functools import cache, partial

from linux.netlink.codec import attribute, decode_be, decode_string, nested, string
from linux.nft import readback
from linux.nft.ruleset import SET_INTERVAL, Family
from linux.nft.wire import NftSession
from weave_py.router.bridge.foreign_rules import nftables
from weave_py.router.bridge.foreign_rules.model import InstalledRule, Rule
from weave_py.router.bridge.foreign_rules.services import is_service_chain

NETDEV, BRIDGE = 5, 7
FAMILY_NAMES = {Family.INET: "inet", Family.IP: "ip", Family.IP6: "ip6", NETDEV: "netdev", BRIDGE: "bridge"}
# What an unknown encoding raises, and legacy chains that are nested hundreds deep.
PARSER_ERRORS = (LookupError, ValueError, RecursionError)


class NftTable:
    """Reads a table's chains and sets on demand. The result holds until the rules change."""

    def __init__(self, session: NftSession, family: int, name: str) -> None:
        self._session, self._family, self._name = session, family, name
        sets = session.dump(readback.GETSET, family, string(1, name), f"the sets of table {name}")
        self._declared = {decode_string(found[2]): found.get(17, b"") + found.get(18, b"") for found in sets}
        self._key_sizes = {decode_string(found[2]): decode_be(found.get(5)) for found in sets}
        self._flags = {decode_string(found[2]): decode_be(found.get(3)) for found in sets}
        self._of_elements = cache(partial(readback.read_element_expressions, session, family, name))

    def has_intervals(self, name: str) -> bool:
        return bool(self._flags.get(name, 0) & SET_INTERVAL)

    def list_entries(self, name: str) -> Sequence[readback.SetEntry]:
        return readback.list_set_entries(self._session, self._family, self._name, name)

    def read_expressions(self, name: str) -> bytes:
        # Unless the set declares expressions for all elements, each can have its own.
        return self._declared.get(name) or self._of_elements(name)

    def contains(self, name: str, key: bytes) -> bool | None:
        # Packets and timeouts can change a set without a notification.
        return None

    def read_chain(self, chain: str) -> list[Rule]:
        """Return a chain's rules, unless they are those of Services."""
        if is_service_chain(self._name, chain):
            return []
        listed = readback.list_rule_expressions(self._session, self._family, self._name, chain)
        return [rule for handle, expressions in listed for rule in self._decode_rule(chain, handle, expressions)]

    def read_installed(self, chain: str) -> list[InstalledRule]:
        """Return a chain's rules with their handles and comments."""
        summaries = readback.list_rules(self._name, chain, Family(self._family))
        listed = readback.list_rule_expressions(self._session, self._family, self._name, chain)
        entries = {handle: self._decode_rule(chain, handle, expressions) for handle, expressions in listed}
        return [
            InstalledRule(rule.comment, entries.get(rule.handle, ()), rule.handle, expressions=rule.expressions)
            for rule in summaries
        ]

    def _decode_rule(self, chain: str, handle: int, expressions: Sequence[readback.ParsedExpression]) -> list[Rule]:
        rule = Rule(f"the rule with handle {handle} in chain {FAMILY_NAMES[self._family]} {self._name} {chain}")
        if self._family == Family.IP6:
            rule.require("version", lambda version: version == 6)
        return list(nftables.describe_rule(rule, expressions, self))


class LiveTable(NftTable):
    """A table whose rules ask the kernel what a set contains now. A list of banned hosts is too large to be read."""

    def read_expressions(self, name: str) -> bytes:
        return self._declared.get(name, b"")

    def contains(self, name: str, key: bytes) -> bool | None:
        if len(key) != self._key_sizes.get(name):
            return None
        request = string(1, self._name) + string(2, name) + nested(3, nested(1, nested(1, attribute(1, key))))
        return self._session.find(readback.GETELEMENT, self._family, request, f"set {self._name} {name}") is not None
