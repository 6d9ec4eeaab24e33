"""Adds accept rules to the FORWARD chain of iptables, in which Docker or ufw drop packets.

An accept in our own table does not overrule that chain. So our rules go into `filter FORWARD` of each family: for
iptables-nft over netlink, in a form that iptables can still list and change, and for legacy iptables with its programs.
A comment marks each of them. No other rule is touched, and no chain is created.

They are the last rules of the chain, so they replace its policy and no rule of anybody else. A *closing rule*, one that
drops every new connection, then stops containers too, and is reported.

Images of Kubernetes nodes have closing rules of many forms in place of a policy. There our rules go to the top, or
behind the last jump to a chain of kube-proxy, which rejects calls to a Service without endpoints. A rule that is
inserted above them later stays there.
"""

import contextlib
import errno
import functools
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise, takewhile
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from linux.iptables import measure_table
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
_KUBE_PROXY_PREFIX = "KUBE-"
# A word that `iptables -S` prints. It quotes only comments and log prefixes, which may span lines.
_WORD = r'"(?:[^"\\]|\\.)*"|\S+'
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
    """A rule, ours or another program's. `target` is as in iptables, with DROP for REJECT too.

    `matches_all_new`: every new connection meets its conditions. `in_interfaces`: those that it names.
    """

    comment: str
    target: str
    matches_all_new: bool
    in_interfaces: tuple[str, ...]

    @property
    def is_ours(self) -> bool:
        return self.comment.startswith(COMMENT_PREFIX)


_ListChain = Callable[[str], Sequence[_InstalledRule]]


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
    jumps = (number for number, rule in enumerate(foreign, 1) if rule.target.startswith(_KUBE_PROXY_PREFIX))
    return max(jumps, default=0) if is_node else len(foreign)


def _are_in_place(accepts: Sequence[AcceptRule], rules: Sequence[_InstalledRule], preceding: int) -> bool:
    is_early = any(rule.is_ours for rule in rules[:preceding])
    return not is_early and [rule.comment for rule in rules if rule.is_ours] == [rule.comment for rule in accepts]


def describe_blocking_chains(bridge: str, own_tables: Sequence[str], *, ipv6: bool = False) -> list[str]:
    """Describe, with a remedy, each other chain that drops packets between containers and this host."""
    problems = [
        f"this host filters with legacy {name} and has no {name}-legacy: install it, or accept packets "
        f"in the FORWARD chain that enter or leave by {bridge}"
        for family, name in _PROGRAMS.items()
        if (ipv6 or family is Family.IP) and _has_legacy_table(family) and find_legacy_iptables(family) is None
    ]
    for family in _PROGRAMS if ipv6 else (Family.IP,):
        problems += _describe_closing_rules(bridge, family)
    for chain in readback.list_base_chains(Hook.FORWARD):
        handled = chain.family in (Family.IP, Family.IP6) and (chain.table, chain.name) == (TABLE, CHAIN)
        ours = chain.table in own_tables or handled
        dropping = chain.policy is ChainPolicy.DROP and (ipv6 or chain.family is not Family.IP6)
        if dropping and not ours and not foreign_filters.accepts_bridge_traffic(chain, bridge):
            name = foreign_filters.format_chain(chain)
            rules = " && ".join(f"nft insert rule {name} {match} {bridge} accept" for match in ("iifname", "oifname"))
            problems.append(f"chain {name} drops containers' packets: {rules}")
    return problems


def _describe_closing_rules(bridge: str, family: Family) -> Iterator[str]:
    @functools.cache
    def list_nft_chain(chain: str) -> list[_InstalledRule]:
        return list(map(_parse_nft_rule, readback.list_rules(TABLE, chain, family)))

    yield from _describe_closing_rule(
        _PROGRAMS[family], bridge, list_nft_chain, lambda: readback.list_chains(TABLE, family)
    )
    if program := _find_active_legacy_program(family):
        chains: dict[str, list[_InstalledRule]] = {}
        for arguments in _list_legacy_rules(program):
            chains.setdefault(arguments[1], []).append(_parse_legacy_rule(arguments))
        yield from _describe_closing_rule(Path(program).name, bridge, lambda chain: chains.get(chain, []), chains.keys)


def _describe_closing_rule(
    program: str, bridge: str, list_chain: _ListChain, list_names: Callable[[], Iterable[str]]
) -> Iterator[str]:
    """Describe the rule that lets no new connection reach ours, unless another one exempts the bridge."""
    rules = list_chain(CHAIN)
    preceding = rules[: next((number for number, rule in enumerate(rules) if rule.is_ours), 0)]
    number, verdict = _find_verdict(preceding, list_chain)
    others = (rule for chain in list_names() for rule in list_chain(chain)) if verdict == "DROP" else None
    if others is None or any(bridge in r.in_interfaces and not r.is_ours and r.target != "DROP" for r in others):
        return
    subject = f"rule {number} of {program}'s {CHAIN} chain drops all new connections, also those of containers"
    if number == len(preceding) and preceding[-1].target == "DROP":
        yield f"{subject}: make it the chain's policy, with {program} -P {CHAIN} DROP && {program} -D {CHAIN} {number}"
    else:
        commands = " && ".join(f"{program} -I {CHAIN} {number} {match} {bridge} -j ACCEPT" for match in ("-i", "-o"))
        yield f"{subject}: accept theirs before it, with {commands}"


def _find_verdict(rules: Sequence[_InstalledRule], list_chain: _ListChain) -> tuple[int, str]:
    """Return number and verdict of the first rule that decides on all new connections, itself or by a jump."""
    for number, rule in enumerate(rules, 1):
        if not rule.matches_all_new or not rule.target:
            continue
        if rule.target in ("ACCEPT", "DROP", "RETURN"):
            return number, rule.target
        # The kernel refuses loops of jumps.
        if (verdict := _find_verdict(list_chain(rule.target), list_chain)[1]) != "RETURN":
            return number, verdict
    return 0, "RETURN"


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
        after = foreign[preceding - 1].handle if is_node and preceding else None
        first = is_node and not preceding
        try:
            with Transaction(TABLE, family) as change:
                for summary, rule in zip(listed, rules, strict=True):
                    if rule.is_ours:
                        change.delete_rule(CHAIN, summary.handle)
                for accept in reversed(accepts) if is_node else accepts:
                    expressions = accept.expressions()
                    change.add_rule(CHAIN, *expressions, comment=accept.comment, first=first, after=after)
            break
        except NftError as error:
            # ENOENT: another program changed the chain between our read and our write.
            if error.errno != errno.ENOENT or attempt == _ATTEMPTS - 1:
                raise HostError(str(error)) from error
            if not _has_nft_chain(family):
                break
    return True


def _parse_nft_rule(rule: readback.RuleSummary) -> _InstalledRule:
    target = rule.verdict.upper() if rule.verdict in ("accept", "drop", "return") else rule.verdict
    interfaces = tuple(text.removeprefix("in ") for text in rule.interfaces if text.startswith("in "))
    return _InstalledRule(rule.comment, "DROP" if rule.rejects else target, rule.matches_all_new, interfaces)


# --- legacy iptables ---


def is_legacy_in_use() -> bool:
    """Return whether a legacy filter table exists, of either family."""
    return any(map(_has_legacy_table, _PROGRAMS))


def measure_legacy_tables() -> dict[Family, int]:
    """Return the size of each legacy filter table that can be read. Unlike a listing, this takes microseconds."""
    sizes = {}
    for family in filter(_has_legacy_table, _PROGRAMS):
        with contextlib.suppress(OSError):
            sizes[family] = measure_table(TABLE, ipv6=family is Family.IP6)
    return sizes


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
        for number, accept in enumerate(accepts, preceding + 1):
            # Appending needs no position, which another program's deletion could invalidate.
            place = ["-I", CHAIN, str(number)] if is_node else ["-A", CHAIN]
            commands.append([*place, *accept.format_arguments()])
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
    listing = run_iptables(program, *WAIT_FOR_LOCK, "-S", *chain)
    lines = re.findall(rf"^-A(?: +(?:{_WORD}))+", listing, re.MULTILINE)
    return [[word.removeprefix('"').removesuffix('"') for word in re.findall(_WORD, line)] for line in lines]


def _parse_legacy_rule(arguments: Sequence[str]) -> _InstalledRule:
    options = dict(pairwise(arguments))
    target = options.get("-j", options.get("-g", ""))
    conditions = list(takewhile(lambda word: word not in ("-j", "-g"), arguments[2:]))
    while "--comment" in conditions:
        position = conditions.index("--comment")
        del conditions[position - 2 : position + 2]
    match conditions:
        case ["-m", "conntrack" | "state", *negation, "--ctstate" | "--state", states] if negation in ([], ["!"]):
            matches_all_new = ("NEW" in states.split(",")) != bool(negation)
        case _:
            matches_all_new = not conditions
    interfaces = (options["-i"],) if "-i" in options and ("!", "-i") not in pairwise(arguments) else ()
    return _InstalledRule(
        options.get("--comment", ""), "DROP" if target == "REJECT" else target, matches_all_new, interfaces
    )


def quote_arguments(arguments: Sequence[str]) -> str:
    """Format a line for iptables-restore, which accepts only double quotes."""
    return " ".join(f'"{argument}"' if " " in argument else argument for argument in arguments)
