"""The intervals and timeouts of the router's side of CNI. The shim has its own, in `cni_shim.c`."""

from typing import NamedTuple


class Timing(NamedTuple):
    """All times are in seconds."""

    idle_timeout: float = 300.0  # for the first byte of a connection; clients of the HTTP API may connect in advance
    transfer_timeout: float = 10.0  # for receiving a request, and for sending a response
    accept_retry: float = 1.0  # after accept() failed, for example for lack of file descriptors


TIMING = Timing()
