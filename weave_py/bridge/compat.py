"""Updates the chains and addresses that releases up to 0.3.0 have left."""

from collections.abc import Collection
from ipaddress import IPv4Interface

from linux.netlink.rtnetlink import Rtnetlink
from linux.nft.own_tables import FIREWALL

# The chains of `inet weave` that are deleted at an upgrade. The last release that writes them is 0.3.0.
RETIRED_CHAINS = ("udp_sockets",)


def remove_transmit_guard() -> None:
    """Delete the chain that guards the transmit devices of 0.3.0, once they are gone. Raises NftError, OSError."""
    description = FIREWALL.describe()
    description.absent_chains.add("transmit_devices")
    FIREWALL.ensure(description)


def mark_addresses(bridge: str, addresses: Collection[IPv4Interface], protocol: int) -> None:
    """Mark these addresses with our protocol number, which releases up to 0.2.0 did not set. Raises OSError."""
    with Rtnetlink() as host:
        link = host.get_link(bridge)
        for entry in () if link is None else host.dump_addresses(link.index, None):
            # No release has set a metric or a lifetime, and marking would reset the operator's values.
            is_plain = entry.is_permanent and not (entry.protocol or entry.metric)
            if is_plain and isinstance(cidr := entry.cidr, IPv4Interface) and cidr in addresses:
                host.set_address_protocol(entry.ifindex, cidr, protocol)
