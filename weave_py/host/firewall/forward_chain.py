"""Adds accept rules to the FORWARD chain of iptables, in which Docker or ufw drop packets.

An accept in our own table does not overrule that chain. So our rules go to the top of `ip filter FORWARD`: for
iptables-nft over netlink, in a form that iptables can still list and change, and for legacy iptables with the program
`iptables-legacy`. A comment marks each of them. No other rule is touched, and no chain is created.
"""

import errno
import shlex
import subprocess
from collections.abc import Sequence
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


def ensure_accepts(accepts: Sequence[AcceptRule], *, ipv6: bool = False) -> bool:
    """Put the rules, in this order, at the top of each foreign FORWARD chain; return whether any was missing.

    They are not moved as long as all exist in this order. `ipv6` includes the chain of ip6tables. Raises HostError.
    """
    written = False
    for family, version in ((Family.IP, 4), (Family.IP6, 6)):
        of_family = [rule for rule in accepts if rule.version in (0, version)] if version == 4 or ipv6 else []
        comments = [rule.comment for rule in of_family]
        if _has_nft_chain(family) and [rule.comment for rule in _list_nft_rules(family)] != comments:
            _write_nft(of_family, family)
            written = True
    accepts = [rule for rule in accepts if rule.version in (0, 4)]
    comments = [rule.comment for rule in accepts]
    program = _find_active_legacy_program()
    if program is not None and [_extract_comment(arguments) for arguments in _list_legacy_rules(program)] != comments:
        _write_legacy(program, accepts)
        written = True
    return written


def describe_blocking_chains(bridge: str, own_tables: Sequence[str], *, ipv6: bool = False) -> list[str]:
    """Describe, with a remedy, each other chain that drops packets between containers and this host."""
    problems = []
    if is_legacy_in_use() and _find_active_legacy_program() is None:
        problems.append(
            "this host filters with legacy iptables and has no iptables-legacy: install it, or accept packets "
            f"in the FORWARD chain that enter or leave by {bridge}"
        )
    for chain in readback.list_base_chains(Hook.FORWARD):
        handled = chain.family in (Family.IP, Family.IP6) and (chain.table, chain.name) == (TABLE, CHAIN)
        ours = chain.table in own_tables or handled
        dropping = chain.policy is ChainPolicy.DROP and (ipv6 or chain.family is not Family.IP6)
        if dropping and not ours and not foreign_filters.accepts_bridge_traffic(chain, bridge):
            name = foreign_filters.format_chain(chain)
            rules = " && ".join(f"nft insert rule {name} {match} {bridge} accept" for match in ("iifname", "oifname"))
            problems.append(f"chain {name} drops containers' packets: {rules}")
    return problems


# --- iptables-nft ---


def _has_nft_chain(family: Family) -> bool:
    return CHAIN in readback.list_chains(TABLE, family)


def _list_nft_rules(family: Family) -> list[readback.RuleSummary]:
    return [rule for rule in readback.list_rules(TABLE, CHAIN, family) if rule.comment.startswith(COMMENT_PREFIX)]


def _write_nft(accepts: Sequence[AcceptRule], family: Family) -> None:
    for attempt in range(_ATTEMPTS):
        try:
            with Transaction(TABLE, family) as change:
                for installed in _list_nft_rules(family):
                    change.delete_rule(CHAIN, installed.handle)
                for rule in reversed(accepts):
                    change.add_rule(CHAIN, *rule.expressions(), comment=rule.comment, first=True)
            return
        except NftError as error:
            # ENOENT: another program changed the chain between our read and our write.
            if error.errno != errno.ENOENT or attempt == _ATTEMPTS - 1:
                raise HostError(str(error)) from error
            if not _has_nft_chain(family):
                return


# --- legacy iptables ---


def is_legacy_in_use() -> bool:
    """Return whether the legacy filter table exists. Running iptables to find out would create it."""
    try:
        with open(LEGACY_TABLES, "rb", buffering=0) as names:
            return TABLE.encode() in names.read().split()
    except OSError:
        return False


def _find_active_legacy_program() -> str | None:
    """Return the program for legacy tables, if it is installed and the table exists."""
    return find_legacy_iptables() if is_legacy_in_use() else None


def find_legacy_iptables() -> str | None:
    """Find `iptables-legacy`, or an `iptables` that uses the legacy backend."""
    legacy, default = find_program("iptables-legacy"), find_program("iptables")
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


def _list_legacy_rules(program: str) -> list[list[str]]:
    """Return our rules in the chain, each as its arguments."""
    lines = run_iptables(program, *WAIT_FOR_LOCK, "-S", CHAIN).splitlines()
    return [
        arguments for arguments in map(shlex.split, lines) if _extract_comment(arguments).startswith(COMMENT_PREFIX)
    ]


def _extract_comment(arguments: Sequence[str]) -> str:
    return arguments[arguments.index("--comment") + 1] if "--comment" in arguments else ""


def _write_legacy(program: str, accepts: Sequence[AcceptRule]) -> None:
    inserts = [
        quote_arguments(["-I", CHAIN, str(position), *rule.format_arguments()])
        for position, rule in enumerate(accepts, 1)
    ]
    for attempt in range(_ATTEMPTS):
        deletes = [quote_arguments(["-D", *arguments[1:]]) for arguments in _list_legacy_rules(program)]
        script = "\n".join([f"*{TABLE}", *deletes, *inserts, "COMMIT", ""])
        try:
            run_iptables(f"{program}-restore", *WAIT_FOR_LOCK, "--noflush", stdin=script)
            return
        except HostError:
            # Another program may have changed the chain between our read and our write.
            if attempt == _ATTEMPTS - 1:
                raise


def quote_arguments(arguments: Sequence[str]) -> str:
    """Format a line for iptables-restore, which accepts only double quotes."""
    return " ".join(f'"{argument}"' if " " in argument else argument for argument in arguments)
