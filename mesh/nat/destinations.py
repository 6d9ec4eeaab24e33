"""Decides where datagrams may go before the receiver has proved that it is a peer, and how many.

Candidates and source addresses are claims of a member, and may belong to a third party. The budget is shared by all
attempts and links of a router, so it holds whatever members send. Source: docs/protocol/nat.md, "Limits".
"""

from ipaddress import ip_address

from mesh.base.config import Limits, MeshConfig
from mesh.base.rate_limit import SourceLimiter, TokenBucket, source_of
from mesh.base.underlay import Underlay
from mesh.nat.interfaces import Address

_BROADCAST = ip_address("255.255.255.255")


class UnverifiedDestinations:
    """The filter and the budget for addresses that have not answered a connectivity check."""

    def __init__(self, config: MeshConfig, underlay: Underlay, limits: Limits) -> None:
        self._underlay = underlay
        self._overlay_subnets = config.overlay_subnets
        self._total = TokenBucket(limits.total_check_burst, limits.total_check_rate)
        self._by_host = SourceLimiter(limits.check_burst, limits.check_rate, limits.sources)

    def is_eligible(self, address: Address) -> bool:
        """Whether an address can be another host's on the underlay."""
        host = ip_address(address[0])
        special = (
            host.is_loopback or host.is_link_local or host.is_multicast or host.is_unspecified or host == _BROADCAST
        )
        if address[1] == 0 or special or any(host in subnet for subnet in self._overlay_subnets):
            return False
        return not self._underlay.find_objection(address[0])

    def take_datagram(self, address: Address, now: float) -> bool:
        """Charge one datagram to the budget; False if it must not be sent."""
        # The total is tested first, so that a host's bucket is full again before other hosts can evict it.
        allowed = self._total.tokens(now) >= 1 and self._by_host.take(source_of(address[0]), now)
        return allowed and self._total.take(now)
