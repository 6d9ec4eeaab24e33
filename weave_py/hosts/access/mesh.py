"""The mesh as the commands get it from their router, and the checks of a file that depend on it. Sans-IO."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, NamedTuple

from mesh.base.names import PeerName
from weave_py.hosts.access.addresses import Owner, decode_owner
from weave_py.hosts.access.rules import ANY, CONTAINER, Containers, Line, Routed, list_unknown_names
from weave_py.hosts.access.verdicts import Judge
from weave_py.hosts.membership.document import GUESTS
from weave_py.hosts.routes.targets import EXIT, Prefix, get_prefix, is_within

_Hosts = Mapping[PeerName, Sequence[str]]


class Mesh(NamedTuple):
    """What the router knows."""

    serial: int
    mode: str
    text: str
    # The name and the groups of each member.
    hosts: _Hosts
    owners: Mapping[bytes, Owner]
    # The approved gateways with their targets, and the addresses of those that have answered.
    routes: Sequence[tuple[PeerName, str]]
    gateway_addresses: Mapping[PeerName, Collection[bytes]]
    # The mesh's own networks and DNS domain.
    networks: Sequence[str]
    domain: str
    had_rules: bool = True
    # If the rules are those of a previous authority, its members.
    inherited: _Hosts | None = None

    def create_judge(self, lines: Sequence[Line]) -> Judge:
        routed = [target for _, target in self.routes if get_prefix(target)]
        return Judge(lines, self.hosts, routed, self.map_gateways())

    def list_gateways(self, packed: bytes) -> list[PeerName]:
        """Return the gateways of the longest route to an address, the preferred one first."""
        address = ip_address(packed)
        networks = [prefix for _, target in self.routes if (prefix := get_prefix(target)) and address in prefix]
        best = str(max(networks, key=lambda prefix: prefix.prefixlen)) if networks else EXIT
        return [host for host, target in self.routes if target == best]

    def map_gateways(self) -> dict[bytes, PeerName]:
        """Return the addresses whose route leads to the host that has them."""
        pairs = ((host, address) for host, addresses in self.gateway_addresses.items() for address in addresses)
        return {
            address: host for host, address in pairs if host in self.hosts and self.list_gateways(address)[:1] == [host]
        }

    def list_errors(self, lines: list[Line]) -> Iterator[str]:
        """Yield an error for each word of the lines that would match nothing, or not what it seems to."""
        yield from list_unknown_names(lines, {GUESTS}.union(*self.hosts.values()))
        members = self.owners.keys() | self.map_gateways().keys()
        for line in lines:
            for party in (*line.sources, *line.destinations):
                if isinstance(party, Routed) and party.network and self._is_inside(party.network, members):
                    yield f"line {line.number}: no gateway forwards to {party.network}: name its hosts or containers"
                elif (
                    isinstance(party, Containers)
                    and (name := party.name.rstrip(".").removesuffix(f".{self.domain}")) != party.name
                ):
                    yield f"line {line.number}: leave out the domain, as in {CONTAINER}{name}"

    def _is_inside(self, network: Prefix, members: Collection[bytes]) -> bool:
        is_member = network.num_addresses == 1 and network.network_address.packed in members
        return is_member or any(is_within(str(network), own) for own in self.networks)

    def list_absent_containers(self, lines: list[Line]) -> list[str]:
        """Return the names in the lines that no running container has."""
        parties = (party for line in lines for party in (*line.sources, *line.destinations))
        names = {party.name for party in parties if isinstance(party, Containers)}
        return sorted(names.difference([ANY], *(owner.names for owner in self.owners.values())))


def decode_mesh(answer: Mapping[str, Any], gateways: Mapping[str, Sequence[str]]) -> Mesh:
    """Decode the responses to `GET /access` and `GET /access/gateways`."""

    def by_peer(by_text: Mapping[str, Sequence[str]]) -> _Hosts:
        return {PeerName(int(peer)): texts for peer, texts in by_text.items()}

    return Mesh(
        serial=answer["Serial"],
        mode=answer["Mode"],
        text=answer["Text"],
        hosts=by_peer(answer["Hosts"]),
        owners={ip_address(text).packed: decode_owner(owner) for text, owner in answer["Addresses"].items()},
        routes=answer["Routes"],
        gateway_addresses={
            peer: [ip_address(text).packed for text in texts] for peer, texts in by_peer(gateways).items()
        },
        networks=answer["Networks"],
        domain=answer["Domain"],
        had_rules=answer["HadRules"],
        inherited=answer["Inherited"] and by_peer(answer["Inherited"]),
    )
