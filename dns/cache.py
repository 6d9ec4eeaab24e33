"""A cache of upstream replies. When it is full, the client that added the most loses its oldest one."""

from dns.shares import Shares
from dns.upstream_reply import Reply

MOST_REPLIES = 1000
# Largest reply that is kept, in bytes.
_LARGEST_BYTES = 4096


class ReplyCache:
    """Replies by question and flags. Times are of one monotonic clock, in seconds."""

    def __init__(self) -> None:
        self._replies: dict[bytes, tuple[float, Reply, bytes]] = {}
        self._shares: Shares[bytes] = Shares()

    def __len__(self) -> int:
        return len(self._replies)

    def get(self, key: bytes, now: float) -> tuple[Reply, int] | None:
        """A valid reply and its age in whole seconds, or None."""
        kept = self._replies.get(key)
        if kept is None:
            return None
        since, reply, _ = kept
        age = int(now - since)
        if age >= reply.ttl:
            self._remove(key)
            return None
        return reply, age

    def put(self, key: bytes, reply: Reply, now: float, client: bytes) -> None:
        """Keep a reply for its time to live, in the share of the client that asked."""
        if not reply.ttl or len(reply.body) > _LARGEST_BYTES:
            return
        if key in self._replies:
            self._remove(key)
        # An expired entry must not hold its client's share, and the oldest entry is the likeliest to be expired.
        full = len(self._replies) >= MOST_REPLIES and self.get(next(iter(self._replies)), now) is not None
        if full and (victim := self._shares.choose_victim()) is not None:
            self._remove(victim)
        self._replies[key] = (now, reply, client)
        self._shares.add(client, key)

    def _remove(self, key: bytes) -> None:
        self._shares.remove(self._replies.pop(key)[2], key)

    def clear(self) -> None:
        """Forget all replies: a new upstream server may answer differently."""
        self._replies.clear()
        self._shares = Shares()
