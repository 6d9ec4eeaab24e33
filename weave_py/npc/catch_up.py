"""Keeps a pod from starting with the rules of an outdated model.

The kubelet has a watch of its own, so it starts pods while ours are stalled or wait for a retry. A pod that the model
lacks, or has from before its scheduling, is therefore fetched. Its policies may be missing too, so it waits until their
watches agree with a fresh list.

No watch reports the end of a pod that it has never seen. A fetched pod is polled until the watch has caught up with it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from http import HTTPStatus

from weave_py.kube.client import KubeClient
from weave_py.kube.errors import KubeError
from weave_py.kube.informer import Informer
from weave_py.kube.reflector import Key
from weave_py.kube.resource import PODS, Object
from weave_py.npc.kinds import POD
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Pod, PodKey, parse_pod
from weave_py.npc.timing import TIMING

# Between two lists for a waiting pod, and between two requests for a fetched one.
_LIST_INTERVAL_S, _POLL_INTERVAL_S = 0.5, 10.0
# Watches notice a silent server at different times, by TCP keepalive or missing bookmarks: up to this far apart.
_DETECTION_SPREAD_S = 60.0


class PodWatch(Informer):
    @property
    def may_be_ahead(self) -> bool:
        """Whether it has resumed after a failure that the other watches may not have noticed yet."""
        return self._clock() - self._retried_at < _DETECTION_SPREAD_S


class PolicyWatch(Informer):
    """The watch of a kind of policy."""

    async def await_objects(self, client: KubeClient, namespace: str) -> None:
        """Return once it has reported the present objects for the pods of a namespace. Raises KubeError."""
        while not await self._is_current(client, namespace):
            await asyncio.sleep(_LIST_INTERVAL_S)

    async def _is_current(self, client: KubeClient, namespace: str) -> bool:
        try:
            async with asyncio.timeout(TIMING.policy_list_timeout):
                listed = await self._list_objects(client, namespace)
        except TimeoutError:
            raise KubeError(f"the API server did not list the {self._resource.plural} in time") from None
        except KubeError as error:
            # Without an RBAC rule, a resource that is not installed is forbidden.
            if self._optional and error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
                return True
            # A missing right is reported, and keeps no pod from starting. The watch's error alone does not prove it,
            # since an API server that has just started forbids everything for a moment.
            if self.error is not None and self.error.status == error.status == HTTPStatus.FORBIDDEN:
                return True
            # A server that sheds load, as after its restart, still creates policies and pods.
            if error.status == HTTPStatus.TOO_MANY_REQUESTS:
                return False
            raise
        # A relist caches each page at once, but reports its changes after the last one.
        if any(self._applies_to(key, namespace) for key in self._listing.changed):
            return False
        cached = {key[1]: one for key, one in self.objects.items() if self._applies_to(key, namespace)}
        return cached == {one["metadata"]["name"]: self.trim(one) for one in listed}

    def _applies_to(self, key: Key, namespace: str) -> bool:
        return key[0] in ("", namespace)

    async def _list_objects(self, client: KubeClient, namespace: str) -> Sequence[Object]:
        return await client.list_all(self._resource, namespace if self._resource.namespaced else "")


class NamespaceWatch(PolicyWatch):
    """The labels of a pod's namespace decide which cluster policies it has."""

    def _applies_to(self, key: Key, namespace: str) -> bool:
        return key[1] == namespace

    async def _list_objects(self, client: KubeClient, namespace: str) -> Sequence[Object]:
        page = await client.list(self._resource, query={"fieldSelector": f"metadata.name={namespace}"})
        return page.get("items") or ()


class CatchUp:
    """Each kind of policy adds its watch to `watches`. Without a client, the model counts as current."""

    def __init__(
        self, client: KubeClient | None, model: Model, node: str, on_change: Callable[[], None], log: logging.Logger
    ) -> None:
        self.watches: list[PolicyWatch] = []
        self.pod_watch = PodWatch(POD.resource, POD.trim, log=log)
        self._client = client
        self._model = model
        self._node = node
        self._on_change = on_change
        self._log = log
        self._fetched: dict[PodKey, Pod] = {}

    def list_doubtful_watches(self, key: PodKey) -> list[PolicyWatch]:
        """Those that may lack a policy of this pod."""
        is_pod_ahead = self._is_fetched(key) or self.pod_watch.may_be_ahead
        return [one for one in self.watches if one.lag or is_pod_ahead]

    async def update_model(self, key: PodKey, uid: str) -> None:
        """Return when the model has a starting pod's policies, and the pod if it can be read. Raises KubeError."""
        if self._client is not None and not self._is_local(key, uid):
            await self._add_pod(self._client, key)
        await self.await_policies(key)

    async def await_policies(self, key: PodKey) -> None:
        """Return when the model has a pod's policies. Raises KubeError, but only for a fetched pod."""
        if (client := self._client) is None:
            return
        # A pod that the watch has reported can restart while the API server is away.
        tolerated = () if self._is_fetched(key) else (KubeError,)
        waits = (watch.await_objects(client, key[0]) for watch in self.list_doubtful_watches(key))
        for error in await asyncio.gather(*waits, return_exceptions=True):
            if error is not None and not isinstance(error, tolerated):
                raise error

    async def run(self) -> None:
        """Delete the fetched pods that have ended, until cancelled."""
        while self._client is not None:
            await asyncio.sleep(_POLL_INTERVAL_S)
            self._fetched = {key: pod for key, pod in self._fetched.items() if self._is_fetched(key)}
            for key, pod in list(self._fetched.items()):
                with contextlib.suppress(KubeError, TimeoutError):
                    present = await _fetch_pod(self._client, key)
                    if (present is None or present.uid != pod.uid) and self._model.pods.get(key) is pod:
                        self._model.delete_pod(key)
                        self._on_change()

    def _is_fetched(self, key: PodKey) -> bool:
        """An event of the watch replaces the model's object, even by an equal one."""
        return key in self._fetched and self._fetched[key] is self._model.pods.get(key)

    def _is_local(self, key: PodKey, uid: str) -> bool:
        pod = self._model.find_pod(key, uid)
        return pod is not None and pod.node == self._node

    async def _add_pod(self, client: KubeClient, key: PodKey) -> None:
        try:
            pod = await _fetch_pod(client, key)
        except (KubeError, TimeoutError) as error:
            if isinstance(error, KubeError) and error.status:
                raise
            self._log.warning("unable to read pod %s/%s: %s", *key, error)
            return
        # What the watch has delivered meanwhile may be newer.
        if pod is not None and pod != self._model.pods.get(key) and not self._is_local(key, pod.uid):
            self._fetched[key] = pod
            self._model.put_pod(pod)
            self._on_change()


async def _fetch_pod(client: KubeClient, key: PodKey) -> Pod | None:
    """None if there is no such pod. Raises KubeError, TimeoutError."""
    try:
        async with asyncio.timeout(TIMING.pod_fetch_timeout):
            return parse_pod(await client.get(PODS, key[1], key[0]))
    except KubeError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return None
        raise
