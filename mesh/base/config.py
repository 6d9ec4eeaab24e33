"""The settings of the mesh (`MeshConfig`), and its fixed limits (`Limits`). Intervals are in `timing.py`."""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import NamedTuple

from mesh.base.names import PeerName

MAX_PASSWORDS = 8
# In the list of a router that had no password until now: it still accepts unencrypted connections. It is never sent.
NO_PASSWORD = b""

MIN_PROTOCOL_VERSION = 1
MAX_PROTOCOL_VERSION = 2
DEFAULT_PORT = 6783
DEFAULT_CONNECTION_LIMIT = 1024
# The priority by which packet rules know the router's datagrams. An unprivileged process can set none above 6. Unlike a
# mark it affects no route, and its lowest bits select the same band of a qdisc as for other packets.
ROUTER_PRIORITY = 0x7E300000


def prefer_password(password: bytes, passwords: Sequence[bytes]) -> tuple[bytes, ...]:
    """Put a password first. A full list keeps its oldest entry, which may be the only one that some peers have."""
    merged = tuple(dict.fromkeys((password, *passwords)))
    return merged if len(merged) <= MAX_PASSWORDS else (*merged[: MAX_PASSWORDS - 1], merged[-1])


class MeshConfig(NamedTuple):
    """The operator's settings."""

    name: PeerName
    nickname: str
    # The first is used for sending, and all are accepted. No repr shows them.
    passwords: tuple[bytes, ...] = ()
    # Accept peers without a password, unencrypted.
    password_optional: bool = False
    host: str = ""
    port: int = DEFAULT_PORT
    conn_limit: int = DEFAULT_CONNECTION_LIMIT
    min_protocol_version: int = MIN_PROTOCOL_VERSION
    discovery: bool = True
    trusted_subnets: tuple[IPv4Network | IPv6Network, ...] = ()
    mesh_degree: int | None = None
    nat_traversal: bool = True
    # Whether peers should report the absence of this host as a fault.
    is_server: bool = False
    # Whether peers listen on `port` at the addresses from which they connect. Those behind a proxy or node port do not.
    peers_listen_at_source: bool = True
    # The containers' address ranges, in which no peer is discovered.
    overlay_subnets: tuple[IPv4Network | IPv6Network, ...] = ()

    def __repr__(self) -> str:
        return f"MeshConfig(name={self.name!r}, nickname={self.nickname!r}, ...)"

    def is_at_limit(self, listed_links: int) -> bool:
        return 0 < self.conn_limit <= listed_links

    @property
    def trusts_all(self) -> bool:
        return any(subnet.version == 4 and not subnet.prefixlen for subnet in self.trusted_subnets)

    def trusts(self, host: str) -> bool:
        """Whether a host is in one of the trusted subnets."""
        try:
            address = ip_address(host)
        except ValueError:
            return False
        return any(address in subnet for subnet in self.trusted_subnets)


class Limits(NamedTuple):
    """Bounds on the resources that peers can make a router use. Sizes are in bytes."""

    # Gossip messages of one channel that wait for a slow connection; beyond it the channel's full state replaces them.
    pending_messages: int = 256
    pending_bytes: int = 8 << 20
    # Gossip of all channels together that waits for a slow connection; beyond it each channel's full state replaces it.
    outbox_bytes: int = 32 << 20
    # Unsent bytes of one connection; beyond it the connection is closed.
    unsent_bytes: int = 32 << 20
    # With `--mesh-degree`, a router accepts this multiple of its own degree from peers that it already reaches.
    degree_slack: int = 2
    # A mesh of more peers is sparse (`mesh.topology.density`).
    sparse_above: int = 256
    # The links that a router lists in a sparse mesh, unless `--mesh-degree` is set.
    sparse_degree: int = 16
    # A further peer is refused. This leaves a cluster of 2,000 room for replacing nodes, and fits Kubernetes' list of
    # peers and the 4,096 short ids.
    members: int = 2500
    # From this many links on, a router offers slow heartbeats (`mesh.heartbeats`).
    many_links: int = 32
    channels: int = 64
    surrogate_messages: int = 4096
    # Inbound connections in the handshake: in total, and from one source. A hundred peers behind one address complete
    # theirs within a second; a silent connection is evicted when a new one needs its slot.
    pending_handshakes: int = 256
    pending_handshakes_per_source: int = 64
    # The rate limit for connections from one source: this many at once, then this many a second.
    accept_burst: int = 100
    accept_rate: float = 20.0
    # The rate limit for log lines about failed handshakes of one source.
    log_burst: int = 5
    log_rate: float = 1 / 60
    # The number of sources for which these limits are tracked.
    sources: int = 4096
    # Known peers, and links listed by one peer; more are ignored. A directly connected peer is always known. Routes for
    # this many take a second to calculate.
    peers: int = 8192
    links: int = 8192
    # Links of all peers together, at a quarter of a kilobyte each: twice the links of a thousand peers that are all
    # connected with each other.
    all_links: int = 2 << 20
    # Discovered addresses, and how many are dialled at the same time. The kernel gives up on a dead address only after
    # seconds, and each attempt holds a file descriptor for that long.
    targets: int = 8192
    dials: int = 1024
    # Concurrent outbound handshakes. With hundreds at once all would time out and be repeated.
    outbound_handshakes: int = 16
    # With `--mesh-degree`: concurrent attempts, beyond the degree, at direct peers that no relay reaches.
    probes: int = 4
    # Addresses that are dialled while their peers are absent. One that answers is enough to return to the mesh.
    remembered_peers: int = 16
    # Periodic gossip to Weave Net 2.8 has this many entries, or more so that all are sent within `rotation` rounds.
    periodic_entries: int = 32
    rotation: int = 8
    # The minimum number of neighbours that get a digest in each round; one response brings a router up to date.
    digest_fanout: int = 2
    # The most neighbours with slow heartbeats that get a round of periodic gossip or digests.
    slow_fanout: int = 3
    # NAT traversal: concurrent attempts that we have offered, and all of them; the rate limit for received offers.
    pending_offers: int = 16
    attempts: int = 64
    offer_burst: int = 128
    offer_rate: float = 20.0
    # The rate limits for datagrams to addresses that have not answered a check: to one host, and to all together.
    check_burst: int = 128
    check_rate: float = 2.0
    total_check_burst: int = 1024
    total_check_rate: float = 50.0


LIMITS = Limits()
