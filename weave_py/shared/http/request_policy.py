"""Decides which requests and connections the HTTP listeners accept. Sans-IO.

Cross-site request forgery (CSRF): a web page can make a browser send requests to addresses that only this host reaches.
It cannot forge the headers `Origin`, `Referer` and `Sec-Fetch-Site`, which reveal it. With DNS rebinding, `Host` does.

Denial of service: connections and their buffers are limited for each class of clients, so that file descriptors and
memory remain for root, peers and pods. All clients except root share a rate limit of a quarter of the CPU time.
Source: Fetch standard; "Fetch Metadata Request Headers"; RFC 6454.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from ipaddress import IPv6Address, ip_address
from itertools import chain
from typing import TYPE_CHECKING

from mesh.base.rate_limit import TokenBucket, source_of
from mesh.base.text import sanitise_text
from weave_py.shared.http.messages import ClientClass, ClientSource, HttpError

if TYPE_CHECKING:
    from weave_py.shared.http.report_types import HttpReport

# The number of file descriptors to assume if it is unknown.
_DEFAULT_DESCRIPTORS = 4096
_MAX_REMOTE, _MAX_LOCAL, _MAX_PER_SOURCE = 256, 512, 64
# The limit on unparsed requests and unread responses, for each class of clients except root.
MAX_BUFFERED_BYTES = 32 << 20
# The refusal counters.
_REASONS = ("bad-requests", "connections", "delayed", "foreign-host", "foreign-page", "not-root", "pages", "templates")
# After a response, its source waits this many times as long as it took, which leaves it a quarter of the event loop.
PAUSE_FACTOR = 3
# The burst of the token bucket, in seconds, so that occasional requests never wait.
_BURST_S = 0.1


class ConnectionLimiter[T]:
    """Limits the number of open connections, in total and per source, and the bytes in their buffers.

    Beyond a limit, the source that has the most loses a connection: the one that has been idle longest, or else its
    newest one.
    """

    def __init__(self, max_total: int, per_source: int, max_bytes: float = math.inf) -> None:
        self._max_total = max_total
        self._per_source = per_source
        self._max_bytes = max_bytes
        self._sources: dict[T, ClientSource] = {}
        self._counts: Counter[ClientSource] = Counter()
        # The idle connections, in the order in which they became idle.
        self._idle: dict[T, None] = {}
        self._buffered: dict[T, int] = {}
        self._total_buffered = 0

    def __len__(self) -> int:
        return len(self._sources)

    def admit(self, connection: T, source: ClientSource) -> T | None:
        """Add a connection. Returns the one that was evicted for it and must be closed, which may be itself."""
        self._sources[connection] = source
        self._counts[source] += 1
        self._idle[connection] = None
        if self._counts[source] <= self._per_source and len(self._sources) <= self._max_total:
            return None
        most = max(self._counts.values())
        candidates = chain(self._idle, reversed(self._sources))
        victim = next(candidate for candidate in candidates if self._counts[self._sources[candidate]] == most)
        self.release(victim)
        return victim

    def record_buffered(self, connection: T, size: int) -> T | None:
        """Record the size of a connection's buffers. Returns a connection that was evicted and must be closed."""
        if connection in self._sources:
            self._total_buffered += size - self._buffered.pop(connection, 0)
            if size:
                self._buffered[connection] = size
        # A single response may be of any size.
        if self._total_buffered - size <= self._max_bytes:
            return None
        by_source: Counter[ClientSource] = Counter()
        for candidate, buffered in self._buffered.items():
            by_source[self._sources[candidate]] += buffered
        ((largest, _),) = by_source.most_common(1)
        victim = next(candidate for candidate in self._buffered if self._sources[candidate] == largest)
        self.release(victim)
        return victim

    def release(self, connection: T) -> None:
        """Remove a connection, if it is present."""
        source = self._sources.pop(connection, None)
        self._idle.pop(connection, None)
        self._total_buffered -= self._buffered.pop(connection, 0)
        if source is not None:
            self._counts[source] -= 1
            if not self._counts[source]:
                del self._counts[source]

    def set_idle(self, connection: T, *, idle: bool) -> None:
        """Record whether the connection is idle, that is, waiting for its client rather than for a handler."""
        self._idle.pop(connection, None)
        if idle and connection in self._sources:
            self._idle[connection] = None


def identify_remote_source(address: str) -> ClientSource | None:
    """The source of a client with this IP address; None for a loopback address."""
    ip = ip_address(address.partition("%")[0])
    if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return None if ip.is_loopback else ClientSource(ClientClass.REMOTE, source_of(str(ip)))


class RequestPolicy[T]:
    """The limits and permissions that all listeners of a process share.

    `names`: the host names that requests may use, in addition to IP addresses. `root_only`: only root may change
    anything. `distrusts_uid`: the routes for root only need the unix socket, since pods share the network namespace.
    `descriptors`: the number of files that the process may open.
    """

    def __init__(
        self,
        names: Iterable[str] = (),
        *,
        root_only: bool = False,
        distrusts_uid: bool = False,
        descriptors: int = _DEFAULT_DESCRIPTORS,
    ) -> None:
        self._names = {"localhost", *(name.lower().rstrip(".") for name in names)}
        self.root_only = root_only
        self.distrusts_uid = distrusts_uid
        self.counts: Counter[str] = Counter(dict.fromkeys(_REASONS, 0))
        self.foreign_host = ""
        # The buckets that are not full. Their tokens are seconds.
        self._buckets: dict[ClientSource, TokenBucket] = {}
        local, remote = min(_MAX_LOCAL, descriptors // 8), min(_MAX_REMOTE, descriptors // 8)
        self._limiters: dict[ClientClass, ConnectionLimiter[T]] = {
            ClientClass.ROOT_SOCKET: ConnectionLimiter(local, local),
            ClientClass.ROOT: ConnectionLimiter(local, local),
            ClientClass.USER: ConnectionLimiter(local, local, MAX_BUFFERED_BYTES),
            ClientClass.REMOTE: ConnectionLimiter(remote, min(_MAX_PER_SOURCE, descriptors // 16), MAX_BUFFERED_BYTES),
        }

    def find_limiter(self, source: ClientSource) -> ConnectionLimiter[T]:
        """The limiter for a source's connections."""
        return self._limiters[source.origin]

    def throttle_delay(self, source: ClientSource, now: float) -> float:
        """Seconds until a source's next request may be served."""
        return self._buckets[source].delay(now) if source in self._buckets else 0.0

    def charge(self, source: ClientSource, took: float, now: float) -> None:
        """Charge a source for the seconds that it just used. The cost grows with the number of active sources."""
        if source.is_root:
            return
        bucket = self._buckets.pop(source, None) or TokenBucket(_BURST_S, 1)
        self._buckets = {other: theirs for other, theirs in self._buckets.items() if theirs.tokens(now) < _BURST_S}
        self._buckets[source] = bucket
        bucket.charge(now - took, took * (1 + PAUSE_FACTOR) * len(self._buckets))

    def report(self) -> HttpReport:
        """The report's section `HTTP`."""
        return {
            "Connections": sum(map(len, self._limiters.values())),
            "Refused": dict(sorted(self.counts.items())),
            "ForeignHost": self.foreign_host or None,
        }

    def check_browser(self, headers: Mapping[str, str]) -> None:
        """Refuse requests that another site's page makes a browser send (CSRF, DNS rebinding). Raises HttpError."""
        host = headers.get("host", "")
        if host and not self._is_own_host(host):
            self.foreign_host = sanitise_text(host, 100)
            text = f"this host is not called {host[:100]!r}: use its address, or add the name by --http-names"
            raise HttpError(403, text, "foreign-host")
        site = headers.get("sec-fetch-site", "none").lower()
        origins = [headers[name] for name in ("origin", "referer") if name in headers]
        if site not in ("none", "same-origin") or any(_parse_authority(origin) != host.lower() for origin in origins):
            raise HttpError(403, "requests of other sites' web pages are refused", "foreign-page")

    def _is_own_host(self, host: str) -> bool:
        name = host.rpartition(":")[0] if host.rpartition(":")[2].isdecimal() and not host.endswith("]") else host
        name = name.lower().rstrip(".")
        if name in self._names or name.endswith(".localhost"):
            return True
        try:
            ip_address(name.strip("[]").partition("%")[0])
        except ValueError:
            return False
        return True


def _parse_authority(origin: str) -> str:
    return origin.partition("://")[2].partition("/")[0].lower()
