"""Reads the rules of a table of nftables from the kernel, as `model` describes them."""

from collections.abc import Sequence
from functools import cache, partial

from linux.netlink.codec import decode_string, string
from linux.nft import readback
from linux.nft.ruleset import Family
from linux.nft.wire import NftSession
from weave_py.bridge.foreign_rules import nftables
from weave_py.bridge.foreign_rules.model import Rule
from weave_py.bridge.foreign_rules.services import is_service_chain

NETDEV, BRIDGE = 5, 7
FAMILY_NAMES = {Family.INET: "inet", Family.IP: "ip", Family.IP6: "ip6", NETDEV: "netdev", BRIDGE: "bridge"}
# What an unknown encoding raises, and legacy chains that are nested hundreds deep.
PARSER_ERRORS = (LookupError, ValueError, RecursionError)


class NftTable:
    """Reads a table's chains and sets on demand."""

    def __init__(self, session: NftSession, family: int, name: str) -> None:
        self._session, self._family, self._name = session, family, name
        sets = session.dump(readback.GETSET, family, string(1, name), f"the sets of table {name}")
        self._declared = {decode_string(found[2]): found.get(17, b"") + found.get(18, b"") for found in sets}
        self._of_elements = cache(partial(readback.read_element_expressions, session, family, name))

    def list_entries(self, name: str) -> Sequence[readback.SetEntry]:
        return readback.list_set_entries(self._session, self._family, self._name, name)

    def read_expressions(self, name: str) -> bytes:
        # Unless the set declares expressions for all elements, each can have its own.
        return self._declared.get(name) or self._of_elements(name)

    def read_chain(self, chain: str) -> list[Rule]:
        """Return a chain's rules, unless they are those of Services."""
        if is_service_chain(self._name, chain):
            return []
        return [rule for rules in self.read_by_handle(chain).values() for rule in rules]

    def read_by_handle(self, chain: str) -> dict[int, list[Rule]]:
        place = f"chain {FAMILY_NAMES[self._family]} {self._name} {chain}"
        rules = {}
        for handle, expressions in readback.list_rule_expressions(self._session, self._family, self._name, chain):
            rule = Rule(f"the rule with handle {handle} in {place}")
            if self._family == Family.IP6:
                rule.require("version", lambda version: version == 6)
            rules[handle] = list(nftables.describe_rule(rule, expressions, self))
        return rules
