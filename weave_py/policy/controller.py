"""Reconciles the kernel's table with the cluster's policies: receives watch events and commits the changes.

    a change after a quiet period    is committed at once
    further changes within 30 ms     are batched into one commit; within 100 ms if only remote pods start and end
    the kernel refuses a change      the whole table is written; if that fails too, it is retried with backoff
    another program edits the table  the table is audited, and rewritten if it differs; also every ten minutes

The table is never cleared. Until all kinds have been listed, and while the API server is unreachable, the existing
table stays in force.
"""

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from linux.nft.wire import NftError
from weave_py.policy import problems
from weave_py.policy.admission import PodAdmission
from weave_py.policy.admitted import AdmittedPods
from weave_py.policy.catch_up import CatchUp
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Change, Plan
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.fetched_pods import FetchedPods
from weave_py.policy.kernel import flows
from weave_py.policy.kernel.table import PolicyTable
from weave_py.policy.kinds import KINDS, NODE, Kind
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Carrier, Node, Pod, PodAddresses, PodKey
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.review import ConnectionReview
from weave_py.policy.statistics import Statistics
from weave_py.policy.timing import TIMING
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.waiting import wait_for_event

if TYPE_CHECKING:
    # With access rules there is no API server, and its client takes long to import.
    from weave_py.shared.kube_api.client import KubeClient

# Changes within this time after a commit are batched, so that a burst of events costs few transactions.
_BATCH_WINDOW_S = 0.03
# The same window for churn: the starts and ends of other nodes' pods, which never pause in a large cluster.
_CHURN_WINDOW_S = 0.1
# The table is audited this often even without an nftables event, and refused objects are tried again.
_AUDIT_INTERVAL_S = 600.0


class ForeignNetwork(Protocol):
    """The source of what the router would report, on another plugin's network (`weave_py.policy.standalone`)."""

    # Whether it has written its own rules, which follow the first commit.
    has_synced: bool

    def complete_node(self, node: Node) -> Node:
        """Return the node with its addresses on the pods' network."""

    def locate_pods(self) -> dict[PodKey, PodAddresses]:
        """Give the model the addresses and ports of this node's pods, before a commit. Returns the addresses."""

    def list_awaited_pods(self, before: float) -> set[PodKey]:
        """The unknown Pods whose sandboxes began to wait before this monotonic time."""

    def notice_table_changes(self, tables: set[str]) -> None:
        """Take the names of changed nftables tables. An empty name stands for any."""

    def remove_rules(self) -> None: ...


class Controller:
    """Enforces network policy on one node.

    `observe` is called after each commit with its duration in seconds, and whether it wrote the whole table.
    Each of `before_commit` gets the changes that a commit is about to write. `before_table_replaced` runs in a thread.
    Each of `after_commit` is awaited after every successful commit, and before a starting pod is released.
    """

    def __init__(
        self,
        model: Model,
        node: str,
        options: Options,
        table: PolicyTable,
        log: logging.Logger,
        *,
        keep_established: bool = False,
        admitted: AdmittedPods | None = None,
        client: KubeClient | None = None,
        observe: Callable[[float, bool], None] = lambda seconds, full: None,
    ) -> None:
        self.model = model
        self.node = node
        self.options = options
        self.planner = Planner(model, node, options)
        self.table = table
        self.statistics = Statistics()
        self.cleared = False
        # The version in which the cluster serves ClusterNetworkPolicy; empty if it lacks the resource.
        self.cluster_policy_version = ""
        # Whether every kind has been listed once, and the resulting rules are in the kernel.
        self.synced = False
        # This node's object as the API server has it, and the addresses of its pods as of the last commit.
        self.own_node: Node | None = None
        self.pod_addresses: dict[PodKey, PodAddresses] = {}
        self.admitted = admitted or AdmittedPods(None)
        self.admission: PodAdmission = PodAdmission(self, self.admitted, log)
        self.before_commit: list[Callable[[DirtyKeys], None]] = [lambda dirty: self.admission.track_pods(dirty.pods)]
        self.before_first_commit: Callable[[], Awaitable[None]] | None = None
        self.before_table_replaced: Callable[[], None] = lambda: None
        self.after_commit: list[Callable[[], Awaitable[None]]] = []
        self.network: ForeignNetwork | None = None
        self._log = log
        self._unknown_node = Problem(problems.UNKNOWN_NODE, log)
        self.review = ConnectionReview(self, log, keep_established=keep_established)
        self.catch_up = CatchUp(client, self.schedule_commit)
        self.fetched_pods = FetchedPods(client, model, node, self.schedule_commit, log)
        self._observe = observe
        self._tasks = asyncio.TaskGroup()
        self._unlisted = {kind.name for kind in KINDS}
        self._listed: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self.all_listed = asyncio.Event()
        self._changed = asyncio.Event()
        self._changed_beyond_churn = asyncio.Event()
        self._audit_due = asyncio.Event()
        self._table_lock = asyncio.Lock()
        self._first_event_at: float | None = None
        self._needs_rebuild = True
        # Whether `compile_ahead` has taken changes that no commit has seen, and the connections that they concern.
        self._is_compiled_ahead = False
        self._unreviewed: set[bytes] = set()
        self._failed_commits = 0
        self._last_commit_at = 0.0
        self._expiry_timer: asyncio.TimerHandle | None = None

    # --- watch events ---

    @property
    def degraded(self) -> dict[str, str]:
        return problems.describe_problems(fails_ready=True)

    @property
    def warnings(self) -> dict[str, str]:
        return problems.describe_problems(fails_ready=False)

    @property
    def ready(self) -> bool:
        """Whether all rules are in force."""
        return self.synced and (self.network is None or self.network.has_synced) and not self.degraded

    @property
    def expects_router(self) -> bool:
        return self.network is None

    @property
    def has_policies(self) -> bool:
        """Whether any verdict in the cluster can depend on the owner of an address."""
        return bool(self.options.closed or self.model.policies) or any(
            one.has_policies for one in self.catch_up.watches
        )

    @property
    def is_settled(self) -> bool:
        """Whether no commit is due or running."""
        return not (self._changed.is_set() or self._needs_rebuild or self._table_lock.locked())

    def apply(self, kind: Kind[Any, Any], trimmed: object) -> None:
        """Handle an added or modified object."""
        parsed = kind.parse(trimmed)
        if isinstance(parsed, Node) and parsed.name == self.node:
            # What this node has published is never newer than what it knows.
            self.own_node, parsed = (
                parsed,
                replace(parsed, pod_addresses=None if parsed.carrier is Carrier.NONE else {}),
            )
        if isinstance(parsed, Node) and self.network:
            parsed = self.network.complete_node(parsed)
        is_churn = self._is_churn(parsed)
        kind.put(self.model, parsed)
        self.schedule_commit(is_churn=is_churn)
        self._check_own_node()

    def delete(self, kind: Kind[Any, Any], trimmed: object) -> None:
        kind.delete(self.model, trimmed)
        self.schedule_commit(is_churn=self._is_churn(trimmed))
        self._check_own_node()

    def _is_churn(self, changed: object) -> bool:
        """Whether an object is a remote pod that keeps its labels. New labels are as urgent as a new policy."""
        if not isinstance(changed, Pod) or changed.node == self.node:
            return False
        return self.model.pods.get(changed.key, changed).labels == changed.labels

    def expect_kind(self, kind: Kind[Any, Any]) -> None:
        """Make the first commit wait for the list of a further kind."""
        self._unlisted.add(kind.name)
        self.all_listed.clear()

    def mark_listed(self, kind: Kind[Any, Any]) -> None:
        """Handle the end of a list: all objects of the kind have been reported."""
        self._unlisted.discard(kind.name)
        self._listed[kind.name].set()
        if not self._unlisted:
            self.all_listed.set()
        self.schedule_commit()
        self._check_own_node()

    async def wait_until_listed(self, kind: Kind[Any, Any]) -> None:
        await self._listed[kind.name].wait()

    def _check_own_node(self) -> None:
        """Check that the cluster has a node with our name. Otherwise no pod counts as local, and none is filtered."""
        if NODE.name in self._unlisted or self.node in self.model.nodes:
            self._unknown_node.clear()
        else:
            self._unknown_node.set(node=self.node)

    def unlisted_kinds(self) -> list[str]:
        """The kinds whose initial list is not complete yet."""
        return sorted(self._unlisted)

    def schedule_commit(self, *, is_churn: bool = False) -> None:
        if self._first_event_at is None:
            self._first_event_at = time.monotonic()
        self._changed.set()
        if not is_churn:
            self._changed_beyond_churn.set()

    def rebuild(self) -> None:
        """Write the whole table with the next commit."""
        self._needs_rebuild = True
        self.schedule_commit()

    def change_options(self, options: Options) -> None:
        """Rebuild the table with other options, such as another hook."""
        planner = Planner(self.model, self.node, options)
        planner.update(self.model.all_keys())
        self.planner, self.options = planner, options
        self.rebuild()

    def compile_ahead(self) -> None:
        """Update the plan without touching the kernel, so that the first commit has little left to compile."""
        self._unreviewed |= self.planner.update(self.model.take_dirty()).review
        self._is_compiled_ahead = True

    # --- commits ---

    async def run(self) -> None:
        """Commit changes until cancelled. An unexpected error in any task or commit is raised as an ExceptionGroup."""
        loop = asyncio.get_running_loop()
        loop.add_reader(self.table.events.fileno(), self._on_table_event)
        try:
            async with self._tasks:
                for job in (self._run_commits, self._run_audits, self.review.run, self.admission.run_port_checks):
                    self._tasks.create_task(job())
        finally:
            loop.remove_reader(self.table.events.fileno())

    async def _run_commits(self) -> None:
        await self.all_listed.wait()
        while True:
            # Retry a failed write of the admitted pods even if nothing changes.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMING.commit_retry.maximum if self.admitted.changed else None):
                    await self._changed.wait()
            if (pause := self._last_commit_at + _CHURN_WINDOW_S - time.monotonic()) > 0:
                await wait_for_event(self._changed_beyond_churn, pause)
            await asyncio.sleep(max(0.0, self._last_commit_at + _BATCH_WINDOW_S - time.monotonic()))
            if not await self.commit():
                self._failed_commits += 1
                await asyncio.sleep(TIMING.commit_retry.delay(self._failed_commits))
                self.schedule_commit()

    async def commit(self) -> bool:
        """Commit all changes now; False if the kernel refused them. Cancelling the caller does not stop the commit."""
        # The commit belongs to the group of `run`: if it crashes, the plan has missed changes and must not stay in use.
        return await asyncio.shield(self._tasks.create_task(self._commit_changes()))

    async def _commit_changes(self) -> bool:
        async with self._table_lock:
            if self.cleared:
                self._changed.clear()
                return True
            if not self.synced and self.network is None:
                await self.admission.read_bridge()
                if prepare_first := self.before_first_commit:
                    self.before_first_commit, self.pod_addresses = None, self.admitted.apply_to(self.model, self.node)
                    await prepare_first()
            self._expire_remote_pods()
            self.pod_addresses = (
                self.network.locate_pods() if self.network else self.admitted.apply_to(self.model, self.node)
            )
            first_event_at, self._first_event_at = self._first_event_at, None
            self._changed.clear()
            self._changed_beyond_churn.clear()
            started = time.monotonic()
            dirty = self.model.take_dirty()
            for prepare in self.before_commit:
                prepare(self.model.all_keys() if self._is_compiled_ahead else dirty)
            self._is_compiled_ahead = False
            starting = self.admission.select_starting_addresses()
            link_local = self.planner.link_local
            change = self.planner.update(dirty)
            full = self._needs_rebuild
            # The file is for the next process, so a full disk must not delay the rules.
            with Problem(problems.ADMISSIONS_NOT_STORED, self._log).catch_errors(OSError):
                self.admitted.save()
            try:
                if not full and change:
                    full = not await self._write_change(change)
                if full:
                    await self._write_table()
            except (NftError, OSError) as error:
                self._on_commit_refused(error)
                return False
            finished = self._last_commit_at = time.monotonic()
            if full or change:
                self._count_commit(finished - started, full)
                if first_event_at is not None and not full:
                    self.statistics.latency.append(finished - first_event_at)
            await self.admission.forget_early_packets(starting)
            if full:
                self.review.schedule(change.review | self._unreviewed)
                self._unreviewed.clear()
            else:
                self.review.follow_commit(dirty, change, self.admission.preparing)
            if self.planner.link_local.unicast and (full or self.planner.link_local != link_local):
                self.review.schedule((flows.ANY_LINK_LOCAL,))
            if self.model.is_joined and self.planner.hosts and (full or self.planner.hosts.has_changed):
                self.review.schedule((flows.ANY_ADDRESS,))
            self._failed_commits = 0
            for callback in self.after_commit:
                await callback()
            return True

    def _expire_remote_pods(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = self.model.expire_remote_pods(loop.time(), TIMING.linger_limit, TIMING.unconfirmed_linger_limit)
        if self._expiry_timer:
            self._expiry_timer.cancel()
        self._expiry_timer = None if deadline is None else loop.call_at(deadline, self.schedule_commit)

    async def _write_change(self, change: Change) -> bool:
        """Commit a change; returns whether the kernel accepted it."""
        try:
            # Even a small transaction waits for other programs' transactions, of which kube-proxy's can take seconds.
            await asyncio.to_thread(self.table.apply, change, self.planner.plan)
        except NftError as error:
            self.statistics.count_failure(error)
            self._log.warning("%s; rewriting the whole table", error)
            return False
        return True

    async def _write_table(self) -> None:
        planner, plan = self.planner, self.planner.plan
        if not self.synced and await self._is_in_kernel(plan):
            self._log.info("the table of the previous process is correct and is kept")
        else:
            await asyncio.to_thread(self.before_table_replaced)
            await asyncio.to_thread(self.table.replace, plan)
        # The options may have changed during the write.
        self._needs_rebuild, self.synced = self.planner is not planner, True
        Problem(problems.COMMIT_REFUSED, self._log).clear()
        for name, text in self.table.refused.items():
            self._log.error("refused by the kernel, its pods stay isolated: %s: %s", name, text)
        Problem(problems.RULES_REFUSED, self._log).set_error("; ".join(self.table.refused.values()))
        self.review.schedule(self.planner.list_filtered_addresses() | self.planner.hidden_clients.list_backends())

    async def _is_in_kernel(self, plan: Plan) -> bool:
        """Whether the kernel has the plan already.

        Other programs' transactions can keep interrupting this read, but not the write that replaces it.
        """
        try:
            return not await asyncio.to_thread(self.table.audit, plan)
        except (NftError, OSError) as error:
            self._log.warning("%s; replacing the table of the previous process", error)
            return False

    def _on_commit_refused(self, error: Exception) -> None:
        self.statistics.count_failure(error)
        self._needs_rebuild = True
        Problem(problems.COMMIT_REFUSED, self._log).set(error=error)

    def _count_commit(self, seconds: float, full: bool) -> None:
        self.statistics.commits += 1
        self.statistics.durations.append(seconds)
        self._observe(seconds, full)

    async def clear(self) -> bool:
        """Remove the table until the next start; returns whether it existed. Raises NftError."""
        async with self._table_lock:
            self.cleared = True
            Problem(problems.CLEARED, self._log).set()
            if self.network:
                self.network.remove_rules()
            return await asyncio.to_thread(self.table.remove)

    # --- changes by other programs ---

    def _on_table_event(self) -> None:
        tables = set(self.table.events.read_changes())
        if tables & {"", self.table.name}:
            self._audit_due.set()
        if self.network:
            self.network.notice_table_changes(tables)
        if tables & {"", flows.TABLE} and self.synced:
            self.review.schedule(())

    async def _run_audits(self) -> None:
        await self.all_listed.wait()
        while True:
            try:
                async with asyncio.timeout(_AUDIT_INTERVAL_S):
                    await self._audit_due.wait()
                await asyncio.sleep(TIMING.audit_debounce)
            except TimeoutError:
                # The kernel may accept now what it refused before.
                self._needs_rebuild = self._needs_rebuild or bool(self.table.refused)
                self.schedule_commit()
            self._audit_due.clear()
            await self.audit()

    async def audit(self, *, repair: bool = True) -> list[str]:
        """Return the differences between the kernel's table and the plan. With `repair`, rewrite a differing table."""
        if not self.synced or self.cleared:
            return []
        async with self._table_lock:
            if self._needs_rebuild:
                return []
            try:
                differences = await asyncio.to_thread(self.table.audit, self.planner.plan)
            except (NftError, OSError) as error:
                self.statistics.count_failure(error)
                self._log.error("unable to audit the table: %s", error)
                return [str(error)]
        if differences and repair:
            self.statistics.repairs += 1
            summary = "; ".join(differences[:5])
            self._log.error("another program changed the rules of network policy: %s; restored", summary)
            self.rebuild()
            await self.commit()
        return differences

    # --- DNS names ---

    async def refresh_learned(self) -> None:
        """Copy the addresses of DNS names from the kernel to the model. Raises NftError."""
        if not self.planner.name_patterns:
            self.model.learned = {}
            return
        async with self._table_lock:
            self.model.learned = await asyncio.to_thread(self.table.read_learned, self.planner.plan)
