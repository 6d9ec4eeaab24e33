"""Follows a Kubernetes resource as an endless stream of events.

    async for event in watch(client, PODS, trim):
        match event:
            case Applied(pod): …          new, or changed in the part that `trim` keeps
            case Deleted(pod): …          as last kept
            case Synced(): …              all existing objects were reported; repeated after each new list

`trim` gets an object as the server sends it (in lists without `kind`) and returns the part to keep, or None to ignore
the object. Errors only cause another attempt (`weave_py/kube/reflector.py`); a new list reports differences. Close the
iterator with `contextlib.aclosing`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from random import Random

from weave_py.kube.client import Client
from weave_py.kube.errors import KubeError
from weave_py.kube.reflector import Applied, AskPage, AskWatch, Deleted, Event, Follower, Pause, Synced, Trim
from weave_py.kube.resource import Resource

__all__ = ["Applied", "Deleted", "Event", "Follower", "Synced", "Trim", "watch"]

_LOG = logging.getLogger("weave.kube")


async def watch(
    client: Client,
    resource: Resource,
    trim: Trim,
    *,
    namespace: str = "",
    query: Mapping[str, str] | None = None,
    follower: Follower | None = None,
    rng: Random | None = None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    log: logging.Logger = _LOG,
) -> AsyncGenerator[Event, None]:
    """Follow a resource. `query`: labelSelector, fieldSelector.

    `follower`: your own, made with `trim`, to inspect the progress.
    """
    follower = follower or Follower(trim, rng or Random())
    while True:
        step = follower.next()
        if isinstance(step, Pause):
            await sleep(step.seconds)
            continue
        try:
            if isinstance(step, AskPage):
                page = await client.list(resource, namespace, query=query, limit=step.limit, token=step.token)
                for event in follower.page(page):
                    yield event
            else:
                async with contextlib.aclosing(
                    _events(client, resource, namespace, query, step, follower, clock)
                ) as told:
                    async for event in told:
                        yield event
        except KubeError as error:
            follower.failed(error)
            level = logging.WARNING if follower.failures == 1 else logging.DEBUG
            log.log(level, "[kube] following %s: %s", resource.plural, error)


async def _events(
    client: Client,
    resource: Resource,
    namespace: str,
    query: Mapping[str, str] | None,
    step: AskWatch,
    follower: Follower,
    clock: Callable[[], float],
) -> AsyncGenerator[Event, None]:
    """The events of one watch."""
    lines = client.stream(resource, namespace, {**(query or {}), **step.query}, limit=step.limit)
    async with contextlib.aclosing(lines) as chunks:
        opened = False
        while (chunk := await _next(chunks, follower.silence, resource.path(namespace))) is not None:
            if not opened:
                follower.opened(clock())
                opened = True
            for line in chunk:
                for event in follower.line(line):
                    yield event
    follower.ended(clock())


async def _next(
    chunks: AsyncGenerator[Sequence[bytes], None], silence: float | None, path: str
) -> Sequence[bytes] | None:
    """The next chunk, None at the end. Raises KubeError after this many seconds of silence."""
    try:
        async with asyncio.timeout(silence):
            return await anext(chunks, None)
    except TimeoutError as error:
        raise KubeError(f"{path}: no more bookmarks, nor anything else") from error
