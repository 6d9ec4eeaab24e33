"""The ConfigMap `weave-clusters`: the clusters as the active gateway sees them. It contains no secret. Sans-IO.

Nodes route by it, and policy tools, the doctor and `kubectl weave cluster status` read it. The gateway writes it only
when it changes.

The codes of problems include `wrong-token`, `closed-port`, `duplicate-name`, `alias-overlap`, `no-alias`,
`not-admitted`, `alias-not-accepted`, `copy`, `copied`, `no-common-family`, `no-delivery`, `pod-range`, `limit`,
`values`, `unreachable` and `removed`. Another member is `connected` while probes pass in both directions, and neither
gateway is cut off from its own cluster's other nodes.
Source: docs/protocol/clusters.md, "ConfigMap".
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Any, NamedTuple

from weave_py.kubernetes.clusters.fields import Network, decode_object, encode_document, encode_value, parse_document
from weave_py.kubernetes.clusters.names import OBJECT_NAME, ClusterError, check_cluster_name

STATUS_KEY = "status"
_SOURCE = f"the ConfigMap {OBJECT_NAME}"


class State(StrEnum):
    """The state of a cluster. Only those that are members have aliases."""

    # Another member.
    CONNECTED = "connected"
    UNREACHABLE = "unreachable"
    # Packets arrive, but names do not resolve. Only `cluster status` finds that out.
    NO_DNS = "no-dns"
    # This cluster: a member; or it has invited, and nobody has joined yet.
    MEMBER = "member"
    WAITING = "waiting"
    # No member yet, or no longer.
    JOINING = "joining"
    REFUSED = "refused"
    REMOVED = "removed"
    LEFT = "left"
    # A state of a later release.
    UNKNOWN = "unknown"

    @classmethod
    def _missing_(cls, value: object) -> State:
        return cls.UNKNOWN


class GatewayProblem(NamedTuple):
    """A fault and its remedy."""

    code: str  # a constant word for metrics and scripts, such as `wrong-token`
    reason: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.reason}: {self.remedy}"


class Exports(NamedTuple):
    """The numbers of a cluster's exported Services, and of their ready endpoints."""

    services: int = 0
    endpoints: int = 0


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The state of one cluster."""

    name: Annotated[str, check_cluster_name]
    state: State
    aliases: tuple[Network, ...] = ()  # at most one network of each family, IPv4 first
    exports: Exports = Exports()  # noqa: RUF009
    problem: GatewayProblem | None = None


@dataclass(frozen=True, slots=True)
class ClusterSetStatus:
    """This cluster and the others. A refused cluster may have the name of a member."""

    local: ClusterStatus
    others: tuple[ClusterStatus, ...] = ()
    gateway_pod: str = ""
    gateway_addresses: tuple[IPv4Address | IPv6Address, ...] = ()
    revision: int = 0  # the version of the Secret's settings on which the gateway has acted
    accepted: tuple[Network, ...] = ()

    def list_problems(self) -> list[tuple[str, GatewayProblem]]:
        """Each problem with the name of its cluster, this one first."""
        return [(cluster.name, cluster.problem) for cluster in (self.local, *self.others) if cluster.problem]


def encode_status(status: ClusterSetStatus) -> str:
    """The text of the key `STATUS_KEY`."""
    fields = encode_value(status)
    gateway = {"pod": fields.pop("gatewayPod"), "addresses": fields.pop("gatewayAddresses")}
    return encode_document({"gateway": gateway, **fields})


def read_status(config_map: Mapping[str, Any]) -> ClusterSetStatus | None:
    """Read the ConfigMap; None until a gateway has written it. Raises ClusterError."""
    text = (config_map.get("data") or {}).get(STATUS_KEY)
    return decode_status(text) if text else None


def decode_status(text: str | bytes) -> ClusterSetStatus:
    """Raises ClusterError."""
    fields = parse_document(_SOURCE, text)
    if not fields.get("local"):
        raise ClusterError(f"{_SOURCE} lacks the field 'local'")
    if not isinstance(gateway := fields.get("gateway") or {}, dict):
        raise ClusterError(f"{_SOURCE} has an invalid field 'gateway'")
    fields |= {"gatewayPod": gateway.get("pod"), "gatewayAddresses": gateway.get("addresses")}
    return decode_object(ClusterSetStatus, _SOURCE, fields)
