"""Reads the tables of legacy iptables without the rules of Services, and finds their changes by comparison."""

import re
import time
from collections.abc import Iterator
from typing import NamedTuple

from linux import legacy_tables
from linux.nft.ruleset import Family
from weave_py.router.bridge.foreign_rules.services import FILTER_CHAINS, NAT_TABLE, is_service_chain
from weave_py.router.bridge.programs import WAIT_FOR_LOCK, run_iptables

_SERVICE_RULE = re.compile(rf"^-A (?:{'|'.join(FILTER_CHAINS)}) .*\n", re.MULTILINE)
# This is about a thousand rules. A larger table whose size stays the same is compared less often than every second.
_COMPARED_BYTES_PER_S = 1 << 19


def list_filtering_tables() -> Iterator[tuple[Family, str]]:
    """Yield the tables in use that see more than the first packet of a connection."""
    for family in (Family.IP, Family.IP6):
        yield from (
            (family, name) for name in legacy_tables.list_tables(ipv6=family is Family.IP6) if name != NAT_TABLE
        )


def has_filter_table(family: Family) -> bool:
    return "filter" in legacy_tables.list_tables(ipv6=family is Family.IP6)


def list_rules(program: str, table: str, *options: str) -> str:
    """Return the output of `iptables -S`, in which the chains of Services are empty. Raises HostError."""
    return _SERVICE_RULE.sub("", run_iptables(program, *WAIT_FOR_LOCK, "-t", table, "-S", *options))


def list_chains() -> set[str]:
    """Return the user-defined chains for IPv4; those for NAT only on a host without kube-proxy. Raises OSError."""
    tables = legacy_tables.list_tables()
    chains = {chain for table in tables if table != NAT_TABLE for chain in legacy_tables.read_chains(table)}
    if NAT_TABLE in tables and chains.isdisjoint(FILTER_CHAINS):
        chains.update(legacy_tables.read_chains(NAT_TABLE))
    return chains - {legacy_tables.BUILT_IN}


class _Snapshot(NamedTuple):
    size: int
    digest: int
    expires: float


class LegacyVersion:
    """Detects changes of the legacy tables, for which the kernel has neither notifications nor a generation ID."""

    def __init__(self) -> None:
        self._snapshots: dict[tuple[Family, str], _Snapshot] = {}

    def read(self) -> object:
        """Return a value that changes with the rules, except those for NAT and Services. Raises OSError."""
        ebtables = [legacy_tables.count_ebtables_rules(name) for name in legacy_tables.list_ebtables()]
        return ebtables, [self._read_digest(*table) for table in list_filtering_tables()]

    def _read_digest(self, family: Family, table: str) -> int:
        ipv6, now = family is Family.IP6, time.monotonic()
        size, known = legacy_tables.measure_table(table, ipv6=ipv6), self._snapshots.get((family, table))
        if known is None or known.size != size or now >= known.expires:
            chains = legacy_tables.read_chains(table, ipv6=ipv6, skip=lambda chain: is_service_chain(table, chain))
            known = _Snapshot(size, hash(tuple(chains.items())), now + size // _COMPARED_BYTES_PER_S)
            self._snapshots[family, table] = known
        return known.digest
