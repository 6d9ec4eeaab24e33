"""Adds accept rules to the FORWARD chain of iptables, in which Docker or ufw drop packets.

An accept in our own table does not help there. Our rules go to the top of `ip filter FORWARD`: for iptables-nft by
netlink, in a form that iptables can still show and change; for legacy iptables by the program `iptables-legacy`. A
comment marks each of them. No other rule is touched, and no chain is created. Acts on the calling thread's namespace.
"""

import errno
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from linux.nft import readback
from linux.nft.expressions import (
    Expression,
    accept,
    counter,
    in_interface,
    ip_destination,
    iptables_known_connection,
    out_interface,
)
from linux.nft.ruleset import Family, Hook, Policy, Transaction
from linux.nft.wire import NftError
from weave_py.host.firewall import foreign_filters
from weave_py.host.firewall.programs import find_program

TABLE, CHAIN = "filter", "FORWARD"
MARK = "weave: "
LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")
_ATTEMPTS = 3
_COMMAND_LIMIT_S = 20.0
_LOCK_WAIT = "5"


class Accept(NamedTuple):
    """Packets to accept. `within`: between ports of the bridge; `known`: of an established or related connection."""

    why: str
    bridge: str
    enters: bool = False
    leaves: bool = False
    within: bool = False
    destination: str = ""
    known: bool = False

    @property
    def version(self) -> int:
        """The IP version of the packets; 0 for both."""
        return 0 if not self.destination else 6 if ":" in self.destination else 4

    @property
    def comment(self) -> str:
        """The comment that marks the rule."""
        return MARK + self.why

    def expressions(self) -> tuple[Expression, ...]:
        """The rule in the form that iptables-nft writes and can read."""
        row = []
        if self.leaves or self.within:
            row.append(in_interface(self.bridge))
        if self.enters or self.leaves or self.within:
            row.append(out_interface(self.bridge, negate=self.leaves))
        if self.destination:
            row.append(ip_destination(self.destination, bare=True))
        if self.known:
            row.append(iptables_known_connection())
        return (*row, counter(), accept())

    def words(self) -> list[str]:
        """The rule as arguments of iptables."""
        row = []
        if self.leaves or self.within:
            row += ["-i", self.bridge]
        if self.enters or self.leaves or self.within:
            row += [*(["!"] if self.leaves else []), "-o", self.bridge]
        if self.destination:
            row += ["-d", self.destination]
        if self.known:
            row += ["-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED"]
        return [*row, "-m", "comment", "--comment", self.comment, "-j", "ACCEPT"]


def ensure(accepts: Sequence[Accept], *, ipv6: bool = False) -> bool:
    """Put the accepts, in this order, at the top of each foreign FORWARD chain; returns whether any was missing.

    They are not moved as long as all exist in this order. `ipv6`: also in the chain of ip6tables. Raises HostError.
    """
    written = False
    for family, version in ((Family.IP, 4), (Family.IP6, 6)):
        of_family = [one for one in accepts if one.version in (0, version)] if version == 4 or ipv6 else []
        if _native_chain(family) and _native_comments(family) != [one.comment for one in of_family]:
            _write_native(of_family, family)
            written = True
    accepts = [one for one in accepts if one.version in (0, 4)]
    wanted = [one.comment for one in accepts]
    program = _legacy_program()
    if program is not None and [_comment(words) for words in _legacy_ours(program)] != wanted:
        _write_legacy(program, accepts)
        written = True
    return written


def obstacles(bridge: str, own_tables: Sequence[str], *, ipv6: bool = False) -> list[str]:
    """Other chains that drop packets between containers and this host, a line with the remedy for each."""
    found = []
    if legacy_in_use() and _legacy_program() is None:
        found.append(
            "this host filters with legacy iptables and has no iptables-legacy: install it, or accept packets "
            f"in the FORWARD chain that enter or leave by {bridge}"
        )
    for chain in readback.base_chains(Hook.FORWARD):
        handled = chain.family in (Family.IP, Family.IP6) and (chain.table, chain.name) == (TABLE, CHAIN)
        ours = chain.table in own_tables or handled
        dropping = chain.policy is Policy.DROP and (ipv6 or chain.family is not Family.IP6)
        if dropping and not ours and not foreign_filters.passes(chain, bridge):
            name = foreign_filters.title(chain)
            rules = " && ".join(f"nft insert rule {name} {way} {bridge} accept" for way in ("iifname", "oifname"))
            found.append(f"chain {name} drops containers' packets: {rules}")
    return found


# --- iptables-nft ---


def _native_chain(family: Family) -> bool:
    return CHAIN in readback.chains(TABLE, family)


def _native_ours(family: Family) -> list[readback.Rule]:
    return [rule for rule in readback.rules(TABLE, CHAIN, family) if rule.comment.startswith(MARK)]


def _native_comments(family: Family) -> list[str]:
    return [rule.comment for rule in _native_ours(family)]


def _write_native(accepts: Sequence[Accept], family: Family) -> None:
    for attempt in range(_ATTEMPTS):
        try:
            with Transaction(TABLE, family) as change:
                for rule in _native_ours(family):
                    change.delete_rule(CHAIN, rule.handle)
                for one in reversed(accepts):
                    change.add_rule(CHAIN, *one.expressions(), comment=one.comment, first=True)
            return
        except NftError as error:
            # Another program changed the chain between our reading and our writing.
            if error.errno != errno.ENOENT or attempt == _ATTEMPTS - 1:
                raise HostError(str(error)) from error
            if not _native_chain(family):
                return


# --- legacy iptables ---


def legacy_in_use() -> bool:
    """Whether the legacy table exists; running iptables to find out would create it."""
    try:
        with open(LEGACY_TABLES, "rb", buffering=0) as names:
            return TABLE.encode() in names.read().split()
    except OSError:
        return False


def _legacy_program() -> str | None:
    """The program for legacy tables, if it exists and there is a table."""
    return legacy_iptables() if legacy_in_use() else None


def legacy_iptables() -> str | None:
    """`iptables-legacy`, or an `iptables` of that kind."""
    found, plain = find_program("iptables-legacy"), find_program("iptables")
    if found is None and plain is not None and "nf_tables" not in run_iptables(plain, "--version"):
        return plain
    return found


def run_iptables(program: str, *words: str, stdin: str = "") -> str:
    """The program's output. Raises HostError with its error text."""
    try:
        done = subprocess.run(
            (program, *words),
            input=stdin,
            capture_output=True,
            # Comments and interface names in other programs' rules are any bytes.
            encoding="utf-8",
            errors="surrogateescape",
            timeout=_COMMAND_LIMIT_S,
            check=False,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise HostError(f"unable to run {program}: {error}") from error
    if done.returncode:
        raise HostError(f"{' '.join((program, *words))}: {done.stderr.strip() or done.returncode}")
    return done.stdout


def _legacy_ours(program: str) -> list[list[str]]:
    """Our rules in the chain, as arguments."""
    lines = run_iptables(program, "-w", _LOCK_WAIT, "-S", CHAIN).splitlines()
    return [words for words in map(shlex.split, lines) if _comment(words).startswith(MARK)]


def _comment(words: Sequence[str]) -> str:
    return words[words.index("--comment") + 1] if "--comment" in words else ""


def _write_legacy(program: str, accepts: Sequence[Accept]) -> None:
    wanted = [quoted(["-I", CHAIN, str(place), *one.words()]) for place, one in enumerate(accepts, 1)]
    for attempt in range(_ATTEMPTS):
        stale = [quoted(["-D", *words[1:]]) for words in _legacy_ours(program)]
        script = "\n".join([f"*{TABLE}", *stale, *wanted, "COMMIT", ""])
        try:
            run_iptables(f"{program}-restore", "-w", _LOCK_WAIT, "--noflush", stdin=script)
            return
        except HostError:
            # As above: another program may have changed the chain.
            if attempt == _ATTEMPTS - 1:
                raise


def quoted(words: Sequence[str]) -> str:
    """A line for iptables-restore, which accepts double quotes only."""
    return " ".join(f'"{word}"' if " " in word else word for word in words)
