"""Restricts multicast in a container to its own subnets, and keeps router advertisements out.

All subnets share one layer 2 network, so a container would otherwise receive the multicast of other subnets. Router
advertisements are refused by a sysctl or, if that cannot be written, by a rule. The rules are in the table `inet weave`
of the container's namespace, in one chain for each interface. Call `limit` in that namespace.
"""

from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Interface, IPv4Network

from linux.nft import readback
from linux.nft.expressions import accept, drop, icmpv6, in_interface, ip_destination, ip_source
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NftMessage, commit
from linux.sysctl import accepts_advertisements

TABLE = "weave"
MULTICAST_RANGE = "224.0.0.0/4"
_ROUTER_ADVERTISEMENT = 134


def apply_filter(interface: str, addresses: Sequence[str]) -> None:
    """Accept multicast only from the subnets of these `ip/prefix`; without any, remove the rules. Raises NftError."""
    chain = f"multicast-{interface}"
    if not addresses:
        _remove_chain(chain)
        return
    subnets = sorted({IPv4Interface(cidr).network for cidr in addresses if ":" not in cidr})
    commit(_build_rules(chain, interface, tuple(subnets), accepts_advertisements(interface)))


# The result is cached, because a starting pod waits for the encoding, and most pods get the same rules.
@lru_cache(maxsize=64)
def _build_rules(chain: str, interface: str, subnets: tuple[IPv4Network, ...], drop_ra: bool) -> Sequence[NftMessage]:
    change = Transaction(TABLE)
    change.ensure_table()
    change.add_chain(chain, Hook.INPUT)
    change.flush_chain(chain)
    if drop_ra:
        change.add_rule(chain, in_interface(interface), icmpv6(_ROUTER_ADVERTISEMENT), drop())
    for subnet in subnets:
        change.add_rule(
            chain, in_interface(interface), ip_source(str(subnet)), ip_destination(MULTICAST_RANGE), accept()
        )
    change.add_rule(chain, in_interface(interface), ip_destination(MULTICAST_RANGE), drop())
    return change.messages


def _remove_chain(chain: str) -> None:
    chains = readback.list_chains(TABLE)
    if chain not in chains:
        return
    with Transaction(TABLE) as change:
        if chains == (chain,):
            change.delete_table()
        else:
            change.delete_chain(chain)
