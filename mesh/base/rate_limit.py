"""Rate limits for the whole project: a token bucket, and one bucket for each source. Sans-IO: time is an argument."""

from collections import OrderedDict
from ipaddress import IPv6Address

_HOST_BITS = 64


def source_of(host: str) -> str:
    """The key under which a remote host is limited: its IPv4 address, or the address of its IPv6 /64 network.

    One host can use every address of its /64, so a limit for each IPv6 address would be easy to evade.
    """
    if ":" not in host:
        return host
    try:
        address = IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    return str(address.ipv4_mapped or IPv6Address(int(address) >> _HOST_BITS << _HOST_BITS))


class TokenBucket:
    """Holds up to `burst` tokens and gains `rate` tokens a second. It starts full.

    To drop what exceeds the rate (policing), call `take`. To delay it (shaping), call `charge` and wait for `delay`.
    """

    __slots__ = ("_burst", "_rate", "_tokens", "_updated_at")

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = self._tokens = burst
        self._rate = rate
        self._updated_at: float | None = None

    def tokens(self, now: float) -> float:
        """The number of tokens at `now`; it is negative while the bucket is in debt."""
        if self._updated_at is None:
            return self._burst
        return min(self._burst, self._tokens + (now - self._updated_at) * self._rate)

    def take(self, now: float, cost: float = 1) -> bool:
        """Take `cost` tokens. If there are fewer, take none and return False."""
        tokens = self.tokens(now)
        allowed = tokens >= cost
        self._tokens, self._updated_at = tokens - cost if allowed else tokens, now
        return allowed

    def charge(self, now: float, cost: float) -> None:
        """Take `cost` tokens for work that is already done, even if that puts the bucket in debt."""
        self._tokens, self._updated_at = self.tokens(now) - cost, now

    def delay(self, now: float) -> float:
        """Seconds until the bucket is out of debt."""
        return max(0.0, -self.tokens(now) / self._rate)


class SourceLimiter:
    """A token bucket for each source. Beyond `max_sources`, the least recently seen source is forgotten."""

    __slots__ = ("_buckets", "_burst", "_max_sources", "_rate")

    def __init__(self, burst: float, rate: float, max_sources: int) -> None:
        self._burst = burst
        self._rate = rate
        self._max_sources = max_sources
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def take(self, source: str, now: float) -> bool:
        """Take one token of the source; False if it has none."""
        bucket = self._buckets.pop(source, None)
        self._buckets[source] = bucket = bucket or TokenBucket(self._burst, self._rate)
        if len(self._buckets) > self._max_sources:
            self._buckets.popitem(last=False)
        return bucket.take(now)
