"""The members of the gateways' mesh, as the gateway's packet rules and Services see them."""

from dataclasses import dataclass

from mesh.base.names import PeerName
from weave_py.kubernetes.clusters.fields import Network


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster that is admitted: no other member has its name, and its aliases overlap nothing of another member."""

    name: str
    # The public key, which stays the same until the cluster leaves.
    key: bytes
    # An alias for each of its pod ranges, IPv4 first.
    aliases: tuple[Network, ...]
    # The peer name of its gateways, which is derived from the key.
    gateway: PeerName
    # Whether frames have a route to its active gateway now. A failover interrupts that for some seconds.
    is_reachable: bool


@dataclass(frozen=True, slots=True)
class MemberView:
    """This cluster and the other members, by name. While this cluster is no member, both are empty."""

    local: Member | None = None
    others: tuple[Member, ...] = ()
    # The gateways of those that have a route, but with which the packets of pods do not pass.
    undelivered: frozenset[PeerName] = frozenset()
