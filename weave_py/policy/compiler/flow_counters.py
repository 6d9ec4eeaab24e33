"""The chains and dynamic sets in which the kernel counts flows. Sans-IO.

A flow is a source, a destination after NAT, a protocol and a port. Rules that give a packet its final verdict jump to
the chain `allowed` or `denied`, which counts the packet and applies the verdict. Established connections never get
there. The first packet of a known flow costs two look-ups; all other checks apply to new flows only.

Each source address has a rate limit on new flows, so that one port scan cannot fill a set. A full set or an exceeded
limit changes no verdict: the packet only increments the counter of the last rule.
"""

from typing import NamedTuple

from linux.nft import expressions as nf
from linux.nft.elements import Key, SetMember
from linux.nft.ruleset import ChainType, Hook, Transaction
from weave_py.policy.model.traffic import Protocol

ALLOWED, DENIED = "allowed", "denied"
# An element stays this many seconds after its last packet, which is long enough for weave-npc to restart.
ELEMENT_TIMEOUT_S = 300.0
# The base chain that counts the flows from pods to this node. It runs after `to-node`, which may deny them.
_TO_NODE, _TO_NODE_PRIORITY = "allowed-to-node", 102
_FROM_BRIDGE = "allowed-from-bridge"
# The base chain for the flows from this node to pods. It must precede all chains that masquerade, since these end the
# hook.
_FROM_NODE, _FROM_NODE_PRIORITY = "allowed-from-node", -199
_MAX_PORTLESS_FLOWS = 4096
_ADDRESS_KEYS = {4: Key.IPV4, 6: Key.IPV6}
_ADDRESS_FIELDS = {
    4: (nf.PacketField.SOURCE4, nf.PacketField.DESTINATION4),
    6: (nf.PacketField.SOURCE6, nf.PacketField.DESTINATION6),
}


class _Limits(NamedTuple):
    """The flows of one address family, and the rate and burst of new flows from one source."""

    flows: int
    per_second: int
    burst: int


_LIMITS = {ALLOWED: _Limits(65_536, 50, 8192), DENIED: _Limits(8192, 5, 1024)}


class FlowSet(NamedTuple):
    """The set of the flows with one verdict and IP version, of protocols either with or without ports."""

    verdict: str
    version: int
    has_ports: bool

    @property
    def name(self) -> str:
        return f"{self.verdict}{self.version}" + ("" if self.has_ports else "-portless")

    @property
    def fields(self) -> tuple[nf.PacketField, ...]:
        port = (nf.PacketField.DESTINATION_PORT,) if self.has_ports else ()
        return *_ADDRESS_FIELDS[self.version], nf.PacketField.PROTOCOL, *port

    @property
    def key_type(self) -> tuple[Key, ...]:
        address, port = _ADDRESS_KEYS[self.version], (Key.PORT,) if self.has_ports else ()
        return address, address, Key.PROTOCOL, *port

    def split_key(self, key: bytes) -> tuple[bytes, bytes, int, int]:
        """Return the source, destination, protocol and port (0 without one) in an element's key."""
        size = 4 if self.version == 4 else 16
        return key[:size], key[size : 2 * size], key[2 * size], int.from_bytes(key[2 * size + 4 : 2 * size + 6], "big")


FLOW_SETS = tuple(
    FlowSet(verdict, version, has_ports) for verdict in _LIMITS for version in (4, 6) for has_ports in (True, False)
)


def name_new_flow_chain(verdict: str) -> str:
    """The chain for flows that are not in their set. Its last rule counts the packets that found no room."""
    return f"{verdict}-new"


def add_flow_counters(transaction: Transaction, bridge: str, *, enabled: bool, audits: bool = False) -> None:
    """Complete the chains `allowed` and `denied` of a new table. Unless `enabled`, they count nothing."""
    for verdict, statement in ((ALLOWED, nf.accept()), (DENIED, nf.accept() if audits else nf.drop())):
        if enabled:
            _add_counting_rules(transaction, verdict, statement)
        transaction.add_rule(verdict, statement)
    if enabled:
        _add_input_chain(transaction, bridge)
        _add_output_chain(transaction, bridge)


def _add_input_chain(transaction: Transaction, bridge: str) -> None:
    """Add the chain that counts flows to this node.

    Conntrack would miss short connections, and NodeLocal DNS exempts its packets from it.
    """
    may_be_first = nf.ct_state(nf.ConntrackState.NEW | nf.ConntrackState.UNTRACKED)
    transaction.add_chain(_FROM_BRIDGE)
    transaction.add_chain(_TO_NODE, Hook.INPUT, _TO_NODE_PRIORITY)
    transaction.add_rule(_TO_NODE, may_be_first, nf.in_interface(bridge), nf.jump(_FROM_BRIDGE))
    for is_first in (
        nf.ct_state(nf.ConntrackState.NEW),
        nf.protocol(Protocol.UDP),
        nf.tcp_flags(nf.TcpFlag.SYN, nf.TcpFlag.SYN),
    ):
        transaction.add_rule(_FROM_BRIDGE, is_first, nf.jump(ALLOWED))


def _add_output_chain(transaction: Transaction, bridge: str) -> None:
    """Add the chain that counts this node's flows to its own pods.

    No policy applies to them, but one will as soon as such a pod moves.
    """
    # A chain of this type sees only the first packet of each connection.
    transaction.add_chain(_FROM_NODE, Hook.POSTROUTING, _FROM_NODE_PRIORITY, kind=ChainType.NAT)
    is_own = nf.has_socket() + nf.out_interface(bridge) + nf.from_this_host()
    transaction.add_rule(_FROM_NODE, is_own, nf.ct_state(nf.ConntrackState.NEW), nf.jump(ALLOWED))


def _add_counting_rules(transaction: Transaction, verdict: str, statement: nf.Expression) -> None:
    new_flows = name_new_flow_chain(verdict)
    transaction.add_chain(new_flows)
    # A packet from the middle of a connection may be a reply, whose destination port is not a server's port.
    # An untracked SYN-ACK does count: the rules judge such replies as a flow of their own.
    for is_not_first in (
        nf.ct_state(nf.ConntrackState.INVALID),
        nf.tcp_flags(nf.TcpFlag(0), nf.TcpFlag.SYN),
        nf.ct_state(nf.ConntrackState.NEW) + nf.tcp_flags(nf.TcpFlag.ACK, nf.TcpFlag.ACK),
    ):
        transaction.add_rule(new_flows, is_not_first, statement, comment="opens no connection")
    for flow_set in (flow_set for flow_set in FLOW_SETS if flow_set.verdict == verdict):
        size = _LIMITS[verdict].flows if flow_set.has_ports else _MAX_PORTLESS_FLOWS
        transaction.add_dynamic_set(flow_set.name, flow_set.key_type, size=size, timeout=ELEMENT_TIMEOUT_S)
        count = nf.update_set(flow_set.fields, flow_set.name, nf.counter())
        rate_limit = b""
        if flow_set.has_ports:
            transaction.add_rule(verdict, nf.in_set(flow_set.fields, flow_set.name, negate=True), nf.jump(new_flows))
            transaction.add_rule(verdict, count, statement)
            rate_limit = _add_source_limit(transaction, flow_set)
        protocols = transaction.add_anonymous_set(Key.PROTOCOL, (SetMember(bytes((number,))) for number in Protocol))
        belongs_here = nf.in_set((nf.PacketField.PROTOCOL,), protocols, negate=not flow_set.has_ports)
        transaction.add_rule(new_flows, belongs_here, rate_limit, count, statement)
    transaction.add_rule(new_flows, nf.counter(), statement, comment="no room for this flow")


def _add_source_limit(transaction: Transaction, flow_set: FlowSet) -> nf.Expression:
    """Add the set of rate limits by source address, and return the match for packets within their limit."""
    limits, name = _LIMITS[flow_set.verdict], f"{flow_set.name}-sources"
    transaction.add_dynamic_set(name, flow_set.key_type[0], size=limits.flows, timeout=ELEMENT_TIMEOUT_S)
    return nf.update_set(flow_set.fields[:1], name, nf.limit(limits.per_second, limits.burst))
