"""Starts the process of `results`, and follows its reports."""

import asyncio
import json
import socket
import subprocess
import sys
from collections.abc import Callable

from weave_py.policy.standalone import results
from weave_py.policy.standalone.results import Attachment

# An attachment takes about 100 bytes.
_MAX_REPORT_BYTES = 1 << 26


class AttachmentWatch:
    """Follows the runtime's CNI results through a privileged process.

    `attachments` are current from `start` on. The methods raise OSError, also if the process has ended.
    """

    def __init__(self, directory: str) -> None:
        """Start the process, which needs root."""
        self.attachments: list[Attachment] = []
        self._socket, other_end = socket.socketpair()
        with other_end:
            command, channel = (sys.executable, "-m", results.__name__, directory), other_end.fileno()
            self._process = subprocess.Popen(command, stdin=channel, stdout=channel, start_new_session=True)

    async def start(self) -> None:
        self._reader, self._writer = await asyncio.open_unix_connection(sock=self._socket, limit=_MAX_REPORT_BYTES)
        await self._read_report()

    async def run(self, on_change: Callable[[], None]) -> None:
        while True:
            await self._read_report()
            on_change()

    async def _read_report(self) -> None:
        if not (line := await self._reader.readline()).endswith(b"\n"):
            raise OSError("the reader of CNI results has ended")
        self.attachments = [Attachment(*row) for row in json.loads(line)]
