"""What the other nodes have published about their pods, in the mesh or in their Nodes. The newer version counts.

A publication outlasts its router's absence, since the pods do. It ends with its Node, or when that node boots.
Source: docs/protocol/extensions.md, "Owners".
"""

import contextlib
from collections.abc import Mapping
from sys import intern
from typing import NamedTuple

from weave_py.policy.model.objects import Carrier, Node, PodAddresses, PodKey, format_addresses, parse_addresses

Pods = Mapping[PodKey, PodAddresses]
_HEADER = ""


class Publication(NamedTuple):
    """A node's pods."""

    node: str = ""
    boot_id: str = ""
    version: int = 0  # grows for as long as the node does not boot
    pods: Pods = {}

    def encode_changes(self, previous: Pods) -> dict[str, str]:
        """Return the rows that lead from the previous pods to this publication."""
        rows = {_HEADER: f"{self.node} {self.boot_id} {self.version}"}
        rows |= {"/".join(key): "" for key in previous.keys() - self.pods.keys()}
        for key, (uid, *lists) in self.pods.items() - previous.items():
            rows["/".join(key)] = " ".join((uid, *(",".join(format_addresses(one)) for one in lists)))
        return rows

    def apply_changes(self, rows: Mapping[str, str]) -> "Publication":
        """Return this publication with the rows applied.

        A malformed row withdraws its pod. Raises ValueError if the header is withdrawn or malformed.
        """
        node, boot_id, version = rows.get(_HEADER, "").split(" ")[:3]
        pods = dict(self.pods)
        for pod in rows.keys() - {_HEADER}:
            namespace, _, name = pod.partition("/")
            pods.pop((namespace, name), None)
            with contextlib.suppress(ValueError):
                uid, *lists = rows[pod].split(" ")[:3]
                addresses, outdated = (parse_addresses(filter(None, one.split(","))) for one in lists)
                pods[intern(namespace), name] = PodAddresses(uid, addresses, outdated)
        return Publication(node, boot_id, int(version), pods)


class Publications:
    def __init__(self) -> None:
        # The names of the nodes whose annotations state each carrier.
        self.nodes_using: dict[Carrier, set[str]] = {carrier: set() for carrier in Carrier}
        self._nodes: dict[str, Node] = {}
        self._newest: dict[str, Publication] = {}
        # What the mesh has now. The nodes of another cluster in the same mesh may have our nodes' names.
        self._by_peer: dict[int, Publication] = {}
        self._by_boot: dict[tuple[str, str], Publication] = {}

    def get_pods(self, node: str) -> Pods | None:
        return self._newest[node].pods if node in self._newest else None

    def has_ready_node(self, carrier: Carrier) -> bool:
        return any(self._nodes[name].is_ready for name in self.nodes_using[carrier])

    def list_awaited_nodes(self) -> list[str]:
        """The nodes that are ready and publish in the mesh, but whose publication has not arrived."""
        return sorted(
            name for name in self.nodes_using[Carrier.MESH] - self._newest.keys() if self._nodes[name].is_ready
        )

    def put_node(self, node: Node) -> None:
        held = self._newest.get(node.name)
        self.delete_node(node.name)
        self._nodes[node.name] = node
        self.nodes_using[node.carrier].add(node.name)
        if node.pod_addresses is not None:
            self._newest[node.name] = Publication(node.name, node.boot_id, node.pods_version, node.pod_addresses)
        for known in (held if node.carrier is Carrier.MESH else None, self._by_boot.get((node.name, node.boot_id))):
            if known is not None:
                self._keep_if_newer(known)

    def delete_node(self, name: str) -> None:
        self._newest.pop(name, None)
        if node := self._nodes.pop(name, None):
            self.nodes_using[node.carrier].remove(name)

    def apply_changes(self, peer: int, rows: Mapping[str, str]) -> str:
        """Take a peer's rows, and return the name of its node; empty if it has left the mesh."""
        previous = self._by_peer.pop(peer, Publication())
        self._by_boot.pop((previous.node, previous.boot_id), None)
        try:
            new = previous.apply_changes(rows)
        except ValueError:
            return ""
        self._by_peer[peer] = self._by_boot[new.node, new.boot_id] = new
        self._keep_if_newer(new)
        return new.node

    def forget_peers(self) -> None:
        """Prepare for the full states that a new connection to the router begins with."""
        self._by_peer.clear()
        self._by_boot.clear()

    def _keep_if_newer(self, new: Publication) -> None:
        node, held = self._nodes.get(new.node), self._newest.get(new.node)
        is_valid = node is not None and node.boot_id == new.boot_id
        if is_valid and (held is None or new.version >= held.version):
            self._newest[new.node] = new
