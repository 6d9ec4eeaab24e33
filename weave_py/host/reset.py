"""Removes all links and packet rules of ours and of Weave Net 2.8 from a host.

Containers lose their interfaces. The multicast rules in their namespaces are removed first, while the namespaces can
still be found by way of the ports.
"""

import contextlib
import errno
from functools import partial

from linux import netns
from linux.errors import HostError
from linux.netlink.iproute import IPRoute
from linux.netlink.links import by_name, links
from linux.netlink.rtnetlink import Link
from linux.nft.wire import NftError
from weave_py.host.bridge.device import DATAPATH, error_text
from weave_py.host.containers import multicast_filter as multicast
from weave_py.host.containers.discovery import containers
from weave_py.host.firewall import rules
from weave_py.host.firewall.iptables import remove_old
from weave_py.host.vxlan import external as vxlan
from weave_py.host.vxlan import per_peer as peer_vxlan

_PREFIX = "vethwe"


def reset(bridge: str) -> list[str]:
    """Remove links and rules; returns their names. Raises HostError."""
    removed: list[str] = []
    for container in containers(bridge):
        # The container may end meanwhile, and its rules with it.
        with contextlib.suppress(HostError, NftError, OSError):
            netns.inside(container.namespace, partial(multicast.limit, container.interface, ()))
    try:
        with IPRoute() as ip:
            master = by_name(bridge)
            index = None if master is None else master.index
            removed += [link.name for link in links() if _is_ours(link, bridge, index) and _deleted(ip, link)]
        removed += rules.remove()
        removed += remove_old(bridge)
    except (NftError, OSError) as error:
        raise HostError(f"unable to remove everything: {error_text(error)}") from error
    return removed


def _is_ours(link: Link, bridge: str, index: int | None) -> bool:
    named = link.name == bridge or link.name.startswith(_PREFIX)
    device = vxlan.is_ours(link, index) or peer_vxlan.is_ours(link)
    return named or device or (link.name, link.kind) == (DATAPATH, "openvswitch")


def _deleted(ip: IPRoute, link: Link) -> bool:
    """Delete a link; False if it was already gone, like the second end of a veth pair."""
    try:
        ip.link("del", index=link.index)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
        return False
    return True
