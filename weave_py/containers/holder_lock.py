"""The lock of a lease holder, which the commands share with the router's CNI service and its attaches for WEAVE_CIDR.

All of them lease a container's addresses under its ID. Each holds the lock from a lease until the address is on its
interface, and from reading the interfaces until a release. The lock's file exists only while it is needed.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from linux.errors import HostError
from linux.files import open_private

# Not the router's directory, which need not exist.
_LOCK_DIRECTORY = Path("/run")
_ROUTER_TIMEOUT_S = 10.0  # a suspended command must not hold up the router; shorter than the shim's timeout for DEL
_ROUTER_POLL_S = 0.02


class HolderLockError(HostError):
    """The lock is not available now."""


@contextlib.contextmanager
def lock_holder(ident: str, *, wait: bool = True) -> Iterator[None]:
    """Hold the lock of a holder on this host. Raises HolderLockError, and without `wait` also BlockingIOError."""
    key = f"{os.stat('/proc/thread-self/ns/net').st_ino} {ident!a}"
    path = _LOCK_DIRECTORY / f"weave-lease-{hashlib.sha256(key.encode()).hexdigest()[:16]}.lock"
    with contextlib.ExitStack() as stack:
        try:
            while True:
                file = stack.enter_context(open(path, "wb", opener=open_private))
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
                # The previous owner has removed the file that we waited for.
                if os.fstat(file.fileno()).st_nlink:
                    break
                file.close()
            stack.callback(path.unlink, missing_ok=True)
        except BlockingIOError:
            raise
        except OSError as error:
            # Neither `expose` and `hide` nor a router in a read-only container need to be able to write here.
            if error.errno not in (errno.EACCES, errno.EROFS):
                raise HolderLockError(f"unable to lock {path}: {error.strerror}") from error
        yield


@contextlib.asynccontextmanager
async def await_holder_lock(ident: str) -> AsyncIterator[None]:
    """Like `lock_holder`, without blocking the event loop. Raises HolderLockError, also after a timeout."""
    # The commands start faster without asyncio.
    import asyncio

    with contextlib.ExitStack() as stack:
        for _ in range(round(_ROUTER_TIMEOUT_S / _ROUTER_POLL_S)):
            with contextlib.suppress(BlockingIOError):
                stack.enter_context(lock_holder(ident, wait=False))
                break
            await asyncio.sleep(_ROUTER_POLL_S)
        else:
            raise HolderLockError("another attach or detach of this container is still running")
        yield
