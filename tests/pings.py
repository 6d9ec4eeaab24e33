"""Counts the pings that are lost during a change."""

import contextlib
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from lab.router import wait_until

TIMEOUT_S = 120


@contextlib.contextmanager
def list_lost_pings(enter: Sequence[str], address: str) -> Iterator[list[int]]:
    """Ping 50 times a second during the block. Afterwards the list has the sequence numbers without a reply.

    `enter` is the beginning of a command that runs in the client's network namespace.
    """
    lost: list[int] = []
    with tempfile.NamedTemporaryFile() as output:

        def list_replies() -> list[int]:
            return [int(number) for number in re.findall(r"icmp_seq=(\d+) ttl", Path(output.name).read_text())]

        command = (*enter, "ping", "-n", "-i", "0.02", address)
        with subprocess.Popen(command, stdout=output) as ping:
            try:
                wait_until("the first reply", lambda: bool(list_replies()), TIMEOUT_S)
                yield lost
                count = len(list_replies())
                wait_until("further replies", lambda: len(list_replies()) > count + 50, TIMEOUT_S)
            finally:
                ping.terminate()
        replies = list_replies()
        lost += sorted(set(range(replies[0], replies[-1])).difference(replies))
