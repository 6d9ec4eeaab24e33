"""Makes conntrack see the packets of the bridge, and tells it of the containers' connections that it has missed.

It would take the first sender of such a connection for its client. If that is the server, the rules would stall an
allowed connection, or pass a denied one. Only a container's sockets show which end has dialled.
"""

import contextlib
from collections.abc import Iterator
from ipaddress import ip_interface
from socket import IPPROTO_TCP

from linux.errors import HostError
from linux.netlink.conntrack import Conntrack, FiveTuple
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.sock_diag import SocketDiagnostics
from linux.netns import run_in_namespace
from weave_py.policy.kernel.bridge import ensure_br_netfilter, load_br_netfilter
from weave_py.router.bridge.firewall.rules import remove_policy_rules
from weave_py.router.bridge.ports.discovery import AttachedContainer, scan_bridge


def begin_tracking(bridge: str, proc: str) -> None:
    """Prepare the host for its first rules. Blocks. weave-npc reports it if br_netfilter stays off."""
    # Without these entries the rules still hold for new connections.
    with contextlib.suppress(HostError, OSError), Conntrack() as conntrack:
        for container in scan_bridge(bridge, proc):
            # The container may have ended.
            with contextlib.suppress(HostError, OSError):
                for connection in _list_connections(container) if container.port != bridge else ():
                    conntrack.add_established(connection)
    load_br_netfilter()
    ensure_br_netfilter(bridge)


def remove_rules(bridge: str) -> None:
    """Remove the tables, and let the bridge's packets bypass netfilter again. Blocks. Raises HostError, OSError."""
    if remove_policy_rules():
        with Rtnetlink() as host:
            if link := host.get_link(bridge):
                host.disable_netfilter(link.index)


def _list_connections(container: AttachedContainer) -> Iterator[FiveTuple]:
    """Yield a container's TCP connections in the mesh, each from the client to the server."""
    own = {ip_interface(cidr).packed for cidr in container.cidrs}
    with run_in_namespace(container.namespace, SocketDiagnostics) as sockets:
        listening = sockets.list_listening_ports()
        for local, remote, port, remote_port in sockets.list_connections():
            if local in own and remote not in own:
                ends = (remote, local, remote_port, port) if port in listening else (local, remote, port, remote_port)
                yield FiveTuple(*ends, IPPROTO_TCP)
