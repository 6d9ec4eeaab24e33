"""`Informer` keeps a copy of a Kubernetes resource, and reports its changes. It runs a reflector on asyncio.

    def on_change(change):
        match change:
            case Applied(pod): …          added, or modified in the part that `trim` keeps
            case Deleted(pod): …          deleted; with its last known state
            case Synced(): …              all existing objects have been reported; repeated after each relist

    pods = Informer(PODS, trim)           has `objects`, `synced` and `error`
    await pods.run(client, on_change)     until cancelled

`trim` gets an object as the server sends it (list items have no `kind`). It returns the part to cache, or None to
ignore the object. API errors are retried, and a relist reports only differences (`weave_py.shared.kube_api.reflector`).

The definition of an `optional` resource can be installed, upgraded and removed at any time. Discovery shows which
version the server prefers. A resource that does not exist counts as an empty list. After a 403 or 404 the discovery is
repeated, and the objects that were reported stay valid until it shows that the resource is gone.
Source: Kubernetes API concepts ("Discovery API").
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from random import Random
from typing import TYPE_CHECKING

from mesh.base.notices import Notices
from weave_py.shared.kube_api.errors import ApiError, KubeError, TransportError
from weave_py.shared.kube_api.reflector import (
    Applied,
    Deleted,
    Event,
    ListRequest,
    Pause,
    Reflector,
    Synced,
    Trim,
    WatchRequest,
)
from weave_py.shared.kube_api.resource import Resource

if TYPE_CHECKING:
    from weave_py.shared.kube_api.client import KubeClient

# A custom resource that is missing or forbidden is polled at the first interval; other errors use the second.
_DISCOVERY_INTERVAL_S = 10.0
_DISCOVERY_RETRY_S = 2.0
# The changes that an interrupted watch has missed arrive within this time after it is healthy again.
_CATCH_UP_S = 5.0
__all__ = ["Applied", "Change", "Deleted", "Discovered", "Informer", "Synced", "Trim"]

_LOG = logging.getLogger("weave.kube")


@dataclass(frozen=True, slots=True)
class Discovered:
    """The version of an optional resource that is about to be watched; empty if the resource does not exist."""

    version: str


Change = Event | Discovered


class Informer(Reflector):
    """Follows the objects that the label and field selectors in `query` match, or the one with this `name`.

    An ApiError with one of the HTTP statuses in `raises` is not retried. `optional` overrides that and the version.
    """

    def __init__(
        self,
        resource: Resource,
        trim: Trim,
        *,
        namespace: str = "",
        name: str = "",
        query: Mapping[str, str] | None = None,
        optional: bool = False,
        raises: Container[int] = (),
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        log: logging.Logger = _LOG,
    ) -> None:
        super().__init__(trim, Random())
        self._resource = resource
        self._namespace = namespace
        self._query = {"fieldSelector": f"metadata.name={name}"} if name else dict(query or {})
        self._optional = optional
        self._raises = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND) if optional else raises
        self._clock = clock
        self._sleep = sleep
        self._log = log
        self._notices = Notices(self._log, logging.WARNING, f"Failed to watch {resource.plural}: %s; trying again")
        self._last_message_at = clock()
        # The first failure of the latest interruption, and the end of its last backoff.
        self._interrupted_at = self._retried_at = -math.inf
        # While the watch waits for the server: the timeout of that read, and its start.
        self._pending_read: tuple[asyncio.Timeout, float] | None = None

    @property
    def lag(self) -> float:
        """The seconds by which changes may be late because of an interruption; 0 once the copy has caught up."""
        now = self._clock()
        return now - self._interrupted_at if self.error or now - self._retried_at < _CATCH_UP_S else 0.0

    @property
    def age(self) -> float:
        """The seconds since the API server last sent anything for this resource."""
        return self._clock() - self._last_message_at

    async def run(self, client: KubeClient, on_change: Callable[[Change], Awaitable[None] | None]) -> None:
        """Run until cancelled, or until `on_change` raises. If that is asynchronous, the next change waits for it."""
        # With generators, a KubeError of `on_change` cannot pass for a failure of the watch.
        changes = self._discover_and_watch(client) if self._optional else self._list_and_watch(client)
        async with contextlib.aclosing(changes):
            async for change in changes:
                if (handling := on_change(change)) is not None:
                    await handling

    def abandon_silent_watch(self, seconds: float) -> None:
        """Replace a watch that is known to lack a change, if it has sent nothing for this long.

        The next one resumes, which costs the server little. If that is silent too, as after a restore of etcd, a
        relist follows.
        """
        if self._pending_read is None:
            return
        timeout, since = self._pending_read
        if self._clock() - since >= seconds and not timeout.expired():
            if self.failures:
                self.restart_list()
            timeout.reschedule(0)

    def report_unavailable(self, error: KubeError) -> None:
        """Report that an optional resource is forbidden, or that its discovery failed. It is tried again."""
        self._notices.replace(str(error))

    async def _discover_and_watch(self, client: KubeClient) -> AsyncGenerator[Change]:
        while True:
            pause = _DISCOVERY_INTERVAL_S
            try:
                version = await _discover_version(client, self._resource)
                yield Discovered(version)
                if not version:
                    for event in self.on_resource_removed():
                        yield event
                else:
                    self._resource = replace(self._resource, version=version)
                    async with contextlib.aclosing(self._list_and_watch(client)) as events:
                        async for event in events:
                            yield event
            except KubeError as error:
                if error.status != HTTPStatus.FORBIDDEN:
                    pause = _DISCOVERY_RETRY_S
                if error.status != HTTPStatus.NOT_FOUND:
                    self.error = error
                    self.report_unavailable(error)
                self.restart_list()
            await self._sleep(pause)

    async def _list_and_watch(self, client: KubeClient) -> AsyncGenerator[Event]:
        while True:
            try:
                match self.next_action():
                    case Pause(seconds):
                        if self.failures == 1:
                            self._interrupted_at = self._clock()
                        await self._sleep(seconds)
                        self._retried_at = self._clock()
                    case ListRequest(limit, token):
                        page = await client.list(
                            self._resource, self._namespace, query=self._query, limit=limit, token=token
                        )
                        self._last_message_at = self._clock()
                        for event in self.on_page(page):
                            yield event
                        # Its megabytes would stay for as long as the watch runs.
                        del page
                    case WatchRequest() as request:
                        async with contextlib.aclosing(self._run_watch(client, request)) as events:
                            async for event in events:
                                yield event
            except KubeError as error:
                if error.status in self._raises:
                    raise
                self.on_error(error)
                level = logging.WARNING if self.failures == 1 else logging.DEBUG
                self._log.log(level, "[kube] watching %s: %s", self._resource.plural, error)

    async def _run_watch(self, client: KubeClient, request: WatchRequest) -> AsyncGenerator[Event]:
        """Yield the events of one watch request."""
        batches = client.stream(self._resource, self._namespace, self._query | request.query, limit=request.limit)
        async with contextlib.aclosing(batches):
            # The first batch is empty, and signals that the stream is open.
            await self._read_batch(batches)
            self.on_watch_opened(self._clock())
            self._notices.replace()
            while (batch := await self._read_batch(batches)) is not None:
                self._last_message_at = self._clock()
                for line in batch:
                    for event in self.on_watch_line(line):
                        yield event
        self.on_watch_closed(self._clock())

    async def _read_batch(self, batches: AsyncGenerator[Sequence[bytes]]) -> Sequence[bytes] | None:
        """Return the next batch of lines, or None at the end. Raises TransportError after too long a silence."""
        try:
            async with asyncio.timeout(self.idle_timeout) as timeout:
                self._pending_read = timeout, self._clock()
                return await anext(batches, None)
        except TimeoutError as error:
            path = self._resource.path(self._namespace)
            raise TransportError(f"{path}: the watch has stopped sending events and bookmarks") from error
        finally:
            self._pending_read = None


async def _discover_version(client: KubeClient, resource: Resource) -> str:
    """The most preferred version of the group that has the resource; empty if none has. Raises KubeError."""
    try:
        group = await client.get_path(f"/apis/{resource.group}")
    except ApiError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return ""
        raise
    try:
        # The preferred version of the group may be one that has only other resources.
        for entry in (group.get("preferredVersion"), *group["versions"]):
            if entry is not None:
                served = await client.get_path(f"/apis/{resource.group}/{entry['version']}")
                if any(candidate["name"] == resource.plural for candidate in served.get("resources") or ()):
                    return str(entry["version"])
    except (KeyError, TypeError) as error:
        raise KubeError(f"the discovery of {resource.group} returned an invalid document") from error
    return ""
