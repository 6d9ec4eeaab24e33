"""Adds accept rules to the FORWARD chain of iptables, in which Docker or ufw drop packets.

An accept in our own table does not overrule that chain. So our rules go into `filter FORWARD` of each family: for
iptables-nft over netlink, in a form that iptables can still list and change, and for legacy iptables with its programs.
A comment marks each of them. No other rule is touched, and no chain is created.

They are the last rules of the chain, so they replace its policy and no rule of anybody else. A rule that drops every
new connection then stops containers too, and is reported.

Images of Kubernetes nodes have a closing rule (see `foreign_rules.closing_rule`) in place of a policy. There ours go
directly before it, but never before a jump to `DOCKER-USER` or to a chain of kube-proxy.

In the same way, the rules that accept DNS queries are the last ones of the INPUT chain, while its policy is to drop.
"""

import errno
from collections.abc import Sequence
from typing import NamedTuple

from linux.errors import HostError
from linux.nft import expressions as nf
from linux.nft.ruleset import Family, Transaction
from linux.nft.wire import NftError
from weave_py.router.bridge.firewall.dns_port import DNS_PORT
from weave_py.router.bridge.foreign_rules import legacy
from weave_py.router.bridge.foreign_rules.chains import IP_VERSIONS, find_filter_chain, open_chain, open_legacy_chain
from weave_py.router.bridge.foreign_rules.closing_rule import ChainEnding
from weave_py.router.bridge.foreign_rules.model import (
    COMMENT_PREFIX,
    OTHER_INTERFACE,
    Chain,
    InstalledRule,
    Traffic,
    Verdict,
)
from weave_py.router.bridge.foreign_rules.tracing import match_exactly
from weave_py.router.bridge.programs import IPTABLES, WAIT_FOR_LOCK, find_legacy_iptables, quote_arguments, run_iptables

TABLE, CHAIN = "filter", "FORWARD"
INPUT_CHAIN = "INPUT"
_NEVER_PASSED = ("KUBE-", "DOCKER-USER")
_ATTEMPTS = 3


class RulesWriteError(HostError):
    """Rules that are known to be missing or outdated could not be written."""


class AcceptRule(NamedTuple):
    """A rule that accepts packets that enter the bridge, leave it, or stay within it."""

    purpose: str
    bridge: str
    enters: bool = False
    leaves: bool = False
    within: bool = False
    destination: str = ""
    established: bool = False  # includes related packets
    dns: nf.TransportProtocol | None = None  # if set, only the queries of this transport protocol are accepted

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

    def is_installed_as(self, rule: InstalledRule, version: int) -> bool:
        """Return whether an installed rule is this one. The comment alone does not name the bridge."""
        packet = Traffic(version, input=self.bridge, output=OTHER_INTERFACE if self.leaves else self.bridge)
        may_match = all(match_exactly(part, packet) is not False for part in rule.entry)
        # Saved and reloaded by nft, our conntrack match becomes `ct`, for which iptables refuses the whole table.
        return rule.comment == self.comment and may_match and "ct" not in rule.expressions


def ensure_accepts(accepts: Sequence[AcceptRule], *, ipv6: bool = False, is_node: bool = False) -> bool:
    """Put the rules, in this order, into each foreign FORWARD chain; return whether any was missing or misplaced.

    A chain is changed atomically. `ipv6` means that this host routes IPv6; the bridge carries it between containers
    in any case. `is_node` means Kubernetes. Raises HostError.
    """
    written = False
    for family, version in IP_VERSIONS.items():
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
    for family, version in IP_VERSIONS.items():
        written |= _ensure_rules([rule for rule in accepts if rule.version == version], family, INPUT_CHAIN, False)
    return written


def _ensure_rules(accepts: Sequence[AcceptRule], family: Family, name: str, is_node: bool) -> bool:
    written = _ensure_nft_rules(accepts, family, name, is_node)
    if legacy.has_filter_table(family) and (program := find_legacy_iptables(family)):
        written |= _ensure_legacy_rules(accepts, program, family, name, is_node)
    return written


def _select_needed(accepts: Sequence[AcceptRule], chain: Chain) -> Sequence[AcceptRule]:
    return [rule for rule in accepts if not rule.dns or chain.policy.verdict is Verdict.DROP]


def _count_following(chain: Chain, family: Family, accepts: Sequence[AcceptRule], is_node: bool) -> int:
    """Return how many foreign rules belong behind ours."""
    if not (is_node and accepts):
        return 0
    foreign = [rule for rule in chain.rules if not rule.is_ours]
    jumps = (at for at, rule in enumerate(foreign, 1) for part in rule.entry if part.jump.startswith(_NEVER_PASSED))
    rest = foreign[max(jumps, default=0) :]
    ending = ChainEnding(chain, IP_VERSIONS[family], accepts[0].bridge)
    return len(rest) - ending.find_closing([rule.entry for rule in rest])


def _are_in_place(accepts: Sequence[AcceptRule], chain: Chain, family: Family, following: int) -> bool:
    found = [at for at, rule in enumerate(chain.rules) if rule.is_ours]
    end = len(chain.rules) - following
    return found == list(range(end - len(accepts), end)) and all(
        accept.is_installed_as(chain.rules[at], IP_VERSIONS[family]) for at, accept in zip(found, accepts, strict=True)
    )


# --- iptables-nft ---


def _ensure_nft_rules(accepts: Sequence[AcceptRule], family: Family, name: str, is_node: bool) -> bool:
    for attempt in range(_ATTEMPTS):
        if (base := find_filter_chain(family, name)) is None:
            return False
        with open_chain(base) as chain:
            accepts = _select_needed(accepts, chain)
            following = _count_following(chain, family, accepts, is_node)
        if _are_in_place(accepts, chain, family, following):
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
    return True


# --- legacy iptables ---


def is_legacy_in_use() -> bool:
    """Return whether a legacy filter table exists, of either family."""
    return any(map(legacy.has_filter_table, IPTABLES))


def _ensure_legacy_rules(accepts: Sequence[AcceptRule], program: str, family: Family, name: str, is_node: bool) -> bool:
    for attempt in range(_ATTEMPTS):
        with open_legacy_chain(program, TABLE, name) as chain:
            accepts = _select_needed(accepts, chain)
            following = _count_following(chain, family, accepts, is_node)
        if _are_in_place(accepts, chain, family, following):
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
