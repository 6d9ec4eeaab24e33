"""The record of an endpoint: one interface of a container, or another reason to keep its leases or names. Sans-IO."""

from collections.abc import Mapping
from enum import Enum
from ipaddress import IPv4Interface, IPv6Interface
from types import MappingProxyType
from typing import NamedTuple

from weave_py.shared.ipam.interfaces import Address

# The values of `Endpoint.port` that are no ifindex: it has no port yet, or it has ended.
NO_PORT, ENDED = 0, -1
# Places that have addresses as a port does: the bridge, for the host and for other programs, and the networks of
# Docker's other drivers. They never end, even if the bridge is created anew.
HOST_PORT, FLOATING_PORT, OTHER_DRIVERS = -2, -3, -4


class Kind(Enum):
    """What a record stands for. The values are stored."""

    ATTACH = "attach"  # the interface of `weave attach`
    WEAVE_CIDR = "weave-cidr"  # the same interface, if the router has created it for a Docker container
    CNI = "cni"
    DOCKER = "docker"  # an endpoint of the network plugin
    FOREIGN = "foreign"  # a port that another program has added
    API = "api"  # addresses that were requested for a container without naming a port
    BRIDGE = "bridge"  # addresses on the bridge itself
    UNATTACHED = "unattached"  # a container that has names, but no port
    ENGINE = "engine"  # a container that Docker's engine reports as running


# The kinds of the interface `ethwe`.
ATTACHED_KINDS = Kind.ATTACH, Kind.WEAVE_CIDR


class Served(NamedTuple):
    """The addresses that WEAVE_CIDR gave to one start of a container, which a PID and the engine's time identify."""

    pid: int
    started_at: str
    cidrs: tuple[str, ...]


class PortMapping(NamedTuple):
    """A host port, in one address family."""

    protocol: str  # tcp, udp or sctp
    host_ip: str  # empty for all addresses of the host
    host_port: int
    pod: IPv4Interface | IPv6Interface
    pod_port: int


class Endpoint(NamedTuple):
    """One record. Times are seconds of a monotonic clock."""

    id: int
    kind: Kind
    holder: str  # the identifier in /ip and /name
    port: int = NO_PORT  # the ifindex of the veth pair's end on the host
    namespace: str = ""  # the cookie of the container's network namespace, if it is known
    process: str = ""  # the PID and start time of the container, if the holder is a runtime's ID
    network: str | None = None  # the name of the CNI network, if it is known
    granted: frozenset[Address] = frozenset()  # the addresses that were requested
    adopted: frozenset[Address] = frozenset()  # the addresses that were only found, such as keepalived's
    runtime_names: tuple[str, ...] = ()  # the host names that came from Docker, and not from `weave dns-add`
    served: Served | None = None
    host_ports: tuple[PortMapping, ...] = ()

    # The remaining fields are not stored.
    requests: Mapping[int, float] = MappingProxyType({})  # the deadline of each attach in progress, by its number
    pending: frozenset[Address] = frozenset()  # the addresses that these requests are about to add
    releasing: frozenset[Address] = frozenset()  # the addresses that a client has given up
    absent_since: float | None = None  # since when it has had no port
    missing_since: Mapping[Address, float] = MappingProxyType({})  # since when the port has lacked an adopted address
    claimed_at: Mapping[Address, float] = MappingProxyType({})  # when each address without a lease was last claimed

    @property
    def addresses(self) -> frozenset[Address]:
        return self.granted | self.adopted

    @property
    def container(self) -> str:
        """The identifier of its names. CNI appends `@INTERFACE` to it for the holder of each further interface."""
        return self.holder.partition("@")[0] if self.kind is Kind.CNI else self.holder

    @property
    def has_port(self) -> bool:
        return self.port not in (NO_PORT, ENDED)

    @property
    def is_running(self) -> bool:
        """Whether the record shows that its container exists. An address alone does not show that."""
        if self.kind in (Kind.UNATTACHED, Kind.ENGINE):
            return self.port != ENDED
        return self.has_port and self.kind is not Kind.API

    def get_holder(self, address: Address) -> str:
        """Return the holder of an address's lease. Another program's address on the bridge is its own holder."""
        return str(address) if self.port == FLOATING_PORT else self.holder

    def without(self, addresses: frozenset[Address]) -> Endpoint:
        """Return the record without these addresses."""
        return self._replace(
            granted=self.granted - addresses, adopted=self.adopted - addresses, releasing=self.releasing - addresses
        )


STORED_FIELDS = Endpoint._fields.index("requests")
