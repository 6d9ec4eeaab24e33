"""Imports the parts of the router that its flags call for, so that one without IPAM, DNS or CNI starts faster."""

from typing import TYPE_CHECKING

from weave_py.shared.config.settings import Settings

if TYPE_CHECKING:
    from weave_py.router.addresses.component import IpamComponent
    from weave_py.router.cni.component import Pods
    from weave_py.router.cni.owner_relay import OwnerRelay
    from weave_py.router.cni.policy_client import PolicyClient
    from weave_py.router.containers.bound_addresses import BoundAddresses
    from weave_py.router.containers.released_addresses import ReleasedAddresses
    from weave_py.router.names.component import DnsComponent
    from weave_py.router.names.internal import InternalContainers


class Parts:
    """The classes of the optional parts; None for one that is turned off."""

    ipam: type[IpamComponent] | None = None
    bound_addresses: type[BoundAddresses] | None = None
    released_addresses: type[ReleasedAddresses] | None = None
    names: type[DnsComponent] | None = None
    internal_containers: type[InternalContainers] | None = None
    pods: type[Pods] | None = None
    owner_relay: type[OwnerRelay] | None = None
    policy_client: type[PolicyClient] | None = None

    def __init__(self, settings: Settings) -> None:
        if settings.ipalloc_range is not None:
            from weave_py.router.addresses.component import IpamComponent
            from weave_py.router.containers.bound_addresses import BoundAddresses
            from weave_py.router.containers.released_addresses import ReleasedAddresses

            self.ipam, self.bound_addresses, self.released_addresses = IpamComponent, BoundAddresses, ReleasedAddresses
        if settings.names is not None:
            from weave_py.router.names.component import DnsComponent
            from weave_py.router.names.internal import InternalContainers

            self.names, self.internal_containers = DnsComponent, InternalContainers
        if settings.socket_path:
            from weave_py.router.cni.component import Pods

            self.pods = Pods
        if settings.expect_npc:
            from weave_py.router.cni.owner_relay import OwnerRelay
            from weave_py.router.cni.policy_client import PolicyClient

            self.owner_relay, self.policy_client = OwnerRelay, PolicyClient
