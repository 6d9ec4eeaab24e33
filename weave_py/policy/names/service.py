"""weave-npc's part of egress by name: keeps the learner and the queue's table in step with the policies.

One task does so, whenever the rules change, the learner ends, or another program edits a table. A fault is a warning
and is tried again; it never delays a commit of policies for long. Without rules that list names, nothing runs.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from linux.files import write_atomically
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.session import Session
from linux.nft.events import watch_tables
from linux.nft.own_tables import POLICY_NAMES
from linux.nft.ruleset import DELSET, DELTABLE
from linux.nft.wire import NftError
from weave_py.policy import problems
from weave_py.policy.names.index import NameIndex, find_changed_set
from weave_py.policy.names.patterns import NameRules, make_set_name
from weave_py.policy.names.process import LearnerError, LearnerProcess
from weave_py.policy.names.queue_table import TABLE, QueueTable
from weave_py.policy.names.servers import TrustedServers
from weave_py.policy.names.sets import POLICY_TABLE
from weave_py.policy.state_files import choose_file_mode
from weave_py.policy.timing import TIMING
from weave_py.shared.runtime.problems import Problem

# A commit of policies waits this long for the learner, which leaves a starting pod time within `admit_timeout`.
_LEARNER_WAIT_S = 2.0
# With all their names, this many addresses fit into a response of the learner.
_RECALLED_AT_ONCE = 500
EVENTS = ("responses", "malformed", "evictions", "restarts")


class Enforcement(NamedTuple):
    """What this module needs from the controller."""

    is_cleared: Callable[[], bool]
    # Blocks, and returns the source and destination of the tracked connections to these addresses.
    list_connections: Callable[[Collection[bytes]], set[tuple[bytes, bytes]]]
    # Returns the patterns in the rules of the local pod with an address.
    list_patterns: Callable[[bytes], Collection[str]]


class EgressNames:
    """Runs the learner for egress rules with DNS names. `alias_file` passes aliases and names to the next learner."""

    def __init__(
        self, servers: TrustedServers, min_ttl: int, enforcement: Enforcement, alias_file: Path, log: logging.Logger
    ) -> None:
        self._alias_file = alias_file
        self._has_restored_aliases = False
        self._servers = servers
        self.counts: Counter[str] = Counter()  # the totals of `EVENTS`
        self._min_ttl = min_ttl
        self._enforcement = enforcement
        self._log = log
        self._not_learned = Problem(problems.NAMES_NOT_LEARNED, log)
        self._servers_unknown = Problem(problems.DNS_SERVERS_UNKNOWN, log)
        self._loop = asyncio.get_running_loop()
        self._table = QueueTable()
        # This is None until the cluster has been listed. The previous process's table and sets apply meanwhile.
        self._rules: NameRules | None = None
        self._synced_patterns: frozenset[str] | None = None
        self._learner: LearnerProcess | None = None
        self._index: NameIndex | None = None
        self._monitors = contextlib.ExitStack()
        self._tasks = asyncio.TaskGroup()
        self._changed = asyncio.Event()
        self._settled = asyncio.Event()
        self._check_timer: asyncio.TimerHandle | None = None
        self._needs_repair = True
        self._is_paused = False
        self._failures = 0
        self._retry_at = 0.0
        self.is_learning = False

    def describe_state(self) -> dict[str, object]:
        """This feature's part of `weave npc status`."""
        return {
            "learning": self.is_learning,
            "pid": None if self._learner is None else self._learner.pid,
            "patterns": 0 if self._rules is None else len(self._rules.patterns),
            "addresses": self.count_addresses(),
            "servers": sorted(str(ip_address(address)) for address in self._servers.addresses),
            **{event: self.counts[event] for event in EVENTS},
        }

    def count_addresses(self) -> int:
        return 0 if self._index is None else len(self._index)

    async def find_names(self, addresses: Iterable[bytes]) -> dict[bytes, tuple[str, ...]]:
        """The names for which this node has learned addresses. The kernel has only the first one in each set."""
        if self._index is None:
            return {}
        self._read_index()
        first = {address: names for address in set(addresses) if (names := self._index.find_names(address))}
        further = await self.recall_names(first)
        return {address: tuple(dict.fromkeys(names + further.get(address, ()))) for address, names in first.items()}

    # --- calls of the controller ---

    async def recall_names(self, addresses: Collection[bytes]) -> dict[bytes, tuple[str, ...]]:
        """Return the names of connections' destinations, also of those that have just left their sets."""
        names: dict[str, list[str]] = {}
        texts = [address.hex() for address in addresses]
        if texts and self._index is not None:
            # A learner may be starting, and lack the saved names.
            await self._await_settled()
        # Without a learner, the sets are all that is known.
        with contextlib.suppress(LearnerError):
            while texts and self._learner is not None:
                names |= (await self._learner.ask("names", addresses=texts[-_RECALLED_AT_ONCE:]))["names"]
                del texts[-_RECALLED_AT_ONCE:]
        return {bytes.fromhex(text): tuple(found) for text, found in names.items()}

    async def update(self, rules: NameRules) -> None:
        """Call this after each commit. It returns when responses to these pods are held, so that a pod may start."""
        if rules == self._rules:
            return
        # The learner may miss that a set was deleted and created again.
        self._needs_repair |= not self._settled.is_set()
        self._rules = rules
        self._schedule_reconcile()
        await self._await_settled()

    @contextlib.contextmanager
    def pause_learning(self) -> Iterator[None]:
        """Hold no response while a worker thread replaces the policy table, since that drops the waiting ones."""
        asyncio.run_coroutine_threadsafe(self._pause(), self._loop).result()
        try:
            yield
        finally:
            asyncio.run_coroutine_threadsafe(self._resume(), self._loop).result()

    async def _pause(self) -> None:
        self._is_paused, self.is_learning = True, False
        await self._ask_briefly("pause")

    async def _resume(self) -> None:
        self._is_paused = False
        if self._learner is not None:
            self._needs_repair = True
            self._schedule_reconcile()
            await self._await_settled()

    async def collect_counts(self) -> None:
        """Bring `counts` up to date."""
        await self._ask_briefly("count")

    async def _ask_briefly(self, topic: str) -> None:
        """Send a request without depending on the response. `_supervise_learner` reports a learner that fails."""

        async def ask(learner: LearnerProcess) -> None:
            with contextlib.suppress(LearnerError):
                await learner.ask(topic)

        if self._learner is not None:
            await asyncio.wait([self._loop.create_task(ask(self._learner))], timeout=_LEARNER_WAIT_S)

    def _schedule_reconcile(self) -> None:
        self._settled.clear()
        self._changed.set()

    async def _await_settled(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LEARNER_WAIT_S):
                await self._settled.wait()

    # --- reconciliation ---

    async def run(self) -> None:
        """Run until cancelled. The learner then ends, and the tables stay."""
        try:
            async with self._tasks:
                self._tasks.create_task(self._run_maintenance())
                while True:
                    self._changed.clear()
                    try:
                        await self._reconcile()
                    except LearnerError:
                        # `_supervise_learner` has the reason.
                        self.is_learning = False
                    except (NftError, OSError) as error:
                        self._on_failure(str(error))
                    if not self._changed.is_set():
                        self._settled.set()
                        await self._changed.wait()
        finally:
            await self._stop_learning()
            self._table.close()

    async def _reconcile(self) -> None:
        rules = self._rules
        is_needed = POLICY_NAMES.exists(self._table.channel) if rules is None else bool(rules.patterns and rules.pods)
        if not is_needed or self._enforcement.is_cleared():
            await self._stop_learning()
            POLICY_NAMES.remove(self._table.channel)
            self._not_learned.clear()
            self._servers_unknown.clear()
            return
        if self._index is None:
            self._start_monitors()
        if self._learner is None:
            if time.monotonic() < self._retry_at:
                return
            await self._start_learner()
        if rules is not None:
            if not self._servers.addresses:
                await self._refresh_servers()
            self._table.write(rules.pods, self._servers.addresses)
        await self._restore_aliases()
        await self._sync_learner(None if rules is None else rules.patterns)

    async def _sync_learner(self, patterns: frozenset[str] | None) -> None:
        if self._learner is None:
            return
        if self._is_paused:
            # This learner may have started after the pause began.
            await self._learner.ask("pause")
            return
        repair, self._needs_repair = self._needs_repair, False
        if repair or patterns != self._synced_patterns:
            listed, domain = patterns and sorted(patterns), self._servers.cluster_domain.hex()
            await self._learner.ask("sync", patterns=listed, repair=repair, domain=domain)
            self._synced_patterns = patterns
        if self._learner is not None and not self._is_paused:
            self.is_learning = True
            self._not_learned.clear()

    async def _start_learner(self) -> None:
        self._learner = await LearnerProcess.start(self._min_ttl, self.counts)
        self._needs_repair, self._has_restored_aliases = True, False
        self._tasks.create_task(self._supervise_learner(self._learner))
        self._log.info("learning the addresses of DNS names in process %d", self._learner.pid)

    async def _supervise_learner(self, learner: LearnerProcess) -> None:
        try:
            reason = await learner.supervise()
        except OSError as error:
            reason = f"the learner cannot be watched: {error}"
        if learner is self._learner:
            self._learner = None
            self.counts["restarts"] += 1
            self._on_failure(reason)
            learner.close()

    async def _stop_learning(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LEARNER_WAIT_S):
                await self._save_aliases()
        learner, self._learner, self.is_learning = self._learner, None, False
        self._monitors.close()
        self._index = None
        if learner is not None:
            await learner.stop()

    def _on_failure(self, reason: str) -> None:
        self.is_learning = False
        self._failures += 1
        delay = TIMING.learner_retry.delay(self._failures)
        self._retry_at = time.monotonic() + delay
        self._loop.call_later(delay, self._retry)
        self._not_learned.set(error=reason)

    def _retry(self) -> None:
        self._retry_at = 0.0
        self._schedule_reconcile()

    # --- aliases ---

    async def _restore_aliases(self) -> None:
        if self._learner is None or self._has_restored_aliases:
            return
        try:
            error = (await self._learner.ask("restore", aliases=self._alias_file.read_text())).get("error")
        except FileNotFoundError:
            error = None
        except (OSError, ValueError) as failure:
            error = failure
        if error:
            self._log.warning("unable to read %s: %s; aliases are learned again", self._alias_file, error)
        self._has_restored_aliases = True

    async def _save_aliases(self) -> None:
        if self._learner is None or not self._has_restored_aliases:
            return
        try:
            text = (await self._learner.ask("save"))["aliases"]
            await asyncio.to_thread(write_atomically, self._alias_file, text.encode(), choose_file_mode())
        except (LearnerError, OSError) as error:
            self._log.warning("unable to save the aliases of names: %s", error)

    # --- notifications ---

    def _start_monitors(self) -> None:
        self._monitors.close()
        events = self._monitors.enter_context(watch_tables(POLICY_TABLE))
        self._watch_readable(events.fileno(), lambda: self._on_tables_changed(events))
        self._index = self._monitors.enter_context(contextlib.closing(NameIndex()))
        self._watch_readable(self._index.fileno(), self._read_index)
        self._loop.call_soon(self._read_index)

    def _watch_readable(self, descriptor: int, callback: Callable[[], None]) -> None:
        self._loop.add_reader(descriptor, callback)
        self._monitors.callback(self._loop.remove_reader, descriptor)

    def _read_index(self) -> None:
        try:
            if self._index is not None:
                self._index.read_changes()
        except (NftError, OSError) as error:
            self._log.warning("unable to read the names of learned addresses: %s", error)

    def _on_tables_changed(self, events: Session) -> None:
        """Check the tables after a change that is not the learner's. The controller restores its own objects."""
        is_due = False
        for kind, payload, _ in events.read_notifications():
            changes_elements = kind & 0xFF != DELSET and find_changed_set(kind, payload)
            if kind == NLMSG_OVERRUN or kind & 0xFF == DELTABLE or changes_elements:
                self._needs_repair = is_due = True
            is_due |= TABLE.encode() in payload
        # A single timer also limits the rate of writes, each of which causes a notification.
        if is_due and self._check_timer is None:
            self._check_timer = self._loop.call_later(TIMING.audit_debounce, self._on_check_due)

    def _on_check_due(self) -> None:
        self._check_timer = None
        self._schedule_reconcile()

    # --- periodic work ---

    async def _run_maintenance(self) -> None:
        while True:
            await asyncio.sleep(TIMING.name_expiry_interval)
            if (learner := self._learner) is None or self._rules is None:
                continue
            if self.is_learning:
                self._failures = 0
            await self._refresh_servers()
            self._schedule_reconcile()
            await self._save_aliases()
            try:
                await self._expire_addresses(learner)
            except (LearnerError, NftError, OSError) as error:
                self._log.warning("unable to expire the addresses of names: %s", error)

    async def _refresh_servers(self) -> None:
        await self._servers.refresh()
        self._servers_unknown.set_error(self._servers.problem)

    async def _expire_addresses(self, learner: LearnerProcess) -> None:
        if candidates := (await learner.ask("candidates"))["candidates"]:
            addresses = set(map(bytes.fromhex, candidates))
            connections = await asyncio.to_thread(self._enforcement.list_connections, addresses)
            await learner.ask("expire", used=self._group_by_set(connections))

    def _group_by_set(self, connections: Iterable[tuple[bytes, bytes]]) -> dict[str, list[str]]:
        """Group connections by set. A connection keeps its destination only in the sets of its own pod's patterns."""
        destinations: defaultdict[bytes, set[str]] = defaultdict(set)
        for source, destination in connections:
            destinations[source].add(destination.hex())
        used: defaultdict[str, set[str]] = defaultdict(set)
        for source, addresses in destinations.items():
            for pattern in self._enforcement.list_patterns(source):
                used[make_set_name(pattern, len(source))] |= addresses
        return {set_name: list(addresses) for set_name, addresses in used.items()}
