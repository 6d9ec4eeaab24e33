"""Keeps a new pod from starting without a policy that preceded it.

Watches lag independently, and nothing shows that one is current. So a pod starts only once it is *confirmed*: the model
has caught up with consistent lists of its policies and its namespace, requested after the pod was seen on this node.

That begins with the pod's event, while the kubelet still prepares its sandbox, and holds for the pod's life. Later
changes reach it by the watches, like any running pod. Source: Kubernetes API concepts ("Resource versions").
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from http import HTTPStatus
from random import Random
from typing import TYPE_CHECKING, Any

from mesh.base.timers import Backoff
from weave_py.policy.model.objects import Pod, PodKey, make_lingering_key
from weave_py.policy.model.pods import remove_from_index
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.informer import Informer
from weave_py.shared.kube_api.reflector import Event, Key, parse_key
from weave_py.shared.kube_api.resource import NAMESPACES, Object
from weave_py.shared.runtime.finding import abbreviate_names

if TYPE_CHECKING:
    from weave_py.shared.kube_api.client import KubeClient

# The backoffs after a list that a watch lags behind, and after a list that has failed.
_LAG_RETRY, _ERROR_RETRY = Backoff(0.05, 5.0, jitter=(0.5, 1.0)), Backoff(1.0, 10.0, jitter=(0.5, 1.0))
# A starting API server refuses everything for a moment. A permission counts as withdrawn after this many rounds, which
# fit into one CNI ADD: Helm withdraws it before it replaces weave-npc.
_LASTING_REFUSALS = 5


class PolicyWatch(Informer):
    """The watch of a kind of policy, or of the namespaces, whose labels select cluster policies."""

    # Whether the resource has been readable, and is not known to be removed or forbidden since.
    is_expected = False

    @property
    def has_policies(self) -> bool:
        return self._resource != NAMESPACES and bool(self.objects)

    def on_watch_opened(self, now: float) -> None:
        super().on_watch_opened(now)
        self.is_expected = True

    def on_resource_removed(self) -> Iterator[Event]:
        self.is_expected = False
        return super().on_resource_removed()

    async def await_objects(self, client: KubeClient, namespace: str) -> None:
        """Return once it has reported the present objects for a namespace's pods, or later ones. Raises KubeError."""
        before, target, since = self._resource_version, "", self._clock()
        for attempt in itertools.count(1):
            page = await self._list_objects(client, namespace)
            if self._agrees_with(page, namespace):
                return
            if target and self._clock() - since >= TIMING.watch_stalled_after:
                self.abandon_silent_watch(TIMING.watch_stalled_after)
            target = target or str(page["metadata"].get("resourceVersion"))
            await asyncio.sleep(_LAG_RETRY.delay(attempt, self._rng))
            # Objects that keep changing may agree with no list, but their events take the watch past the first one.
            # A version that stands still proves nothing: it may be from before a restore of etcd.
            now = self._resource_version
            if now != before and now.isdecimal() and target.isdecimal() and int(now) >= int(target):
                return

    def is_refusal(self, error: KubeError) -> bool:
        """Whether an optional resource seems not installed, or our ClusterRole does not cover it."""
        return self._optional and error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)

    async def _list_objects(self, client: KubeClient, namespace: str) -> Object:
        query = {"fieldSelector": f"metadata.name={namespace}"} if self._resource == NAMESPACES else {}
        scope = namespace if self._resource.namespaced else ""
        page = await client.list(self._resource, scope, query=query, limit=0)
        self.is_expected = True
        return page

    def _agrees_with(self, page: Object, namespace: str) -> bool:
        scope = namespace if self._resource.namespaced else ""
        keys = {("", namespace)} if self._resource == NAMESPACES else self._keys_in.get(scope, set())
        listed = {parse_key(one): self.trim(one) for one in page.get("items") or ()}
        cached = {key: self.objects[key] for key in keys if key in self.objects}
        # A relist caches each page at once, but reports its changes after the last one.
        return cached == listed and keys.isdisjoint(self._listing.changed)

    @cached_property
    def _keys_in(self) -> dict[str, set[Key]]:
        """The keys of `objects`, by namespace."""
        return {}

    def _cache_object(self, key: Key, item: Object, trimmed: Any) -> bool:
        self._keys_in.setdefault(key[0], set()).add(key)
        return super()._cache_object(key, item, trimmed)

    def _delete_object(self, key: Key) -> Iterator[Event]:
        if key in self.objects:
            remove_from_index(self._keys_in, key[0], key)
        return super()._delete_object(key)


@dataclass(slots=True)
class Confirmation:
    pod: Pod
    done: asyncio.Event = field(default_factory=asyncio.Event)
    obstacle: str = "this node's watches have not caught up with the API server"
    since: float = field(default_factory=time.monotonic)


class CatchUp:
    """Confirms that all policies are known for each new pod of this node.

    Each kind of policy adds its watch to `watches`. Without a client, no pod waits.
    """

    def __init__(self, client: KubeClient | None, on_confirmed: Callable[[], None]) -> None:
        self.watches: list[PolicyWatch] = []
        self._client = client
        self._on_confirmed = on_confirmed
        self._pods: dict[PodKey, Confirmation] = {}
        # The same entries by name and UID, which stay when a pod begins to linger.
        self._by_identity: dict[PodKey, Confirmation] = {}
        self._has_new_pods = asyncio.Event()

    def track_pod(self, pod: Pod, *, has_run: bool = False) -> Confirmation:
        """Begin to confirm a pod, once for each UID. One that `has_run` needs no list."""
        entry = self._pods.get(pod.key)
        if entry is None or entry.pod.uid != pod.uid:
            identity = make_lingering_key(pod.key, pod.uid)
            entry = self._pods[pod.key] = self._by_identity.setdefault(identity, Confirmation(pod))
            self._has_new_pods.set()
        if has_run or self._client is None:
            entry.done.set()
        return entry

    def forget_pods(self, keys: Iterable[PodKey]) -> None:
        """Call this after `track_pod` for the other pods of the same change."""
        for key in keys:
            self._pods.pop(key, None)
        if len(self._by_identity) > len(self._pods):
            self._by_identity = {make_lingering_key(key, one.pod.uid): one for key, one in self._pods.items()}

    def describe_obstacle(self, key: PodKey) -> str:
        """Why a pod waits; empty if it does not."""
        entry = self._pods.get(key)
        return entry.obstacle if entry and not entry.done.is_set() else ""

    def describe_overdue_pods(self, now: float) -> str:
        """The pods that have waited for long, and the obstacle of the first; empty without any. `now` is monotonic."""
        overdue = [one for one in self._list_waiting() if now - one.since > TIMING.api_unreachable_after]
        return f"{abbreviate_names([str(one.pod) for one in overdue])} ({overdue[0].obstacle})" if overdue else ""

    async def run(self) -> None:
        """Run until cancelled, with one task for each namespace that has waiting pods."""
        running: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while self._client is not None:
                await self._has_new_pods.wait()
                self._has_new_pods.clear()
                running = {namespace: task for namespace, task in running.items() if not task.done()}
                for namespace in {one.pod.namespace for one in self._list_waiting()} - running.keys():
                    running[namespace] = tasks.create_task(self._confirm_pods(self._client, namespace))

    def _list_waiting(self) -> list[Confirmation]:
        return [one for one in self._pods.values() if not one.done.is_set()]

    async def _confirm_pods(self, client: KubeClient, namespace: str) -> None:
        """Confirm the waiting pods with one round of lists. A pod that arrives meanwhile needs the next round."""
        failures, refusals = 0, Counter[PolicyWatch]()
        while waiting := [one for one in self._list_waiting() if one.pod.namespace == namespace]:
            error = None
            try:
                await self._await_watches(client, namespace, refusals)
            except KubeError as failure:
                error = failure
            for one in waiting:
                # The API server may depend on a static pod.
                if error and not one.pod.is_static:
                    one.obstacle = f"its policies cannot be listed: {error}"
                else:
                    one.done.set()
                    self._on_confirmed()
            if error:
                failures += 1
                await asyncio.sleep(_ERROR_RETRY.delay(failures, Random()))

    async def _await_watches(self, client: KubeClient, namespace: str, refusals: Counter[PolicyWatch]) -> None:
        """Wait until the watches are up to date. Raises KubeError.

        `refusals` counts the consecutive rounds that have served all but optional resources.
        """
        waits = (watch.await_objects(client, namespace) for watch in self.watches)
        results = await asyncio.gather(*waits, return_exceptions=True)
        refused: dict[PolicyWatch, KubeError] = {}
        for watch, result in zip(self.watches, results, strict=True):
            if result is None:
                del refusals[watch]
            elif isinstance(result, KubeError) and watch.is_refusal(result):
                refused[watch] = result
            else:
                refusals.clear()
                raise result
        refusals.update(refused.keys())
        for watch, error in refused.items():
            if refusals[watch] >= _LASTING_REFUSALS:
                watch.is_expected = False
            elif watch.is_expected:
                raise error
