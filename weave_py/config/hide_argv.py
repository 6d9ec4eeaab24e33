"""Removes a secret from this process's command line in the list of processes. Source: proc(5)."""

import os
from pathlib import Path

# Position of `arg_start`, the 48th field of proc(5)'s stat, counted from the third.
_ARG_START = 45


def hide_argument(secret: str) -> bool:
    """Overwrite a secret in this process's command line; returns whether it is gone.

    `ps` reads the memory that `execve` filled, which the process may change (proc(5), `arg_start`).
    """
    hidden = os.fsencode(secret)
    try:
        start = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_ARG_START])
        words = Path("/proc/self/cmdline").read_bytes().split(b"\0")
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            for word in words:
                if word == hidden or word.endswith(b"=" + hidden):
                    memory.seek(start + len(word) - len(hidden))
                    memory.write(b"x" * len(hidden))
                start += len(word) + 1
        shown = Path("/proc/self/cmdline").read_bytes().split(b"\0")
        return not any(word == hidden or word.endswith(b"=" + hidden) for word in shown)
    except (OSError, ValueError, IndexError):
        return False
