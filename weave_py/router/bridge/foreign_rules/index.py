"""Knows the host's chains, and when its rules change, at a cost that does not depend on Services and policies.

The kernel can only list all chains of a family, which takes a tenth of a second with 5,000 Services. So they are listed
once, and then kept current from notifications. A socket filter drops those of kube-proxy and weave-npc, whose chains
the index lacks. The filter can hide other changes in the same transaction, as when a whole ruleset is flushed or
loaded. That also replaces the ignored tables, and is recognised by their handles.

The functions use the index that is shared in the calling thread's namespace. Without one, they ask for a dump.
"""

import contextlib
import errno
import os
import threading
from collections.abc import Iterator
from typing import NamedTuple

from linux.netlink.codec import NFGENMSG_SIZE, NLMSG_OVERRUN, Attributes, decode_string, parse_attributes
from linux.nft import readback
from linux.nft.events import watch_other_tables
from linux.nft.own_tables import POLICY, is_own_table, list_declared
from linux.nft.readback import BaseChain, ChainRecord, TableRecord
from linux.nft.ruleset import DELCHAIN, DELRULE, DELTABLE, NEWCHAIN, NEWRULE, NEWTABLE, Family, Hook
from linux.nft.wire import NftError, NftSession
from weave_py.router.bridge.foreign_rules.legacy import LegacyVersion
from weave_py.router.bridge.foreign_rules.services import REWRITTEN_CHAINS, SERVICE_TABLES, is_service_chain

_IGNORED = SERVICE_TABLES | {table.name: "" for table in list_declared(POLICY.name)}
# The attribute with the chain's name, by the type of the message.
_CHAIN_NAME = {NEWCHAIN: 3, DELCHAIN: 3, NEWRULE: 2, DELRULE: 2}
_DUMP_ATTEMPTS = 5

# Family, table and handle, which stays when a chain is renamed.
_ChainKey = tuple[int, str, int]
# The shared indexes, by the inode of the network namespace.
_SHARED: dict[int, RuleIndex] = {}


class RuleVersions(NamedTuple):
    """Values that stay equal while some rules do. Neither changes with a Service or a policy."""

    overall: object
    # Covers the other programs' rules that an established connection can meet: not those in tables for NAT.
    filters: object


class RuleIndex:
    """The index of the creating thread's namespace, for any thread in it. Raises NftError, OSError."""

    def __init__(self) -> None:
        with contextlib.ExitStack() as sessions:
            self._events = sessions.enter_context(watch_other_tables(_IGNORED))
            # This session stays open, since closing a netfilter socket waits for other programs' transactions.
            self._queries = sessions.enter_context(NftSession())
            self.close = sessions.pop_all().close
        self._legacy = LegacyVersion()
        # This lock protects the sessions and the fields below, and is never held for long.
        self._lock = threading.Lock()
        self._changes = self._filter_changes = self._losses = 0
        self._tables: set[TableRecord] = set()
        self._nat_tables: set[tuple[int, str]] = set()
        self._rewritten: dict[tuple[int, str, str], object] = {}
        self._changed_chains: dict[_ChainKey, str] = {}
        # This lock protects the fields below, also during a dump.
        self._chains_lock = threading.Lock()
        self._chains: dict[_ChainKey, ChainRecord] = {}
        self._losses_at_dump: int | None = None

    @contextlib.contextmanager
    def share(self) -> Iterator[RuleIndex]:
        """Serve this module's functions within the context, and close the index afterwards."""
        _SHARED[namespace := _identify_namespace()] = self
        try:
            yield self
        finally:
            _SHARED.pop(namespace, None)
            self.close()

    def read_versions(self) -> RuleVersions:
        """Return the rules' versions. This lists no chains, so its cost does not depend on their number."""
        with self._lock:
            self._read_changes()
            legacy = self._legacy.read()
            return RuleVersions((self._changes, legacy), (self._filter_changes, legacy))

    def list_chains(self) -> list[ChainRecord]:
        """Return the chains of all families. The first call blocks for a dump, as does one after lost notifications."""
        with self._chains_lock:
            with self._lock:
                self._read_changes()
                changed, self._changed_chains = self._changed_chains, {}
                losses, tables = self._losses, {table[:2] for table in self._tables}
            # After an error, the next call starts anew.
            is_current, self._losses_at_dump = losses == self._losses_at_dump, None
            chains = self._update_chains(changed) if is_current else _dump_chains()
            # A table can vanish with the process that owns it, unannounced.
            self._chains = {key: chain for key, chain in sorted(chains.items()) if key[:2] in tables}
            self._losses_at_dump = losses
            filtering = {key[:2] for key, chain in chains.items() if chain.hook and not chain.is_nat}
            with self._lock:
                uncertain = {key[:2] for key in self._changed_chains} if losses == self._losses else tables
                self._nat_tables = {key[:2] for key, chain in chains.items() if chain.is_nat} - filtering - uncertain
            return list(self._chains.values())

    def _update_chains(self, changed: dict[_ChainKey, str]) -> dict[_ChainKey, ChainRecord]:
        found = (readback.find_chain(table, name, family) for (family, table, _), name in changed.items())
        unchanged = {key: chain for key, chain in self._chains.items() if key not in changed}
        return unchanged | {chain[:3]: chain for chain in found if chain is not None}

    def _read_changes(self) -> None:
        rewritten: set[tuple[int, str, str]] = set()
        for kind, payload, _ in self._events.read_notifications():
            if kind == NLMSG_OVERRUN:
                self._record_loss()
                rewritten.update(self._rewritten)
            elif (kind := kind & 0xFF) not in (NEWTABLE, DELTABLE):
                family, attributes = payload[0], parse_attributes(payload, NFGENMSG_SIZE)
                table = decode_string(attributes.get(1, b""))
                chain = decode_string(attributes[_CHAIN_NAME[kind]]) if kind in _CHAIN_NAME else ""
                if _is_ignored(table, chain):
                    continue
                if kind in (NEWCHAIN, DELCHAIN):
                    self._record_chain(family, attributes)
                if chain in REWRITTEN_CHAINS and family in (Family.IP, Family.IP6):
                    rewritten.add((family, table, chain))
                else:
                    self._record_change(family, table)
        for family, table, chain in rewritten:
            self._compare_rules(family, table, chain)
        self._compare_tables()

    def _compare_rules(self, family: int, table: str, chain: str) -> None:
        listed = readback.list_rule_expressions(self._queries, family, table, chain)
        rules = [[expression for expression in rule if expression[0] != "counter"] for _, rule in listed]
        if rules != self._rewritten.get((family, table, chain)):
            self._rewritten[family, table, chain] = rules
            self._record_change(family, table)

    def _compare_tables(self) -> None:
        previous, self._tables = self._tables, set(readback.list_all_tables(self._queries))
        changed = previous ^ self._tables
        names = {table.name for table in changed}
        # weave-npc replaces its tables in ordinary use, whereas a flush or load also replaces others.
        if not names.isdisjoint(_IGNORED) and not all(name.startswith(POLICY.name) for name in names):
            self._record_loss()
        for table in changed:
            self._record_change(table.family, table.name)
            if table.name == "filter" and table.family in (Family.IP, Family.IP6):
                for chain in REWRITTEN_CHAINS:
                    self._compare_rules(table.family, table.name, chain)

    def _record_chain(self, family: int, attributes: Attributes) -> None:
        chain = readback.parse_chain(family, attributes)
        self._changed_chains[chain[:3]] = chain.name
        if chain.hook and not chain.is_nat:
            self._nat_tables.discard(chain[:2])

    def _record_change(self, family: int, table: str) -> None:
        self._changes += 1
        self._filter_changes += not is_own_table(family, table) and (family, table) not in self._nat_tables

    def _record_loss(self) -> None:
        self._losses += 1
        self._changes += 1
        self._filter_changes += 1
        self._nat_tables.clear()


def _is_ignored(table: str, chain: str) -> bool:
    return _IGNORED.get(table) == "" or is_service_chain(table, chain)


def _dump_chains() -> dict[_ChainKey, ChainRecord]:
    """List all chains.

    On a busy node, every dump is interrupted, and may lack a chain. Two that agree are taken to be complete.
    """
    previous = None
    with NftSession() as session:
        for _ in range(_DUMP_ATTEMPTS):
            generation = session.get_generation()
            listed = readback.list_all_chains(session, _IGNORED)
            chains = {chain[:3]: chain for chain in listed if not _is_ignored(chain.table, chain.name)}
            if chains == previous or generation == session.get_generation():
                return chains
            previous = chains
    raise NftError("unable to read the chains: other programs keep changing them", errno.EINTR)


def _identify_namespace() -> int:
    return os.stat("/proc/thread-self/ns/net").st_ino


def list_all_chains() -> list[ChainRecord]:
    """Return all chains except those of Services and policies. Raises NftError, OSError."""
    index = _SHARED.get(_identify_namespace())
    return list(_dump_chains().values()) if index is None else index.list_chains()


def list_chains(table: str, family: Family = Family.INET) -> list[str]:
    return [chain.name for chain in list_all_chains() if chain[:2] == (family, table)]


def list_base_chains(hook: Hook) -> tuple[BaseChain, ...]:
    """Return the chains at a hook, from all tables that IP packets pass."""
    return readback.select_base_chains(list_all_chains(), hook)
