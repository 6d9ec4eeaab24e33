"""Restricts multicast in a container to its own subnets, and keeps router advertisements out.

All subnets share one layer 2 network, so a container would otherwise receive the multicast of other subnets. Router
advertisements are refused by a sysctl or, if that cannot be written, by a rule. The rules are in the table `inet weave`
of the container's namespace, in one chain for each interface. Call `apply_filter` in that namespace.

Such a chain costs time for every packet that the container receives. A pod has a classic BPF filter at the egress of
its port instead, which cached flows skip. Source: tc-bpf(8), linux/filter.h.
"""

from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Interface, IPv4Network

from linux.netlink.traffic_control import EGRESS, Filter, TrafficControl
from linux.nft import readback
from linux.nft.expressions import accept, drop, icmp, in_interface, ip_destination, ip_source
from linux.nft.ruleset import Hook, Transaction
from linux.nft.table import Table
from linux.nft.wire import NftMessage, commit
from linux.sysctl import accepts_advertisements

TABLE = "weave"
MULTICAST_RANGE = "224.0.0.0/4"
_ROUTER_ADVERTISEMENT = 134
_PORT_PRIORITY = 1
_LOAD_WORD, _LOAD_HALF, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x28, 0x54, 0x15, 0x06
_ETHERTYPE, _SOURCE, _DESTINATION, _HAS_VLAN_TAG = 12, 26, 30, 0xFFFFF030
# TC_ACT_UNSPEC and TC_ACT_SHOT.
_CONTINUE, _DROP = (_RETURN, 0, 0, 0xFFFFFFFF), (_RETURN, 0, 0, 2)
# These instructions end the program unless the frame is untagged IPv4 multicast.
_SELECT_MULTICAST = (
    (_LOAD_HALF, 0, 0, _ETHERTYPE),
    (_JUMP_IF_EQUAL, 0, 5, 0x0800),
    (_LOAD_WORD, 0, 0, _HAS_VLAN_TAG),
    (_JUMP_IF_EQUAL, 0, 3, 0),
    (_LOAD_WORD, 0, 0, _DESTINATION),
    (_AND, 0, 0, 0xF0000000),
    (_JUMP_IF_EQUAL, 1, 0, 0xE0000000),
    _CONTINUE,
)


def apply_filter(interface: str, addresses: Sequence[str]) -> None:
    """Accept multicast only from the subnets of these `ip/prefix`; without any, remove the rules. Raises NftError."""
    chain = f"multicast-{interface}"
    if not addresses:
        _remove_chain(chain)
        return
    commit(_build_rules(chain, interface, _list_subnets(addresses), accepts_advertisements(interface)))


def apply_port_filter(host: TrafficControl, port: int, addresses: Sequence[str]) -> None:
    """Let a port pass multicast only from the subnets of these `ip/prefix`. Raises OSError."""
    program = [*_SELECT_MULTICAST]
    for subnet in _list_subnets(addresses):
        program += [(_LOAD_WORD, 0, 0, _SOURCE), (_AND, 0, 0, int(subnet.netmask))]
        program += [(_JUMP_IF_EQUAL, 0, 1, int(subnet.network_address)), _CONTINUE]
    host.attach_classic_filter(port, EGRESS, _PORT_PRIORITY, [*program, _DROP])


def restore_port_filter(host: TrafficControl, port: int, addresses: Sequence[str]) -> None:
    """Call `apply_port_filter` unless a filter has its place. Raises OSError."""
    if all(entry.priority != _PORT_PRIORITY for entry in host.list_filters(port, EGRESS)):
        apply_port_filter(host, port, addresses)


def is_port_filter(entry: Filter) -> bool:
    """Return whether `apply_port_filter` attached this filter."""
    return entry.instructions[: len(_SELECT_MULTICAST)] == _SELECT_MULTICAST


def _list_subnets(addresses: Sequence[str]) -> tuple[IPv4Network, ...]:
    return tuple(sorted({IPv4Interface(cidr).network for cidr in addresses if ":" not in cidr}))


# The result is cached, because a starting pod waits for the encoding, and most pods get the same rules.
@lru_cache(maxsize=64)
def _build_rules(chain: str, interface: str, subnets: tuple[IPv4Network, ...], drop_ra: bool) -> Sequence[NftMessage]:
    change = Transaction(TABLE)
    change.ensure_table()
    change.add_chain(chain, Hook.INPUT)
    change.flush_chain(chain)
    if drop_ra:
        change.add_rule(chain, in_interface(interface), icmp(6, _ROUTER_ADVERTISEMENT), drop())
    for subnet in subnets:
        change.add_rule(
            chain, in_interface(interface), ip_source(str(subnet)), ip_destination(MULTICAST_RANGE), accept()
        )
    change.add_rule(chain, in_interface(interface), ip_destination(MULTICAST_RANGE), drop())
    return change.messages


def _remove_chain(chain: str) -> None:
    chains = readback.list_chains(TABLE)
    if chains == (chain,):
        Table(TABLE).remove()
    elif chain in chains:
        with Transaction(TABLE) as change:
            change.delete_chain(chain)
