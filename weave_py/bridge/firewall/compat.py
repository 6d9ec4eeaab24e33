"""What the firewall does only for older releases."""

from linux.nft.own_tables import FIREWALL

# The chains of `inet weave` that are deleted at an upgrade. The last release that writes them is 0.3.0.
RETIRED_CHAINS = ("udp_sockets",)


def remove_transmit_guard() -> None:
    """Delete the chain that guards the transmit devices of 0.3.0, once they are gone. Raises NftError, OSError."""
    description = FIREWALL.describe()
    description.absent_chains.add("transmit_devices")
    FIREWALL.ensure(description)
