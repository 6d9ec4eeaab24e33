"""The settings of the mesh, and every interval and limit it works with.

`MeshConfig` is what an operator chooses; `Timing` and `Limits` are constants, each with its reason. Times are in
seconds, sizes in bytes.
"""

from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import NamedTuple

from mesh.base.names import PeerName

MIN_PROTOCOL_VERSION = 1
MAX_PROTOCOL_VERSION = 2
DEFAULT_PORT = 6783
DEFAULT_CONNECTION_LIMIT = 200


@dataclass(frozen=True, slots=True)
class MeshConfig:
    """The operator's settings. `passwords`: the first is used for sending, all are accepted; no repr shows them."""

    name: PeerName
    nickname: str
    passwords: tuple[bytes, ...] = field(default=(), repr=False)
    # Accept peers without a password, unencrypted.
    password_optional: bool = False
    host: str = ""
    port: int = DEFAULT_PORT
    conn_limit: int = DEFAULT_CONNECTION_LIMIT
    min_protocol_version: int = MIN_PROTOCOL_VERSION
    discovery: bool = True
    trusted_subnets: tuple[IPv4Network | IPv6Network, ...] = ()
    mesh_degree: int | None = None

    @property
    def encrypted(self) -> bool:
        """Whether control connections are sealed."""
        return bool(self.passwords)

    def trusts(self, host: str) -> bool:
        """Whether a host is in one of the trusted subnets."""
        try:
            address = ip_address(host)
        except ValueError:
            return False
        return any(address in subnet for subnet in self.trusted_subnets)


class Timing(NamedTuple):
    """Intervals in seconds."""

    heartbeat: float = 30.0
    read_timeout: float = 60.0
    # The kernel ends a stream after this time without an acknowledgement.
    keepalive_timeout: float = 90.0
    # How often a router gossips all its state. Counted from its own start, so that routers do not all send at once.
    periodic_gossip: float = 30.0
    # Wait before announcing a changed link: a node that joins changes many, which become one announcement.
    announce_delay: float = 0.05
    announce_delay_per_peer: float = 0.01
    announce_max: float = 1.0
    # Time without a change of the topology, beyond that wait, after which digests verify that the neighbours agree.
    verify_delay: float = 1.5
    route_delay: float = 0.1
    route_delay_per_peer: float = 0.005
    # The same wait after a quiet second: containers have no connectivity until routes follow a replaced router.
    prompt_delay: float = 0.01
    collect_delay: float = 1.0
    # How long to keep a new peer that no links lead to: the entries that list them may come later.
    newcomer_patience: float = 5.0
    maker_delay: float = 0.1
    maker_delay_per_peer: float = 0.005
    # Time between two searches for addresses in all entries.
    maker_search_per_peer: float = 0.005
    # Of two routers that learn of each other by gossip, one dials, and the other waits this long for its call.
    await_call: float = 1.5
    await_call_per_peer: float = 0.1
    # Targets that are due within this time are dialled together.
    dial_window: float = 0.25
    # With `--mesh-degree`: the time without new peers after which a given peer that no relay reaches is dialled.
    discovery_wait: float = 2.0
    # How long to wait for an entry from one neighbour before asking another.
    request_timeout: float = 1.0
    # How long a removed peer's last entry is refused: slower neighbours still send it.
    collected_memory: float = 10.0
    surrogate_memory: float = 30.0
    # How long to remember a connection that the peer may still hold, and to dial it if this host lost its address.
    moved_memory: float = 600.0
    retry_initial: float = 2.0
    retry_factor: float = 1.5
    retry_max: float = 360.0
    # A connection that lived this long resets the back-off: it is retried at once when it ends.
    retry_reset: float = 5.0
    # Mean time between attempts at an address that does not answer: this share of the silence so far, within these
    # bounds. An attempt is a few small packets, and silent addresses together are dialled at most once per
    # `retry_spacing`. The back-off above only decides how often the log mentions them.
    retry_silent_share: float = 1 / 150
    retry_silent_min: float = 1.0
    retry_silent: float = 5.0
    retry_spacing: float = 0.05
    # Wait between refusing a peer and resetting its connection, so that it can read the reason.
    refusal_delay: float = 0.1
    # Time for a TCP connect. The kernel repeats its SYN after 1 and 3 s, then only after 7 s: a new attempt is quicker.
    dial_timeout: float = 3.5
    resolve_timeout: float = 10.0


class Limits(NamedTuple):
    """Bounds on what peers can make a router hold."""

    # Gossip messages of one channel that wait for a slow connection; beyond it the channel's full state replaces them.
    pending_messages: int = 256
    pending_bytes: int = 8 << 20
    # Gossip of all channels together that waits for a slow connection; beyond it each channel's full state replaces it.
    outbox_bytes: int = 32 << 20
    # Unsent bytes of one connection; beyond it the connection is closed.
    unsent_bytes: int = 32 << 20
    # With `--mesh-degree`, a router accepts this multiple of its own degree from peers that it already reaches.
    degree_slack: int = 2
    channels: int = 64
    surrogate_messages: int = 4096
    # Callers that have not completed the handshake: in all, and from one source. A hundred peers behind one address are
    # introduced within a second; a silent caller is dropped when a new one needs its place.
    unidentified: int = 256
    unidentified_source: int = 64
    # Connections accepted from one source: this many at once, then this many a second.
    call_burst: int = 100
    call_rate: float = 20.0
    # Log lines about refused callers of one source: this many at once, then this many a second.
    line_burst: int = 5
    line_rate: float = 1 / 60
    # Sources for which these counts are kept.
    sources: int = 4096
    # Known peers, and links listed by one peer; more are ignored. A directly connected peer is always known. Routes for
    # this many take a second to calculate.
    peers: int = 8192
    links: int = 8192
    # Links of all peers together, at a quarter of a kilobyte each: twice those of a thousand peers that are all
    # connected with each other.
    all_links: int = 2 << 20
    # Addresses of peers that gossip tells of, and how many are dialled at the same time. The kernel refuses a dead
    # address after seconds, so each is a file descriptor for as long.
    targets: int = 8192
    dials: int = 1024
    # Handshakes that a router has started and not completed. With hundreds at once all would be late, and be repeated.
    handshakes: int = 16
    # With `--mesh-degree`: concurrent attempts, beyond the degree, at given peers that no relay reaches.
    probes: int = 4
    # Periodic gossip to Weave Net 2.8 has this many entries, or more so that all are sent within `rotation` rounds.
    periodic_entries: int = 32
    rotation: int = 8
    # Neighbours that get a digest in each round, at least: one answer brings a router up to date.
    digest_fanout: int = 2


TIMING = Timing()
LIMITS = Limits()
