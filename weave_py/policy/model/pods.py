"""The pods of the cluster, and the owner of each address.

An address has one owner. A pod's addresses are those that this node has admitted (`admit`), else those that its own
node has published, else those in its status, which arrives last. A status that the node has not seen comes first.
Several pods claim an address if a new pod is reported before the end of the old one. The same order then decides, and
after it the newest pod wins.

A Pod can be deleted, replaced or finished while its sandbox runs, as by `kubectl delete --force`. That neither gives
nor takes a permission: the pod *lingers* with its last labels, for as long as its addresses are admitted or published.
It does so under a key that includes its UID, since a StatefulSet gives its name to a new pod at once.

A node that is down, or whose weave-npc is, never withdraws what it has published. Another node's pod therefore lingers
for a limited time. Its addresses are then *unidentified*: they have no permissions, but keep their connections.

In a large cluster only the pods of `watched_nodes` come from the API server, and the others from their nodes'
descriptions. A description replaces no pod of another node: while its name is taken, its key includes its node.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from weave_py.policy.model.objects import (
    LINGERING_MARK,
    Pod,
    PodAddresses,
    PodKey,
    make_lingering_key,
    strip_lingering_key,
)
from weave_py.policy.model.policy import NamedPort, PolicyKey
from weave_py.policy.model.publications import Descriptions, Publications
from weave_py.policy.model.selector import Label


@dataclass(slots=True)
class DirtyKeys:
    """The keys of changed objects: pods (labels, addresses, existence), namespaces (labels), policies and nodes."""

    pods: set[PodKey] = field(default_factory=set)
    namespaces: set[str] = field(default_factory=set)
    policies: set[PolicyKey] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)
    cluster_policies: set[str] = field(default_factory=set)
    # The addresses of the pods that were removed although their sandboxes may still run.
    expired: set[bytes] = field(default_factory=set)


class PodModel:
    """The part of `Model` that knows nothing of policies."""

    def __init__(self) -> None:
        self.pods: dict[PodKey, Pod] = {}
        self.pods_in: dict[str, set[PodKey]] = {}
        self.pods_with: dict[Label, set[PodKey]] = {}
        self.pods_declaring: dict[NamedPort, set[PodKey]] = {}
        # The pods that claim each address, the owner first.
        self._claims: dict[bytes, tuple[PodKey, ...]] = {}
        self._admitted: dict[PodKey, tuple[bytes, ...]] = {}
        self.publications = Publications()
        # The number of published pods that have each address.
        self._published_counts: dict[bytes, int] = {}
        # The published pods, by node. Only nodes that publish have an entry.
        self._published: dict[str, Mapping[PodKey, PodAddresses]] = {}
        # The pods that may have a sandbox, but no publication that agrees with their status.
        self._unpublished: set[PodKey] = set()
        # The last entries of ended pods. Their node may see a Pod go before we do, and its status must not count again.
        self._withdrawn: dict[PodKey, PodAddresses] = {}
        # Each lingering pod, with the time at which `expire_remote_pods` first saw it.
        self._lingering_since: dict[PodKey, float | None] = {}
        self._nodes_at: dict[bytes, set[str]] = {}
        self._dirty = DirtyKeys()
        # The nodes whose pods come from the API server; None for all.
        self.watched_nodes: frozenset[str] | None = None
        # The descriptions that have been applied, by node.
        self._described: dict[str, Descriptions] = {}
        # The described pods that wait for their names.
        self._displaced: set[PodKey] = set()

    # --- pods ---

    def put_pod(self, new: Pod) -> None:
        """Take a pod from the API server."""
        if not self._is_watched(new.node):
            return
        previous = self.pods.get(new.key)
        if previous is not None and previous.is_described:
            self._remove_pod(previous)
            self._add_described(previous, is_displaced=True)
            previous = None
        if previous is not None and new == replace(previous, probes=new.probes, lacks_sandbox=new.lacks_sandbox):
            # No rule depends on these fields, which change with the containers' status.
            self.pods[new.key] = new
            return
        if previous is not None and previous.uid == new.uid and previous.node and not new.node:
            # This is a late event from before the scheduling of a pod that was fetched.
            return
        if previous is not None and previous.uid != new.uid and new.created < previous.created:
            # This is a late event about an earlier pod with this name.
            return
        if previous is not None and (previous.uid != new.uid or not new.runs_on(previous.node)):
            self.delete_pod(new.key)
        lingering = self.pods.get(make_lingering_key(new.key, new.uid))
        if lingering is not None and new.runs_on(lingering.node):
            # The kubelet has restored the mirror of a static pod.
            self._move_pod(lingering, new)
        else:
            self._store_pod(new)

    def _store_pod(self, new: Pod) -> None:
        previous = self.pods.get(new.key)
        before = self._claimed_addresses(previous)
        if previous is not None:
            self._unindex_pod(previous)
        self.pods[new.key] = new
        self._index_pod(new)
        self._dirty.pods.add(new.key)
        self._update_claims(new.key, before, self._claimed_addresses(new))

    def delete_pod(self, key: PodKey, uid: str = "") -> None:
        """Delete a pod, or let it linger. If `uid` is given, a pod with the same name but another UID stays."""
        pod = self.find_pod(key, uid)
        if pod is None:
            return
        lingering = make_lingering_key(key, pod.uid)
        if self._has_sandbox(pod) and lingering not in self.pods:
            self._move_pod(pod, replace(pod, key=lingering))
            self._lingering_since[lingering] = None
        else:
            self._remove_pod(pod)

    def expire_remote_pods(self, now: float, limit: float, unconfirmed_limit: float) -> float | None:
        """Remove other nodes' pods that have lingered too long, or whose address a node has; return the next deadline.

        The limits are in seconds. A node confirms that a sandbox has outlived its Pod by publishing the lingering key.
        """
        deadlines = []
        for key in list(self._displaced):
            if strip_lingering_key(key) not in self.pods:
                self._move_pod(self.pods[key], replace(self.pods[key], key=strip_lingering_key(key)))
        for key in [key for key in self._lingering_since if key not in self._admitted]:
            pod, since = self.pods[key], self._lingering_since[key]
            if since is None:
                since = self._lingering_since[key] = now
            is_confirmed = pod.is_described or key in self._published.get(pod.node, ())
            deadline = since + (limit if is_confirmed else unconfirmed_limit)
            if deadline <= now or any(address in self._nodes_at for address in self._claimed_addresses(pod)):
                self._dirty.expired.update(self._claimed_addresses(pod))
                self._remove_pod(pod)
            else:
                deadlines.append(deadline)
        return min(deadlines, default=None)

    def _move_pod(self, old: Pod, new: Pod) -> None:
        admitted = self._admitted.get(old.key)
        self._remove_pod(old)
        self._store_pod(new)
        if admitted is not None:
            self.admit(*new.key, new.uid, admitted)

    def _remove_pod(self, pod: Pod) -> None:
        before = self._claimed_addresses(pod)
        del self.pods[pod.key]
        self._admitted.pop(pod.key, None)
        self._withdrawn.pop(pod.key, None)
        self._lingering_since.pop(pod.key, None)
        self._displaced.discard(pod.key)
        self._unindex_pod(pod)
        self._dirty.pods.add(pod.key)
        self._update_claims(pod.key, before, ())

    def find_pod(self, key: PodKey, uid: str) -> Pod | None:
        """The API server's pod with this name and UID. `uid` may be empty, since some runtimes do not provide it."""
        pod = self.pods.get(key)
        return pod if pod is not None and uid in ("", pod.uid) and not pod.is_described else None

    def _index_pod(self, pod: Pod) -> None:
        self.pods_in.setdefault(pod.namespace, set()).add(pod.key)
        for pair in pod.labels.items():
            self.pods_with.setdefault(pair, set()).add(pod.key)
        for named, _ in pod.ports:
            self.pods_declaring.setdefault(named, set()).add(pod.key)

    def _unindex_pod(self, pod: Pod) -> None:
        remove_from_index(self.pods_in, pod.namespace, pod.key)
        for pair in pod.labels.items():
            remove_from_index(self.pods_with, pair, pod.key)
        for named, _ in pod.ports:
            remove_from_index(self.pods_declaring, named, pod.key)

    # --- described pods ---

    def _is_watched(self, node: str) -> bool:
        return self.watched_nodes is None or node in self.watched_nodes

    def set_watched_nodes(self, nodes: frozenset[str] | None, listed: Descriptions) -> None:
        """Change the source of the nodes' pods at once. `listed` has the Pods of the watches that begin to count."""
        earlier, self.watched_nodes = self.watched_nodes, nodes
        for pod in [pod for pod in self.pods.values() if pod.is_described == self._is_watched(pod.node)]:
            self._remove_pod(pod)
            successor, key = listed.get(pod.key), make_lingering_key(pod.key, pod.uid)
            is_listed = successor is not None and successor.uid == pod.uid and successor.runs_on(pod.node)
            # Its Pod is gone, or newer than the list.
            if pod.is_described and not is_listed and key not in self.pods:
                self._store_pod(lingering := replace(pod, key=key, is_described=False))
                self._lingering_since[key] = None
                self._remove_if_ended(lingering)
        for pod in listed.values():
            self.put_pod(pod)
        self._described = {node: pods for node, pods in self._described.items() if not self._is_watched(node)}
        for node in self.publications.list_nodes() if earlier is None else earlier:
            self._update_described(node)

    def _update_described(self, node: str) -> None:
        if self._is_watched(node):
            return
        before, after = self._described.pop(node, {}), self.publications.get_descriptions(node)
        if after:
            self._described[node] = after
        for key in [key for key, pod in before.items() if after.get(key) is not pod]:
            for held in filter(None, map(self.pods.get, (key, _qualify_key(key, node)))):
                if held.is_described and held.node == node:
                    self._remove_pod(held)
        for pod in [pod for key, pod in after.items() if before.get(key) is not pod]:
            self._add_described(pod, is_displaced=pod.key in self.pods)

    def _add_described(self, pod: Pod, *, is_displaced: bool) -> None:
        if not (is_displaced or pod.is_lingering):
            self._store_pod(pod)
            return
        key = _qualify_key(pod.key, pod.node)
        self._store_pod(replace(pod, key=key))
        if pod.is_lingering:
            self._lingering_since[key] = None
        else:
            self._displaced.add(key)

    # --- addresses ---

    def admit(self, namespace: str, name: str, uid: str, addresses: Iterable[bytes]) -> bool:
        """Record the addresses of a local pod, regardless of its status. Returns False if the pod is not known."""
        pod, addresses = self.find_pod((namespace, name), uid), tuple(addresses)
        if pod is not None and self._admitted.get(pod.key) != addresses:
            before = self._claimed_addresses(pod)
            self._admitted[pod.key] = addresses
            self._dirty.pods.add(pod.key)
            self._update_claims(pod.key, before, self._claimed_addresses(pod))
            self._remove_if_ended(pod)
        return pod is not None

    def _has_sandbox(self, pod: Pod) -> bool:
        """Whether its node vouches for an address. A status is no evidence, since it outlasts the sandbox."""
        return pod.runs_on(pod.node) and bool(self._admitted.get(pod.key, self._find_published(pod)))

    def _remove_if_ended(self, pod: Pod) -> None:
        if pod.is_lingering and not self._has_sandbox(pod):
            self._remove_pod(pod)

    def _claimed_addresses(self, pod: Pod | None) -> tuple[bytes, ...]:
        if pod is None or pod.host_network or pod.finished:
            return ()
        if (admitted := self._admitted.get(pod.key)) is not None:
            return admitted
        published = self._find_published(pod)
        return pod.addresses if published is None else published

    def _find_published(self, pod: Pod) -> tuple[bytes, ...] | None:
        """The addresses that the pod's own node has published for it. Other nodes' claims are ignored."""
        if pod.is_described:
            return None if pod.lacks_sandbox else pod.addresses
        entry = self._find_entry(pod)
        return entry.addresses if entry is not None and entry.accounts_for(pod.addresses) else None

    def _find_entry(self, pod: Pod) -> PodAddresses | None:
        """Return the pod's published entry.

        Its node may learn of the Pod's end before or after us, so either key counts.
        """
        pods = self._published.get(pod.node, {})
        for key in _list_keys(pod.key, pod.uid) if pods else ():
            if (entry := pods.get(key)) and entry.uid == pod.uid:
                return entry
        return self._withdrawn.get(pod.key)

    def apply_publication(self, peer: int, rows: Mapping[str, str]) -> bool:
        """Take the changed rows of a peer of the mesh. Returns False if it has left."""
        if node := self.publications.apply_changes(peer, rows):
            self._update_published(node)
        return bool(node)

    def _update_published(self, node: str) -> None:
        previous, pods = self._published.get(node, {}), self.publications.get_pods(node)
        entries = previous.items() ^ (pods or {}).items()
        for key, entry in entries:
            for address in entry.addresses:
                if count := self._published_counts.pop(address, 0) + (-1 if previous.get(key) == entry else 1):
                    self._published_counts[address] = count
        changed = {key for listed, entry in entries for key in _list_keys(listed, entry.uid) if key in self.pods}
        before = {key: self._claimed_addresses(self.pods[key]) for key in changed}
        for key in changed:
            last = self._find_entry(self.pods[key])
            self._withdrawn.pop(key, None)
            if pods is not None and last and not last.addresses:
                self._withdrawn[key] = last
        if pods is None:
            self._published.pop(node, None)
        else:
            self._published[node] = pods
        self._dirty.pods |= changed
        for key, addresses in before.items():
            self._update_claims(key, addresses, self._claimed_addresses(self.pods[key]))
            self._remove_if_ended(self.pods[key])
        self._update_described(node)

    def is_unidentified(self, address: bytes) -> bool:
        """Whether an address is published without a known owner, as after a pod's expiry or a restart."""
        return address in self._published_counts and address not in self._claims and address not in self._nodes_at

    def is_contested(self, address: bytes) -> bool:
        """Whether several pods claim an address."""
        return len(self._claims.get(address, ())) > 1

    def _update_claims(self, key: PodKey, before: tuple[bytes, ...], after: tuple[bytes, ...]) -> None:
        """Choose the owners again after a change of a pod's addresses, or of its rank among their claimants."""
        if (pod := self.pods.get(key)) and pod.runs_on(pod.node) and self._find_published(pod) is None:
            self._unpublished.add(key)
        else:
            self._unpublished.discard(key)
        for address in dict.fromkeys((*before, *after)):
            claimants = self._claims.get(address, ())
            rivals = [claimant for claimant in claimants if claimant != key]
            if address in after:
                rivals.append(key)
            if len(rivals) > 1:
                rivals.sort(key=self._rank_claimant, reverse=True)
            if rivals:
                self._claims[address] = tuple(rivals)
            else:
                self._claims.pop(address, None)
            self._dirty.pods.update(claimants[:1], rivals[:1])

    def _rank_claimant(self, key: PodKey) -> tuple[bool, bool, bool, str, str, PodKey]:
        pod = self.pods[key]
        is_published = self._find_published(pod) is not None
        # A node that is down never withdraws its lingering pods.
        return key in self._admitted, not pod.is_lingering, is_published, pod.created, pod.uid, key

    def is_running(self, key: PodKey) -> bool:
        """Whether the pod's node reports its sandbox, and so will report the end of that."""
        return self._has_sandbox(self.pods[key])

    def owner(self, address: bytes) -> Pod | None:
        claimants = self._claims.get(address)
        return None if claimants is None else self.pods[claimants[0]]

    def addresses(self, key: PodKey) -> tuple[bytes, ...]:
        """The addresses that a pod owns. A finished or hostNetwork pod owns none."""
        claimed = self._claimed_addresses(self.pods.get(key))
        owned = tuple(address for address in claimed if self._claims[address][0] == key)
        # Several indexes keep the result for each pod of the cluster.
        return claimed if owned == claimed else owned


def _qualify_key(key: PodKey, node: str) -> PodKey:
    """Return a lingering key that only this row of this node has."""
    return key[0], f"{key[1]}{LINGERING_MARK}@{node}"


def _list_keys(key: PodKey, uid: str) -> Iterator[PodKey]:
    yield strip_lingering_key(key)
    yield make_lingering_key(key, uid)


def remove_from_index[T, K](index: dict[T, set[K]], term: T, key: K) -> None:
    keys = index[term]
    keys.discard(key)
    if not keys:
        del index[term]
