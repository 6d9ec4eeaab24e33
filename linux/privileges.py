"""Gives up privileges for good. Capabilities belong to a thread, so a process must call these before it starts one.

Source: capabilities(7), prctl(2), getrlimit(2).
"""

import ctypes
import os
import resource
import struct

CAP_NET_ADMIN = 12
_CAPABILITY_VERSION_3 = 0x20080522
_PR_SET_DUMPABLE, _PR_SET_KEEPCAPS, _PR_SET_NO_NEW_PRIVS, _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE = 4, 8, 38, 47, 2
_LIBC = ctypes.CDLL(None, use_errno=True)


def become_user(uid: int, capability: int) -> None:
    """Change the user ID and keep one capability, which child processes inherit. The groups stay. Raises OSError."""
    _call_prctl(_PR_SET_KEEPCAPS, 1)
    os.setresuid(uid, uid, uid)
    limit_capabilities(capability)
    _call_prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, capability)
    # Other processes of this user must not trace this one.
    _call_prctl(_PR_SET_DUMPABLE, 0)


def limit_capabilities(*kept: int) -> None:
    """Give up all other capabilities. No program that is executed gets them back. Raises OSError."""
    high, low = divmod(sum(1 << capability for capability in kept), 1 << 32)
    header = ctypes.create_string_buffer(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0))
    # The effective, permitted and inheritable sets, in two halves.
    _check_result(_LIBC.capset(header, struct.pack("=6I", low, low, low, high, high, high)))
    _call_prctl(_PR_SET_NO_NEW_PRIVS, 1)


def forbid_new_descriptors() -> None:
    """Let no further file or socket be opened, unless with CAP_SYS_RESOURCE. Imports and poll(2) then fail, too."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))


def _call_prctl(option: int, first: int, second: int = 0) -> None:
    _check_result(_LIBC.prctl(option, *map(ctypes.c_ulong, (first, second, 0, 0))))


def _check_result(result: int) -> None:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
