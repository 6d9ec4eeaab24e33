"""Adds accept rules to the FORWARD chain of iptables, in which Docker or ufw drop packets.

An accept in our own table does not overrule that chain. So our rules go into `filter FORWARD` of each family: for
iptables-nft over netlink, in a form that iptables can still list and change, and for legacy iptables with its programs.
A comment marks each of them. No other rule is touched, and no chain is created.

They are the last rules of the chain, so they replace its policy and no rule of anybody else. A rule that drops every
new connection then stops containers too, and is reported.

Images of Kubernetes nodes have a closing rule (see `foreign_rules.forwarding`) in place of a policy. There ours go
directly before it, but never before a jump to `DOCKER-USER` or to a chain of kube-proxy.

In the same way, the rules that accept DNS queries are the last ones of the INPUT chain, while its policy is to drop.
"""

import contextlib
import errno
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError, as_host_error
from linux.legacy_tables import list_tables
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.own_tables import is_own_table
from linux.nft.ruleset import Family, Hook, Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.bridge.firewall import foreign_filters
from weave_py.bridge.firewall.dns_port import DNS_PORT
from weave_py.bridge.firewall.remedies import (
    Blockage,
    Drop,
    Remedy,
    find_forward_drop,
    find_link_index,
    list_range_ends,
)
from weave_py.bridge.firewall.underlay_bridges import find_default_interface
from weave_py.bridge.foreign_rules import legacy, xtables
from weave_py.bridge.foreign_rules.forwarding import OTHER_INTERFACE, Entry, ForwardRules, SuspectedRules
from weave_py.bridge.foreign_rules.index import list_base_chains
from weave_py.bridge.foreign_rules.model import ESTABLISHED, NEW, Rule, Traffic, Verdict
from weave_py.bridge.foreign_rules.nft_table import PARSER_ERRORS, NftTable
from weave_py.bridge.programs import IPTABLES, WAIT_FOR_LOCK, find_legacy_iptables, run_iptables

TABLE, CHAIN = "filter", "FORWARD"
INPUT_CHAIN = "INPUT"
COMMENT_PREFIX = "weave: "
# The comments of all releases. An operator's comment may begin with the prefix too.
_OWN_COMMENT = re.compile(
    rf"{COMMENT_PREFIX}(?:(?:between|from|answers to) containers|what network policy let pass|to [0-9a-f.:]+/\d+"
    r"|DNS at [0-9a-f.:]+, (?:tcp|udp))"
)
_VERSIONS = {Family.IP: 4, Family.IP6: 6}
_NEVER_PASSED = ("KUBE-", "DOCKER-USER")
_UFW_REJECT_CHAINS = ("ufw-reject-forward", "ufw6-reject-forward")
_ATTEMPTS = 3


class RulesWriteError(HostError):
    """Rules that are known to be missing or outdated could not be written."""


class AcceptRule(NamedTuple):
    """Accepts packets that enter the bridge, leave it, or stay `within` it; `established` includes related ones.

    With `dns`, it accepts only the queries of that transport protocol.
    """

    purpose: str
    bridge: str
    enters: bool = False
    leaves: bool = False
    within: bool = False
    destination: str = ""
    established: bool = False
    dns: nf.TransportProtocol | None = None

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
        if self.dns:
            matches.append(nf.xt_destination_port(self.dns, DNS_PORT))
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
        if self.dns:
            arguments += ["-p", self.dns.name.lower(), "--dport", str(DNS_PORT)]
        if self.established:
            arguments += ["-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED"]
        return [*arguments, "-m", "comment", "--comment", self.comment, "-j", "ACCEPT"]


class _InstalledRule(NamedTuple):
    """A rule, ours or another program's. nftables knows it by its `handle`, and legacy iptables by its `arguments`."""

    comment: str
    entry: Entry
    handle: int = 0
    arguments: Sequence[str] = ()
    expressions: Sequence[str] = ()

    @property
    def is_ours(self) -> bool:
        return bool(_OWN_COMMENT.fullmatch(self.comment)) and all(part.verdict is Verdict.ACCEPT for part in self.entry)

    def implements(self, accept: AcceptRule, version: int) -> bool:
        """The comment alone does not show that, since it does not name the bridge."""
        sample = Traffic(version, input=accept.bridge, output=OTHER_INTERFACE if accept.leaves else accept.bridge)
        results = (condition(sample) for part in self.entry for condition in part.conditions)
        # Saved and reloaded by nft, our conntrack match becomes `ct`, for which iptables refuses the whole table.
        return self.comment == accept.comment and False not in results and "ct" not in self.expressions


class _Chain(NamedTuple):
    """A base chain. `read_chain` returns the rules of another chain of its table."""

    version: int
    rules: Sequence[_InstalledRule]
    policy: Verdict
    read_chain: Callable[[str], Sequence[Rule]]

    def create_model(self, bridge: str, kind: type[ForwardRules] = ForwardRules) -> ForwardRules:
        return kind(self.read_chain, self.version, bridge, self.policy)


def ensure_accepts(accepts: Sequence[AcceptRule], *, ipv6: bool = False, is_node: bool = False) -> bool:
    """Put the rules, in this order, into each foreign FORWARD chain; return whether any was missing or misplaced.

    A chain is changed atomically. `ipv6` means that this host routes IPv6; the bridge carries it between containers
    in any case. `is_node` means Kubernetes. Raises HostError.
    """
    written = False
    for family, version in _VERSIONS.items():
        of_family = [rule for rule in accepts if rule.version in (0, version) and (version == 4 or ipv6 or rule.within)]
        written |= _ensure_rules(of_family, family, CHAIN, is_node)
    return written


def ensure_dns_accepts(servers: Sequence[str]) -> bool:
    """Accept queries to these addresses in place of INPUT's policy; return whether rules changed. Raises HostError."""
    accepts = [
        AcceptRule(f"DNS at {server}, {protocol.name.lower()}", "", destination=server, dns=protocol)
        for server in servers
        for protocol in nf.TransportProtocol
    ]
    written = False
    for family, version in _VERSIONS.items():
        written |= _ensure_rules([rule for rule in accepts if rule.version == version], family, INPUT_CHAIN, False)
    return written


def has_dns_accepts() -> bool:
    """Return whether rules of ours replace the policy of iptables-nft's INPUT chain."""
    return any(_OWN_COMMENT.fullmatch(rule.comment) for rule in readback.list_rules(TABLE, INPUT_CHAIN, Family.IP))


def _ensure_rules(accepts: Sequence[AcceptRule], family: Family, name: str, is_node: bool) -> bool:
    written = _has_nft_chain(family, name) and _ensure_nft_rules(accepts, family, name, is_node)
    if (program := _find_active_legacy_program(family)) is not None:
        written |= _ensure_legacy_rules(accepts, program, family, name, is_node)
    return written


def _select_needed(accepts: Sequence[AcceptRule], chain: _Chain) -> Sequence[AcceptRule]:
    return [rule for rule in accepts if not rule.dns or chain.policy is Verdict.DROP]


def _count_following(chain: _Chain, accepts: Sequence[AcceptRule], is_node: bool) -> int:
    """Return how many foreign rules belong behind ours."""
    if not (is_node and accepts):
        return 0
    foreign = [rule for rule in chain.rules if not rule.is_ours]
    jumps = (at for at, rule in enumerate(foreign, 1) for part in rule.entry if part.jump.startswith(_NEVER_PASSED))
    rest = foreign[max(jumps, default=0) :]
    return len(rest) - chain.create_model(accepts[0].bridge).find_closing([rule.entry for rule in rest])


def _are_in_place(accepts: Sequence[AcceptRule], chain: _Chain, following: int) -> bool:
    found = [at for at, rule in enumerate(chain.rules) if rule.is_ours]
    end = len(chain.rules) - following
    return found == list(range(end - len(accepts), end)) and all(
        chain.rules[at].implements(accept, chain.version) for at, accept in zip(found, accepts, strict=True)
    )


def describe_blocking_chains(
    bridge: str, own_tables: Sequence[str], *, ipv6: bool = False, is_node: bool = False
) -> list[Blockage]:
    """Describe, with a remedy, each other chain that drops packets between containers and this host."""
    problems = [
        Blockage(
            f"this host filters with legacy {name} and has no {name}-legacy",
            Remedy(f"install it, or accept packets in the FORWARD chain that enter or leave by {bridge}"),
        )
        for family, name in IPTABLES.items()
        if (ipv6 or family is Family.IP) and _has_legacy_table(family) and find_legacy_iptables(family) is None
    ]
    describe = _describe_node_rules if is_node else _describe_closing_rule
    for family in IPTABLES if ipv6 else (Family.IP,):
        if _has_nft_chain(family, CHAIN):
            with _open_nft_chain(family, CHAIN) as forward:
                problems += describe(forward, IPTABLES[family], bridge)
        if program := _find_active_legacy_program(family):
            with _open_legacy_chain(program, family, CHAIN, "-v") as forward:
                problems += describe(forward, Path(program).name, bridge)
    for chain in list_base_chains(Hook.FORWARD):
        handled = chain.family in (Family.IP, Family.IP6) and (chain.table, chain.name) == (TABLE, CHAIN)
        # firewalld has a check of its own, and discards rules that others add.
        if not handled and chain.table not in (*own_tables, "firewalld") and (ipv6 or chain.family is not Family.IP6):
            closing = list(_describe_native_chain(chain, bridge, ipv6))
            problems += _describe_native_node_rules(chain, bridge, ipv6) if is_node and not closing else closing
    return problems


def _describe_native_chain(chain: readback.BaseChain, bridge: str, ipv6: bool) -> Iterator[Blockage]:
    """Describe a chain of nftables that drops containers' packets. The remedy leaves its other rules in force."""
    if not foreign_filters.drops_by_default(chain) or foreign_filters.has_bridge_in_set(chain, bridge):
        return
    if drop := find_forward_drop(chain, bridge, _VERSIONS.get(chain.family, 4)):
        remedy = drop.build_nft_remedy(f"iifname {bridge}", f"oifname {bridge}")
        yield Blockage(f"chain {foreign_filters.format_chain(chain)} drops containers' packets", remedy)
    elif ipv6 and chain.family is Family.INET and (drop := find_forward_drop(chain, bridge, 6)):
        remedy = drop.build_nft_remedy(*(f"meta nfproto ipv6 {match} {bridge}" for match in ("iifname", "oifname")))
        yield Blockage(f"chain {foreign_filters.format_chain(chain)} drops containers' IPv6 packets", remedy)


def _list_preceding(chain: _Chain) -> list[Entry]:
    """Return the rules before ours; none if ours are missing."""
    first = next((at for at, rule in enumerate(chain.rules) if rule.is_ours), 0)
    return [rule.entry for rule in chain.rules[:first]]


def _describe_closing_rule(chain: _Chain, program: str, bridge: str) -> Iterator[Blockage]:
    """Describe the rule that lets no new connection reach ours, unless another one exempts the bridge."""
    model, preceding = chain.create_model(bridge), _list_preceding(chain)
    if (index := model.find_dropping_all(preceding, list_range_ends(bridge, chain.version)[0])) is None:
        return
    number = index + 1
    subject = f"rule {number} of {program}'s {CHAIN} chain drops all new connections, also those of containers"
    is_plain = all(rule.verdict is Verdict.DROP and not rule.excepts_interface for rule in preceding[index])
    if any(rule.jump in _UFW_REJECT_CHAINS for rule in preceding[index]):
        # A rule that is added with iptables would last only until the next boot.
        commands = " && ".join(f"ufw route allow {direction} on {bridge}" for direction in ("in", "out"))
        advice = f"accept theirs before it, with {commands}"
    elif number == len(preceding) and is_plain:
        advice = f"make it the chain's policy, with {program} -P {CHAIN} DROP && {program} -D {CHAIN} {number}"
    else:
        commands = " && ".join(f"{program} -I {CHAIN} {number} {match} {bridge} -j ACCEPT" for match in ("-i", "-o"))
        advice = f"accept theirs before it, with {commands}"
    yield Blockage(subject, Remedy(advice))


def _describe_node_rules(chain: _Chain, program: str, bridge: str) -> Iterator[Blockage]:
    """Describe the rules before ours that cut off all pods, and the drops behind ours that pods never meet."""
    model, preceding = chain.create_model(bridge), _list_preceding(chain)
    suspected = chain.create_model(bridge, SuspectedRules)
    for kind, match, samples in _list_pod_traffic(bridge, chain.version):
        for verb, rules in (("drops", model), ("may drop", suspected)):
            if (index := _find_common_drop(rules, preceding, samples)) is not None:
                command = f"{program} -I {CHAIN} {index + 1} {match} -j ACCEPT"
                yield Blockage(
                    f"rule {index + 1} of {program}'s {CHAIN} chain {verb} {kind}",
                    Remedy(f"unless that is intended, accept them before it, with {command}"),
                )
                break
    behind = max((number for number, rule in enumerate(chain.rules, 1) if rule.is_ours), default=len(chain.rules))
    for number, rule in enumerate(chain.rules[behind:], behind + 1):
        if model.drops_selectively(rule.entry):
            advice = f"replace it by rules before rule {behind + 1} that name their interfaces"
            yield Blockage(
                f"rule {number} of {program}'s {CHAIN} chain drops some traffic, but not that of pods, "
                "since it is or follows the closing rule",
                Remedy(f"{advice}, such as -i {bridge} for pods"),
            )


def _describe_native_node_rules(chain: readback.BaseChain, bridge: str, ipv6: bool) -> Iterator[Blockage]:
    """Describe the first rule of a chain of nftables that may cut off all pods."""
    if is_own_table(chain.family, chain.table):
        return
    name = foreign_filters.format_chain(chain)
    with as_host_error(f"unable to read chain {name}", *PARSER_ERRORS), NftSession() as session:
        table = NftTable(session, chain.family, chain.table)
        entries = table.read_by_handle(chain.name)
        for version in (4, 6) if ipv6 and chain.family is Family.INET else (_VERSIONS.get(chain.family, 4),):
            model = SuspectedRules(table.read_chain, version, bridge, Verdict.ACCEPT)
            for kind, _, samples in _list_pod_traffic(bridge, version):
                index = _find_common_drop(model, list(entries.values()), samples)
                if index is not None and not foreign_filters.has_bridge_in_set(chain, bridge):
                    remedy = Drop(chain, list(entries), index, index).build_nft_remedy(
                        f"iifname {bridge}", f"oifname {bridge}"
                    )
                    yield Blockage(f"chain {name} may drop {kind}", Remedy(f"unless that is intended, {remedy.text}"))
                    return


def _find_common_drop(model: ForwardRules, entries: Sequence[Entry], samples: Sequence[Traffic]) -> int | None:
    """Return the index of the entry that drops all these samples."""
    index = model.find_dropping(entries, samples[0])
    return index if index is None or all(model.find_dropping(entries, each) == index for each in samples[1:]) else None


def _list_pod_traffic(bridge: str, version: int) -> Iterator[tuple[str, str, list[Traffic]]]:
    """Yield each kind of pods' traffic, with its match for iptables, and samples from both ends of the range."""
    pods = list_range_ends(bridge, version)
    uplink = find_default_interface(version) or OTHER_INTERFACE
    inner, outer = find_link_index(bridge), find_link_index(uplink)
    bridged = Traffic(version, None, NEW, input=bridge, input_index=inner, output=bridge, output_index=inner)
    between = [bridged._replace(source=pod, destination=pod) for pod in pods]
    leaving = [sample._replace(output=uplink, output_index=outer, destination=None) for sample in between]
    replies = [sample._replace(input=uplink, input_index=outer, source=None, state=ESTABLISHED) for sample in between]
    yield "connections between pods", f"-i {bridge} -o {bridge}", between
    yield "pods' connections to the outside", f"-i {bridge} ! -o {bridge}", leaving
    yield "replies to pods from the outside", f"-o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED", replies


# --- iptables-nft ---


def _has_nft_chain(family: Family, name: str) -> bool:
    return readback.find_chain(TABLE, name, family) is not None


def _ensure_nft_rules(accepts: Sequence[AcceptRule], family: Family, name: str, is_node: bool) -> bool:
    for attempt in range(_ATTEMPTS):
        with _open_nft_chain(family, name) as chain:
            accepts = _select_needed(accepts, chain)
            following = _count_following(chain, accepts, is_node)
        if _are_in_place(accepts, chain, following):
            return False
        preceding = [rule for rule in chain.rules if not rule.is_ours][:-following] if following else []
        after, first = preceding[-1].handle if preceding else None, bool(following) and not preceding
        try:
            with Transaction(TABLE, family) as change:
                for rule in chain.rules:
                    if rule.is_ours:
                        change.delete_rule(name, rule.handle)
                for accept in reversed(accepts) if following else accepts:
                    change.add_rule(
                        name,
                        *accept.expressions(),
                        comment=accept.comment,
                        first=first,
                        after=after,
                        xt_protocol=accept.dns,
                    )
            break
        except NftError as error:
            # ENOENT: another program changed the chain between our read and our write.
            if error.errno != errno.ENOENT or attempt == _ATTEMPTS - 1:
                raise RulesWriteError(str(error)) from error
            if not _has_nft_chain(family, name):
                break
    return True


@contextlib.contextmanager
def _open_nft_chain(family: Family, name: str) -> Iterator[_Chain]:
    with as_host_error(f"unable to read the {name} chain", *PARSER_ERRORS), NftSession() as session:
        listed, table = readback.list_rules(TABLE, name, family), NftTable(session, family, TABLE)
        entries = table.read_by_handle(name)
        rules = [
            _InstalledRule(rule.comment, entries.get(rule.handle, ()), rule.handle, expressions=rule.expressions)
            for rule in listed
        ]
        drops = (
            (found := readback.find_chain(TABLE, name, family))
            and found.drops
            and not readback.is_dormant(TABLE, family)
        )
        yield _Chain(_VERSIONS[family], rules, Verdict.DROP if drops else Verdict.ACCEPT, table.read_chain)


# --- legacy iptables ---


def is_legacy_in_use() -> bool:
    """Return whether a legacy filter table exists, of either family."""
    return any(map(_has_legacy_table, IPTABLES))


def _has_legacy_table(family: Family) -> bool:
    return TABLE in list_tables(ipv6=family is Family.IP6)


def _find_active_legacy_program(family: Family) -> str | None:
    """Return the program for legacy tables, if it is installed and the table exists."""
    return find_legacy_iptables(family) if _has_legacy_table(family) else None


def _ensure_legacy_rules(accepts: Sequence[AcceptRule], program: str, family: Family, name: str, is_node: bool) -> bool:
    for attempt in range(_ATTEMPTS):
        with _open_legacy_chain(program, family, name) as chain:
            accepts = _select_needed(accepts, chain)
            following = _count_following(chain, accepts, is_node)
        if _are_in_place(accepts, chain, following):
            return False
        commands = [["-D", *rule.arguments[1:]] for rule in chain.rules if rule.is_ours]
        preceding = len(chain.rules) - len(commands) - following
        for number, accept in enumerate(accepts, preceding + 1):
            # Appending needs no position, which another program's deletion could invalidate.
            place = ["-I", name, str(number)] if following else ["-A", name]
            commands.append([*place, *accept.format_arguments()])
        script = "\n".join([f"*{TABLE}", *map(quote_arguments, commands), "COMMIT", ""])
        try:
            run_iptables(f"{program}-restore", *WAIT_FOR_LOCK, "--noflush", stdin=script)
            break
        except HostError as error:
            # Another program may have changed the chain between our read and our write.
            if attempt == _ATTEMPTS - 1:
                raise RulesWriteError(str(error)) from error
    return True


@contextlib.contextmanager
def _open_legacy_chain(program: str, family: Family, name: str, *options: str) -> Iterator[_Chain]:
    listing = legacy.list_rules(program, TABLE, *options)
    with as_host_error(f"unable to read the {name} chain", *PARSER_ERRORS):
        policies, chains = xtables.parse_table(listing, program)
        commands = (words for words in xtables.split_commands(listing) if words[:2] == ["-A", name])
        rules = []
        for words, rule in zip(commands, chains[name], strict=True):
            arguments = [word.removeprefix('"').removesuffix('"') for word in words]
            rules.append(_InstalledRule(dict(pairwise(arguments)).get("--comment", ""), [rule], arguments=arguments))
        yield _Chain(_VERSIONS[family], rules, policies[name], chains.__getitem__)


def quote_arguments(arguments: Sequence[str]) -> str:
    """Format a line for iptables-restore, which accepts only double quotes."""
    return " ".join(f'"{argument}"' if " " in argument else argument for argument in arguments)
