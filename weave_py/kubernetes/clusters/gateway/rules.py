"""The packet rules of a gateway pod: one-to-one prefix translation, and the filter around it. Sans-IO.

    from a pod:     forward (source is a pod) -> postrouting (source becomes our alias) -> TAP
    from the mesh:  TAP -> prerouting (source is the sender's alias; destination becomes a pod) -> forward -> pod

Translation is stateless (RFC 6296), so a gateway that takes over treats every packet as its predecessor did, and no
flood fills a table. An ICMP error quotes a packet of the opposite direction, whose address is translated, too (RFC
5508). Packets that cannot be delivered are dropped without an error, which would end connections during a failover.
Nodes have addresses in the pod range, and refuse connections from aliases themselves.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from ipaddress import ip_network
from typing import NamedTuple

from linux.nft import expressions as nf
from linux.nft.expressions import AddressField
from linux.nft.own_tables import GATEWAY
from linux.nft.ruleset import Description, Hook
from mesh.base.names import PeerName, peer_name_to_bytes
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.gateway.context import OwnPod
from weave_py.kubernetes.clusters.member import MemberView
from weave_py.kubernetes.clusters.names import DNS_PORT, SIGNAL_PORT, STATUS_PORT
from weave_py.router.bridge.firewall.mss_rules import IS_SYN, clamp_for_gateway
from weave_py.router.bridge.tap import TAP_NAME

TABLE = GATEWAY.name
_BASE_CHAINS = {
    "prerouting": Hook.PREROUTING,
    "input": Hook.INPUT,
    "forward": Hook.FORWARD,
    "output": Hook.OUTPUT,
    "postrouting": Hook.POSTROUTING,
}
# ICMP types by IP version: destination unreachable, packet too big, time exceeded, parameter problem.
_ICMP_ERRORS = {4: (3, 11, 12), 6: (1, 2, 3, 4)}
_ICMP_REDIRECT = {4: 5, 6: 137}
# Type and code.
_ICMP_TOO_BIG = {4: (3, 4), 6: (2, 0)}
_ICMP_PORT_UNREACHABLE = {4: (3, 3), 6: (1, 4)}
_LISTENERS = (
    (nf.TransportProtocol.TCP, STATUS_PORT),
    (nf.TransportProtocol.TCP, DNS_PORT),
    (nf.TransportProtocol.UDP, DNS_PORT),
    (nf.TransportProtocol.UDP, SIGNAL_PORT),
)
_TO_PROBE_PORT = nf.destination_port(nf.TransportProtocol.UDP, SIGNAL_PORT)
_FROM_MESH, _TO_MESH = nf.in_interface(TAP_NAME), nf.out_interface(TAP_NAME)

_Rule = tuple[nf.Expression, ...]


class DropReason(StrEnum):
    """Why a packet was dropped. The values name the table's counters."""

    SOURCE = "source"  # from the mesh, but not from the sender's alias
    DESTINATION = "destination"  # from the mesh, but not to our alias
    HEADER = "header"  # with IPv4 options, or an ICMP error about a packet that never crossed the gateway
    LISTENER = "listener"  # from another cluster to the gateway itself
    NO_ROUTE = "no-route"  # from this cluster, but not from a pod to a member


class Translation(NamedTuple):
    """The addresses of one IP version: our pods, their alias, and the other members' aliases by peer."""

    pods: Network
    alias: Network
    others: Mapping[PeerName, Network]

    @property
    def version(self) -> int:
        return self.alias.version


def plan_translations(pod: OwnPod, view: MemberView) -> tuple[Translation, ...]:
    """Return a translation for each IP version in which the gateway has an address, and the cluster an alias."""
    return tuple(
        Translation(
            ip_network((address, alias.prefixlen), strict=False),
            alias,
            {one.gateway: net for one in view.others for net in one.aliases if net.version == alias.version},
        )
        for address in pod.addresses
        for alias in (view.local.aliases if view.local else ())
        if alias.version == address.version
    )


def describe_table(pod: OwnPod, translations: Sequence[Translation]) -> Description:
    """Describe the rules and counters. Without translations nothing is forwarded."""
    chains = {
        "prerouting": [(_FROM_MESH, nf.jump("from_mesh"))],
        "from_mesh": _check_sources(translations),
        "to_pods": _translate_inbound(translations),
        "error_to_pods": _translate_inbound_errors(translations),
        "input": _protect_listeners(pod),
        "forward": _filter_forwarded(translations, pod.mtu),
        "output": _filter_own_packets(),
        "postrouting": [(_TO_MESH, nf.jump("to_mesh"))],
        "to_mesh": _translate_outbound(translations),
        "error_to_mesh": _translate_outbound_errors(translations),
    }
    description = GATEWAY.describe()
    for reason in DropReason:
        description.add_counter(reason)
    for name in chains:
        description.add_chain(name, _BASE_CHAINS.get(name))
    for name, rules in chains.items():
        for rule in rules:
            description.add_rule(name, *rule)
    return description


def _drop_packet(reason: DropReason) -> nf.Expression:
    return nf.named_counter(reason) + nf.drop()


def _match_errors(version: int) -> Iterator[nf.Expression]:
    return (nf.icmp(version, kind) for kind in _ICMP_ERRORS[version])


# --- from the mesh ---


def _check_sources(translations: Sequence[Translation]) -> Iterator[_Rule]:
    """Drop packets with a forged source.

    The router accepts a frame only from the peer whose name is its source MAC address.
    """
    yield nf.has_ipv4_options(), _drop_packet(DropReason.HEADER)
    for translation in translations:
        for peer, alias in translation.others.items():
            from_alias = nf.address_in(AddressField.SOURCE, alias)
            yield from_alias, nf.mac_source(peer_name_to_bytes(peer)), nf.jump("to_pods")
            # A relay reports its path MTU in the name of the destination.
            yield from_alias, nf.icmp(alias.version, *_ICMP_TOO_BIG[alias.version]), nf.jump("to_pods")
    yield (_drop_packet(DropReason.SOURCE),)


def _translate_inbound(translations: Sequence[Translation]) -> Iterator[_Rule]:
    for translation in translations:
        to_alias = nf.address_in(AddressField.DESTINATION, translation.alias)
        yield from ((error, to_alias, nf.jump("error_to_pods")) for error in _match_errors(translation.version))
        yield to_alias, nf.set_prefix(AddressField.DESTINATION, translation.pods), nf.accept()
    yield (_drop_packet(DropReason.DESTINATION),)


def _translate_inbound_errors(translations: Sequence[Translation]) -> Iterator[_Rule]:
    for translation in translations:
        from_us = nf.address_in(AddressField.QUOTED_SOURCE, translation.alias)
        translate = nf.set_prefix(AddressField.QUOTED_SOURCE, translation.pods)
        for alias in translation.others.values():
            yield from_us, nf.address_in(AddressField.QUOTED_DESTINATION, alias), translate, nf.return_to_caller()
    yield (_drop_packet(DropReason.HEADER),)


def _protect_listeners(pod: OwnPod) -> Iterator[_Rule]:
    """Keep other clusters from the gateway's listeners.

    They reach the standby like any pod, so the source address decides.
    """
    yield _TO_PROBE_PORT, nf.source_port(nf.TransportProtocol.UDP, SIGNAL_PORT), nf.accept()
    # A witness answers a probe with this error.
    yield from ((nf.icmp(version, *kind), nf.accept()) for version, kind in _ICMP_PORT_UNREACHABLE.items())
    yield _FROM_MESH, _drop_packet(DropReason.LISTENER)
    yield nf.in_interface("lo"), nf.accept()
    yield from ((nf.address_in(AddressField.SOURCE, pods), nf.accept()) for pods in pod.ranges)
    yield from ((nf.destination_port(*listener), _drop_packet(DropReason.LISTENER)) for listener in _LISTENERS)


# --- in both directions ---


def _filter_forwarded(translations: Sequence[Translation], mtu: int) -> Iterator[_Rule]:
    """Filter forwarded packets.

    A packet never leaves by the interface on which it came, so none loops or leaves unencrypted.
    """
    not_from_mesh, not_to_mesh = nf.in_interface(TAP_NAME, negate=True), nf.out_interface(TAP_NAME, negate=True)
    for translation in translations:
        inbound = (_FROM_MESH, not_to_mesh, nf.address_in(AddressField.DESTINATION, translation.pods))
        outbound = (not_from_mesh, _TO_MESH, nf.address_in(AddressField.SOURCE, translation.pods))
        # A smaller path is found by ICMP errors. Clamping spares every connection the first of them.
        clamp = clamp_for_gateway(mtu, translation.version)
        for direction in (inbound, outbound):
            yield IS_SYN, *direction, clamp
            yield *direction, nf.accept()
    yield (_drop_packet(DropReason.NO_ROUTE),)


# --- to the mesh ---


def _filter_own_packets() -> Iterator[_Rule]:
    """Filter the gateway's own packets.

    It sends only probes and ICMP errors into the mesh: its links must not run through themselves.
    """
    yield _TO_PROBE_PORT, nf.accept()
    for version, redirect in _ICMP_REDIRECT.items():
        # The kernel sends a redirect before the forward hook drops the packet.
        yield nf.icmp(version, redirect), nf.drop()
        yield from ((_TO_MESH, error, nf.accept()) for error in _match_errors(version))
    yield _TO_MESH, nf.drop()


def _translate_outbound(translations: Sequence[Translation]) -> Iterator[_Rule]:
    for translation in translations:
        from_pods = nf.address_in(AddressField.SOURCE, translation.pods)
        yield from ((error, from_pods, nf.jump("error_to_mesh")) for error in _match_errors(translation.version))
        yield from_pods, nf.set_prefix(AddressField.SOURCE, translation.alias), nf.accept()
    yield (_drop_packet(DropReason.NO_ROUTE),)


def _translate_outbound_errors(translations: Sequence[Translation]) -> Iterator[_Rule]:
    for translation in translations:
        translate = nf.set_prefix(AddressField.QUOTED_DESTINATION, translation.alias)
        yield nf.address_in(AddressField.QUOTED_DESTINATION, translation.pods), translate, nf.return_to_caller()
    yield (_drop_packet(DropReason.HEADER),)
