"""The ways of waiting that the components' background tasks share."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Return when the event is set, or after `timeout` seconds."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()


@contextlib.contextmanager
def watch_readable(descriptor: int, callback: Callable[[], None]) -> Iterator[None]:
    """Within the context, call `callback` whenever the descriptor is readable."""
    loop = asyncio.get_running_loop()
    loop.add_reader(descriptor, callback)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
