"""Adds accept rules to the FORWARD chain of iptables, in which Docker or ufw drop packets.

An accept in our own table does not overrule that chain. So our rules go into `filter FORWARD` of each family: for
iptables-nft over netlink, in a form that iptables can still list and change, and for legacy iptables with its programs.
A comment marks each of them. No other rule is touched, and no chain is created.

They are the last rules of the chain, so they replace its policy and no rule of anybody else. On Kubernetes they precede
a *closing rule*, one that drops every packet: images of nodes have it in place of a policy.
"""

import errno
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.ruleset import ChainPolicy, Family, Hook, Transaction
from linux.nft.wire import NftError
from weave_py.host.firewall import foreign_filters
from weave_py.host.firewall.programs import find_program
from weave_py.host.timing import TIMING

TABLE, CHAIN = "filter", "FORWARD"
COMMENT_PREFIX = "weave: "
LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")
_LEGACY_TABLES6 = Path("/proc/thread-self/net/ip6_tables_names")
_PROGRAMS = {Family.IP: "iptables", Family.IP6: "ip6tables"}
_ATTEMPTS = 3
WAIT_FOR_LOCK = ("-w", str(TIMING.xtables_lock_wait_s))


class AcceptRule(NamedTuple):
    """Accepts packets that enter the bridge, leave it, or stay `within` it; `established` includes related ones."""

    purpose: str
    bridge: str
    enters: bool = False
    leaves: bool = False
    within: bool = False
    destination: str = ""
    established: bool = False

    @property
    def version(self) -> int:
        """The IP version of the packets; 0 for both."""
        return 0 if not self.destination else 6 if ":" in self.destination else 4

    @property
    def comment(self) -> str:
        """The comment that marks the rule."""
        return COMMENT_PREFIX + self.purpose

    def expressions(self) -> tuple[nf.Expression, ...]:
        """Encode the rule in the form that iptables-nft writes and can read."""
        matches = []
        if self.leaves or self.within:
            matches.append(nf.in_interface(self.bridge))
        if self.enters or self.leaves or self.within:
            matches.append(nf.out_interface(self.bridge, negate=self.leaves))
        if self.destination:
            matches.append(nf.ip_destination(self.destination, bare=True))
        if self.established:
            matches.append(nf.xt_established_or_related())
        return (*matches, nf.counter(), nf.accept())

    def format_arguments(self) -> list[str]:
        """Format the rule as arguments of iptables."""
        arguments = []
        if self.leaves or self.within:
            arguments += ["-i", self.bridge]
        if self.enters or self.leaves or self.within:
            arguments += [*(["!"] if self.leaves else []), "-o", self.bridge]
        if self.destination:
            arguments += ["-d", self.destination]
        if self.established:
            arguments += ["-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED"]
        return [*arguments, "-m", "comment", "--comment", self.comment, "-j", "ACCEPT"]


class _InstalledRule(NamedTuple):
    """A rule of the chain, ours or another program's. `drops_all`: it drops or rejects without a condition."""

    comment: str
    drops_all: bool

    @property
    def is_ours(self) -> bool:
        return self.comment.startswith(COMMENT_PREFIX)


def ensure_accepts(accepts: Sequence[AcceptRule], *, ipv6: bool = False, is_node: bool = False) -> bool:
    """Put the rules, in this order, into each foreign FORWARD chain; return whether any was missing or misplaced.

    A chain is changed atomically. `ipv6` includes the chains of ip6tables, and `is_node` means Kubernetes. Raises
    HostError.
    """
    written = False
    for family, version in ((Family.IP, 4), (Family.IP6, 6)):
        of_family = [rule for rule in accepts if rule.version in (0, version)] if version == 4 or ipv6 else []
        if _has_nft_chain(family):
            written |= _ensure_nft_rules(of_family, family, is_node)
        if (program := _find_active_legacy_program(family)) is not None:
            written |= _ensure_legacy_rules(of_family, program, is_node)
    return written


def _count_preceding(rules: Sequence[_InstalledRule], is_node: bool) -> int:
    """Return how many foreign rules belong before ours."""
    foreign = [rule for rule in rules if not rule.is_ours]
    closing = (number for number, rule in enumerate(foreign) if is_node and rule.drops_all)
    return next(closing, len(foreign))


def _are_in_place(accepts: Sequence[AcceptRule], rules: Sequence[_InstalledRule], preceding: int) -> bool:
    ours = {number: rule.comment for number, rule in enumerate(rules) if rule.is_ours}
    return ours == {number: accept.comment for number, accept in enumerate(accepts, preceding)}


def describe_blocking_chains(bridge: str, own_tables: Sequence[str], *, ipv6: bool = False) -> list[str]:
    """Describe, with a remedy, each other chain that drops packets between containers and this host."""
    problems = [
        f"this host filters with legacy {name} and has no {name}-legacy: install it, or accept packets "
        f"in the FORWARD chain that enter or leave by {bridge}"
        for family, name in _PROGRAMS.items()
        if (ipv6 or family is Family.IP) and _has_legacy_table(family) and find_legacy_iptables(family) is None
    ]
    for family in _PROGRAMS if ipv6 else (Family.IP,):
        problems += [
            f"rule {number} of {program}'s {CHAIN} chain drops all packets, also those of containers: "
            f"make it the chain's policy, with {program} -P {CHAIN} DROP && {program} -D {CHAIN} {number}"
            for program, number in _find_closing_rules(bridge, family)
        ]
    for chain in readback.list_base_chains(Hook.FORWARD):
        handled = chain.family in (Family.IP, Family.IP6) and (chain.table, chain.name) == (TABLE, CHAIN)
        ours = chain.table in own_tables or handled
        dropping = chain.policy is ChainPolicy.DROP and (ipv6 or chain.family is not Family.IP6)
        if dropping and not ours and not foreign_filters.accepts_bridge_traffic(chain, bridge):
            name = foreign_filters.format_chain(chain)
            rules = " && ".join(f"nft insert rule {name} {match} {bridge} accept" for match in ("iifname", "oifname"))
            problems.append(f"chain {name} drops containers' packets: {rules}")
    return problems


def _find_closing_rules(bridge: str, family: Family) -> Iterator[tuple[str, int]]:
    """Yield program and number of a rule that lets no packet reach ours, unless another one names the bridge."""
    if number := _find_closing_rule(list(map(_parse_nft_rule, readback.list_rules(TABLE, CHAIN, family)))):
        chains = readback.list_chains(TABLE, family)
        rules = (rule for chain in chains for rule in readback.list_rules(TABLE, chain, family))
        if not any(f"in {bridge}" in rule.interfaces and not _parse_nft_rule(rule).is_ours for rule in rules):
            yield _PROGRAMS[family], number
    program = _find_active_legacy_program(family)
    if program and (number := _find_closing_rule(list(map(_parse_legacy_rule, _list_legacy_rules(program, CHAIN))))):
        listed = _list_legacy_rules(program)
        if not any(("-i", bridge) in pairwise(rule) and not _parse_legacy_rule(rule).is_ours for rule in listed):
            yield Path(program).name, number


def _find_closing_rule(rules: Sequence[_InstalledRule]) -> int | None:
    """Return the number of the first rule that drops all packets, if it precedes ours."""
    first = next((number for number, rule in enumerate(rules, 1) if rule.drops_all or rule.is_ours), None)
    return first if first and rules[first - 1].drops_all and any(rule.is_ours for rule in rules) else None


# --- iptables-nft ---


def _has_nft_chain(family: Family) -> bool:
    return CHAIN in readback.list_chains(TABLE, family)


def _ensure_nft_rules(accepts: Sequence[AcceptRule], family: Family, is_node: bool) -> bool:
    for attempt in range(_ATTEMPTS):
        listed = readback.list_rules(TABLE, CHAIN, family)
        rules = list(map(_parse_nft_rule, listed))
        preceding = _count_preceding(rules, is_node)
        if _are_in_place(accepts, rules, preceding):
            return False
        foreign = [summary for summary, rule in zip(listed, rules, strict=True) if not rule.is_ours]
        after = foreign[preceding - 1].handle if preceding else None
        try:
            with Transaction(TABLE, family) as change:
                for summary, rule in zip(listed, rules, strict=True):
                    if rule.is_ours:
                        change.delete_rule(CHAIN, summary.handle)
                for accept in reversed(accepts):
                    expressions = accept.expressions()
                    change.add_rule(CHAIN, *expressions, comment=accept.comment, first=not preceding, after=after)
            break
        except NftError as error:
            # ENOENT: another program changed the chain between our read and our write.
            if error.errno != errno.ENOENT or attempt == _ATTEMPTS - 1:
                raise HostError(str(error)) from error
            if not _has_nft_chain(family):
                break
    return True


def _parse_nft_rule(rule: readback.RuleSummary) -> _InstalledRule:
    is_bare = {"counter", "immediate", "target", "reject"}.issuperset(rule.expressions)
    return _InstalledRule(rule.comment, is_bare and (rule.verdict == "drop" or rule.rejects))


# --- legacy iptables ---


def is_legacy_in_use() -> bool:
    """Return whether a legacy filter table exists, of either family."""
    return any(map(_has_legacy_table, _PROGRAMS))


def _has_legacy_table(family: Family) -> bool:
    """Running iptables to find out would create the table."""
    try:
        with open(LEGACY_TABLES if family is Family.IP else _LEGACY_TABLES6, "rb", buffering=0) as names:
            return TABLE.encode() in names.read().split()
    except OSError:
        return False


def _find_active_legacy_program(family: Family) -> str | None:
    """Return the program for legacy tables, if it is installed and the table exists."""
    return find_legacy_iptables(family) if _has_legacy_table(family) else None


def find_legacy_iptables(family: Family = Family.IP) -> str | None:
    """Find `iptables-legacy`, or an `iptables` that uses the legacy backend; for IPv6 their counterparts."""
    legacy, default = find_program(f"{_PROGRAMS[family]}-legacy"), find_program(_PROGRAMS[family])
    if legacy is None and default is not None and "nf_tables" not in run_iptables(default, "--version"):
        return default
    return legacy


def run_iptables(program: str, *arguments: str, stdin: str = "") -> str:
    """Run a program and return its output. Raises HostError with its error message."""
    try:
        result = subprocess.run(
            (program, *arguments),
            input=stdin,
            capture_output=True,
            # Comments and interface names in other programs' rules can be arbitrary bytes.
            encoding="utf-8",
            errors="surrogateescape",
            timeout=TIMING.iptables_timeout_s,
            check=False,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise HostError(f"unable to run {program}: {error}") from error
    if result.returncode:
        raise HostError(f"{' '.join((program, *arguments))}: {result.stderr.strip() or result.returncode}")
    return result.stdout


def _ensure_legacy_rules(accepts: Sequence[AcceptRule], program: str, is_node: bool) -> bool:
    for attempt in range(_ATTEMPTS):
        listed = _list_legacy_rules(program, CHAIN)
        rules = list(map(_parse_legacy_rule, listed))
        preceding = _count_preceding(rules, is_node)
        if _are_in_place(accepts, rules, preceding):
            return False
        commands = [["-D", *arguments[1:]] for arguments, rule in zip(listed, rules, strict=True) if rule.is_ours]
        first = preceding + 1
        commands += [["-I", CHAIN, str(number), *rule.format_arguments()] for number, rule in enumerate(accepts, first)]
        script = "\n".join([f"*{TABLE}", *map(quote_arguments, commands), "COMMIT", ""])
        try:
            run_iptables(f"{program}-restore", *WAIT_FOR_LOCK, "--noflush", stdin=script)
            break
        except HostError:
            # Another program may have changed the chain between our read and our write.
            if attempt == _ATTEMPTS - 1:
                raise
    return True


def _list_legacy_rules(program: str, *chain: str) -> list[list[str]]:
    """Return the arguments of each rule of a chain, or of the whole table."""
    lines = map(shlex.split, run_iptables(program, *WAIT_FOR_LOCK, "-S", *chain).splitlines())
    return [arguments for arguments in lines if arguments[:1] == ["-A"]]


def _parse_legacy_rule(arguments: Sequence[str]) -> _InstalledRule:
    drops_all = list(arguments[2:4]) in (["-j", "DROP"], ["-j", "REJECT"])
    return _InstalledRule(dict(pairwise(arguments)).get("--comment", ""), drops_all)


def quote_arguments(arguments: Sequence[str]) -> str:
    """Format a line for iptables-restore, which accepts only double quotes."""
    return " ".join(f'"{argument}"' if " " in argument else argument for argument in arguments)
