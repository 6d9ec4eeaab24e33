"""Runs the learner process, and makes sure that no DNS response waits for one that is dead or stalled.

weave-npc keeps a descriptor of the queue, so the responses in it survive the learner and can still be released.
"""

import asyncio
import contextlib
import json
import socket
import sys
from collections import Counter
from typing import Any, Self

from linux.nft.nfqueue import PacketQueue
from weave_py.policy.names.queue_table import QUEUE
from weave_py.policy.timing import TIMING

# The learner of DNS names is killed when it has held a response this long. Resolvers ask again after 1 to 5 s.
_LEARNER_STALL_S = 1.0
# The list of all addresses fits into the socket, so that the learner never waits for weave-npc.
_MAX_LINE_BYTES = 32 << 20
_SO_SNDBUFFORCE = 32
_STALL_CHECKS = 4


class LearnerError(Exception):
    """The learner has ended, or was ended because it had stalled."""


class LearnerProcess:
    """One run of the learner."""

    def __init__(
        self,
        queue: PacketQueue,
        process: asyncio.subprocess.Process,
        control: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        counts: Counter[str],
    ) -> None:
        self._queue = queue
        self._process = process
        self._reader, self._writer = control
        self._counts = counts  # grows by what the learner reports with each response
        self._lock = asyncio.Lock()
        self._unanswered = 0
        self._fault = ""

    @classmethod
    async def start(cls, min_ttl: int, counts: Counter[str]) -> Self:
        """Raises NftError if the queue cannot be had, and OSError."""
        with contextlib.ExitStack() as undo:
            queue = undo.enter_context(contextlib.closing(PacketQueue.bind(QUEUE)))
            ours, theirs = socket.socketpair()
            undo.enter_context(ours)
            with theirs:
                theirs.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _MAX_LINE_BYTES)
                descriptors = (queue.fileno(), theirs.fileno())
                command = ["-m", f"{__package__}.learner", *map(str, (QUEUE, *descriptors, min_ttl))]
                process = await asyncio.create_subprocess_exec(sys.executable, "-P", *command, pass_fds=descriptors)
            control = await asyncio.open_unix_connection(sock=ours, limit=_MAX_LINE_BYTES)
            undo.pop_all()
        return cls(queue, process, control, counts)

    @property
    def pid(self) -> int:
        return self._process.pid

    async def ask(self, topic: str, **arguments: object) -> dict[str, Any]:
        """Send a request and return the response. Raises LearnerError."""
        async with self._lock:
            line = b""
            try:
                if not self._fault and not self._writer.is_closing():
                    self._writer.write(json.dumps({"ask": topic, **arguments}).encode() + b"\n")
                    self._unanswered += 1
                    async with asyncio.timeout(TIMING.learner_request_timeout):
                        line = await self._read_last_response()
            except TimeoutError:
                self._kill(f"did not respond within {TIMING.learner_request_timeout:.0f} s")
            except ConnectionError:
                pass
        if not line.endswith(b"\n"):
            raise LearnerError(f"the learner {self._fault or 'has ended'}")
        response: dict[str, Any] = json.loads(line)
        self._counts.update(response["counts"])
        return response

    async def _read_last_response(self) -> bytes:
        """Skip the responses to cancelled requests."""
        while True:
            line = await self._reader.readline()
            self._unanswered -= 1
            if not self._unanswered:
                return line

    async def supervise(self) -> str:
        """Return the reason when the learner has ended. It is killed if a response waits too long. Raises OSError."""
        oldest, checks = None, 0
        ended = asyncio.ensure_future(self._process.wait())
        try:
            while not (await asyncio.wait([ended], timeout=_LEARNER_STALL_S / _STALL_CHECKS))[0]:
                # Checks are counted instead of seconds, since this process may itself have been suspended.
                previous, oldest = oldest, self._queue.find_oldest()
                checks = checks + 1 if oldest is not None and oldest == previous else 1
                if checks >= _STALL_CHECKS:
                    self._kill(f"held a DNS response for {_LEARNER_STALL_S:.0f} s and was killed")
        finally:
            ended.cancel()
        return f"the learner {self._fault or f'exited with status {self._process.returncode}'}"

    async def stop(self) -> None:
        """Let the learner serve the waiting responses and exit, and give up the queue."""
        self._writer.close()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LEARNER_STALL_S):
                    await self._process.wait()
        finally:
            self.close()

    def close(self) -> None:
        """Kill the learner, let the waiting responses pass, and give up the queue."""
        self._writer.close()
        with contextlib.suppress(OSError):
            self._kill("was stopped")
        self._queue.close()

    def _kill(self, reason: str) -> None:
        if self._fault:
            return
        self._fault = reason
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
        # A process that waits for a lock of the kernel does not end at once.
        self._queue.bypass()
