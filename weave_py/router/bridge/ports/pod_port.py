"""Stores a pod's network, container ID, interface and address in the alias of its port on the bridge. Sans-IO.

The kernel keeps the alias as long as the port exists. So a port's pod is known without a separate list, even if the
container's processes are not visible. `ip link` shows the alias.

A Kubernetes pod's NAMESPACE/NAME is an alternative name (altname) of the port, which `ip link` shows beside the alias.
It cannot be part of the alias: 0.4.0, to which a node may be rolled back, expects exactly five fields.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from urllib.parse import quote, unquote

from weave_py.router.bridge.ports.owners import PORT_PREFIX

_ALIAS_PREFIX = "weave-cni"
# The bytes left for the network's name: the kernel's limit, less container ID, interface, address and spaces.
_MAX_NETWORK_BYTES = 120
# The interface's name unless the runtime asks for another.
FIRST_INTERFACE = "eth0"
# This begins the identifier of a lease of weave-ipam, whose interface is another plugin's.
IPAM_PLUGIN_PREFIX = "ipam:"
_WEAVE_NET_ID_DIGITS = 7
# The kernel's limit for an altname, less "@" and the name of a port. Longer names of pods are truncated.
MAX_POD_NAME = 111
_SANDBOX_ID = re.compile(r"\b[0-9a-f]{64}\b")
_POD_NAME = re.compile(r"[a-z0-9-]+/[a-z0-9.-]+")


class PodPort(NamedTuple):
    """The pod interface behind a port."""

    network: str
    container: str
    interface: str
    cidr: str  # as `ip/prefix`

    def alias(self) -> str:
        """Encode the pod as an interface alias. A network name that is too long is replaced by its digest."""
        network = quote(self.network, safe="") or "-"
        if len(network) > _MAX_NETWORK_BYTES:
            network = hashlib.sha256(network.encode()).hexdigest()
        return f"{_ALIAS_PREFIX} {network} {self.container} {self.interface} {self.cidr}"

    def belongs_to(self, network: str) -> bool:
        """Return whether the pod belongs to a network, comparing the names as the alias stores them."""
        return PodPort(network, "", "", "").alias().split(" ")[1] == self.alias().split(" ")[1]

    @property
    def ident(self) -> str:
        """The identifier that owns the address in IPAM."""
        return derive_owner_id(self.container, self.interface)


def parse_pod_alias(alias: str) -> PodPort | None:
    """Parse an alias; None if it names no pod."""
    fields = alias.split(" ")
    if len(fields) != 5 or fields[0] != _ALIAS_PREFIX:
        return None
    return PodPort(unquote(fields[1]) if fields[1] != "-" else "", *fields[2:])


def derive_owner_id(container: str, interface: str) -> str:
    """Return the identifier that owns an address in IPAM: the container's ID, and the interface unless it is eth0."""
    return container if interface == FIRST_INTERFACE else f"{container}@{interface}"


def extract_container_id(ident: str) -> str:
    """Return the container of an identifier that the CNI plugin uses in IPAM. Other identifiers are unchanged."""
    return ident.removeprefix(IPAM_PLUGIN_PREFIX).partition("@")[0]


def derive_weave_net_port_name(container: str) -> str:
    """Return the name that Weave Net gives the port of a container."""
    return PORT_PREFIX + container[:_WEAVE_NET_ID_DIGITS]


def format_pod_name(namespace: str, name: str) -> str:
    """Return NAMESPACE/NAME; empty unless both are names of Kubernetes. podman gives a name but no namespace."""
    pod = f"{namespace}/{name}"
    return pod if _POD_NAME.fullmatch(pod) else ""


def list_altnames(pod: str, port: str) -> tuple[str, str]:
    """Return a port's altname, and the one to use if another interface or an ending sandbox of the pod has that."""
    return pod[:MAX_POD_NAME], f"{pod[:MAX_POD_NAME]}@{port}"


def parse_pod_name(altnames: Iterable[str]) -> str:
    """Return the NAMESPACE/NAME among a port's altnames; empty if there is none."""
    return next(filter(_POD_NAME.fullmatch, (altname.partition("@")[0] for altname in altnames)), "")


def replace_container_ids(text: str, names: Mapping[str, str]) -> str:
    """Replace the IDs of sandboxes in a message by the names of their pods, where `names` has them."""
    return _SANDBOX_ID.sub(lambda match: names.get(match[0]) or match[0], text)
