"""The table `inet weave_esp`: it drops unencrypted VXLAN to and from encrypted peers, and steers ESP in UDP.

The IPsec policies select by addresses and port, which every process of the host shares, and so does whatever the host
masquerades. The table therefore drops all that they select but the packets of our devices and sockets.

An ICMP error quotes a packet as it was after decryption, and no policy selects ICMP. Errors about VXLAN, as from a
firewall that rejects the port or a device that is down, are therefore not sent. That holds for all other hosts, since
ESP does not authenticate the source address.

ESP in UDP shares the VXLAN port, and is recognised by its first byte. It is redirected to its socket only after the
host's own firewall, which therefore sees the port that is open anyway. Source: docs/protocol/vxlan.md, "ESP".

A frame passes each hook twice, inside ESP and outside, so the base chains do the least that selects a packet.
"""

import contextlib
from collections.abc import Collection, Mapping

from fastdp import esp_offload
from fastdp.esp import UDP_HEADER_BYTES
from linux.nft import expressions as nf
from linux.nft import own_tables, readback
from linux.nft.elements import Key
from linux.nft.expressions import PacketField, TransportProtocol
from linux.nft.features import has_input_at_postrouting
from linux.nft.ruleset import Description, Hook, Transaction
from linux.nft.wire import NftError, NftSession
from mesh.base.config import ROUTER_PRIORITY

TABLE = own_tables.ESP.name
_PORTS, _PEERS = "ports", {4: "peers", 6: "peers6"}
_KEYS = {4: Key.IPV4, 6: Key.IPV6}
_PEER_FIELDS = {
    Hook.INPUT: {4: PacketField.SOURCE4, 6: PacketField.SOURCE6},
    Hook.OUTPUT: {4: PacketField.DESTINATION4, 6: PacketField.DESTINATION6},
}
_IS_CLEARTEXT = {Hook.INPUT: nf.arrived_unencrypted(), Hook.OUTPUT: nf.leaves_unencrypted()}
_CLEARTEXT_CHAINS = {Hook.INPUT: "clear_in", Hook.OUTPUT: "clear_out"}
# The first byte of every SPI in `fastdp.esp.UDP_SPIS`.
_IS_ESP = nf.udp_payload_starts_with(b"\0")
_REDIRECT_CHAIN, _AFTER_FIREWALLS = "esp_in_udp", 10000
_SOCKET_CHAIN, _FOREIGN_CHAIN, _BEFORE_MANGLE = "from_sockets", "other_sockets", -300
_NAT_CHAIN, _SENDER_CHAIN, _AFTER_NAT = "after_nat", "senders", 200
_ICMP_CHAIN = "icmp_errors"
# By IP version: ICMP's type "destination unreachable", the size of the IP header, and the offset of its protocol.
_UNREACHABLE = {4: (3, 20, 9), 6: (1, 40, 6)}
_ICMP_HEADER_BYTES, _VXLAN_FLAGS = 8, b"\x08"
# Only this kind of VXLAN device checks who wrote a frame.
EXTERNAL_DEVICE = "vxlan-{}"


class EspTable:
    """Keeps the table. Comparing it takes milliseconds with many peers, so that is skipped while nothing changes."""

    def __init__(self) -> None:
        self._arguments: object = None
        self._description = own_tables.ESP.describe()
        # The generation of the host's ruleset before the last successful comparison.
        self._generation: int | None = None

    def ensure(self, ports: Collection[int], peers: Collection[str], receivers: Mapping[int, int]) -> bool:
        """Bring the table up to date, and return whether it differed. Raises NftError, OSError.

        `receivers` has the local ports for ESP in UDP, by IP version.
        """
        is_offloaded = esp_offload.is_loaded()
        if (arguments := (set(ports), set(peers), dict(receivers), is_offloaded)) != self._arguments:
            self._description = _describe_table(ports, peers, receivers)
            self._arguments, self._generation = arguments, None
        with NftSession() as session:
            if (generation := session.get_generation()) == self._generation:
                return False
            differences = own_tables.ESP.ensure(self._description, session)
            if is_offloaded:
                # A kernel without the bridge family of nftables refuses the rule, and must still encrypt.
                with contextlib.suppress(NftError):
                    esp_offload.guard_bridges(session)
        self._generation = generation
        return bool(differences)


def _describe_table(ports: Collection[int], peers: Collection[str], receivers: Mapping[int, int]) -> Description:
    change = own_tables.ESP.describe()
    change.add_set(_PORTS, Key.PORT)
    change.add_elements(_PORTS, Key.PORT, sorted(map(str, ports)))
    for version, name in _PEERS.items():
        change.add_set(name, _KEYS[version])
        addresses = sorted(peer for peer in peers if (":" in peer) == (version == 6))
        change.add_elements(name, _KEYS[version], addresses)
    for hook, chain in _CLEARTEXT_CHAINS.items():
        change.add_chain(chain)
        change.add_chain(hook.name.lower(), hook)
        change.add_rule(hook.name.lower(), _match_port(hook), nf.jump(chain))
        change.add_rule(chain, _IS_ESP, nf.accept(), comment="ESP in UDP")
        for version in _PEERS:
            peer = _match_peer(hook, version)
            change.add_rule(chain, peer, nf.counter(), nf.drop(), comment=f"in clear, IPv{version}")
    _add_icmp_checks(change)
    if has_input_at_postrouting():
        _add_sender_checks(change, ports)
    if receivers:
        _add_redirection(change, receivers)
    return change


def _add_icmp_checks(change: Transaction) -> None:
    change.add_chain(_ICMP_CHAIN)
    for version, (kind, header_size, protocol_offset) in _UNREACHABLE.items():
        quoted_ip = header_size + _ICMP_HEADER_BYTES
        quoted_udp = quoted_ip + header_size
        quotes_vxlan = (
            nf.network_bytes(quoted_ip + protocol_offset, bytes((TransportProtocol.UDP,)))
            + nf.network_bytes_in(quoted_udp + 2, 2, _PORTS)
            + nf.network_bytes(quoted_udp + UDP_HEADER_BYTES, _VXLAN_FLAGS)
        )
        change.add_rule(Hook.OUTPUT.name.lower(), nf.icmp(version, kind), nf.jump(_ICMP_CHAIN))
        leaves = nf.ip_version(version) + nf.out_interface("lo", negate=True)
        change.add_rule(
            _ICMP_CHAIN, leaves, quotes_vxlan, nf.counter(), nf.drop(), comment=f"about VXLAN, IPv{version}"
        )


def _add_sender_checks(change: Transaction, ports: Collection[int]) -> None:
    """Add the rules that check who sent a packet.

    Sockets are checked before other programs' rules can set a priority, and forwarded packets after source NAT.
    """
    from_socket, is_encrypted = nf.has_no_input() + nf.has_socket(), nf.leaves_unencrypted(negate=True)
    devices = [nf.in_interface(EXTERNAL_DEVICE.format(port)) for port in sorted(ports)]
    change.add_chain(_FOREIGN_CHAIN)
    change.add_chain(_SENDER_CHAIN)
    for sender in (*devices, from_socket):
        change.add_rule(_SENDER_CHAIN, sender, nf.accept())
    to_port = nf.protocol(TransportProtocol.UDP) + nf.in_set((PacketField.DESTINATION_PORT,), _PORTS)
    for version in _PEERS:
        refuse = (to_port, _match_peer(Hook.OUTPUT, version), nf.counter(), nf.drop())
        change.add_rule(_FOREIGN_CHAIN, *refuse, comment=f"other sockets, IPv{version}")
        change.add_rule(_SENDER_CHAIN, *refuse, comment=f"forwarded, IPv{version}")
    change.add_chain(_SOCKET_CHAIN, Hook.POSTROUTING, _BEFORE_MANGLE)
    is_foreign = from_socket + nf.priority(ROUTER_PRIORITY, negate=True)
    change.add_rule(_SOCKET_CHAIN, is_foreign, is_encrypted, nf.jump(_FOREIGN_CHAIN))
    change.add_chain(_NAT_CHAIN, Hook.POSTROUTING, _AFTER_NAT)
    change.add_rule(_NAT_CHAIN, is_encrypted, nf.jump(_SENDER_CHAIN), comment="to be encrypted")


def _add_redirection(change: Transaction, receivers: Mapping[int, int]) -> None:
    change.add_chain(_REDIRECT_CHAIN, Hook.INPUT, _AFTER_FIREWALLS)
    for port in sorted(set(receivers.values())):
        direct = nf.destination_port(TransportProtocol.UDP, port)
        change.add_rule(_REDIRECT_CHAIN, direct, nf.drop(), comment="not through the VXLAN port")
    for version, port in receivers.items():
        esp_in_udp = (_match_port(Hook.INPUT), _IS_ESP, _match_peer(Hook.INPUT, version))
        change.add_rule(_REDIRECT_CHAIN, *esp_in_udp, nf.set_udp_port(port), comment=f"to its socket, IPv{version}")


def _match_port(hook: Hook) -> nf.Expression:
    """Datagrams to a VXLAN port that are not inside ESP."""
    return nf.protocol(TransportProtocol.UDP) + _IS_CLEARTEXT[hook] + nf.in_set((PacketField.DESTINATION_PORT,), _PORTS)


def _match_peer(hook: Hook, version: int) -> nf.Expression:
    return nf.in_set((_PEER_FIELDS[hook][version],), _PEERS[version])


def count_cleartext_drops() -> dict[str, int]:
    """Return the numbers of cleartext packets that were dropped since the rules were last written."""
    try:
        return {
            f"clear-{where}": sum(rule.packets for rule in readback.list_rules(TABLE, _CLEARTEXT_CHAINS[hook]))
            for hook, where in ((Hook.INPUT, "in"), (Hook.OUTPUT, "out"))
        }
    except NftError, OSError:
        return {}
