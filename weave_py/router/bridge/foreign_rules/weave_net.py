"""Removes Weave Net 2.8's chains, rules and ipsets from iptables.

2.8 used the host's iptables, whose backend may have changed since, so both iptables-nft and legacy tables are searched.
"""

import contextlib
import re
import shlex
from collections.abc import Iterator, Sequence
from itertools import pairwise

from linux import legacy_tables
from linux.errors import HostError, as_host_error
from linux.nft import readback
from linux.nft.ruleset import Family, Transaction
from linux.nft.wire import NftSession
from weave_py.router.bridge.foreign_rules.model import COMMENT_PREFIX, InstalledRule, Verdict
from weave_py.router.bridge.foreign_rules.nft_table import PARSER_ERRORS, LiveTable
from weave_py.router.bridge.foreign_rules.services import is_service_chain
from weave_py.router.bridge.programs import (
    WAIT_FOR_LOCK,
    find_legacy_iptables,
    find_program,
    quote_arguments,
    run_iptables,
)

_TABLES = ("mangle", "nat", "filter")
_CONTROL_PORT_COMMENT = "Block non-local access to Weave Net control port"
# The ports in 2.8's rules for Docker's containers: DNS, the mesh and the HTTP API.
_DOCKER_PORTS = ("53", "6783", "6784")
# The exact names, because operators give their own chains names such as WEAVE-ADMIN.
_WEAVE_NET_CHAIN = (
    r"WEAVE(-CANARY|-EXPOSE|-KUBE-TEST)?|WEAVE-IPSEC-(IN|OUT)(-MARK)?"
    r"|WEAVE-NPC(-DEFAULT|-INGRESS)?|WEAVE-NPC-EGRESS(-ACCEPT|-CUSTOM|-DEFAULT)?"
)
# 2.8's rule that drops packets with its IPsec mark if they would leave unencrypted.
_UNENCRYPTED = ["-A", "OUTPUT", "!", "-p", "esp", "-m", "policy", "--dir", "out", "--pol", "none", "-m", "mark"]
_UNENCRYPTED += ["--mark", "0x20000/0x20000", "-j", "DROP"]
# Depending on its version, iptables-nft reads the protocol from the packet's metadata or from its header.
_UNENCRYPTED_EXPRESSIONS = [
    (protocol, "cmp", "match", "meta", "bitwise", "cmp", "counter", "immediate") for protocol in ("meta", "payload")
]
_IPSEC_CHAIN = "WEAVE-IPSEC-IN"
# Most of 2.8's ipsets are named after a SHA-1 digest in base 85, whose digits include no hyphen.
_WEAVE_NET_IPSET = r"weave-[^-]{20,25}|weave-local-pods|weaver-no-masq-local"


def list_weave_net_chains() -> list[str]:
    """Return 2.8's chains, as `table chain`. Raises HostError, NftError."""
    chains = [(table, chain) for table in _TABLES for chain in readback.list_chains(table, Family.IP)]
    chains += [(table, chain) for _, table, chain in _list_legacy_chains()]
    return [f"{table} {chain}" for table, chain in chains if re.fullmatch(_WEAVE_NET_CHAIN, chain)]


def _list_legacy_chains() -> Iterator[tuple[str, str, str]]:
    """Yield program, table and name of each user-defined chain in the legacy tables. Raises HostError."""
    for program, table in _list_legacy_tables():
        for arguments in map(str.split, run_iptables(program, *WAIT_FOR_LOCK, "-t", table, "-S").splitlines()):
            if arguments[0] == "-N":
                yield program, table, arguments[1]


def list_weave_net_masqueraded() -> set[str] | None:
    """Return the networks that 2.8's `weave expose` masquerades; None if iptables does not show its chain."""
    rules = read_chain("nat", "WEAVE")
    return set(re.findall(r"-A WEAVE -s (\S+) ! -d \1 -j MASQUERADE", rules)) if rules else None


def list_weave_net_forwarded() -> set[str]:
    """Return the networks that 2.8's `weave expose` has opened, which it omits if there is a policy controller."""
    return set(re.findall(r"-A WEAVE-EXPOSE -d (\S+) -j ACCEPT", read_chain("filter", "WEAVE-EXPOSE")))


def read_chain(table: str, chain: str) -> str:
    """Return the rules of a chain in both backends, as `iptables -S` prints them; empty if neither has it."""
    rules = ""
    legacy = [program for program, name in _list_legacy_tables() if name == table]
    for program in filter(None, (*legacy, find_program("iptables-nft"))):
        # The program fails if its backend has no such chain.
        with contextlib.suppress(HostError):
            rules += run_iptables(program, *WAIT_FOR_LOCK, "-t", table, "-S", chain)
    return rules


def remove_weave_net_rules(bridge: str) -> list[str]:
    """Delete 2.8's chains, rules and ipsets, and return their names. Raises HostError, NftError."""
    removed = [f"chain ip {table} {chain}" for table in _TABLES for chain in _remove_nft(table, bridge)]
    for program, table in _list_legacy_tables():
        removed += [f"chain {table} {chain} (legacy)" for chain in _remove_legacy(program, table, bridge)]
    return removed + _remove_ipsets()


def _list_legacy_tables() -> Iterator[tuple[str, str]]:
    """Yield the program and the name of each legacy table that is in use."""
    program = find_legacy_iptables()
    if program is not None:
        loaded = legacy_tables.list_tables()
        yield from ((program, table) for table in _TABLES if table in loaded)


def _may_have_stale_rules(table: str, weave_net_chains: Sequence[str]) -> bool:
    """Whether Weave Net may have left rules.

    Without a chain of 2.8, similar rules are the operator's. Only `exempt_from_masquerade` adds no chain.
    """
    return bool(weave_net_chains) or table == "nat"


def _remove_nft(table: str, bridge: str) -> list[str]:
    chains = readback.list_chains(table, Family.IP)
    weave_net_chains = [chain for chain in chains if re.fullmatch(_WEAVE_NET_CHAIN, chain)]
    if not chains or not _may_have_stale_rules(table, weave_net_chains):
        return []
    others = [chain for chain in chains if chain not in weave_net_chains and not is_service_chain(table, chain)]
    with as_host_error(f"unable to read table ip {table}", *PARSER_ERRORS), NftSession() as session:
        reader = LiveTable(session, Family.IP, table)
        # 2.8 writes no verdict maps.
        rules = [(chain, rule) for chain in others for rule in reader.read_installed(chain) if len(rule.entry) == 1]
    encrypted = _IPSEC_CHAIN in weave_net_chains
    stale = [
        (chain, rule.handle)
        for chain, rule in rules
        if _is_weave_net_rule(chain, rule, bridge) or (encrypted and _drops_unencrypted(chain, rule))
    ]
    with Transaction(table, Family.IP) as change:
        for chain, handle in stale:
            change.delete_rule(chain, handle)
        for chain in weave_net_chains:
            change.flush_chain(chain)
        for chain in weave_net_chains:
            change.delete_chain(chain)
    return weave_net_chains + [f"{chain}, a rule" for chain, _ in stale]


def _drops_unencrypted(chain: str, rule: InstalledRule) -> bool:
    return (chain, rule.entry[0].verdict) == ("OUTPUT", Verdict.DROP) and rule.expressions in _UNENCRYPTED_EXPRESSIONS


def _is_weave_net_rule(chain: str, rule: InstalledRule, bridge: str) -> bool:
    """Return whether a rule in another program's chain is 2.8's: a jump to one of its chains, or one that it adds."""
    (decoded,) = rule.entry
    enters, leaves = f"output {bridge}", f"input {bridge}"
    if rule.comment.startswith(COMMENT_PREFIX):
        return False
    if re.fullmatch(_WEAVE_NET_CHAIN, decoded.jump) or rule.comment == _CONTROL_PORT_COMMENT:
        return True
    if chain == "POSTROUTING":
        return (decoded.literals, decoded.verdict) == ((enters,), Verdict.ACCEPT)
    if chain == "INPUT":
        return any(decoded.literals == ("input docker0", f"port {port}") for port in _DOCKER_PORTS)
    if chain != "FORWARD":
        return False
    if decoded.literals == (enters,):
        return decoded.verdict is not Verdict.ACCEPT or "match" in rule.expressions or "ct" in rule.expressions
    return decoded.literals in ((leaves, enters), (leaves, f"not {enters}"))


def _remove_legacy(program: str, table: str, bridge: str) -> list[str]:
    lines = [shlex.split(line) for line in run_iptables(program, *WAIT_FOR_LOCK, "-t", table, "-S").splitlines()]
    weave_net_chains = [
        arguments[1] for arguments in lines if arguments[0] == "-N" and re.fullmatch(_WEAVE_NET_CHAIN, arguments[1])
    ]
    if not _may_have_stale_rules(table, weave_net_chains):
        return []
    stale = list(_select_weave_net_rules(lines, weave_net_chains, bridge))
    if not weave_net_chains and not stale:
        return []
    script = [f"*{table}", *(quote_arguments(["-D", *arguments[1:]]) for arguments in stale)]
    script += [f"-F {chain}" for chain in weave_net_chains] + [f"-X {chain}" for chain in weave_net_chains]
    run_iptables(f"{program}-restore", *WAIT_FOR_LOCK, "--noflush", stdin="\n".join([*script, "COMMIT", ""]))
    return weave_net_chains + [f"{arguments[1]}, a rule" for arguments in stale]


def _select_weave_net_rules(
    lines: Sequence[Sequence[str]], weave_net_chains: Sequence[str], bridge: str
) -> Iterator[Sequence[str]]:
    """Select 2.8's rules from the output of `iptables -S`."""
    forward, enters, leaves = ["-A", "FORWARD"], ["-o", bridge], ["-i", bridge]
    accept = ["-j", "ACCEPT"]
    established = ["-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED"]
    log = ["-m", "state", "--state", "NEW", "-j", "NFLOG", "--nflog-group", "86"]
    weave_net_rules = (
        [*forward, *leaves, *enters, *accept],
        [*forward, *leaves, "!", *enters, *accept],
        [*forward, *enters, *established, *accept],
        [*forward, *enters, *log],
        [*forward, *enters, "-j", "DROP"],
        ["-A", "POSTROUTING", *enters, *accept],
        *([_UNENCRYPTED] if _IPSEC_CHAIN in weave_net_chains else []),
    )
    for arguments in lines:
        if arguments[0] == "-A" and arguments[1] not in weave_net_chains:
            values = dict(pairwise(arguments))
            docker = (
                arguments[1] == "INPUT" and values.get("-i") == "docker0" and values.get("--dport") in _DOCKER_PORTS
            )
            if (
                arguments in weave_net_rules
                or values.get("-j") in weave_net_chains
                or values.get("--comment") == _CONTROL_PORT_COMMENT
                or docker
            ):
                yield arguments


def _remove_ipsets() -> list[str]:
    program = find_program("ipset")
    if program is None:
        return []
    names = [name for name in run_iptables(program, "list", "-n").split() if re.fullmatch(_WEAVE_NET_IPSET, name)]
    removed = []
    for name in names:
        # Another rule may still use the ipset.
        with contextlib.suppress(HostError):
            run_iptables(program, "destroy", name)
            removed.append(f"ipset {name}")
    return removed
