"""Finds the input chains of other programs that close a port of this host. The functions raise HostError, OSError.

The mesh's port counts as closed if a chain drops the connections from known peers, from the uplink's subnet and from a
public address. A router that knows no peer may be the first of its mesh, with a firewall that is prepared for the
others. Its port therefore also counts as open if it is open to a private network, or to certain other hosts.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import NamedTuple

from linux.nft.ruleset import Hook
from weave_py.router.bridge.foreign_rules import packets
from weave_py.router.bridge.foreign_rules.chains import list_chains_for_version, open_chain
from weave_py.router.bridge.foreign_rules.model import Chain, Rule, Traffic
from weave_py.router.bridge.foreign_rules.tracing import Matcher, Trace, match_exactly, trace_drops, trace_packet

# If this many peers are all refused, the others need not be traced.
_TRACED_PEERS = 16


class MeshPort(NamedTuple):
    """The router's TCP port, the addresses of its peers and targets, and the bridges that lead to other hosts."""

    number: int
    peers: Sequence[IPv4Address | IPv6Address]
    underlay_bridges: Collection[str]
    overlay: Sequence[IPv4Network | IPv6Network]  # the containers' ranges, since the bridge may have no address in them

    def choose_version(self) -> int:
        """Return the IP version with which peers are expected to connect."""
        versions = {peer.version for peer in self.peers} or set(filter(packets.has_uplink_address, (4, 6)))
        if len(versions) < 2:
            return max(versions, default=4)
        # Without a peer that uses it, IPv6 does not count if its rules have merely been forgotten.
        is_intended = bool(self.peers) or self._replace(number=packets.ANY_PORT)._is_closed(6)
        return 6 if is_intended and not self._is_closed(6) else 4

    def trace_refusal(self, chain: Chain, version: int) -> Trace | None:
        """If the chain closes the port, return the trace of the connection that gets furthest."""
        peers = [peer for peer in self.peers if peer.version == version][:_TRACED_PEERS]
        trace = trace_inbound(chain, packets.build_peer_connections(self.number, version, peers))
        if trace is None or peers:
            return trace
        connections, local = packets.build_possible_connections(self.number, version, self.underlay_bridges)
        local += [network for network in self.overlay if network.version == version]
        return trace if trace_inbound(chain, connections, partial(_match_other_hosts, local)) else None

    def _is_closed(self, version: int) -> bool:
        for base in list_chains_for_version(Hook.INPUT, version):
            with open_chain(base) as chain:
                if self.trace_refusal(chain, version):
                    return True
        return False


def trace_inbound(chain: Chain, arriving: Iterable[Traffic], matches: Matcher = match_exactly) -> Trace | None:
    """If an input chain drops all these packets, return the trace of the packet that gets furthest.

    A packet has the mark 0, unless a rule on its way may change that.
    """
    traces = []
    for packet in arriving:
        traces.append(trace_packet(chain, packet._replace(mark=0), matches=matches))
        if not traces[-1].is_dropped:
            return None
        depends_on_mark = not trace_drops(chain, [packet], matches=matches)
        if depends_on_mark and any(rule.alters for rule in _list_passed_rules(packet._replace(mark=0))):
            return None
    return max(traces, key=lambda trace: trace.position, default=None)


def _list_passed_rules(packet: Traffic) -> Iterator[Rule]:
    """Yield the rules of all tables that may apply to a packet for this host."""
    for hook in (Hook.PREROUTING, Hook.INPUT):
        for base in list_chains_for_version(hook, packet.version):
            with open_chain(base) as chain:
                matched = trace_packet(chain, packet).matched
            yield from matched


def _match_other_hosts(local: Collection[IPv4Network | IPv6Network], rule: Rule, packet: Traffic) -> bool | None:
    """Match like `match_exactly`, but skip a rule for one of the `local` networks: loopback, or containers.

    A rule that also matches an adjacent address is for a wider network, such as 10.0.0.0/8, which may have peers.
    """
    applies = match_exactly(rule, packet)
    for network in local if applies is None else ():
        first, bits = int(network[0]), network.max_prefixlen
        inside, *adjacent = (
            match_exactly(rule, packet._replace(source=(source % 2**bits).to_bytes(bits // 8, "big")))
            for source in (first + min(1, network.num_addresses - 1), first - 1, first + network.num_addresses)
        )
        if inside and not any(adjacent):
            return False
    return applies
