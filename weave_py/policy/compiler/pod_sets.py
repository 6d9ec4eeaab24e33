"""The sets that policy rules refer to: the pods or nodes of a selector, named ports, and ipBlocks.

Equal sets are shared. A set exists while a policy uses it. A changed pod touches only the sets that it enters or
leaves, because each pod's contributions are recorded and selectors are indexed by label.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import product

from weave_py.policy.compiler.naming import NameAllocator, Part
from weave_py.policy.compiler.plan import ElementSet, Key, RangeSet, element
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod, PodKey
from weave_py.policy.model.policy import NamedPort, NodePeer, PodPeer, PolicyKey
from weave_py.policy.model.ranges import Span
from weave_py.policy.model.selector import Selector, SelectorIndex
from weave_py.policy.model.traffic import Direction

ADDRESS_KEYS = {4: Key.ADDRESS4, 16: Key.ADDRESS6}
PORT_KEYS = {4: Key.ADDRESS4_PROTOCOL_PORT, 16: Key.ADDRESS6_PROTOCOL_PORT}
POD_SET_PREFIXES = {4: "p4", 16: "p6"}
_FAMILY = {4: "4", 16: "6"}
# The index scope of selectors that span namespaces. No namespace has this name.
_CLUSTER = ""


@dataclass(frozen=True, slots=True)
class NamedPorts:
    """Named ports, resolved on the local pods (for ingress) or on all pods (for egress)."""

    local: bool
    ports: tuple[NamedPort, ...]


@dataclass(frozen=True, slots=True)
class IpBlocks:
    """Sorted, disjoint address ranges."""

    size: int  # of an address, in bytes
    spans: tuple[Span, ...]


# The user of a set is a policy in one direction; a cluster policy has an empty namespace. The identity of a set is
# the description of its content.
SetUser = tuple[PolicyKey, Direction]
SetIdentity = PodPeer | NodePeer | NamedPorts | IpBlocks


@dataclass(slots=True, eq=False)
class _SharedSet:
    """The kernel sets for one identity, one for each address size, and their users."""

    identity: SetIdentity
    stem: str
    names: dict[int, str]
    sets: dict[int, ElementSet] = field(default_factory=dict)
    users: set[SetUser] = field(default_factory=set)
    # The member without a port. All pods of the set share this one tuple, to save memory.
    address_only: _Member = field(init=False)

    def __post_init__(self) -> None:
        self.address_only = (self, ())

    def members(self, pod: Pod) -> Iterator[_Member]:
        """What a pod contributes to the set: its address, or each of its named ports that the set resolves."""
        if not isinstance(self.identity, NamedPorts):
            yield self.address_only
            return
        for named, number in pod.ports:
            if named in self.identity.ports:
                yield self, (bytes((named.protocol,)), number.to_bytes(2, "big"))


# A set, and the parts that follow the pod's address in the set's keys.
_Member = tuple[_SharedSet, tuple[bytes, ...]]


@dataclass(slots=True)
class _Contribution:
    """A pod's addresses, and what it contributes to each set."""

    addresses: tuple[bytes, ...]
    members: tuple[_Member, ...]
    has_sandbox: bool  # the pod's node confirms the addresses

    def elements(self) -> Iterator[tuple[ElementSet, bytes]]:
        """The pod's elements, each with its set."""
        for address in self.addresses:
            for shared, rest in self.members:
                yield shared.sets[len(address)], element(address, *rest)


class PodSets:
    """All sets that do not belong to the base chains."""

    def __init__(self, model: Model, node: str, editor: PlanEditor) -> None:
        self._model = model
        self._node = node
        self._editor = editor
        self._names = NameAllocator()
        self._shared: dict[SetIdentity, _SharedSet] = {}
        self._by_name: dict[str, _SharedSet] = {}
        self._held: dict[SetUser, set[SetIdentity]] = {}
        self._unused: set[SetIdentity] = set()
        self._peers: SelectorIndex[_SharedSet] = SelectorIndex()
        self._declaring: dict[NamedPort, set[_SharedSet]] = {}
        self._contributions: dict[PodKey, _Contribution] = {}
        # The addresses that the sets of nodes last saw of each node; empty while there is no such set.
        self._node_addresses: dict[str, frozenset[bytes]] = {}

    # --- users ---

    def ensure_set(self, identity: SetIdentity, size: int) -> str:
        """Return the name of the set for addresses of `size` bytes. The set is created and filled if needed."""
        shared = self._shared.get(identity) or self._create_set(identity)
        return shared.names[size]

    def hold(self, user: SetUser, needed: set[SetIdentity]) -> None:
        """Record the sets that a user needs from now on, and release its other sets."""
        before = self._held.pop(user, set())
        if needed:
            self._held[user] = needed
        for identity in needed - before:
            self._shared[identity].users.add(user)
        for identity in before - needed:
            shared = self._shared[identity]
            shared.users.discard(user)
            if not shared.users:
                self._unused.add(identity)

    def users(self, name: str) -> Iterable[SetUser]:
        shared = self._by_name.get(name)
        return () if shared is None else shared.users

    def list_addresses(self, name: str, elements: Iterable[bytes]) -> Iterator[bytes]:
        """The addresses with which these elements of a set begin."""
        size = 4 if self._by_name[name].names[4] == name else 16
        return (one[:size] for one in elements)

    def remove_unused(self) -> None:
        for identity in self._unused:
            shared = self._shared[identity]
            if not shared.users:
                self._delete_set(shared)
        self._unused.clear()

    def _create_set(self, identity: SetIdentity) -> _SharedSet:
        stem = self._names.allocate(_naming_key(identity))
        letter = {PodPeer: "p", NodePeer: "h", NamedPorts: "n", IpBlocks: "b"}[type(identity)]
        sizes = (identity.size,) if isinstance(identity, IpBlocks) else (4, 16)
        shared = _SharedSet(identity, stem, {size: f"{letter}{_FAMILY[size]}-{stem}" for size in sizes})
        self._shared[identity] = shared
        self._by_name.update(dict.fromkeys(shared.names.values(), shared))
        # The set is removed again unless a user holds it before the next `remove_unused`.
        self._unused.add(identity)
        if isinstance(identity, IpBlocks):
            self._editor.add_set(_range_set(shared.names[identity.size], identity))
            return shared
        keys = PORT_KEYS if isinstance(identity, NamedPorts) else ADDRESS_KEYS
        for size, name in shared.names.items():
            shared.sets[size] = ElementSet(name, keys[size], comment=_describe_set(identity))
            self._editor.add_set(shared.sets[size])
        if isinstance(identity, NodePeer):
            self._fill_node_set(identity)
            return shared
        if isinstance(identity, PodPeer):
            self._peers.add(*_index_scope(identity), shared)
        else:
            for named in identity.ports:
                self._declaring.setdefault(named, set()).add(shared)
        self._fill_set(shared)
        return shared

    def _fill_set(self, shared: _SharedSet) -> None:
        """Fill a new set with the pods whose contributions are recorded. `update_pods` adds the others later."""
        by_size: dict[int, set[bytes]] = {size: set() for size in shared.sets}
        for pod in self._matching_pods(shared.identity):
            contribution = self._contributions.get(pod.key)
            if contribution is None:
                continue
            members = tuple(shared.members(pod))
            contribution.members += members
            for address in contribution.addresses:
                elements = by_size[len(address)]
                for _, rest in members:
                    elements.add(element(address, *rest) if rest else address)
        for size, elements in by_size.items():
            self._editor.add_elements(shared.sets[size], elements)

    def update_nodes(self, names: Iterable[str]) -> None:
        """Update the sets of nodes after a change of these nodes."""
        peers = [identity for identity in self._shared if isinstance(identity, NodePeer)]
        addresses: set[bytes] = set()
        for name in names if peers else ():
            addresses.update(self._node_addresses.pop(name, ()))
            if present := self._model.host_addresses(name):
                self._node_addresses[name] = present
                addresses |= present
        for peer, address in product(peers, addresses):
            target, is_member = self._shared[peer].sets[len(address)], self._model.is_node_address(peer, address)
            if is_member != (address in target.elements):
                (self._editor.add_element if is_member else self._editor.remove_element)(target, address)
        if not peers:
            self._node_addresses.clear()

    def _fill_node_set(self, peer: NodePeer) -> None:
        if not self._node_addresses:
            self._node_addresses = {name: self._model.host_addresses(name) for name in self._model.nodes}
        addresses = self._model.select_node_addresses(peer)
        for size, target in self._shared[peer].sets.items():
            self._editor.replace_elements(target, {address for address in addresses if len(address) == size})

    def _matching_pods(self, identity: SetIdentity) -> Iterable[Pod]:
        if isinstance(identity, PodPeer):
            return self._model.peers(identity)
        assert isinstance(identity, NamedPorts)
        keys = {key for named in identity.ports for key in self._model.pods_declaring.get(named, ())}
        pods = (self._model.pods[key] for key in keys)
        return (pod for pod in pods if not identity.local or pod.node == self._node)

    def _delete_set(self, shared: _SharedSet) -> None:
        identity = shared.identity
        del self._shared[identity]
        self._names.free(shared.stem)
        for name in shared.names.values():
            del self._by_name[name]
            self._editor.drop_set(name)
        if isinstance(identity, IpBlocks | NodePeer):
            return
        if isinstance(identity, PodPeer):
            self._peers.discard(*_index_scope(identity), shared)
        else:
            for named in identity.ports:
                self._declaring[named].discard(shared)
                if not self._declaring[named]:
                    del self._declaring[named]
        for pod in self._matching_pods(identity):
            contribution = self._contributions.get(pod.key)
            if contribution is not None:
                contribution.members = tuple(member for member in contribution.members if member[0] is not shared)

    # --- pods ---

    def update_pods(self, keys: Iterable[PodKey]) -> tuple[set[bytes], set[bytes]]:
        """Update the contributions of pods: first remove all old elements, then add the new ones.

        Pods that changed together must be passed together, since one may have taken over the address of another.
        Returns the addresses that have got a pod, and those that have lost one with a sandbox.
        """
        entered: list[tuple[ElementSet, bytes]] = []
        had_sandbox: dict[bytes, bool] = {}
        owned: set[bytes] = set()
        for key in keys:
            before = self._contributions.pop(key, None)
            after = self._compute_contribution(key)
            if before is not None:
                had_sandbox |= dict.fromkeys(before.addresses, before.has_sandbox)
            if after is not None:
                owned.update(after.addresses)
                self._contributions[key] = after
            old = set() if before is None else {(target.name, member) for target, member in before.elements()}
            new = {} if after is None else {(target.name, member): target for target, member in after.elements()}
            for name, member in old - new.keys():
                self._remove_element(name, member)
            entered += [(target, member) for (name, member), target in new.items() if (name, member) not in old]
        for target, member in entered:
            self._editor.add_element(target, member)
        return owned.difference(had_sandbox), {one for one, has in had_sandbox.items() if has and one not in owned}

    def _remove_element(self, name: str, member: bytes) -> None:
        shared = self._by_name[name]
        self._editor.remove_element(next(target for target in shared.sets.values() if target.name == name), member)

    def _compute_contribution(self, key: PodKey) -> _Contribution | None:
        addresses = self._model.addresses(key)
        if not addresses:
            return None
        pod = self._model.pods[key]
        matching = [*self._peers.matching(pod.namespace, pod.labels)]
        for shared in self._peers.matching(_CLUSTER, pod.labels):
            assert isinstance(shared.identity, PodPeer)
            if self._model.in_namespaces(shared.identity, pod.namespace):
                matching.append(shared)
        for named, _ in pod.ports:
            matching += [shared for shared in self._declaring.get(named, ()) if self._resolves_on(shared, pod)]
        members = (member for shared in dict.fromkeys(matching) for member in shared.members(pod))
        return _Contribution(addresses, tuple(members), self._model.is_running(key))

    def _resolves_on(self, shared: _SharedSet, pod: Pod) -> bool:
        assert isinstance(shared.identity, NamedPorts)
        return not shared.identity.local or pod.node == self._node


def _index_scope(peer: PodPeer) -> tuple[str, Selector]:
    return (_CLUSTER if peer.namespace is None else peer.namespace), peer.pods


def _range_set(name: str, blocks: IpBlocks) -> RangeSet:
    size = blocks.size
    ranges = tuple((first.to_bytes(size, "big"), last.to_bytes(size, "big")) for first, last in blocks.spans)
    return RangeSet(name, ADDRESS_KEYS[size], ranges)


def _describe_set(identity: PodPeer | NodePeer | NamedPorts) -> str:
    if not isinstance(identity, NamedPorts):
        return str(identity)
    where = "of this node" if identity.local else "of the cluster"
    return f"ports {', '.join(map(str, identity.ports))} of pods {where}"


def _naming_key(identity: SetIdentity) -> Part:
    """The content that is hashed for the set's name."""
    if isinstance(identity, PodPeer):
        return ["pods", identity.namespace, _selector_key(identity.namespaces), _selector_key(identity.pods)]
    if isinstance(identity, NodePeer):
        return ["nodes", _selector_key(identity.nodes), *map(str, identity.blocks), *["others"] * identity.with_others]
    if isinstance(identity, NamedPorts):
        return ["ports", str(identity.local), [[port.name, port.protocol.name] for port in identity.ports]]
    return ["block", str(identity.size), [[str(first), str(last)] for first, last in identity.spans]]


def _selector_key(selector: Selector | None) -> Part:
    if selector is None:
        return None
    return [[requirement.key, requirement.operator, list(requirement.values)] for requirement in selector.requirements]
