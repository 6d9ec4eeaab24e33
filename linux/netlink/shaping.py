"""Limits the rate at which an interface sends, with a token bucket filter. Source: tc-tbf(8)."""

from linux.netlink.iproute import IPRoute

# The bucket holds at least a few frames, or nothing would pass. Kubernetes passes 2^32 - 1 bits for "no limit", which
# would leave the first 512 MB unshaped, so the bucket holds at most one second.
_MIN_BURST_BYTES, _MAX_BURST_S = 1 << 15, 1
_QUEUE_S = 0.025
_MAX_QUEUE_BYTES = 0xFFFFFFFF


def limit_rate(interface: str, bits_per_s: int, burst_bits: int) -> None:
    """Replace the root queueing discipline of an interface in the thread's namespace. Raises OSError."""
    rate = bits_per_s // 8
    burst = max(min(burst_bits // 8, rate * _MAX_BURST_S), _MIN_BURST_BYTES)
    queue = min(burst + int(rate * _QUEUE_S), _MAX_QUEUE_BYTES)
    with IPRoute() as ip:
        index = ip.link("get", ifname=interface)[0]["index"]
        ip.tc("replace", "tbf", index, 0x10000, rate=rate, burst=burst, limit=queue)
