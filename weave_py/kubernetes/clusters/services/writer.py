"""Performs planned writes, waits until the watches show them, and has failed ones retried."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import NamedTuple

from mesh.base.timers import Backoff
from weave_py.kubernetes.clusters.services.cache import ObjectCache
from weave_py.kubernetes.clusters.services.model import ServiceKey
from weave_py.kubernetes.clusters.services.objects import LocalService, LocalSlice
from weave_py.kubernetes.clusters.services.work_queue import WorkQueue
from weave_py.kubernetes.clusters.services.writes import Write
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import SERVICES

_MANAGER = "weave-gateway"
# Earlier failures are expected: a cache may be behind, and the address of a deleted Service is freed a moment later.
_LASTING_FAILURES = 3
_REFUSALS = (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY)


class Timing(NamedTuple):
    # A Service is examined again only when the watches show our writes, or after this time.
    confirm_timeout: float = 1.0
    retry: Backoff = Backoff(0.25, 30.0)


TIMING = Timing()


@dataclass(slots=True)
class _Failure:
    """The consecutive failed plans of a Service, and how often and why its derived Service was refused in them."""

    count: int = 0
    refusals: int = 0
    refusal: str = ""
    retry: asyncio.TimerHandle | None = None


class Writer:
    """Sends the planned writes to the API server.

    `versions` has the served version of each custom resource.
    """

    def __init__(
        self, client: KubeClient, cache: ObjectCache, queue: WorkQueue, versions: Mapping[str, str], log: logging.Logger
    ) -> None:
        self.requests: Counter[tuple[str, str]] = Counter()  # counts writes by verb and result
        self._client = client
        self._cache = cache
        self._queue = queue
        self._versions = versions
        self._log = log
        self._failures: dict[ServiceKey, _Failure] = {}

    def count_failing(self) -> int:
        """The number of Services whose objects cannot be written."""
        return sum(failure.count >= _LASTING_FAILURES for failure in self._failures.values())

    def get_refusal(self, key: ServiceKey) -> str:
        """Why the API server keeps refusing to create a derived Service; empty if it does not."""
        failure = self._failures.get(key)
        return failure.refusal if failure and failure.refusals >= _LASTING_FAILURES else ""

    async def perform_writes(self, key: ServiceKey, writes: Sequence[Write]) -> None:
        """Try every write of a Service that the caller has taken from the queue."""
        errors: list[tuple[Write, KubeError]] = []
        expected: dict[tuple[str, str], str | None] = {}
        for write in writes:
            try:
                expected[write.resource.plural, write.name] = await self._send_write(key.namespace, write)
            except KubeError as error:
                errors.append((write, error))
                self.requests[write.verb, "error"] += 1
            else:
                self.requests[write.verb, "success"] += 1
        self._schedule_retry(key, errors)
        # A plan from a cache that lacks our own writes would repeat them.
        if expected:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMING.confirm_timeout):
                    while any(self._get_version(key, *target) != version for target, version in expected.items()):
                        await self._queue.wait_until_added(key)

    async def _send_write(self, namespace: str, write: Write) -> str | None:
        """Returns the object's new resourceVersion, or None if it is deleted. Raises KubeError."""
        resource = replace(write.resource, version=self._versions.get(write.resource.plural, write.resource.version))
        if not resource.version:
            raise KubeError(f"the CRD {resource.plural}.{resource.group} is not installed")
        if write.verb == "delete":
            try:
                await self._client.delete(resource, write.name, namespace, uid=write.uid)
            except ApiError as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
            return None
        if write.verb == "create":
            body = write.body | {"apiVersion": f"{resource.group}/{resource.version}".removeprefix("/")}
            stored = await self._client.create(resource, body, namespace, manager=_MANAGER)
        else:
            stored = await self._client.merge(
                resource, write.name, write.body, namespace=namespace, subresource=write.subresource
            )
        return str(stored.get("metadata", {}).get("resourceVersion"))

    def _get_version(self, key: ServiceKey, plural: str, name: str) -> str | None:
        held = self._cache.get_by_name(plural, key.namespace, name)
        return None if held is None or isinstance(held, LocalService | LocalSlice) else held.revision.version

    def _schedule_retry(self, key: ServiceKey, errors: Sequence[tuple[Write, KubeError]]) -> None:
        failure = self._failures.pop(key, None) or _Failure()
        if failure.retry is not None:
            failure.retry.cancel()
        if not errors:
            return
        self._failures[key] = failure
        failure.count += 1
        delay = TIMING.retry.delay(failure.count)
        for write, error in errors:
            level = logging.WARNING if failure.count == _LASTING_FAILURES else logging.DEBUG
            target = f"{write.resource.plural} {key.namespace}/{write.name}"
            self._log.log(level, "Failed to %s %s: %s; trying again", write.verb, target, error)
            if isinstance(error, ApiError):
                delay = max(delay, min(error.retry_after or 0, TIMING.retry.maximum))
                if (write.verb, write.resource) == ("create", SERVICES) and error.status in _REFUSALS:
                    failure.refusals += 1
                    failure.refusal = error.message
        failure.retry = asyncio.get_running_loop().call_later(delay, self._queue.add, key)
