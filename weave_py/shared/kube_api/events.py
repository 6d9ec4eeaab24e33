"""Writes Kubernetes Events on this node, on pods and on other objects.

    recorder = EventRecorder("node-1", log)
    recorder.record_node_event("LinkDown", "…")        returns at once, also before `run`
    await recorder.run(client)                         writes them, until cancelled

`weave_py.shared.kube_api.event_queue` aggregates and rate-limits them. Events wait while the API server is unreachable,
and are dropped if it refuses them. Source: Kubernetes API reference, core/v1 Event.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from http import HTTPStatus
from random import Random

from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.event_queue import EventQueue, Series, Subject
from weave_py.shared.kube_api.resource import EVENTS, Object, format_time
from weave_py.shared.kube_api.timing import retry_delay

__all__ = ["EventRecorder", "Subject"]

# Events of objects without a namespace are kept in this one.
_DEFAULT_NAMESPACE = "default"
# An Event's name is its subject's and a suffix of 17 characters, and has at most 253.
_MAX_PREFIX_CHARACTERS = 236
_TRANSIENT_STATUSES = (HTTPStatus.UNAUTHORIZED, HTTPStatus.TOO_MANY_REQUESTS)


class EventRecorder:
    """Records the Events of `component` on `node`. Call it from the event loop's thread.

    A reason is one word in UpperCamelCase. A message is one line with the cause and the remedy, and holds no secret.
    """

    def __init__(
        self, node: str, log: logging.Logger, component: str = "weave-net", clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._node = node
        self._log = log
        self._component = component
        self._clock = clock
        self._rng = Random()
        self._queue = EventQueue()
        self._recorded = asyncio.Event()
        self._has_logged_refusal = False

    def record_node_event(self, reason: str, message: str, *, warning: bool = True) -> None:
        """Record an Event on this node."""
        # `kubectl describe node` matches the name in place of the UID, since the kubelet writes that.
        self.record_event(Subject("Node", "", self._node, self._node), reason, message, warning=warning)

    def record_pod_event(
        self, namespace: str, name: str, uid: str, reason: str, message: str, *, warning: bool = True
    ) -> None:
        """Record an Event on a pod. Without its `uid`, `kubectl describe pod` does not show the Event."""
        self.record_event(Subject("Pod", namespace, name, uid), reason, message, warning=warning)

    def record_event(self, subject: Subject, reason: str, message: str, *, warning: bool = True) -> None:
        """Record an Event on any object."""
        self._queue.add(subject, reason, message, warning=warning, now=self._clock(), unix_time=time.time())
        self._recorded.set()

    async def run(self, client: KubeClient) -> None:
        """Write the recorded Events until cancelled; errors of the API server do not end it."""
        failures = 0
        while True:
            series = await self._await_due_series()
            try:
                await self._write_or_drop(client, series)
                failures = 0
            except KubeError as error:
                failures += 1
                self._log.debug("[kube] writing an Event: %s", error)
                retry_after = error.retry_after if isinstance(error, ApiError) else None
                await asyncio.sleep(retry_delay(failures, self._rng, retry_after))

    async def flush(self, client: KubeClient) -> None:
        """Write the Events that are due, for a process that ends without `run`. Raises KubeError."""
        while (due := self._queue.find_next(self._clock())) and not due[1]:
            await self._write_or_drop(client, due[0])

    async def _await_due_series(self) -> Series:
        while True:
            self._recorded.clear()
            series, delay = self._queue.find_next(self._clock()) or (None, None)
            if series is not None and not delay:
                return series
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._recorded.wait()

    async def _write_or_drop(self, client: KubeClient, series: Series) -> None:
        """Write a series, or drop it if the server refuses it. Raises KubeError if another attempt may succeed."""
        count = series.count
        try:
            await self._write_series(client, series)
        except ApiError as error:
            if error.status in _TRANSIENT_STATUSES or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                raise
            self._log_refusal(error)
        self._queue.record_written(series, count, self._clock())

    async def _write_series(self, client: KubeClient, series: Series) -> None:
        namespace = series.subject.namespace or _DEFAULT_NAMESPACE
        progress = {"count": series.count, "message": series.message, "lastTimestamp": format_time(series.last_at)}
        if series.name:
            try:
                await client.patch(EVENTS, series.name, progress, namespace=namespace)
                return
            except ApiError as error:
                # The server deletes an Event after an hour, and an earlier attempt to create it may have failed.
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
        prefix = series.subject.name[:_MAX_PREFIX_CHARACTERS].rstrip(".-")
        series.name = series.name or f"{prefix}.{self._rng.getrandbits(64):016x}"
        await client.create(EVENTS, self._build_event(series, namespace) | progress, namespace)

    def _build_event(self, series: Series, namespace: str) -> Object:
        subject = series.subject
        involved = {"apiVersion": subject.api_version, "kind": subject.kind, "name": subject.name}
        involved |= {key: value for key, value in (("namespace", subject.namespace), ("uid", subject.uid)) if value}
        return {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": series.name, "namespace": namespace},
            "involvedObject": involved,
            "type": "Warning" if series.warning else "Normal",
            "reason": series.reason,
            "firstTimestamp": format_time(series.first_at),
            "source": {"component": self._component, "host": self._node},
            "reportingComponent": self._component,
            "reportingInstance": self._node,
        }

    def _log_refusal(self, error: ApiError) -> None:
        # A namespace that is being deleted also refuses Events with 403.
        lacks_rights = error.status == HTTPStatus.FORBIDDEN and "being terminated" not in error.message
        if lacks_rights and not self._has_logged_refusal:
            self._has_logged_refusal = True
            self._log.warning("[kube] Events are not written: %s; apply the manifest of this release", error)
        else:
            self._log.debug("[kube] an Event was refused: %s", error)
