"""The ConfigMap that lists a cluster's peers, and the locks for their removal. No I/O.

`kube-system/weave-net` has no data, only annotations. Weave Net 2.8 reads and writes them as well, so their texts are
equal to the byte. One annotation is ours: the number of nodes when the first ring was created, and whether a ring
exists; 2.8 keeps it unread.
"""

import json
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from weave_py.kube.errors import KubeError
from weave_py.kube.peers import is_heard, runs_router
from weave_py.kube.resource import Object

NAMESPACE, NAME = "kube-system", "weave-net"
MANAGER = "kube-peers.weave.works"
_PEERS = f"{MANAGER}/peers"
_RING = "weave-py/ring"
_FOREIGN = re.compile(r"[^A-Za-z0-9\-_./]")


class Listed(NamedTuple):
    """A peer, with its name as text, and its node."""

    peer: str
    node: str


class Ring(NamedTuple):
    """The number of nodes when the first peer recorded it, and whether a ring exists."""

    nodes: int
    founded: bool


def _annotations(document: Object) -> dict[str, str]:
    return document["metadata"].get("annotations") or {}


def _annotated(document: Object, annotations: dict[str, str]) -> Object:
    return {**document, "metadata": {**document["metadata"], "annotations": annotations}}


def listed_peers(document: Object) -> list[Listed]:
    """The peers in the list. Raises KubeError if it cannot be parsed: a new list would lose peers."""
    text = _annotations(document).get(_PEERS)
    if not text:
        return []
    try:
        return [Listed(str(entry["PeerName"]), str(entry["NodeName"])) for entry in json.loads(text)["Peers"] or []]
    except (ValueError, KeyError, TypeError) as error:
        raise KubeError(f"the list of peers in ConfigMap {NAMESPACE}/{NAME} cannot be read: {text[:80]!r}") from error


def _with_list(document: Object, peers: Sequence[Listed]) -> Object:
    entries = [{"PeerName": peer, "NodeName": node} for peer, node in peers]
    text = json.dumps({"Peers": entries}, separators=(",", ":"), ensure_ascii=False)
    return _annotated(document, {**_annotations(document), _PEERS: text})


def with_peer(document: Object, added: Listed) -> Object | None:
    """The document with the peer added; None if it is listed. An entry with another node's name is corrected."""
    peers = listed_peers(document)
    if added in peers:
        return None
    return _with_list(document, [*(entry for entry in peers if entry.peer != added.peer), added])


def without_peer(document: Object, peer: str) -> Object:
    return _with_list(document, [entry for entry in listed_peers(document) if entry.peer != peer])


def lock_name(peer: str) -> str:
    """The annotation that locks the removal of a peer."""
    return f"{MANAGER}/{_FOREIGN.sub('_', peer)}"


def lock_holder(document: Object, peer: str) -> str:
    """The peer that holds the lock; empty if there is none."""
    return _annotations(document).get(lock_name(peer), "")


def with_lock(document: Object, peer: str, holder: str) -> Object:
    return _annotated(document, {**_annotations(document), lock_name(peer): holder})


def without_lock(document: Object, peer: str) -> Object:
    return _annotated(document, {k: v for k, v in _annotations(document).items() if k != lock_name(peer)})


def holds_locks(document: Object, holder: str) -> bool:
    return holder in _annotations(document).values()


def without_locks_of(document: Object, holder: str) -> Object:
    """Release all locks of a peer."""
    return _annotated(document, {k: v for k, v in _annotations(document).items() if v != holder})


def departed(document: Object, own: Listed, nodes: Collection[str]) -> list[Listed]:
    """The listed peers whose node does not exist, or is ours and came back with another peer name."""
    others = (entry for entry in listed_peers(document) if entry.peer != own.peer)
    return [entry for entry in others if entry.node not in nodes or entry.node == own.node]


def ring(document: Object) -> Ring | None:
    """The record about the ring; None if there is none, or if it is malformed."""
    try:
        said = json.loads(_annotations(document).get(_RING, "null"))
        return Ring(int(said["Nodes"]), bool(said["Founded"]))
    except (ValueError, KeyError, TypeError):
        return None


def with_ring(document: Object, said: Ring) -> Object:
    text = json.dumps({"Nodes": said.nodes, "Founded": said.founded}, separators=(",", ":"))
    return _annotated(document, {**_annotations(document), _RING: text})


def begins_ring(document: Object, own: Listed) -> bool:
    """Whether no other peer is recorded before us."""
    return ring(document) is None and all(entry == own for entry in listed_peers(document))


def consensus(document: Object, nodes: Sequence[Object]) -> int:
    """N for `--ipalloc-init consensus=N` of a node without a ring.

    The first ring needs a majority of the nodes, ours included. If there may be one already, or the first node counted
    another number, a second ring must be prevented even while the owners of the first are slow to connect: then N is
    the number of all nodes that the cluster hears. (A large group of later nodes, cut off from all owners, could still
    create another.)
    """
    count, said = router_count(nodes), ring(document)
    if said is not None and not said.founded and said.nodes == count:
        return count
    return max(1, 2 * sum(runs_router(node) and is_heard(node) for node in nodes) - 2)


def router_count(nodes: Sequence[Object]) -> int:
    """The expected number of routers, ours included."""
    return max(1, sum(map(runs_router, nodes)))
