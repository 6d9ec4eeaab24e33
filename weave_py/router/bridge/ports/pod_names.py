"""Writes and reads the names of Kubernetes pods, NAMESPACE/NAME, at their ports (`pod_port` has the format).

The functions block, and raise OSError.
"""

import contextlib
import errno
from collections.abc import Mapping

from linux.netlink.links import list_bridge_ports
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.router.bridge.ports.pod_port import (
    derive_weave_net_port_name,
    list_altnames,
    parse_pod_alias,
    parse_pod_name,
)


def name_port(port: str, pod: str) -> None:
    """Store a pod's name at its port. A port that is gone, or has a name already, is left alone."""
    with Rtnetlink() as host:
        link = host.get_link(port)
        if link is None or parse_pod_name(link.altnames):
            return
        for altname in list_altnames(pod, port):
            try:
                host.add_altname(link.index, altname)
                return
            except OSError as error:
                if error.errno not in (errno.EEXIST, errno.ENODEV):
                    raise


class PortNames:
    """The names of the pods on a bridge, at one moment."""

    def __init__(self, names: Mapping[str, str]) -> None:
        # The names by container ID, or by the name of the port if Weave Net created it.
        self._names = names

    def find(self, container: str) -> str:
        """Return NAMESPACE/NAME for the ID of a pod's sandbox; empty if it is unknown."""
        return self._names.get(container) or self._names.get(derive_weave_net_port_name(container), "")


def read_port_names(bridge: str) -> PortNames:
    """Read the names at all ports of a bridge. Does not raise: names only serve to describe pods."""
    names = {}
    with contextlib.suppress(OSError):
        for port in list_bridge_ports(bridge):
            if name := parse_pod_name(port.altnames):
                pod = parse_pod_alias(port.alias)
                names[port.name if pod is None else pod.container] = name
    return PortNames(names)
