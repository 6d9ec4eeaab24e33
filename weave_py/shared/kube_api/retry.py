"""Repeats a request without which a program cannot start."""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable
from random import Random

from weave_py.shared.kube_api.errors import ApiConfigError, KubeError
from weave_py.shared.kube_api.timing import retry_delay


async def retry_request[T](request: Callable[[], Awaitable[T]], task: str, timeout: float, log: logging.Logger) -> T:
    """Repeat a request with backoff for `timeout` seconds. Raises KubeError; a ConfigError at once.

    `task` completes the sentence "Failed to …".
    """
    cause, rng = "the API server does not answer", Random()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            for failures in itertools.count(1):
                try:
                    return await request()
                except ApiConfigError:
                    raise
                except KubeError as error:
                    cause = str(error)
                    if failures == 1:
                        log.error("Failed to %s: %s; trying again", task, error)
                await asyncio.sleep(retry_delay(failures, rng))
    raise KubeError(f"Failed to {task}: {cause}")
