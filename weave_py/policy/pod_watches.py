"""Runs the watches of pods that `weave_py.policy.watch_choice` wants, and changes between them without a gap.

A new watch first only fills its cache, while the model keeps its previous source. Once it has caught up, the model
takes all of its pods in one step, and so no commit sees a mixture. From then on the watch *counts*.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from functools import partial
from random import Random

from weave_py.policy.controller import Controller
from weave_py.policy.kinds import NODE, POD
from weave_py.policy.watch_choice import WatchChoice
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.informer import Change, Informer, Synced
from weave_py.shared.runtime.finding import abbreviate_names

# This stands for a node's name in the watch of all pods.
_ALL = ""
_INTERVAL_S, _INTERVAL_BEFORE_COMMIT_S = 1.0, 0.1
# The changes during a list arrive after it. They are taken to need this part of its duration.
_REPLAY_SHARE = 0.25


class _PodWatch(Informer):
    """The watch of one node's pods, or of all."""

    task: asyncio.Task[None]

    def __init__(self, node: str, log: logging.Logger) -> None:
        super().__init__(
            POD.resource, POD.trim, query={"fieldSelector": f"spec.nodeName={node}"} if node else {}, log=log
        )
        self.started_at = time.monotonic()
        self.caught_up_at = math.inf


class PodWatches:
    """Passes the changes of the watches that count to `on_change`. There is a choice above `sparse_above` nodes."""

    def __init__(
        self,
        client: KubeClient,
        controller: Controller,
        sparse_above: float,
        on_change: Callable[[Change], None],
        log: logging.Logger,
    ) -> None:
        self._client = client
        self._controller = controller
        self._sparse_above = sparse_above
        self._on_change = on_change
        self._log = log
        # Whether the router's mesh is sparse. It is None during the standby, which has no router.
        self.is_sparse: Callable[[], bool] | None = None
        # The watch that has this node's pods.
        self.main: Informer = _PodWatch(_ALL, log)
        self._watches: dict[str, _PodWatch] = {}
        self._counting: set[str] = set()
        self._choice: WatchChoice | None = None

    async def run(self) -> None:
        """Run until cancelled."""
        controller, model = self._controller, self._controller.model
        if self._sparse_above < math.inf:
            await controller.wait_until_listed(NODE)
        choice = self._choice = WatchChoice(model.publications, controller.node, self._sparse_above, Random())
        async with asyncio.TaskGroup() as tasks:
            first = _ALL if choice.wants_all else controller.node
            self._start_watch(first, tasks)
            self._change_watches({first})
            while self._sparse_above < math.inf:
                await asyncio.sleep(_INTERVAL_S if controller.synced else _INTERVAL_BEFORE_COMMIT_S)
                if self.main.error:
                    choice.restart_delays(time.monotonic())
                elif self.is_sparse is not None:
                    choice.update(
                        time.monotonic(),
                        is_sparse=self.is_sparse(),
                        has_all=_ALL in self._counting,
                        is_starting=not controller.synced,
                        differing=list(filter(self._contradicts_descriptions, choice.nodes & self._counting)),
                    )
                    self._follow_choice(choice, tasks)

    def _contradicts_descriptions(self, node: str) -> bool:
        """Whether the watch has shown a deletion or a label that the node has not described yet."""
        watched = self._watches[node].objects
        described = self._controller.model.publications.get_descriptions(node).values()
        pairs = ((pod, watched.get(pod.key)) for pod in described if not pod.is_lingering)
        return any(seen is None or (seen.uid, seen.labels) != (pod.uid, pod.labels) for pod, seen in pairs)

    async def await_all_nodes(self) -> None:
        """Delay the first commit until each node's pods are known. Their connections would be ended otherwise."""
        while self._choice and self._controller.has_policies and _ALL not in self._counting:
            if self._choice.list_awaited_nodes() <= self._counting:
                return
            await asyncio.sleep(_INTERVAL_BEFORE_COMMIT_S)

    def _follow_choice(self, choice: WatchChoice, tasks: asyncio.TaskGroup) -> None:
        nodes, now = {self._controller.node, *choice.nodes}, time.monotonic()
        ready = {name for name, watch in self._watches.items() if watch.caught_up_at <= now or name in self._counting}
        if choice.wants_all and _ALL in ready:
            counting = wanted = {_ALL}
        elif _ALL in self._counting and not nodes <= ready:
            counting, wanted = {_ALL}, nodes | {_ALL}
        else:
            counting, wanted = nodes & ready, nodes | {_ALL} if choice.wants_all else nodes
        if counting != self._counting:
            self._change_watches(counting)
        for name in self._watches.keys() - wanted:
            self._watches.pop(name).task.cancel()
        for name in wanted - self._watches.keys():
            self._start_watch(name, tasks)

    def _start_watch(self, node: str, tasks: asyncio.TaskGroup) -> None:
        watch = self._watches[node] = _PodWatch(node, self._log)
        watch.task = tasks.create_task(watch.run(self._client, partial(self._handle_change, node, watch)))

    def _handle_change(self, node: str, watch: _PodWatch, change: Change) -> None:
        if isinstance(change, Synced) and watch.caught_up_at == math.inf:
            now = time.monotonic()
            watch.caught_up_at = now + (now - watch.started_at) * _REPLAY_SHARE
        if node in self._counting and (watch is self.main or not isinstance(change, Synced)):
            self._on_change(change)

    def _change_watches(self, counting: set[str]) -> None:
        model, has_all = self._controller.model, _ALL in counting
        listed = {key: pod for node in counting - self._counting for key, pod in self._watches[node].objects.items()}
        # No later event reports a deletion that the new watch has seen, and the previous one not.
        for pod in (pod for node in self._counting - counting for pod in self._watches[node].objects.values()):
            if pod.key not in listed and (has_all or pod.node in counting):
                model.delete_pod(pod.key, pod.uid)
        model.set_watched_nodes(None if has_all else frozenset(counting), listed)
        if self._counting or not has_all:
            self._log.info("watching the pods of %s", "all nodes" if has_all else abbreviate_names(sorted(counting)))
        self._counting, self.main = counting, self._watches[_ALL if has_all else self._controller.node]
        if self.main.synced:
            self._on_change(Synced())
