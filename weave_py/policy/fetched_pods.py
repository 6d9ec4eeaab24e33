"""Fetches a starting pod that the model lacks, or has from before its scheduling.

No watch reports the end of a pod that it has never seen. A fetched pod is polled until the watch has caught up with it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING

from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod, PodKey, parse_pod
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import PODS

if TYPE_CHECKING:
    from weave_py.shared.kube_api.client import KubeClient

_POLL_INTERVAL_S = 10.0


class FetchedPods:
    def __init__(
        self, client: KubeClient | None, model: Model, node: str, on_change: Callable[[], None], log: logging.Logger
    ) -> None:
        self._client = client
        self._model = model
        self._node = node
        self._on_change = on_change
        self._log = log
        self._fetched: dict[PodKey, Pod] = {}

    async def run(self) -> None:
        """Delete the fetched pods that have ended, until cancelled."""
        while self._client is not None:
            await asyncio.sleep(_POLL_INTERVAL_S)
            self._fetched = {key: pod for key, pod in self._fetched.items() if self._is_fetched(key)}
            for key, pod in list(self._fetched.items()):
                with contextlib.suppress(KubeError, TimeoutError):
                    present = await fetch_pod(self._client, key)
                    if (present is None or present.uid != pod.uid) and self._model.pods.get(key) is pod:
                        self._model.delete_pod(key)
                        self._on_change()

    def _is_fetched(self, key: PodKey) -> bool:
        """Whether the model's pod is the fetched one. An event of the watch replaces it, even by an equal object."""
        return key in self._fetched and self._fetched[key] is self._model.pods.get(key)

    def _is_local(self, key: PodKey, uid: str) -> bool:
        pod = self._model.find_pod(key, uid)
        return pod is not None and pod.node == self._node

    async def is_any_missing(self, watched: Mapping[PodKey, Pod], awaited: Iterable[PodKey]) -> bool:
        """Whether the API server shows a fetched or awaited pod on this node, and the watch's cache does not."""
        with contextlib.suppress(KubeError, TimeoutError):
            for key in {*awaited, *filter(self._is_fetched, self._fetched)}:
                pod = await fetch_pod(self._client, key) if self._client else None
                seen = watched.get(key)
                if pod and pod.node == self._node and (seen is None or (seen.uid, seen.node) != (pod.uid, pod.node)):
                    return True
        return False

    async def fetch_if_missing(self, key: PodKey, uid: str) -> None:
        """Raises KubeError if the API server refuses the request."""
        if self._client is None or self._is_local(key, uid):
            return
        try:
            pod = await fetch_pod(self._client, key)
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


async def fetch_pod(client: KubeClient, key: PodKey) -> Pod | None:
    """Read a pod from the API server; None if there is no such pod. Raises KubeError, TimeoutError."""
    try:
        async with asyncio.timeout(TIMING.pod_fetch_timeout):
            return parse_pod(await client.get(PODS, key[1], key[0]))
    except KubeError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return None
        raise
