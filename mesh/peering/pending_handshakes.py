"""Limits callers that have not completed the handshake: their number, their rate by source, and log lines about them.

Anybody can open a connection and stay silent. Each source has a share of the places, and the caller that was silent
longest is dropped for a new one, so peers can always connect. A source is an IPv4 address, or the /64 network of an
IPv6 address, since one host can use any address of it.
"""

from collections import Counter
from typing import Protocol

from mesh.base.config import Limits
from mesh.base.rate_limit import SourceLimiter, source_of


class Caller(Protocol):
    """A connection in the handshake."""

    @property
    def remote(self) -> tuple[str, int]: ...

    @property
    def silent(self) -> bool:
        """Whether the caller has not sent the protocol's header yet."""


Allowance = SourceLimiter


class Strangers:
    """Callers in the handshake, in the order of their arrival."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._callers: dict[Caller, str] = {}
        self._count: Counter[str] = Counter()
        self._calls = SourceLimiter(limits.call_burst, limits.call_rate, limits.sources)
        self._lines = SourceLimiter(limits.line_burst, limits.line_rate, limits.sources)

    def may_call(self, host: str, now: float) -> bool:
        """Whether a source may open another connection now."""
        return self._calls.take(source_of(host), now)

    def may_be_told(self, host: str, now: float) -> bool:
        """Whether another log line about a source is allowed now."""
        return self._lines.take(source_of(host), now)

    def add(self, caller: Caller) -> Caller | None:
        """Add a caller. Returns the caller that must be dropped for it, or None."""
        source = source_of(caller.remote[0])
        self._callers[caller] = source
        self._count[source] += 1
        if self._count[source] > self._limits.unidentified_source:
            return self._longest(source)
        if len(self._callers) > self._limits.unidentified:
            # Drop one of the source with the most callers, so that its many connections do not displace others.
            return self._longest(max(self._count, key=lambda name: self._count[name]))
        return None

    def remove(self, caller: Caller) -> None:
        """The caller has introduced itself, or its connection ended."""
        source = self._callers.pop(caller, None)
        if source is not None:
            self._count[source] -= 1
            if not self._count[source]:
                del self._count[source]

    def _longest(self, source: str) -> Caller:
        """The source's first caller that is silent, else its first."""
        theirs = [caller for caller, whose in self._callers.items() if whose == source]
        return next((caller for caller in theirs if caller.silent), theirs[0])
