"""Reads other programs' nftables chains that drop what no rule accepts, and tells whether ours would pass.

Administrators write such chains into /etc/nftables.conf. Conditions that are not understood count as fulfilled only if
the rule also names the bridge, the port or a source address. Acts on the calling thread's namespace.
"""

from collections.abc import Iterator

from linux.nft import readback
from linux.nft.readback import BaseChain, Rule
from linux.nft.ruleset import Family, Hook, Policy

_ENDS = ("", "accept", "drop", "return")


def dropping(hook: Hook) -> Iterator[BaseChain]:
    """Chains at a hook that drop IPv4 packets by default. Not iptables' own, which are treated elsewhere."""
    for chain in readback.base_chains(hook):
        usual = chain.family is Family.IP and chain.table == "filter" and chain.name == hook.name
        if chain.policy is Policy.DROP and chain.family is not Family.IP6 and not usual:
            yield chain


def title(chain: BaseChain) -> str:
    """As `nft` names it: family, table, chain."""
    return f"{chain.family.name.lower()} {chain.table} {chain.name}"


def passes(chain: BaseChain, bridge: str, port: int = 0) -> bool:
    """Whether a rule accepts packets that come in by the bridge; with `port`, at least those to this port."""
    return any(_accepts(chain, rule, bridge, port) for rule in _rules(chain))


def admits(chain: BaseChain, bridge: str, port: int) -> bool:
    """Whether a rule accepts packets from other hosts, which do not come in by the bridge, to this port."""
    for rule in _rules(chain):
        if f"in {bridge}" in rule.interfaces:
            continue
        if rule.verdict != "drop" and (_to_port(chain, rule, port) or (rule.source and not _has_port(rule))):
            return True
        if rule.verdict == "accept" and rule.interfaces and not _has_port(rule):
            return True
    return False


def _rules(chain: BaseChain) -> Iterator[Rule]:
    """The rules of a chain and of those that it jumps to."""
    ahead, seen = [chain.name], set()
    while ahead:
        name = ahead.pop()
        if name not in seen:
            seen.add(name)
            for rule in readback.rules(chain.table, name, chain.family):
                yield rule
                if rule.verdict not in _ENDS:
                    ahead.append(rule.verdict)


def _accepts(chain: BaseChain, rule: Rule, bridge: str, port: int) -> bool:
    if rule.verdict in ("drop", "return"):
        return False
    named = f"in {bridge}" in rule.interfaces or _holds(chain, rule, "in ", bridge.encode())
    if named:
        return not _has_port(rule) or _to_port(chain, rule, port)
    elsewhere = bool(rule.interfaces) or any(what == "in " for what, _ in rule.sets)
    return not elsewhere and bool(port) and (_to_port(chain, rule, port) or (rule.source and not _has_port(rule)))


def _has_port(rule: Rule) -> bool:
    return bool(rule.port) or any(what == "port" for what, _ in rule.sets)


def _to_port(chain: BaseChain, rule: Rule, port: int) -> bool:
    return rule.port == port != 0 or _holds(chain, rule, "port", port.to_bytes(2, "big"))


def _holds(chain: BaseChain, rule: Rule, what: str, value: bytes) -> bool:
    """Whether a set, in which the rule looks this up, has the value."""
    for kind, name in rule.sets:
        if kind == what:
            held = readback.elements(chain.table, name, chain.family)
            if any(element.interval_end for element in held):
                before = [element for element in held if element.key <= value]
                if before and not max(before, key=lambda element: (element.key, not element.interval_end)).interval_end:
                    return True
            elif any(element.key.rstrip(b"\0") == value.rstrip(b"\0") for element in held):
                return True
    return False
