"""The intervals and timeouts of the router's side of CNI. The shim has its own, in `cni_shim.c`."""

from typing import NamedTuple


class Timing(NamedTuple):
    """All times are in seconds."""

    idle_timeout: float = 300.0  # for the first byte of a connection; clients of the HTTP API may connect in advance
    transfer_timeout: float = 10.0  # for receiving a request, and for sending a response
    accept_retry: float = 1.0  # after accept() failed, for example for lack of file descriptors
    allocation_timeout: float = 90.0  # shorter than the shim's timeout for ADD, so that the runtime gets the reason
    ring_timeout: float = 3.0  # for STATUS to create the first address ring; the runtime retries after a failure
    annotation_timeout: float = 10.0  # for an annotated address or subnet; short, so that the pod soon has an Event
    in_use_retry: float = 0.1  # while a requested address is in use; the DEL of its previous owner may be under way
    in_use_attempts: int = 20
    naming_delay: float = 0.01  # from the end of ADD until its port is named; by then the response has been sent
    spool_retry: float = 30.0  # between attempts to complete the spooled releases
    version_timeout: float = 5.0  # for another plugin's response to VERSION


TIMING = Timing()
