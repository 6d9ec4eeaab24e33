"""Chooses a cluster's aliases, and judges them for the commands, the gateway and the nodes.

An alias is the network at which the other clusters see a pod range. The invariant: no member's alias overlaps the pod
ranges, the other networks or the aliases of another member.

An alias that the operator has not given is, for IPv4, the lowest free network of the range's size in `ALIAS_SPACE`. For
IPv6 it is the range with its first 48 bits replaced by a prefix that is derived from the key. Policies and connections
depend on an alias, so a member keeps it, and a newcomer that overlaps it is refused.
Source: docs/protocol/clusters.md, "Aliases".
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.names import ClusterError, quote_value

# The alias space is part of the reserved 240.0.0.0/4 (RFC 1112). Linux routes it, and no later member or VPN is likely
# to use it.
ALIAS_SPACE = IPv4Network("248.0.0.0/6")
# Of this range, the alias space has only the prefixes that are derived from a cluster's key.
UNIQUE_LOCAL = IPv6Network("fd00::/8")
# A larger alias is a mistake, such as a default route.
_MIN_PREFIX_BITS = {4: 8, 6: 32}
_UNROUTABLE = {
    ip_network(network): f"the {purpose} addresses {network}"
    for purpose, networks in (
        ("reserved", ("0.0.0.0/8", "255.255.255.255/32", "::/8")),
        ("loopback", ("127.0.0.0/8",)),
        ("link-local", ("169.254.0.0/16", "fe80::/10")),
        ("multicast", ("224.0.0.0/4", "ff00::/8")),
    )
    for network in networks
}
_ULA_PREFIX_BITS = 48
_IPV6_CANDIDATES = 4


class AddressPlan(NamedTuple):
    """A cluster's pod ranges, its networks of Services and nodes, and its aliases."""

    pods: tuple[Network, ...]
    networks: tuple[Network, ...] = ()
    aliases: tuple[Network, ...] = ()

    def list_networks(self) -> tuple[Network, ...]:
        return *self.pods, *self.networks, *self.aliases

    def describe_networks(self, owner: str) -> dict[Network, str]:
        kinds = ("pod range", self.pods), ("network of Services or nodes", self.networks), ("alias", self.aliases)
        return {network: f"the {kind} {network} of {owner}" for kind, networks in kinds for network in networks}


def find_overlapping(network: Network, others: Iterable[Network]) -> Network | None:
    return next((other for other in others if other.version == network.version and other.overlaps(network)), None)


def is_within(network: Network, ranges: Iterable[Network]) -> bool:
    return find_overlapping(network, (one for one in ranges if one.prefixlen <= network.prefixlen)) is not None


def judge_alias(alias: Network, used: Mapping[Network, str]) -> str:
    """Why the alias cannot be routed beside these networks, each of which has a description; empty if it can."""
    if alias.prefixlen < _MIN_PREFIX_BITS[alias.version]:
        return f"is larger than a /{_MIN_PREFIX_BITS[alias.version]}"
    taken = {**used, **_UNROUTABLE}
    return f"overlaps {taken[network]}" if (network := find_overlapping(alias, taken)) else ""


def is_accepted(alias: Network, key: bytes, accepted: Iterable[Network]) -> bool:
    """Whether an alias of the cluster with this key is in the alias space, or in one of the `accepted` ranges."""
    derived = _list_ipv6_candidates(IPv6Network((0, _ULA_PREFIX_BITS)), key)
    return is_within(alias, (ALIAS_SPACE, *accepted)) or is_within(alias, derived)


def parse_aliases(texts: Iterable[str], noun: str = "alias") -> tuple[Network, ...]:
    """Parse the values of `--alias` or `--accept`, each of which may be a list with commas. Raises ClusterError."""
    aliases = []
    for text in (item.strip() for value in texts for item in value.split(",")):
        try:
            if "/" not in text or "%" in text:
                raise ValueError
            aliases.append(ip_network(text))
        except ValueError:
            raise ClusterError(f"invalid {noun} {quote_value(text)}: give a network such as 10.64.0.0/12") from None
    return tuple(sorted(aliases, key=lambda alias: alias.version))


def check_plan(plan: AddressPlan) -> None:
    """Raise ClusterError unless each alias can stand for one of the pod ranges."""
    ranges = {pods.version: pods for pods in plan.pods}
    if not plan.pods or [pods.version for pods in plan.pods] != sorted(ranges):
        raise ClusterError("a cluster has one pod range of each family, IPv4 first")
    for alias in plan.aliases:
        if (pods := ranges.pop(alias.version, None)) is None:
            raise ClusterError(f"no IPv{alias.version} pod range is left for the alias {alias}: give one for each")
        if alias.prefixlen != pods.prefixlen:
            raise ClusterError(f"the alias {alias} differs in size from the pod range {pods}: give a /{pods.prefixlen}")
        if network := find_overlapping(alias, _UNROUTABLE):
            raise ClusterError(f"the alias {alias} overlaps {network}, which cannot be routed: give another")


def choose_aliases(own: AddressPlan, others: Sequence[AddressPlan], key: bytes) -> tuple[Network, ...] | None:
    """An alias for each pod range: the given one, or a free one in the alias space; None if there is none."""
    given = {alias.version: alias for alias in own.aliases}
    taken = [network for plan in (own, *others) for network in plan.list_networks()]
    aliases = [given.get(pods.version) or _find_free_alias(pods, taken, key) for pods in own.pods]
    return tuple(filter(None, aliases)) if all(aliases) else None


def _find_free_alias(pods: Network, taken: Sequence[Network], key: bytes) -> Network | None:
    """The first network of this size that overlaps none of `taken`."""
    candidates = _list_ipv4_candidates(pods, taken) if pods.version == 4 else _list_ipv6_candidates(pods, key)
    return next((candidate for candidate in candidates if not find_overlapping(candidate, taken)), None)


def _list_ipv4_candidates(pods: Network, taken: Sequence[Network]) -> Iterator[Network]:
    """The IPv4 networks at the start of `ALIAS_SPACE` and right after each taken one, in ascending order."""
    size = pods.num_addresses
    ends = {int(network.broadcast_address) + 1 for network in taken if network.version == 4}
    for start in sorted({-(-end // size) * size for end in (int(ALIAS_SPACE.network_address), *ends)}):
        if int(ALIAS_SPACE.network_address) <= start <= int(ALIAS_SPACE.broadcast_address) + 1 - size:
            yield IPv4Network((start, pods.prefixlen))


def _list_ipv6_candidates(pods: Network, key: bytes) -> Iterator[Network]:
    """Unique local IPv6 networks (RFC 4193) that are derived from the key, and keep the range's bits below /48."""
    kept = int(pods.network_address) % (1 << 128 - _ULA_PREFIX_BITS)
    for _ in range(_IPV6_CANDIDATES):
        key = hashlib.sha256(key).digest()
        yield IPv6Network((int.from_bytes(b"\xfd" + key[:5] + bytes(10)) | kept, pods.prefixlen), strict=False)
