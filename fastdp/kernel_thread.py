"""The thread on which fastdp's links change the kernel's IPsec state, packet rules and VXLAN devices.

Each of these requests can wait for a lock that another program holds, which the event loop must not.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from fastdp.errors import KernelError
from fastdp.esp import KeyMessageError
from fastdp.esp_session import IpsecError


class KernelThread:
    """Runs steps in the order of their submission, and reports their results on the event loop in the same order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._executor = ThreadPoolExecutor(1, "fastdp")
        self._is_closed = False

    def call[T](
        self,
        step: Callable[[], T],
        on_result: Callable[[T], object] = lambda result: None,
        on_error: Callable[[Exception], object] = lambda error: None,
    ) -> None:
        """Queue a step. `on_error` gets what the kernel has refused, or the fault in a peer's key message."""

        def finish(future: Future[T]) -> None:
            try:
                result = future.result()
            except (KernelError, IpsecError, KeyMessageError) as error:
                on_error(error)
            else:
                on_result(result)

        if not self._is_closed:
            self._executor.submit(step).add_done_callback(lambda future: self._call_on_loop(partial(finish, future)))

    def call_later(self, seconds: float, step: Callable[[], None]) -> None:
        """Queue a step after some seconds. Steps may call this too."""
        self._call_on_loop(lambda: self._loop.call_later(seconds, self.call, step))

    async def run[T](self, step: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self._executor.submit(step))

    def close(self) -> None:
        """Drop the queued steps and wait for the running one, since the next router takes over the kernel's state."""
        self._is_closed = True
        self._executor.shutdown(cancel_futures=True)

    def _call_on_loop(self, callback: Callable[[], object]) -> None:
        if not self._is_closed:
            self._loop.call_soon_threadsafe(lambda: self._is_closed or callback())
