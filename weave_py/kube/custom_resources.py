"""Watches a custom resource, whose definition can be installed, upgraded and removed at any time.

Discovery shows which version the server prefers. A resource that does not exist counts as an empty list. After a 403 or
404 the discovery is repeated, and the objects that were reported stay valid until it shows that the resource is gone.
Source: Kubernetes API concepts ("Discovery API").
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, replace
from http import HTTPStatus

from weave_py.kube.client import KubeClient
from weave_py.kube.errors import ApiError, KubeError
from weave_py.kube.reflector import Event, Reflector
from weave_py.kube.resource import Resource
from weave_py.kube.timing import TIMING
from weave_py.kube.watch import watch


@dataclass(frozen=True, slots=True)
class Discovered:
    """The version that is about to be watched; empty if the resource does not exist."""

    version: str


@dataclass(frozen=True, slots=True)
class Failed:
    """Discovery failed, or the resource is forbidden. It is tried again."""

    error: KubeError


async def discover_version(client: KubeClient, resource: Resource) -> str:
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


async def watch_custom_resource(
    client: KubeClient,
    resource: Resource,
    reflector: Reflector,
    log: logging.Logger,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> AsyncGenerator[Event | Discovered | Failed, None]:
    """Yield the events of a watch, and the result of each discovery. The version in `resource` is ignored."""
    while True:
        pause = TIMING.discovery_interval
        try:
            version = await discover_version(client, resource)
            yield Discovered(version)
            if not version:
                for event in reflector.on_resource_removed():
                    yield event
            else:
                final = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
                served = replace(resource, version=version)
                events = watch(client, served, reflector.trim, reflector=reflector, sleep=sleep, log=log, raises=final)
                async with contextlib.aclosing(events):
                    async for event in events:
                        yield event
        except KubeError as error:
            status = error.status if isinstance(error, ApiError) else 0
            if status != HTTPStatus.FORBIDDEN:
                pause = TIMING.discovery_retry
            if status != HTTPStatus.NOT_FOUND:
                yield Failed(error)
            reflector.restart_list()
        await sleep(pause)
