"""Runs a reflector on asyncio, and yields the changes of a Kubernetes resource as an endless stream of events.

    async for event in watch(client, PODS, trim):
        match event:
            case Applied(pod): …          added, or modified in the part that `trim` keeps
            case Deleted(pod): …          deleted; with its last known state
            case Synced(): …              all existing objects have been reported; repeated after each relist

`trim` gets an object as the server sends it (list items have no `kind`). It returns the part to cache, or None to
ignore the object. API errors are retried, and a relist reports only differences (`weave_py.kube.reflector`). Close the
iterator with `contextlib.aclosing`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Mapping, Sequence
from random import Random

from weave_py.kube.client import KubeClient
from weave_py.kube.errors import ApiError, KubeError
from weave_py.kube.reflector import Applied, Deleted, Event, ListRequest, Pause, Reflector, Synced, Trim, WatchRequest
from weave_py.kube.resource import Resource

__all__ = ["Applied", "Deleted", "Event", "Reflector", "Synced", "Trim", "watch"]

_LOG = logging.getLogger("weave.kube")


async def watch(
    client: KubeClient,
    resource: Resource,
    trim: Trim,
    *,
    namespace: str = "",
    query: Mapping[str, str] | None = None,
    reflector: Reflector | None = None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    log: logging.Logger = _LOG,
    raises: Container[int] = (),
) -> AsyncGenerator[Event, None]:
    """List and watch a resource. `query` may have label and field selectors. Pass a `reflector` to inspect it.

    An ApiError with one of the HTTP statuses in `raises` is not retried.
    """
    reflector = reflector or Reflector(trim, Random())
    while True:
        action = reflector.next_action()
        if isinstance(action, Pause):
            await sleep(action.seconds)
            continue
        try:
            if isinstance(action, ListRequest):
                page = await client.list(resource, namespace, query=query, limit=action.limit, token=action.token)
                for event in reflector.on_page(page):
                    yield event
            else:
                events = _run_watch(client, resource, namespace, query, action, reflector, clock)
                async with contextlib.aclosing(events):
                    async for event in events:
                        yield event
        except KubeError as error:
            if isinstance(error, ApiError) and error.status in raises:
                raise
            reflector.on_error(error)
            level = logging.WARNING if reflector.failures == 1 else logging.DEBUG
            log.log(level, "[kube] watching %s: %s", resource.plural, error)


async def _run_watch(
    client: KubeClient,
    resource: Resource,
    namespace: str,
    query: Mapping[str, str] | None,
    action: WatchRequest,
    reflector: Reflector,
    clock: Callable[[], float],
) -> AsyncGenerator[Event, None]:
    """Yield the events of one watch request."""
    lines = client.stream(resource, namespace, {**(query or {}), **action.query}, limit=action.limit)
    async with contextlib.aclosing(lines) as batches:
        opened = False
        while (batch := await _next_batch(batches, reflector.idle_timeout, resource.path(namespace))) is not None:
            if not opened:
                reflector.on_watch_opened(clock())
                opened = True
            for line in batch:
                for event in reflector.on_watch_line(line):
                    yield event
    reflector.on_watch_closed(clock())


async def _next_batch(
    batches: AsyncGenerator[Sequence[bytes], None], idle_timeout: float | None, path: str
) -> Sequence[bytes] | None:
    """Return the next batch of lines, or None at the end. Raises KubeError after `idle_timeout` seconds of silence."""
    try:
        async with asyncio.timeout(idle_timeout):
            return await anext(batches, None)
    except TimeoutError as error:
        raise KubeError(f"{path}: the watch has stopped sending events and bookmarks") from error
