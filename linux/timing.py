"""The timeouts and polling intervals of this package, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # How long a netlink dump is repeated while concurrent changes keep interrupting it.
    dump_retry_s: float = 5.0
    # How long to wait for another attach or detach of the same container, and how often to try its lock.
    namespace_lock_timeout_s: float = 20.0
    namespace_lock_poll_s: float = 0.02


TIMING = Timing()
