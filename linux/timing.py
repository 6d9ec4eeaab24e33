"""The timeouts and polling intervals of this package, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # How long a netlink dump is repeated while concurrent changes keep interrupting it.
    dump_retry_s: float = 5.0


TIMING = Timing()
