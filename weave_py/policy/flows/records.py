"""The records of observed flows, and their endpoints."""

from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address
from typing import NamedTuple

from weave_py.policy.kernel.packet import NAMES as PROTOCOL_NAMES

# The limit on the records of one node.
MAX_RECORDS = 20_000
# In a key, this stands for all ports that have no record of their own.
OTHER_PORTS = -1
ALIAS = "alias"


class EndpointKind(StrEnum):
    """The kind of a flow's end.

    An `address` belongs to no pod, node or joined cluster. `world` stands for all such addresses without a record.
    """

    WORKLOAD = "workload"
    NODE = "node"
    CLUSTER = "cluster"
    ADDRESS = "address"
    WORLD = "world"


class FlowEndpoint(NamedTuple):
    """One end of a flow. A workload has sorted labels, and no address. A cluster has its alias as the label `ALIAS`."""

    kind: EndpointKind
    namespace: str = ""
    name: str = ""
    labels: tuple[tuple[str, str], ...] = ()
    address: bytes = b""

    @property
    def is_host(self) -> bool:
        """Whether it is a guarded node as a destination, which has the namespace of its policies."""
        return self.kind is EndpointKind.NODE and bool(self.namespace)

    def __str__(self) -> str:
        match self.kind:
            case EndpointKind.WORKLOAD:
                return f"{self.namespace}/{self.name}"
            case EndpointKind.NODE:
                return f"node:{self.name} ({ip_address(self.address)})"
            case EndpointKind.CLUSTER:
                return f"cluster:{self.name} ({dict(self.labels)[ALIAS]})"
            case EndpointKind.ADDRESS:
                return str(ip_address(self.address))
        return self.kind.value


WORLD = FlowEndpoint(EndpointKind.WORLD)


class FlowKey(NamedTuple):
    """The identity of a record."""

    source: FlowEndpoint
    destination: FlowEndpoint
    version: int
    protocol: int
    port: int  # 0 for a protocol without ports
    denied: bool = False
    # The record comes from the source's node, but the destination's node gives the final verdict.
    provisional: bool = False

    def involves(self, namespace: str) -> bool:
        return namespace in (self.source.namespace, self.destination.namespace)


@dataclass(slots=True)
class FlowRecord:
    """What is known of a flow. Its addresses come from one connection."""

    key: FlowKey
    lowest_port: int
    highest_port: int
    count: int  # the number of first packets
    first: float  # the Unix times of the first and the last of them
    last: float
    source_address: bytes
    destination_address: bytes
    to_own_node: bool = False  # all connections were between a pod and its own node
    port_name: str = ""  # the destination pod's name for the port
    dns_names: tuple[str, ...] = ()  # the destination's names that the source's node has learned
    rule: str = ""  # the rule that gave the last verdict; empty if unknown
    audit_rule: str = ""  # set if audited policies would reverse that verdict
    may_be_probes: bool = False  # the kubelet may have opened all connections
    # Neither is stored or sent: the position in its history, and the policies' version that `audit_rule` is for.
    serial: int = 0
    audit_version: int = -1
    # This field is set only for display.
    has_http_policy: bool = False

    def absorb(self, other: FlowRecord) -> None:
        """Add another record of the same flow. The later one supplies the details."""
        details = self._list_judged_details()
        self.lowest_port = min(self.lowest_port, other.lowest_port)
        self.highest_port = max(self.highest_port, other.highest_port)
        self.count += other.count
        self.to_own_node &= other.to_own_node
        self.may_be_probes &= other.may_be_probes
        # A pod always reaches itself, so such a connection proves nothing about those between replicas.
        own_is_hairpin, is_hairpin = (one.source_address == one.destination_address for one in (self, other))
        if not is_hairpin:
            self.source_address, self.destination_address = other.source_address, other.destination_address
        if other.last >= self.last:
            self.port_name, self.dns_names = other.port_name, other.dns_names or self.dns_names
        if (not is_hairpin, other.last) >= (not own_is_hairpin, self.last):
            self.rule = other.rule or self.rule
        self.dns_names = self.dns_names or other.dns_names
        self.audit_rule = self.audit_rule or other.audit_rule
        self.first, self.last = min(self.first, other.first), max(self.last, other.last)
        if details != self._list_judged_details():
            self.audit_version = -1

    def _list_judged_details(self) -> tuple[object, ...]:
        """What a verdict depends on, besides the key."""
        ports = self.lowest_port, self.highest_port, self.port_name
        return *ports, self.source_address, self.destination_address, self.to_own_node, self.dns_names

    @property
    def is_merged(self) -> bool:
        """Whether it stands for ports or addresses that were not recorded."""
        return self.key.port == OTHER_PORTS or WORLD in self.key[:2]

    @property
    def protocol_name(self) -> str:
        return PROTOCOL_NAMES.get(self.key.protocol, f"protocol {self.key.protocol}")

    def describe_port(self) -> str:
        """For example `443/TCP`, `1024-9000/UDP` or `ICMP`."""
        if not self.key.port:
            return self.protocol_name
        last = f"-{self.highest_port}" if self.highest_port > self.lowest_port else ""
        return f"{self.lowest_port}{last}/{self.protocol_name}"

    def describe_destination(self) -> str:
        destination = self.key.destination
        is_named = self.dns_names and destination.kind is EndpointKind.ADDRESS
        return f"{self.dns_names[0]} ({destination})" if is_named else str(destination)
