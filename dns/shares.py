"""Shares a limited resource fairly among clients: upstream queries, cache entries or TCP connections. Sans-IO.

A client may use all that is free. Once the resource is full, the client that holds the most gives up its oldest item,
so every client can get an equal share whatever the others do.
"""

from collections.abc import Hashable, Iterator


class Shares[Item: Hashable]:
    """The items that each client holds, oldest first. A client is identified by its packed address."""

    def __init__(self) -> None:
        self._held: dict[bytes, dict[Item, None]] = {}
        self.total = 0

    def __iter__(self) -> Iterator[Item]:
        return (item for items in self._held.values() for item in items)

    def add(self, client: bytes, item: Item) -> None:
        """Record an item that the client does not hold yet."""
        self._held.setdefault(client, {})[item] = None
        self.total += 1

    def remove(self, client: bytes, item: Item) -> None:
        """Release an item that the client holds."""
        items = self._held[client]
        del items[item]
        self.total -= 1
        if not items:
            del self._held[client]

    def count(self, client: bytes) -> int:
        """The number of items that a client holds."""
        return len(self._held.get(client, ()))

    def choose_victim(self, client: bytes | None = None) -> Item | None:
        """The oldest item of the largest holder; None if nobody holds more than `client` does."""
        largest = max(self._held.values(), key=len, default=None)
        if largest is None or (client is not None and len(largest) <= self.count(client)):
            return None
        return next(iter(largest))
