"""Derives the addresses to dial from the nodes of the cluster. Sans-IO.

A node's last IPv4 InternalIP is preferred, then its ExternalIP, then an IPv6 address in the same order (Weave Net 2.8
dials only IPv4). A node without either is dialled at the provisional address that its router publishes. Our own node,
recognised by name or address, is skipped, and so are the nodes that the DaemonSet does not select.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address

from weave_py.kubernetes.plugin.placement import ALL_BUT_WINDOWS, selects_node
from weave_py.shared.kube_api.resource import PROVISIONAL_ADDRESS, Object

NETWORK_UNAVAILABLE = "NetworkUnavailable"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
_ADDRESS_TYPES = ("InternalIP", "ExternalIP")
# The pod specs of the routers' DaemonSets.
PodSpecs = Sequence[Object]
DEFAULT_POD_SPECS: PodSpecs = (ALL_BUT_WINDOWS,)


def trim_node(node: Object) -> Object:
    """Reduce a Node to the fields that are needed, in the same structure. Kubelet heartbeats do not change them."""
    meta, status = node["metadata"], node.get("status") or {}
    address = get_provisional_address(node)
    conditions = [c for c in status.get("conditions") or [] if c.get("type") in (NETWORK_UNAVAILABLE, "Ready")]
    return {
        "metadata": {
            "name": meta["name"],
            "labels": meta.get("labels") or {},
            "annotations": {PROVISIONAL_ADDRESS: address} if address else {},
        },
        "spec": {"taints": (node.get("spec") or {}).get("taints") or []},
        "status": {
            "allocatable": {"pods": (status.get("allocatable") or {}).get("pods")},
            "addresses": [a for a in status.get("addresses") or [] if a.get("type") in _ADDRESS_TYPES],
            "conditions": [{k: c.get(k) for k in ("type", "status", "reason")} for c in conditions],
        },
    }


def name_of(node: Object) -> str:
    return str(node["metadata"]["name"])


def condition_of(node: Object, kind: str) -> Object | None:
    """The node's condition of this type, or None."""
    conditions = (node.get("status") or {}).get("conditions") or []
    return next((condition for condition in conditions if condition.get("type") == kind), None)


def is_ready(pod: Object) -> bool:
    return (condition_of(pod, "Ready") or {}).get("status") == "True"


def get_revision(pod: Object) -> object:
    """The version of its DaemonSet's template that a pod has."""
    return pod["metadata"].get("labels", {}).get("controller-revision-hash")


def address_of(node: Object) -> str:
    """The address at which to dial a node, IPv6 in brackets; empty if it has none."""
    groups = (_list_addresses(node, kind, family) for family in (4, 6) for kind in _ADDRESS_TYPES)
    address = next((addresses[-1] for addresses in groups if addresses), get_provisional_address(node))
    return f"[{address}]" if ":" in address else address


def list_node_addresses(node: Object) -> list[str]:
    """All IP addresses of a node."""
    listed = [text for family in (4, 6) for kind in _ADDRESS_TYPES for text in _list_addresses(node, kind, family)]
    return listed or list(filter(None, [get_provisional_address(node)]))


def has_address(node: Object) -> bool:
    """Whether the node's status has an IP address."""
    return any(_list_addresses(node, kind, 4, 6) for kind in _ADDRESS_TYPES)


def find_host_ip(node: Object) -> str:
    """The address that the kubelet gives the node's pods with the host's network; empty if there is none."""
    texts = (text for kind in _ADDRESS_TYPES for text in _list_addresses(node, kind, 4, 6))
    return next(texts, get_provisional_address(node))


def get_provisional_address(node: Object) -> str:
    text = str((node["metadata"].get("annotations") or {}).get(PROVISIONAL_ADDRESS, ""))
    return text if _parse_family(text) else ""


def _list_addresses(node: Object, kind: str, *families: int) -> list[str]:
    entries = (node.get("status") or {}).get("addresses") or []
    texts = (str(entry.get("address")) for entry in entries if entry.get("type") == kind)
    return [text for text in texts if _parse_family(text) in families]


@lru_cache(maxsize=4096)
def _parse_family(text: str) -> int | None:
    """Return an address's IP family; None for a host name, which is not resolved here."""
    try:
        return ip_address(text).version
    except ValueError:
        return None


def is_own(node: Object, own_node: str, own_addresses: Collection[str]) -> bool:
    """Whether the node is ours, by its name or by one of this host's addresses."""
    if name_of(node) == own_node:
        return True
    return any(address in own_addresses for address in list_node_addresses(node))


def runs_router(node: Object, pod_specs: PodSpecs = DEFAULT_POD_SPECS) -> bool:
    return any(selects_node(pod_spec, node) for pod_spec in pod_specs)


def kubelet_is_alive(node: Object) -> bool:
    """Whether the node's kubelet posts its status. The node may still be NotReady, as it is without a network."""
    ready = condition_of(node, "Ready")
    return ready is None or ready.get("status") != "Unknown"


def map_addresses(nodes: Iterable[Object]) -> dict[str, str]:
    """The IP address at which each node is dialled, by the node's name."""
    return {name_of(node): address_of(node).strip("[]") for node in nodes}


def map_down_nodes(nodes: Iterable[Object]) -> dict[str, str]:
    """Like `map_addresses`, for the nodes whose kubelet is not alive."""
    return map_addresses(node for node in nodes if not kubelet_is_alive(node))


def peer_addresses(
    nodes: Iterable[Object], own_node: str, own_addresses: Collection[str], pod_specs: PodSpecs = DEFAULT_POD_SPECS
) -> list[str]:
    """The addresses of all other nodes, in the order of the nodes, without duplicates."""
    others = (node for node in nodes if runs_router(node, pod_specs) and not is_own(node, own_node, own_addresses))
    return [address for address in dict.fromkeys(map(address_of, others)) if address]


@dataclass(slots=True)
class DialTargets:
    """The addresses that the router dials. `initial` are those with which it started, which may be outdated."""

    own_node: str
    own_addresses: Collection[str]
    initial: Collection[str] = ()
    pod_specs: PodSpecs = DEFAULT_POD_SPECS  # a change needs an `update`
    _current: dict[str, None] = field(default_factory=dict)
    # The address of each node, by its name; empty for one that is not dialled.
    _by_node: dict[str, str] = field(default_factory=dict)

    def add(self, node: Object) -> list[str] | None:
        """Return the addresses to dial for a new or changed node; None if targets may go, which needs an `update`."""
        name, address = name_of(node), self._find_address(node)
        if self._by_node.get(name, None if name == self.own_node else address) != address:
            return None
        self._by_node[name] = address
        if not address or address in self._current:
            return []
        self._current[address] = None
        return [address]

    def _find_address(self, node: Object) -> str:
        return "".join(peer_addresses([node], self.own_node, self.own_addresses, self.pod_specs))

    def update(self, nodes: Sequence[Object], *, dropping: bool) -> tuple[list[str], bool] | None:
        """Return the addresses to dial, and whether they replace the previous ones; None if nothing changes.

        Targets are removed only if `dropping` is set. A node list without our own node may be wrong, and never causes
        a removal.
        """
        self._by_node = {name_of(node): self._find_address(node) for node in nodes}
        desired = dict.fromkeys(filter(None, self._by_node.values()))
        added = [address for address in desired if address not in self._current]
        gone = any(address not in desired for address in (*self._current, *self.initial))
        if gone and dropping and any(is_own(node, self.own_node, self.own_addresses) for node in nodes):
            self._current, self.initial = desired, ()
            return list(desired), True
        if not added:
            return None
        self._current |= desired
        return added, False
