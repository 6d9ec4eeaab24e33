"""Removes a secret from this process's command line as `ps` shows it. Source: proc(5)."""

import os
from pathlib import Path

# The index of `arg_start`, the 48th field of /proc/PID/stat, counted from the field after the command's name.
_ARG_START = 45


def hide_argument(secret: str) -> bool:
    """Overwrite a secret in this process's command line; returns whether it is gone.

    `ps` reads the memory that `execve` filled, which the process may change (proc(5), `arg_start`).
    """
    secret_bytes = os.fsencode(secret)
    try:
        address = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_ARG_START])
        arguments = Path("/proc/self/cmdline").read_bytes().split(b"\0")
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            for argument in arguments:
                if argument == secret_bytes or argument.endswith(b"=" + secret_bytes):
                    memory.seek(address + len(argument) - len(secret_bytes))
                    memory.write(b"x" * len(secret_bytes))
                address += len(argument) + 1
        arguments = Path("/proc/self/cmdline").read_bytes().split(b"\0")
        return not any(argument == secret_bytes or argument.endswith(b"=" + secret_bytes) for argument in arguments)
    except OSError, ValueError, IndexError:
        return False
