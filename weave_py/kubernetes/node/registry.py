"""The format of the ConfigMap that lists a cluster's peers and holds the locks for their removal. Sans-IO.

Weave Net 2.8 reads and writes the annotations of `kube-system/weave-net` too, so their values must match byte for
byte. Three annotations are ours, and 2.8 preserves them unread. One has the number of nodes that began the first
ring, and whether a ring exists. The others have the range, for new nodes, weave-npc and the Helm chart.
The `SecurityRecord` is in the ConfigMap's data, from which deploy/hand-back takes variables.
"""

import json
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from weave_py.kubernetes.node.peers import name_of
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.pod_subnet import PEERS_ANNOTATION, RANGE_ANNOTATION
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, Object

NAMESPACE, NAME = "kube-system", "weave-net"
MANAGER = "kube-peers.weave.works"
_RING_ANNOTATION = "weave-py/ring"
_INVALID_KEY_CHARACTERS = re.compile(r"[^A-Za-z0-9\-_./]")


class RegistryEntry(NamedTuple):
    """A registry entry: a peer name as text, and the name of its node."""

    peer: str
    node: str


class RingRecord(NamedTuple):
    """The number of nodes that began the ring, 0 if it is older than the ConfigMap, and whether it exists."""

    nodes: int
    founded: bool


class SecurityRecord(NamedTuple):
    """How a cluster uses its password."""

    # The password only authenticates peers.
    is_cleartext: bool
    # Some members have no password yet.
    is_migrating: bool


def read_security(document: Object) -> SecurityRecord | None:
    """The record; None if no router with a password has run in this cluster."""
    content = document.get("data") or {}
    if "frames" not in content:
        return None
    return SecurityRecord(content["frames"] == "cleartext", content.get("password") == "optional")


def with_security(document: Object, record: SecurityRecord) -> Object | None:
    """The document with this record; None if it has that already."""
    if read_security(document) == record:
        return None
    frames = "cleartext" if record.is_cleartext else "encrypted"
    password = "optional" if record.is_migrating else "required"
    return {**document, "data": {**(document.get("data") or {}), "frames": frames, "password": password}}


def _get_annotations(document: Object) -> dict[str, str]:
    return document["metadata"].get("annotations") or {}


def _with_annotations(document: Object, annotations: dict[str, str]) -> Object:
    return {**document, "metadata": {**document["metadata"], "annotations": annotations}}


def listed_peers(document: Object) -> list[RegistryEntry]:
    """The registered peers. Raises KubeError if the list cannot be parsed, since replacing it would lose peers."""
    text = _get_annotations(document).get(PEERS_ANNOTATION)
    if not text:
        return []
    try:
        return [
            RegistryEntry(str(entry["PeerName"]), str(entry["NodeName"])) for entry in json.loads(text)["Peers"] or []
        ]
    except (ValueError, KeyError, TypeError) as error:
        raise KubeError(f"the list of peers in ConfigMap {NAMESPACE}/{NAME} cannot be read: {text[:80]!r}") from error


def list_nodes_of(document: Object, peer: str) -> set[str]:
    """The nodes for which a peer is listed."""
    return {entry.node for entry in listed_peers(document) if entry.peer == peer}


def _with_list(document: Object, peers: Sequence[RegistryEntry]) -> Object:
    entries = [{"PeerName": peer, "NodeName": node} for peer, node in peers]
    text = json.dumps({"Peers": entries}, separators=(",", ":"), ensure_ascii=False)
    return _with_annotations(document, {**_get_annotations(document), PEERS_ANNOTATION: text})


def with_peer(document: Object, added: RegistryEntry) -> Object | None:
    """The document with the peer added; None if it is listed. An entry with another node's name is corrected."""
    peers = listed_peers(document)
    if added in peers:
        return None
    return _with_list(document, [*(entry for entry in peers if entry.peer != added.peer), added])


def without_peer(document: Object, peer: str) -> Object:
    return _with_list(document, [entry for entry in listed_peers(document) if entry.peer != peer])


def lock_name(peer: str) -> str:
    """The annotation that locks the removal of a peer."""
    return f"{MANAGER}/{_INVALID_KEY_CHARACTERS.sub('_', peer)}"


def lock_holder(document: Object, peer: str) -> str:
    """The peer that holds the lock; empty if there is none."""
    return _get_annotations(document).get(lock_name(peer), "")


def with_lock(document: Object, peer: str, holder: str) -> Object:
    return _with_annotations(document, {**_get_annotations(document), lock_name(peer): holder})


def without_lock(document: Object, peer: str) -> Object:
    return _with_annotations(document, {k: v for k, v in _get_annotations(document).items() if k != lock_name(peer)})


def holds_locks(document: Object, holder: str) -> bool:
    return holder in _get_annotations(document).values()


def without_locks_of(document: Object, holder: str) -> Object:
    """Release all locks of a peer."""
    return _with_annotations(document, {k: v for k, v in _get_annotations(document).items() if v != holder})


def departed(document: Object, own: RegistryEntry, nodes: Collection[str]) -> list[RegistryEntry]:
    """The listed peers whose node does not exist, or whose node is ours and has come back with another peer name."""
    others = (entry for entry in listed_peers(document) if entry.peer != own.peer)
    return [entry for entry in others if entry.node not in nodes or entry.node == own.node]


def ring(document: Object) -> RingRecord | None:
    """The ring annotation; None if it is missing or malformed."""
    try:
        recorded = json.loads(_get_annotations(document).get(_RING_ANNOTATION, "null"))
        return RingRecord(int(recorded["Nodes"]), bool(recorded["Founded"]))
    except ValueError, KeyError, TypeError:
        return None


def with_ring(document: Object, recorded: RingRecord) -> Object:
    text = json.dumps({"Nodes": recorded.nodes, "Founded": recorded.founded}, separators=(",", ":"))
    return _with_annotations(document, {**_get_annotations(document), _RING_ANNOTATION: text})


def with_range(document: Object, address_range: str, annotation: str = RANGE_ANNOTATION) -> Object | None:
    """The document with a range, by default as the ring's; None if it has that already."""
    annotations = _get_annotations(document)
    if annotations.get(annotation) == address_range:
        return None
    return _with_annotations(document, {**annotations, annotation: address_range})


def may_have_ring(document: Object) -> bool:
    """Whether pods may have addresses. Weave Net records only its peers."""
    recorded = ring(document)
    return bool(listed_peers(document)) if recorded is None else recorded.founded


def was_entry_lost(document: Object, node: Object) -> bool:
    """Whether a node's peer is unlisted only because the ConfigMap was deleted and created again.

    A peer is removed when its Node is deleted, or gets another peer. Neither has happened if the Node is older than the
    list, has no entry in it, and still has its router's annotation. A list that counts nodes was begun by a router
    without a ring, as in a new installation, where the stored ring is not valid.
    """
    recorded = ring(document)
    if (recorded and recorded.nodes) or any(entry.node == name_of(node) for entry in listed_peers(document)):
        return False
    if not _get_annotations(node).get(BRIDGE_ADDRESSES):
        return False
    return bool(node["metadata"]["creationTimestamp"] < document["metadata"]["creationTimestamp"])


def is_first_peer(document: Object, own: RegistryEntry) -> bool:
    """Whether we are the first peer: neither a ring nor another peer is recorded."""
    return ring(document) is None and all(entry == own for entry in listed_peers(document))
