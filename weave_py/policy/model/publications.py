"""What the other nodes have published about their pods, in the mesh or in their Nodes. The newer version counts.

A publication outlasts its router's absence, since the pods do. It ends with its Node, or when that node boots.

In a *large* cluster a publication also describes the pods. Any member can forge gossip, so descriptions count only
if the key in the Node's annotation has signed all of them. A node without such descriptions in the mesh keeps its last
ones. It is *silent*, as is one that is not ready.
Source: docs/protocol/extensions.md, "Owners".
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import blake2b
from sys import intern
from typing import NamedTuple

from weave_py.policy.model.descriptions import (
    MAX_DESCRIPTIONS,
    NO_SANDBOX,
    TEMPLATE_MARK,
    Template,
    encode_template,
    parse_description,
    parse_template,
)
from weave_py.policy.model.objects import Carrier, Node, Pod, PodAddresses, PodKey, format_addresses, parse_addresses

Pods = Mapping[PodKey, PodAddresses]
Descriptions = Mapping[PodKey, Pod]
# Signs a statement in a context, as `mesh.session.signatures` does.
Sign = Callable[[bytes, bytes], bytes]
_HEADER = ""
_SIGNATURE_CONTEXT = b"weave-npc descriptions\0"


class Publication(NamedTuple):
    """A node's pods."""

    node: str = ""
    boot_id: str = ""
    version: int = 0  # grows for as long as the node does not boot
    pods: Pods = {}
    described: Descriptions = {}
    # In hex. It is empty in a small cluster, and while the descriptions may be outdated.
    signature: str = ""
    # Only a receiver has these: the templates by the keys of their rows, and the hash of each described pod's row.
    templates: Mapping[str, Template] = {}
    hashes: Mapping[PodKey, bytes] = {}

    def add_signature(self, sign: Sign) -> Publication:
        hashes = (_hash_row("/".join(key), self._encode_pod(key)) for key in self.described)
        return self._replace(signature=sign(_SIGNATURE_CONTEXT, self._make_statement(hashes)).hex())

    def is_signed_by(self, key: str) -> bool:
        """Whether a received publication has exactly the descriptions that this key, in hex, has signed."""
        from mesh.session.signatures import verify_signature  # late, since a small cluster does not need PyNaCl

        try:
            statement = self._make_statement(self.hashes.values())
            return verify_signature(bytes.fromhex(key), _SIGNATURE_CONTEXT, statement, bytes.fromhex(self.signature))
        except ValueError:
            return False

    def _make_statement(self, hashes: Iterable[bytes]) -> bytes:
        return f"{self.node} {self.boot_id} {self.version} ".encode() + b"".join(sorted(hashes))

    def encode_changes(self, previous: Publication) -> dict[str, str]:
        """Return the rows that lead from the previous publication to this one."""
        rows = {_HEADER: f"{self.node} {self.boot_id} {self.version} {self.signature}".rstrip()}
        before, after = (dict(map(encode_template, one.described.values())) for one in (previous, self))
        rows |= dict.fromkeys(before.keys() - after.keys(), "") | dict(after.items() - before.items())
        changed = {key for key, _ in self.pods.items() ^ previous.pods.items()}
        changed.update(_list_differing_keys(previous.described, self.described))
        return rows | {"/".join(key): self._encode_pod(key) for key in changed}

    def _encode_pod(self, key: PodKey) -> str:
        entry, pod, fields = self.pods.get(key), self.described.get(key), []
        if entry:
            fields = [entry.uid, _join_addresses(entry.addresses), _join_addresses(entry.outdated)]
        if pod:
            fields = fields or [pod.uid, NO_SANDBOX, _join_addresses(pod.addresses)]
            fields += encode_template(pod)[0].removeprefix(TEMPLATE_MARK), pod.created
        return " ".join(fields)

    def apply_changes(self, rows: Mapping[str, str]) -> Publication:
        """Return this publication with the rows applied.

        A malformed row withdraws its pod. Raises ValueError if the header is withdrawn or malformed.
        """
        node, boot_id, version, *more = rows.get(_HEADER, "").split(" ")
        node, pods, templates = intern(node), dict(self.pods), dict(self.templates)
        shared = {key for key in rows if key.startswith(TEMPLATE_MARK)}
        for digest in shared:
            templates.pop(digest, None)
            with contextlib.suppress(ValueError):
                templates[intern(digest)] = parse_template(digest, rows[digest])
        described, hashes = (dict(self.described), dict(self.hashes)) if node == self.node else ({}, {})
        for pod in rows.keys() - shared - {_HEADER}:
            namespace, _, name = pod.partition("/")
            key, fields = (intern(namespace), name), rows[pod].split(" ")
            pods.pop(key, None)
            described.pop(key, None)
            hashes.pop(key, None)
            with contextlib.suppress(ValueError):
                addresses, outdated = (parse_addresses(filter(None, one.split(","))) for one in fields[1:3])
                pods[key] = PodAddresses(fields[0], addresses, outdated)
            if templates and len(described) < MAX_DESCRIPTIONS:
                with contextlib.suppress(ValueError):
                    described[key] = parse_description(key, node, fields, pods.get(key), templates)
                    hashes[key] = _hash_row(pod, rows[pod])
        return Publication(node, boot_id, int(version), pods, described, more[0] if more else "", templates, hashes)


def _hash_row(key: str, text: str) -> bytes:
    return blake2b(f"{key} {text}".encode(), digest_size=16).digest()


def _join_addresses(addresses: tuple[bytes, ...]) -> str:
    return ",".join(format_addresses(addresses))


def _list_differing_keys(before: Descriptions, after: Descriptions) -> list[PodKey]:
    return [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]


class Publications:
    def __init__(self) -> None:
        # The names of the nodes whose annotations state each carrier.
        self.nodes_using: dict[Carrier, set[str]] = {carrier: set() for carrier in Carrier}
        self._nodes: dict[str, Node] = {}
        self._newest: dict[str, Publication] = {}
        # What the mesh has now. The nodes of another cluster in the same mesh may have our nodes' names.
        self._by_peer: dict[int, Publication] = {}
        self._by_boot: dict[tuple[str, str], Publication] = {}
        self.silent_nodes: set[str] = set()
        # The ready nodes whose weave-npc does not describe its pods: that of 0.4.0, and any in a small cluster.
        self.undescribing_nodes: set[str] = set()
        self._describing_nodes: set[str] = set()
        # The last publication of each node whose descriptions have counted.
        self._described: dict[str, Publication] = {}

    def is_large(self, sparse_above: float) -> bool:
        """Whether the cluster has enough Nodes for a sparse mesh. Unlike peers, no node can invent those."""
        was_large = 2 * len(self._describing_nodes) > len(self._nodes)
        return len(self._nodes) > (sparse_above * 0.75 if was_large else sparse_above)

    def list_nodes(self) -> Collection[str]:
        return self._nodes.keys()

    def get_descriptions(self, node: str) -> Descriptions:
        return self._described[node].described if node in self._described else {}

    def is_describing(self, name: str) -> bool:
        """Whether a node is ready, and states that it describes its pods."""
        return name in self._describing_nodes and self._nodes[name].is_ready

    def may_have_unknown_pods(self, name: str) -> bool:
        """Whether a silent node can start pods, or has some that it has not described to us."""
        node = self._nodes[name]
        return node.is_ready or (node.carrier is not Carrier.NONE and name not in self._described)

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
        held, described = self._newest.get(node.name), self._described.get(node.name)
        self.delete_node(node.name)
        self._nodes[node.name] = node
        self.nodes_using[node.carrier].add(node.name)
        if node.pod_addresses is not None:
            self._newest[node.name] = Publication(node.name, node.boot_id, node.pods_version, node.pod_addresses)
        for known in (held if node.carrier is Carrier.MESH else None, self._by_boot.get((node.name, node.boot_id))):
            if known is not None:
                self._keep_if_newer(known)
        if node.describer is not None:
            self._describing_nodes.add(node.name)
        elif node.is_ready and node.carrier is not Carrier.NONE:
            self.undescribing_nodes.add(node.name)
        if described and described.boot_id == node.boot_id:
            self._described[node.name] = described
        self._review_descriptions(node.name)

    def delete_node(self, name: str) -> None:
        self._newest.pop(name, None)
        self._described.pop(name, None)
        for names in (self.silent_nodes, self.undescribing_nodes, self._describing_nodes):
            names.discard(name)
        if node := self._nodes.pop(name, None):
            self.nodes_using[node.carrier].remove(name)

    def apply_changes(self, peer: int, rows: Mapping[str, str]) -> str:
        """Take a peer's rows, and return the name of its node; empty if it has left the mesh."""
        previous = self._by_peer.pop(peer, Publication())
        self._by_boot.pop((previous.node, previous.boot_id), None)
        try:
            new = previous.apply_changes(rows)
        except ValueError:
            new = Publication()
        else:
            self._by_peer[peer] = self._by_boot[new.node, new.boot_id] = new
            self._keep_if_newer(new)
        for name in self._describing_nodes.intersection((previous.node, new.node)):
            self._review_descriptions(name)
        return new.node

    def forget_peers(self) -> None:
        """Prepare for the full states that a new connection to the router begins with."""
        self._by_peer.clear()
        self._by_boot.clear()
        self.silent_nodes.update(self._nodes)

    def _review_descriptions(self, name: str) -> None:
        node = self._nodes[name]
        peer, public_key = node.describer or (None, "")
        sent, held = self._by_peer.get(peer) if peer else None, self._described.get(name)
        self.silent_nodes.add(name)
        is_new = sent and (sent.node, sent.boot_id) == (name, node.boot_id) and sent.version >= (held or sent).version
        if sent and is_new and sent.signature and sent.is_signed_by(public_key):
            self._described[name] = sent
            # A node that is not ready may be cut off from the API server, and miss changes of its Pods.
            if node.is_ready:
                self.silent_nodes.remove(name)
        held = self._described.get(name)
        if held and node.pod_addresses and node.pods_version > held.version:
            # The annotation describes nobody, but an address's next owner must not pass for the previous one.
            owners = {address: entry.uid for entry in node.pod_addresses.values() for address in entry.addresses}
            pods = held.described.items()
            kept = {key: pod for key, pod in pods if all(owners.get(one, pod.uid) == pod.uid for one in pod.addresses)}
            self._described[name] = held._replace(described=kept)

    def _keep_if_newer(self, new: Publication) -> None:
        node, held = self._nodes.get(new.node), self._newest.get(new.node)
        is_valid = node is not None and node.boot_id == new.boot_id
        if is_valid and (held is None or new.version >= held.version):
            self._newest[new.node] = new
