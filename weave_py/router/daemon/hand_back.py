"""Rollback to Weave Net 2.8: removes our devices and rules, and keeps the bridge and the containers' interfaces.

The slow part is done while the router still forwards (`disable_container_offloads`), the rest after it has exited
(`hand_back`).

Our VXLAN devices have the names and the UDP port of 2.8's own, and like our firewall rules they outlive the router.
2.8 finds and uses the bridge, its addresses and the containers' veths. With the bridge type `bridge` it forwards
captured frames unchanged, so transmit checksum offload must be turned off in the containers.
"""

import contextlib
from dataclasses import dataclass
from functools import partial

from fastdp.senders import remove_labels
from fastdp.vxlan_devices import is_per_peer_vxlan, remove_per_peer_vxlans
from linux import netns
from linux.errors import HostError, as_host_error
from linux.ethtool import disable_checksum_offload
from linux.netlink.links import list_bridge_ports, list_links
from linux.nft.wire import NftError
from weave_py.router.bridge.device import BridgeType, get_bridge_type
from weave_py.router.bridge.expose import remove_derived_addresses
from weave_py.router.bridge.firewall import rules
from weave_py.router.bridge.ports.discovery import is_container_port, list_containers, list_undiscovered_ports
from weave_py.router.bridge.tap import TAP_NAME
from weave_py.router.bridge.vxlan import external
from weave_py.shared.runtime.hooks import HAND_BACK

# These are loaded now, since containers are cut off from the router's exit until Weave Net has started.
_FEATURE_STEPS = HAND_BACK.load()


@dataclass(frozen=True, slots=True)
class OffloadResult:
    """The ports whose containers `disable_container_offloads` has handled, and a report of what was done and what is
    left.
    """

    ports: frozenset[str] = frozenset()
    lines: tuple[str, ...] = ()


def has_abandoned_data_path() -> bool:
    """Return whether a router has left rules or VXLAN devices on this host, and none runs. Raises HostError."""
    with as_host_error("unable to list the interfaces"):
        links = list_links()
    # The TAP device lasts as long as its router's process, whether that answers requests or not.
    if any(link.name == TAP_NAME for link in links):
        return False
    return rules.has_rules() or any(external.is_ours(link, None) or is_per_peer_vxlan(link) for link in links)


def hand_back(bridge: str, before: OffloadResult | None = None, *, keeps_policy: bool = False) -> list[str]:
    """Finish the rollback, with no router running. Return a report of what was done and is left. Raises HostError.

    `before` is the result of `disable_container_offloads`, if that was called. It is called again if there are new
    containers.
    """
    of_features = [name for remove in _FEATURE_STEPS for name in remove(bridge)]
    devices = *external.remove_vxlans(bridge), *remove_per_peer_vxlans()
    with as_host_error(f"unable to change {bridge}", NftError):
        remove_labels(bridge)
    opened = [
        f"Weave Net exposes the DNS address in {network}: to close this host again, run its 'weave hide net:{network}'"
        for network in sorted(rules.read_exposure().closed)
        if ":" not in network
    ]
    removed = (
        *remove_derived_addresses(bridge),
        *of_features,
        *devices,
        *rules.remove_rules(),
        *(() if keeps_policy else rules.remove_policy_rules()),
    )
    if before is None or not _list_container_ports(bridge) <= before.ports:
        before = disable_container_offloads(bridge)
    return [*(f"removed {name}" for name in removed), *opened, *before.lines]


def disable_container_offloads(bridge: str) -> OffloadResult:
    """Turn off checksum offload on the bridge and in the containers, which a running router tolerates. Raises
    HostError.
    """
    if get_bridge_type(bridge) is not BridgeType.BRIDGE:
        # There is no bridge, or an Open vSwitch datapath that computes the checksums itself.
        return OffloadResult(_list_container_ports(bridge))
    lines, handled_ports = [], _list_container_ports(bridge)
    with as_host_error(f"unable to change {bridge}"):
        disable_checksum_offload(bridge)
        attached = list_containers(bridge)
        for container in attached:
            # The container may exit meanwhile.
            with contextlib.suppress(HostError, OSError):
                netns.run_in_namespace(container.namespace, partial(disable_checksum_offload, container.interface))
                lines.append(f"checksums of container {container.ident} are computed in software")
    for port in list_undiscovered_ports(bridge, attached):
        lines.append(f"unable to find the container behind {port}: run 'ethtool -K eth0 tx off' in it")
    lines.append("the device 'datapath' is missing: start Weave Net with --no-fastdp (WEAVE_NO_FASTDP=1)")
    return OffloadResult(handled_ports, tuple(lines))


def _list_container_ports(bridge: str) -> frozenset[str]:
    return frozenset(port.name for port in list_bridge_ports(bridge) if is_container_port(port))
