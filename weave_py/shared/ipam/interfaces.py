"""The interfaces of address allocation: the journal, the mesh, and the errors that clients see.

`Mesh` is called on the event loop's thread and must not block. A `Journal` is called on a worker thread, one call at a
time, and blocks until the change is on disk.
"""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from types import MappingProxyType
from typing import NamedTuple, Protocol

from mesh.base.names import PeerName, parse_peer_name

CHANNEL = "IPallocation"
# The holder of this host's addresses on the bridge.
EXPOSED = "weave:expose"

# These texts end the description of a disputed range, after its last semicolon.
RING_REMEDY = (
    "start another host of the mesh, or 'weave connect' to one; only if none has the ring, run 'weave prime --force'"
)
DISPUTE_REMEDY = "restart these containers, so that they get other addresses"
HOST_DISPUTE_REMEDY = "if this host is exposed, run 'weave hide {}', then 'weave expose' once the dispute has ended"
Address = IPv4Address | IPv6Address
# The order of this many releases is remembered. All other free addresses count as free for longer.
REMEMBERED_RELEASES = 1024


class IpamError(Exception):
    """An operation is refused; the text is one line for the client (HTTP 400)."""


class Unavailable(IpamError):  # noqa: N818
    """An operation was not completed; it may succeed later or at another router (HTTP 503)."""


class JournalError(Exception):
    """The journal cannot store a change; the text is one line."""


class Cidr(NamedTuple):
    """An address and the length of its network's prefix; host bits are kept."""

    addr: Address
    prefix_len: int

    def __str__(self) -> str:
        return f"{self.addr}/{self.prefix_len}"

    @classmethod
    def parse(cls, text: str) -> Cidr:
        """Parse `10.32.0.1/12`, of either family. Raises IpamError with the text of Weave Net 2.8."""
        address, slash, length = text.partition("/")
        try:
            cidr = cls(ip_address(address), int(length))
        except ValueError:
            cidr = None
        strict = slash and length.isascii() and length.isdecimal() and "%" not in address
        if cidr is None or not strict or cidr.prefix_len > cidr.addr.max_prefixlen:
            raise IpamError(f"invalid CIDR address: {text}")
        return cidr


class Lease(NamedTuple):
    """The addresses of one identifier."""

    is_container: bool  # they are freed when the container is gone
    cidrs: tuple[Cidr, ...]


class StoredState(NamedTuple):
    """The content of a journal: the ring as a gob value, the holders of addresses, and the last releases in order."""

    ring: bytes | None
    owned: Mapping[str, Lease]
    released: tuple[int, ...] = ()


class JournalChange(NamedTuple):
    """One transaction."""

    ring: bytes | None = None  # None if it is unchanged
    owned: Mapping[str, Lease | None] = MappingProxyType({})  # None means that the identifier holds nothing now
    rejoins: bool = False  # our ring was dropped; until we get another, each start waits for the ring of other peers
    released: frozenset[Address] = frozenset()  # the addresses that `owned` takes from their holders

    def __bool__(self) -> bool:
        return self.ring is not None or bool(self.owned)


class Journal(Protocol):
    """Stores the allocator's state on disk. Both methods raise JournalError."""

    def load(self) -> StoredState | None:
        """The last committed state; None if there is none, or if it belongs to another peer."""

    def commit(self, change: JournalChange) -> None:
        """Store a change atomically; it is durable on return."""


class Mesh(Protocol):
    """The mesh, as the allocator uses it. `mesh.router.Router` has the first three methods."""

    def knows(self, name: PeerName) -> bool:
        """Whether the peer is in the topology."""

    def nickname(self, name: PeerName) -> str:
        """The peer's nickname; empty if the peer is unknown."""

    def names(self) -> Iterable[PeerName]:
        """All known peers, ourselves included."""

    def target_count(self) -> int:
        """The number of addresses that we are connected to or dial, from which an unset quorum is estimated."""


class BootstrapMode(NamedTuple):
    """How to create the first ring: by a `quorum` of electors (0: estimated), among `seeds`, or not (an observer)."""

    elector: bool = True
    quorum: int = 0
    seeds: tuple[PeerName, ...] = ()

    @classmethod
    def parse(cls, text: str) -> BootstrapMode:
        """Parse the value of `--ipalloc-init`, which the settings have validated."""
        mode, _, parameter = text.partition("=")
        if mode == "observer":
            return cls(elector=False)
        if mode == "seed":
            return cls(seeds=tuple(parse_peer_name(name) for name in parameter.split(",")))
        count = int(parameter or 0)
        return cls(quorum=count // 2 + 1 if count else 0)
