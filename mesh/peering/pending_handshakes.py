"""Limits unauthenticated inbound connections: their number, their rate for each source, and log lines about them.

Anybody can open a connection and stay silent. Each source gets a share of the slots, and the connection that has been
silent longest is evicted for a new one, so real peers can always connect.
"""

from collections import Counter

from mesh.base.config import Limits
from mesh.base.rate_limit import SourceLimiter, source_of
from mesh.session.connection import Connection


class PendingHandshakes:
    """Inbound connections in the handshake, in the order of their arrival."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._sources: dict[Connection, str] = {}
        self._per_source: Counter[str] = Counter()
        self._accepts = SourceLimiter(limits.accept_burst, limits.accept_rate, limits.sources)
        self._log_lines = SourceLimiter(limits.log_burst, limits.log_rate, limits.sources)

    def may_accept(self, host: str, now: float) -> bool:
        """Whether a source may open another connection now."""
        return self._accepts.take(source_of(host), now)

    def may_log(self, host: str, now: float) -> bool:
        """Whether another log line about a source is allowed now."""
        return self._log_lines.take(source_of(host), now)

    def add(self, connection: Connection) -> Connection | None:
        """Add a connection. Returns the one that must be closed to make room for it, or None."""
        source = source_of(connection.remote[0])
        self._sources[connection] = source
        self._per_source[source] += 1
        if self._per_source[source] > self._limits.pending_handshakes_per_source:
            return self._choose_victim(source)
        if len(self._sources) > self._limits.pending_handshakes:
            # Evict from the source with the most connections, so that it cannot displace other sources.
            return self._choose_victim(max(self._per_source, key=lambda name: self._per_source[name]))
        return None

    def remove(self, connection: Connection) -> None:
        """Free the slot of a connection that completed its handshake or ended."""
        source = self._sources.pop(connection, None)
        if source is not None:
            self._per_source[source] -= 1
            if not self._per_source[source]:
                del self._per_source[source]

    def _choose_victim(self, source: str) -> Connection:
        """The source's oldest silent connection, or else its oldest one."""
        connections = [connection for connection, key in self._sources.items() if key == source]
        return next((connection for connection in connections if connection.silent), connections[0])
