"""Inspects other programs' nftables chains that drop by default, and estimates whether our packets pass them.

Administrators write such chains into /etc/nftables.conf. A condition that is not understood counts as matching only if
the rule also names the bridge, the port or a source address.
"""

from collections.abc import Iterator

from linux.nft import readback
from linux.nft.readback import BaseChain, RuleSummary
from linux.nft.ruleset import ChainPolicy, Family, Hook
from weave_py.bridge.foreign_rules import index
from weave_py.bridge.foreign_rules.services import is_service_chain

_NON_JUMP_VERDICTS = ("", "accept", "drop", "return")
_STATEMENTS = frozenset(("counter", "log", "reject", "immediate"))


def list_dropping_chains(hook: Hook) -> Iterator[BaseChain]:
    """Yield the chains at a hook that drop IPv4 packets by default, except those of iptables and firewalld."""
    for chain in index.list_base_chains(hook):
        is_iptables = chain.family is Family.IP and chain.table == "filter" and chain.name == hook.name
        has_own_check = is_iptables or chain.table == "firewalld"
        if chain.family is not Family.IP6 and not has_own_check and drops_by_default(chain):
            yield chain


def format_chain(chain: BaseChain) -> str:
    """Name a chain as `nft` does: family, table, chain."""
    return f"{chain.family.name.lower()} {chain.table} {chain.name}"


def drops_by_default(chain: BaseChain) -> bool:
    """Return whether the chain's policy drops packets, or one of its rules does without a condition."""
    return chain.policy is ChainPolicy.DROP or any(
        (rule.verdict == "drop" or "reject" in rule.expressions) and _STATEMENTS.issuperset(rule.expressions)
        for rule in readback.list_rules(chain.table, chain.name, chain.family)
    )


def has_bridge_in_set(chain: BaseChain, bridge: str) -> bool:
    """Return whether a rule that may accept packets finds the bridge in a set of input interfaces."""
    rules = (rule for rule in _walk_rules(chain) if rule.verdict not in ("drop", "return") and not _has_port(rule))
    return any(_set_contains(chain, rule, "in ", bridge.encode()) for rule in rules)


def accepts_bridge_traffic(chain: BaseChain, bridge: str, port: int) -> bool:
    """Return whether a rule of the operator accepts packets from the bridge to this port."""
    rules = (rule for rule in _walk_rules(chain) if not rule.comment.startswith("weave: DNS at "))
    return any(_accepts_from_bridge(chain, rule, bridge, port) for rule in rules)


def accepts_peer_traffic(chain: BaseChain, bridge: str, port: int) -> bool:
    """Return whether a rule accepts packets to this port from other hosts, which use neither the bridge nor `lo`."""
    for rule in _walk_rules(chain):
        if {f"in {bridge}", "in lo"}.intersection(rule.interfaces) or "reject" in rule.expressions:
            continue
        if rule.verdict != "drop" and (_matches_port(chain, rule, port) or (rule.source and not _has_port(rule))):
            return True
        if rule.verdict == "accept" and rule.interfaces and not _has_port(rule):
            return True
    return False


def _walk_rules(chain: BaseChain) -> Iterator[RuleSummary]:
    """Yield the rules of a chain and of the chains that it jumps to."""
    pending, visited = [chain.name], set()
    while pending:
        name = pending.pop()
        if name not in visited and not is_service_chain(chain.table, name):
            visited.add(name)
            for rule in readback.list_rules(chain.table, name, chain.family):
                yield rule
                if rule.verdict not in _NON_JUMP_VERDICTS:
                    pending.append(rule.verdict)


def _accepts_from_bridge(chain: BaseChain, rule: RuleSummary, bridge: str, port: int) -> bool:
    if rule.verdict in ("", "drop", "return"):
        return False
    names_bridge = f"in {bridge}" in rule.interfaces or _set_contains(chain, rule, "in ", bridge.encode())
    if names_bridge:
        return not _has_port(rule) or _matches_port(chain, rule, port)
    names_other_interface = bool(rule.interfaces) or any(field == "in " for field, _ in rule.sets)
    # `remedies` evaluates a plain source address. A set of them may hold the containers'.
    if names_other_interface or (rule.source and "lookup" not in rule.expressions):
        return False
    return _matches_port(chain, rule, port) or (rule.source and not _has_port(rule))


def _has_port(rule: RuleSummary) -> bool:
    return bool(rule.port) or any(field == "port" for field, _ in rule.sets)


def _matches_port(chain: BaseChain, rule: RuleSummary, port: int) -> bool:
    return rule.port == port != 0 or _set_contains(chain, rule, "port", port.to_bytes(2, "big"))


def _set_contains(chain: BaseChain, rule: RuleSummary, field: str, value: bytes) -> bool:
    """Return whether a set in which the rule looks up this field contains the value."""
    for kind, name in rule.sets:
        if kind == field:
            elements = readback.list_elements(chain.table, name, chain.family)
            if any(element.interval_end for element in elements):
                lower = [element for element in elements if element.key <= value]
                if lower and not max(lower, key=lambda element: (element.key, not element.interval_end)).interval_end:
                    return True
            elif any(element.key.rstrip(b"\0") == value.rstrip(b"\0") for element in elements):
                return True
    return False
