"""The interfaces through which CNI calls use the rest of the router. Sans-IO."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol

from weave_py.router.cni.exemptions import Exemption
from weave_py.shared.ipam.interfaces import Cidr

# (bridge, pod network) -> this host's gateway address in that network. Raises CniError.
ChooseGateway = Callable[[str, IPv4Network], Awaitable[IPv4Address]]


class PodPolicy(Protocol):
    """The network policy controller, which learns of a pod's start and end.

    `pod` has the pod's CNI_ARGS, and under the key `interface` the sandbox and name that identify the interface.
    """

    async def describe_obstacle(self) -> str:
        """Return why every pod would be refused now; empty if pods can start."""

    async def announce_pod(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """Let the rules be written while the pod's interface is created. This only saves time, and never fails."""

    async def wait_until_enforced(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """Wait until the rules for a pod with these addresses are enforced. Raises CniError on a timeout."""

    async def report_removal(self, pod: Mapping[str, str]) -> None:
        """Report that a pod's interface was removed, so the next user of its addresses is another pod."""


class PreviousOwners(Protocol):
    """What the previous owners of addresses have left on any host."""

    async def clear_address(self, cidr: Cidr) -> None:
        """Delete the conntrack entries of an address that has just got a new owner. Raises OSError."""


class AntiSpoofing(Protocol):
    """The anti-spoofing filters of pods' ports."""

    async def protect_pod(self, port: str, exemption: Exemption) -> None:
        """Attach a filter to the port of a new interface."""

    async def forget_removed_ports(self, container: str) -> None:
        """Drop the filters of a pod's removed ports, so that its other ports lose their addresses."""

    async def find_mac_owner(self, mac: bytes) -> str:
        """Describe the interface that already has this MAC address; empty if none has."""
