"""Decides which requests and connections the HTTP listeners accept. No I/O.

A web page can make a browser send requests to addresses that only this host reaches. It cannot choose the headers
`Origin`, `Referer` and `Sec-Fetch-Site`, which tell its origin; `Host` contains the page's own name if that name was
made to resolve to this host.

Connections and their buffers are limited for each class of clients (`Origin`), so that file descriptors and memory are
left for root, peers and pods. All clients except root share a quarter of the processor's time.
Source: Fetch standard; "Fetch Metadata Request Headers"; RFC 6454.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from ipaddress import IPv6Address, ip_address
from itertools import chain
from typing import TYPE_CHECKING, Generic, TypeVar

from mesh.base.text import legible
from weave_py.http.messages import HttpError, Origin, Source

if TYPE_CHECKING:
    from weave_py.http.report_types import HttpReport

# The number of file descriptors to assume if it is unknown.
_DEFAULT_DESCRIPTORS = 4096
_MAX_REMOTE, _MAX_LOCAL, _MAX_PER_SOURCE = 256, 512, 64
# Of unparsed requests and unread responses, for each class of clients except root.
MAX_BUFFERED_BYTES = 32 << 20
_SITE_PREFIX_BITS = 64
# Reasons for refusals, each with a counter.
_REASONS = ("bad-requests", "connections", "delayed", "foreign-host", "foreign-page", "not-root", "pages", "templates")
# After an answer, its source waits this many times as long as the answer took: so it gets a quarter of the event loop.
PAUSE_FACTOR = 3
# Pauses are waived until they add up to this, so that occasional requests never wait.
_BURST_S = 0.1
T = TypeVar("T")


class Places(Generic[T]):
    """Open connections, at most `in_all` and `per_source`, whose buffers hold at most `max_bytes`.

    Beyond a limit, the source that has the most loses a connection: the one that has been silent longest, or else its
    newest one.
    """

    def __init__(self, in_all: int, per_source: int, max_bytes: float = math.inf) -> None:
        self._in_all = in_all
        self._per_source = per_source
        self._max_bytes = max_bytes
        self._sources: dict[T, Source] = {}
        self._held: Counter[Source] = Counter()
        # In the order in which they fell silent.
        self._silent: dict[T, None] = {}
        self._buffered: dict[T, int] = {}
        self._all_buffered = 0

    def __len__(self) -> int:
        return len(self._sources)

    def enter(self, connection: T, source: Source) -> T | None:
        """Add a new connection. Returns the one to close for it, possibly itself, which has lost its place."""
        self._sources[connection] = source
        self._held[source] += 1
        self._silent[connection] = None
        if self._held[source] <= self._per_source and len(self._sources) <= self._in_all:
            return None
        most = max(self._held.values())
        victim = next(
            each for each in chain(self._silent, reversed(self._sources)) if self._held[self._sources[each]] == most
        )
        self.leave(victim)
        return victim

    def hold(self, connection: T, size: int) -> T | None:
        """Record the size of a connection's buffers. Returns a connection to close, which has lost its place."""
        if connection in self._sources:
            self._all_buffered += size - self._buffered.pop(connection, 0)
            if size:
                self._buffered[connection] = size
        # A single response may be of any size.
        if self._all_buffered - size <= self._max_bytes:
            return None
        by_source: Counter[Source] = Counter()
        for each, buffered in self._buffered.items():
            by_source[self._sources[each]] += buffered
        ((largest, _),) = by_source.most_common(1)
        victim = next(each for each in self._buffered if self._sources[each] == largest)
        self.leave(victim)
        return victim

    def leave(self, connection: T) -> None:
        """A connection ended."""
        source = self._sources.pop(connection, None)
        self._silent.pop(connection, None)
        self._all_buffered -= self._buffered.pop(connection, 0)
        if source is not None:
            self._held[source] -= 1
            if not self._held[source]:
                del self._held[source]

    def mark(self, connection: T, *, silent: bool) -> None:
        """Record whether the connection waits for its client (silent) or the client for us."""
        self._silent.pop(connection, None)
        if silent and connection in self._sources:
            self._silent[connection] = None


def remote_source(address: str) -> Source | None:
    """The source of a client with this IP address; None for a loopback address."""
    ip = ip_address(address.partition("%")[0])
    if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    if ip.is_loopback:
        return None
    if isinstance(ip, IPv6Address):
        ip = IPv6Address(int(ip) >> _SITE_PREFIX_BITS << _SITE_PREFIX_BITS)
    return Source(Origin.REMOTE, str(ip))


class Gate(Generic[T]):
    """The limits shared by all listeners of a process.

    `names`: the names of this host that requests may use, in addition to its addresses. `root_only`: only root may
    change anything. `descriptors`: the number of files that the process may open.
    """

    def __init__(
        self, names: Iterable[str] = (), *, root_only: bool = False, descriptors: int = _DEFAULT_DESCRIPTORS
    ) -> None:
        self._names = {"localhost", *(name.lower().rstrip(".") for name in names)}
        self.root_only = root_only
        self.counts: Counter[str] = Counter(dict.fromkeys(_REASONS, 0))
        self.foreign_host = ""
        # For each source, the end of the pauses that it has earned.
        self._paid_until: dict[Source, float] = {}
        local, remote = min(_MAX_LOCAL, descriptors // 8), min(_MAX_REMOTE, descriptors // 8)
        self._places: dict[Origin, Places[T]] = {
            Origin.ROOT_SOCKET: Places(local, local),
            Origin.ROOT: Places(local, local),
            Origin.USER: Places(local, local, MAX_BUFFERED_BYTES),
            Origin.REMOTE: Places(remote, min(_MAX_PER_SOURCE, descriptors // 16), MAX_BUFFERED_BYTES),
        }

    def places(self, source: Source) -> Places[T]:
        """The places for a source's connections."""
        return self._places[source.origin]

    def pause(self, source: Source, now: float) -> float:
        """Seconds until a source's next answer."""
        return max(0.0, self._paid_until.get(source, -math.inf) - now - _BURST_S)

    def charge(self, source: Source, took: float, now: float) -> None:
        """A source has just used this many seconds. Its pause grows with the number of sources that share the time."""
        if source.is_root:
            return
        start = max(self._paid_until.pop(source, -math.inf), now - took)
        self._paid_until = {other: until for other, until in self._paid_until.items() if until > now}
        self._paid_until[source] = start + took * (1 + PAUSE_FACTOR) * (1 + len(self._paid_until))

    def report(self) -> "HttpReport":
        """The report's object `HTTP`."""
        return {
            "Connections": sum(map(len, self._places.values())),
            "Refused": dict(sorted(self.counts.items())),
            "ForeignHost": self.foreign_host or None,
        }

    def check_browser(self, headers: Mapping[str, str]) -> None:
        """Refuse requests that a foreign web page causes a browser to send. Raises HttpError."""
        host = headers.get("host", "")
        if host and not self._ours(host):
            self.foreign_host = legible(host, 100)
            text = f"this host is not called {host[:100]!r}: use its address, or add the name by --http-names"
            raise HttpError(403, text, "foreign-host")
        site = headers.get("sec-fetch-site", "none").lower()
        origins = [headers[name] for name in ("origin", "referer") if name in headers]
        if site not in ("none", "same-origin") or any(_authority(origin) != host.lower() for origin in origins):
            raise HttpError(403, "requests of other sites' web pages are refused", "foreign-page")

    def _ours(self, host: str) -> bool:
        name = host.rpartition(":")[0] if host.rpartition(":")[2].isdecimal() and not host.endswith("]") else host
        name = name.lower().rstrip(".")
        if name in self._names or name.endswith(".localhost"):
            return True
        try:
            ip_address(name.strip("[]").partition("%")[0])
        except ValueError:
            return False
        return True


def _authority(origin: str) -> str:
    return origin.partition("://")[2].partition("/")[0].lower()
