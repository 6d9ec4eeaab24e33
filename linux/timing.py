"""The timeouts and polling intervals of this package, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # A netlink reply normally arrives within microseconds.
    netlink_timeout_s: float = 5.0
    # An XFRM request may have to wait while the kernel loads a module.
    xfrm_timeout_s: float = 30.0
    # An HTTP request waits while its client's socket is looked up.
    sock_diag_timeout_s: float = 2.0
    # How long a netlink dump is repeated while concurrent changes keep interrupting it.
    dump_retry_s: float = 5.0
    # How long a container runtime's `inspect` command may take.
    inspect_timeout_s: float = 5.0
    # How long to wait for another attach or detach of the same container, and how often to try its lock.
    namespace_lock_timeout_s: float = 20.0
    namespace_lock_poll_s: float = 0.02
    # Stands in for an RCU grace period on kernels without membarrier(2): far longer than a packet takes.
    fallback_grace_period_s: float = 0.05


TIMING = Timing()
