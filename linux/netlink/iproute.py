"""The rare rtnetlink requests that pyroute2 encodes. No other module imports that library.

It is imported on first use, because the import takes 0.15 s of CPU time and 10 MB. It runs an event loop of its own, so
these functions cannot be called from a coroutine. Do not use it for dumps: it ignores an error in NLMSG_DONE.
The functions act in the calling thread's namespace and raise OSError. Source: tc-tbf(8), ip-rule(8).
"""

import errno
import os
import socket
from ipaddress import IPv4Network, IPv6Network

from linux.netlink.links import get_link

# The bucket must hold a few frames, or nothing would pass. Kubernetes passes a burst of 2^32 - 1 bits for "no limit",
# which would leave the first 512 MB unshaped, so the bucket holds at most one second of traffic.
_MIN_BURST_BYTES, _MAX_BURST_S = 1 << 15, 1
_QUEUE_LATENCY_S = 0.025
_MAX_QUEUE_BYTES = 0xFFFFFFFF
_ROOT_HANDLE = 0x10000


def limit_rate(interface: str, bits_per_s: int, burst_bits: int) -> None:
    """Limit the rate at which an interface sends, by replacing its root qdisc with a token bucket filter."""
    rate = bits_per_s // 8
    burst = max(min(burst_bits // 8, rate * _MAX_BURST_S), _MIN_BURST_BYTES)
    queue = min(burst + int(rate * _QUEUE_LATENCY_S), _MAX_QUEUE_BYTES)
    link = get_link(interface)
    if link is None:
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))
    _call_pyroute2("tc", "replace", "tbf", link.index, _ROOT_HANDLE, rate=rate, burst=burst, limit=queue)


def add_destination_rule(destination: IPv4Network | IPv6Network, table: int, priority: int) -> None:
    """Route the packets to a network by a table."""
    family = socket.AF_INET if destination.version == 4 else socket.AF_INET6
    address, length = str(destination.network_address), destination.prefixlen
    _call_pyroute2("rule", "add", family=family, dst=address, dst_len=length, table=table, priority=priority)


def _call_pyroute2(method: str, *arguments: object, **options: object) -> None:
    import pyroute2

    try:
        with pyroute2.IPRoute() as session:
            getattr(session, method)(*arguments, **options)
    except pyroute2.NetlinkError as error:
        raise OSError(error.code, os.strerror(error.code)) from error
