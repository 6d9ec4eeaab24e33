"""Decides which clients are answered, and limits their rate, so that strangers cannot use the server to flood others.

The host itself is served without a limit, its containers' networks at a rate, nobody else. Kept answers cost a client
less of its rate than others. No sockets and no clock. A client is identified by its packed address.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import NamedTuple

# Questions of one client in a second that kept answers serve; others cost ten times as much.
QUESTIONS_PER_S = 10_000
COST_KEPT, COST_OTHER = 1, 10
_REPLY_BYTES_PER_COST = 128
_UNLIMITED = 1 << 60
# A container's network may be newer than our list, so strangers cause another look, but not more often than this.
_LOOK_AGAIN_S, _LOOK_S = 1.0, 30.0
_MOST_SHOWN = 8
_LOOPBACK4, _LOOPBACK6 = 127, (1).to_bytes(16, "big")

Network = IPv4Network | IPv6Network


class Neighbourhood(NamedTuple):
    """Packed addresses of this host, and the networks of its containers."""

    own: frozenset[bytes] = frozenset()
    networks: tuple[Network, ...] = ()


def parse_networks(texts: Iterable[str]) -> tuple[Network, ...]:
    """Parse the value of `--dns-clients`: IP or IP/PREFIX. Raises ValueError with the error line."""
    found = []
    for text in filter(None, map(str.strip, texts)):
        try:
            found.append(ip_network(text, strict=False))
        except ValueError:
            raise ValueError(f'invalid DNS clients "{text}", should be IP[/PREFIX]') from None
    return tuple(found)


def packed(host: str) -> bytes:
    """The packed form of an address, without its scope."""
    return ip_address(host.partition("%")[0]).packed


class Clients:
    """Decides for each client. `look` gives the neighbourhood; networks in `always` are served in any case."""

    def __init__(
        self,
        look: Callable[[], Neighbourhood],
        always: Sequence[Network],
        now: Callable[[], float],
        counts: Counter[str],
    ) -> None:
        self._look = look
        self._always = tuple(always)
        self._now = now
        self._counts = counts
        # What is left of each served client's allowance in this second.
        self._left: dict[bytes, int] = {}
        self._until = 0.0
        self._own: frozenset[bytes] = frozenset()
        # Served networks by length of address and mask, so that thousands of hosts cost a stranger's question one look.
        self._networks: dict[int, dict[int, set[int]]] = {}
        self._looked_at: float | None = None
        self._strangers: dict[bytes, None] = {}
        self._busy: dict[bytes, None] = {}

    def admit(self, client: bytes, cost: int = COST_KEPT, number: int = 1) -> bool:
        """Whether to answer a client's questions: all `number` of them, or none."""
        now = self._now()
        if now >= self._until:
            self._left.clear()
            self._until = now + 1.0
        left = self._left.get(client)
        if left is None:
            left = self._allowance(client, now)
            if not left:
                self._counts["refused-clients"] += number
                _remember(self._strangers, client)
                return False
        if left < cost * number:
            self._counts["rate-limited"] += number
            _remember(self._busy, client)
            return False
        self._left[client] = left - cost * number
        return True

    def charge_reply(self, client: bytes, size: int) -> None:
        """Deduct the cost of parsing a large upstream reply of `size` bytes from the client's rate."""
        if client in self._left:
            self._left[client] -= size // _REPLY_BYTES_PER_COST

    def _allowance(self, client: bytes, now: float) -> int:
        if self._looked_at is None or now - self._looked_at >= _LOOK_S:
            self._look_around(now)
        left = self._known(client)
        if not left and self._looked_at is not None and now - self._looked_at >= _LOOK_AGAIN_S:
            self._look_around(now)
            left = self._known(client)
        return left

    def _known(self, client: bytes) -> int:
        if client in self._own or client == _LOOPBACK6 or (len(client) == 4 and client[0] == _LOOPBACK4):
            return _UNLIMITED
        value = int.from_bytes(client, "big")
        served = any(value & mask in networks for mask, networks in self._networks.get(len(client), {}).items())
        return QUESTIONS_PER_S if served else 0

    def _look_around(self, now: float) -> None:
        self._looked_at = now
        found = self._look()
        self._own = found.own
        self._networks = {4: {}, 16: {}}
        for network in (*self._always, *found.networks):
            packed = network.network_address.packed
            self._networks[len(packed)].setdefault(int(network.netmask), set()).add(int.from_bytes(packed, "big"))

    def strangers(self) -> list[str]:
        """Clients that were refused, the latest last."""
        return _texts(self._strangers)

    def busy(self) -> list[str]:
        """Clients that exceeded their rate, the latest last."""
        return _texts(self._busy)


def _remember(shown: dict[bytes, None], client: bytes) -> None:
    """Remember the client among the latest few."""
    if client not in shown and len(shown) >= _MOST_SHOWN:
        del shown[next(iter(shown))]
    shown[client] = None


def _texts(shown: Iterable[bytes]) -> list[str]:
    return [str(ip_address(client)) for client in shown]
