"""The error type for faults of this host, and the conversion of the kernel's errors into it."""

import contextlib
import errno
import os
from collections.abc import Iterator


class HostError(Exception):
    """A fault of this host. The message is one line: what is wrong, which value, and what to do."""


def describe_error(error: Exception) -> str:
    """Return the strerror(3) text of an error, or its own message if it has no error number."""
    code = getattr(error, "errno", None)
    if code == errno.EXFULL:
        # Only a bridge gives this error, whose text is "Exchange full".
        return "the bridge has 1,023 ports, the most that Linux allows: remove a container, or use another host"
    return os.strerror(code) if code else str(error)


def is_interruption(error: BaseException | None) -> bool:
    """Return whether an error, or its cause, means only that the kernel was too busy to answer."""
    if error is None:
        return False
    return getattr(error, "errno", None) in (errno.EINTR, errno.ETIMEDOUT) or is_interruption(error.__cause__)


@contextlib.contextmanager
def as_host_error(message: str, *other_types: type[Exception]) -> Iterator[None]:
    """Turn an OSError, or an error of one of the other types, into a HostError `message: reason`."""
    caught: tuple[type[Exception], ...] = (OSError, *other_types)
    try:
        yield
    except caught as error:
        raise HostError(f"{message}: {describe_error(error)}") from error
