"""The cache of upstream responses. When it is full, the client that added the most loses its oldest one. Sans-IO."""

from dns.shares import Shares
from dns.upstream_response import UpstreamResponse

MAX_RESPONSES = 1000
_MAX_BODY_BYTES = 4096


class ResponseCache:
    """Responses by question and flags. Times are seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._entries: dict[bytes, tuple[float, UpstreamResponse, bytes]] = {}
        self._shares: Shares[bytes] = Shares()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes, now: float) -> tuple[UpstreamResponse, int] | None:
        """An unexpired response and its age in whole seconds, or None."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        stored_at, response, _ = entry
        age = int(now - stored_at)
        if age >= response.ttl:
            self._remove_entry(key)
            return None
        return response, age

    def put(self, key: bytes, response: UpstreamResponse, now: float, client: bytes) -> None:
        """Cache a response for its TTL, in the share of the client that queried it."""
        if not response.ttl or len(response.body) > _MAX_BODY_BYTES:
            return
        if key in self._entries:
            self._remove_entry(key)
        # An expired entry must not hold its client's share, and the oldest entry is the likeliest to be expired.
        full = len(self._entries) >= MAX_RESPONSES and self.get(next(iter(self._entries)), now) is not None
        if full and (victim := self._shares.choose_victim()) is not None:
            self._remove_entry(victim)
        self._entries[key] = (now, response, client)
        self._shares.add(client, key)

    def _remove_entry(self, key: bytes) -> None:
        self._shares.remove(self._entries.pop(key)[2], key)

    def clear(self) -> None:
        """Flush the cache, since a new upstream server may answer differently."""
        self._entries.clear()
        self._shares = Shares()
