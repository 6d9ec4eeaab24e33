"""Access control and rate limits for DNS clients, so that the server is no open resolver for reflection attacks.

The host itself is served without a limit, its containers' networks at a limited rate, and nobody else. The module is
sans-IO. A client is identified by its packed address.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from mesh.base.rate_limit import TokenBucket

# The served networks are scanned periodically, and sooner for a refused client, whose network may be new.
_NETWORK_SCAN_S = 30.0
_NETWORK_RESCAN_S = 1.0
# The rate limit of one client for queries on the fast path. Other queries cost ten times as much.
QUERIES_PER_S = 10_000
COST_FAST_PATH, COST_SLOW_PATH = 1, 10
_RESPONSE_BYTES_PER_TOKEN = 128
_MAX_REPORTED = 8
_MAX_DEFERRED = 256
_IPV4_MAPPED = bytes(10) + b"\xff\xff"
_LOOPBACK4, _LOOPBACK6 = 127, (1).to_bytes(16, "big")

Network = IPv4Network | IPv6Network


class HostNetworks(NamedTuple):
    """The packed addresses of this host, and the networks of its containers."""

    own: frozenset[bytes] = frozenset()
    networks: tuple[Network, ...] = ()


def parse_networks(texts: Iterable[str]) -> tuple[Network, ...]:
    """Parse the value of `--dns-clients`: IP or IP/PREFIX. Raises ValueError with the error message."""
    networks = []
    for text in filter(None, map(str.strip, texts)):
        try:
            networks.append(ip_network(text, strict=False))
        except ValueError:
            raise ValueError(f'invalid DNS clients "{text}", should be IP[/PREFIX]') from None
    return tuple(networks)


def pack_address(host: str) -> bytes:
    """The packed form of an address, without its scope. IPv4 clients of a dual-stack socket are unmapped."""
    return ip_address(host.partition("%")[0]).packed.removeprefix(_IPV4_MAPPED)


class ClientPolicy:
    """Admits or refuses queries. The `configured` networks are served in any case.

    `request_scan` has this host's networks read, and returns at once; the result comes by `set_networks`.
    """

    def __init__(
        self,
        request_scan: Callable[[], object] | None,
        configured: Sequence[Network],
        now: Callable[[], float],
        counts: Counter[str],
    ) -> None:
        self._request_scan = request_scan
        self._configured = tuple(configured)
        self._now = now
        self._counts = counts
        # The bucket of each client served in this second, None for the host. All are dropped after each second, which
        # refills them, bounds their number, and makes changes of the served networks take effect.
        self._buckets: dict[bytes, TokenBucket | None] = {}
        self._window_end = 0.0
        self._own: frozenset[bytes] = frozenset()
        # The served networks by address length and netmask, so that thousands of them cost one lookup.
        self._networks: dict[int, dict[int, set[int]]] = {}
        self._is_scanning = False
        # The queries of unknown clients, which wait for the scan.
        self._deferred: list[Callable[[], None]] = []
        self._refused: dict[bytes, None] = {}
        self._limited: dict[bytes, None] = {}
        self.set_networks(HostNetworks())
        self._scanned_at = -_NETWORK_SCAN_S

    def admit(self, client: bytes, cost: int = COST_FAST_PATH, count: int = 1) -> bool:
        """Whether to answer a client's queries: all `count` of them, or none. Offer the latter to `defer`."""
        now = self._now()
        if now >= self._window_end:
            self._buckets.clear()
            self._window_end = now + 1.0
        if client not in self._buckets:
            if not self._check_access(client, now):
                if not self._can_defer():
                    self._counts["refused-clients"] += count
                    _remember_client(self._refused, client)
                return False
            self._buckets[client] = None if self._is_host(client) else TokenBucket(QUERIES_PER_S, 0)
        bucket = self._buckets[client]
        if bucket is None or bucket.take(now, cost * count):
            return True
        self._counts["rate-limited"] += count
        _remember_client(self._limited, client)
        return False

    def defer(self, client: bytes, retry: Callable[[], None]) -> bool:
        """Call `retry` after the scan, if one is under way that may find the client. Returns whether it will."""
        if is_deferred := self._can_defer() and not self._is_served(client):
            self._deferred.append(retry)
        return is_deferred

    def _can_defer(self) -> bool:
        return self._is_scanning and len(self._deferred) < _MAX_DEFERRED

    def charge_response(self, client: bytes, size: int) -> None:
        """Charge a client for parsing a large upstream response of `size` bytes."""
        if bucket := self._buckets.get(client):
            bucket.charge(self._now(), size // _RESPONSE_BYTES_PER_TOKEN)

    def _check_access(self, client: bytes, now: float) -> bool:
        age = now - self._scanned_at
        is_due = age >= _NETWORK_SCAN_S or (age >= _NETWORK_RESCAN_S and not self._is_served(client))
        if is_due and not self._is_scanning and self._request_scan is not None:
            self._is_scanning = True
            self._request_scan()
        return self._is_served(client)

    def _is_host(self, client: bytes) -> bool:
        return client in self._own or client == _LOOPBACK6 or (len(client) == 4 and client[0] == _LOOPBACK4)

    def _is_served(self, client: bytes) -> bool:
        address, by_mask = int.from_bytes(client, "big"), self._networks.get(len(client), {})
        return self._is_host(client) or any(address & mask in networks for mask, networks in by_mask.items())

    def set_networks(self, found: HostNetworks | None) -> None:
        """Take the result of a scan, or None if it has failed, and retry the deferred queries."""
        self._scanned_at, self._is_scanning = self._now(), False
        if found is not None:
            self._index_networks(found)
        deferred, self._deferred = self._deferred, []
        for retry in deferred:
            retry()

    def _index_networks(self, found: HostNetworks) -> None:
        self._own, networks = found
        self._networks = {4: {}, 16: {}}
        for network in (*self._configured, *networks):
            address = network.network_address
            self._networks[len(address.packed)].setdefault(int(network.netmask), set()).add(int(address))
        # A client may have asked before a scan had found its network.
        self._refused = {client: None for client in self._refused if not self._is_served(client)}

    def refused_clients(self) -> list[str]:
        """The clients that were refused most recently, the latest last."""
        return [str(ip_address(client)) for client in self._refused]

    def limited_clients(self) -> list[str]:
        """The clients that exceeded their rate most recently, the latest last."""
        return [str(ip_address(client)) for client in self._limited]


def _remember_client(recent: dict[bytes, None], client: bytes) -> None:
    if client not in recent and len(recent) >= _MAX_REPORTED:
        del recent[next(iter(recent))]
    recent[client] = None
