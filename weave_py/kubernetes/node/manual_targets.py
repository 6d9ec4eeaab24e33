"""Keeps the targets that `weave connect` gave a node, such as the nodes of another cluster that shares this mesh.

A node's other targets come from the cluster, and are replaced at each start and when a Node is deleted. Every target
that did not come from there is manual, and is stored until `weave forget`.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence

from mesh.tcp import split_peer
from weave_py.kubernetes.node.peers import name_of
from weave_py.shared.kube_api.resource import Object
from weave_py.shared.store.store import Store

_KEY = "manual-peers"


class ManualTargets:
    """The targets that the operator has added to a node's router.

    `peers` are the targets for this start. Methods that use the store raise StoreError.
    """

    def __init__(self, store: Store, peers: Iterable[str]) -> None:
        self._store = store
        self.stored = (store.flag(_KEY) or "").split()
        self._from_cluster = set(peers).difference(self.stored)
        self._awaited = set(self.stored)

    async def on_targets_changed(self, targets: Sequence[str]) -> None:
        """Store the manual ones among all of the router's targets."""
        manual = [target for target in targets if target not in self._from_cluster]
        if manual != self.stored:
            await asyncio.to_thread(self._store.set_flag, _KEY, " ".join(manual))
            self.stored = manual

    def add_nodes(self, addresses: Iterable[str]) -> None:
        """Record targets that come from the cluster, before the router gets them."""
        self._from_cluster.update(addresses)

    def list_departed(self, addresses: Collection[str]) -> list[str]:
        """Return the cluster's targets that are no longer among the `addresses` of its nodes."""
        return sorted(self._from_cluster.difference(addresses))

    def remove_nodes(self, addresses: Iterable[str]) -> None:
        """Forget targets of the cluster, after the router has."""
        self._from_cluster.difference_update(addresses)

    def list_awaited(self, nodes: Collection[Object], nicknames: Iterable[str]) -> list[str]:
        """Return the targets from before the start, until the mesh has had a peer that is none of the `nodes`.

        `nodes` is empty while they are unknown. It does not matter through which target that peer was reached.
        """
        if not self._awaited:
            return []
        names = set(map(name_of, nodes))
        if names and not names.issuperset(filter(None, nicknames)):
            self._awaited.clear()
        local = names | {entry.get("address") for node in nodes for entry in node["status"]["addresses"]}
        return [target for target in self.stored if target in self._awaited and _parse_host(target) not in local]


def _parse_host(target: str) -> str:
    split = split_peer(target)
    return target if isinstance(split, str) else split[0]
