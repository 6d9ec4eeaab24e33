"""Translates a mesh and its rules into the objects of the policy engine. Sans-IO.

    a host                            a Node, with a label for its name and for each of its groups
    a container's interface           a pod, with the labels of its host and one for each of its DNS names
    a line's destination              a NetworkPolicy for ingress, whose name begins with the line's number

Two further policies select everything and allow nothing. An address without an owner has no labels and no rights.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network

from mesh.base.names import PeerName
from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.rules import ANY, CONTAINER, Containers, Hosts, Line, Party, Routed
from weave_py.hosts.routes.targets import DEFAULT_ROUTES
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HOSTS, JOINED
from weave_py.policy.model.objects import Node, Pod
from weave_py.policy.model.policy import IpBlockPeer, NodePeer, PodPeer, Policy, PolicyRule
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.selector import EVERYTHING, Labels, Requirement, Selector
from weave_py.policy.model.traffic import Direction
from weave_py.router.bridge.firewall.routing_rules import NOT_INTERNET

_CONTAINERS = "containers"
# A host, and the MAC address of one of its containers or "".
_Interface = tuple[PeerName, str]


class Translator:
    """Keeps a model in step with a mesh. `ourself` is the host whose rules are compiled from it."""

    def __init__(self, ourself: PeerName | None = None) -> None:
        self.model = Model(guard=JOINED, node=str(ourself))
        self.model.set_namespace(_CONTAINERS, {})
        self._ourself = ourself
        # The name and the groups of each member.
        self.hosts: dict[PeerName, Sequence[str]] = {}
        self.owners: dict[bytes, Owner] = {}
        self._interfaces: dict[_Interface, dict[bytes, Owner]] = {}

    def set_hosts(self, hosts: Mapping[PeerName, Sequence[str]]) -> None:
        # This host is protected even if the document does not list it.
        hosts = hosts if self._ourself is None else {self._ourself: (), **hosts}
        changed = {peer for peer in hosts.keys() | self.hosts.keys() if hosts.get(peer) != self.hosts.get(peer)}
        self.hosts = dict(hosts)
        for interface in {(peer, "") for peer in changed}.union(one for one in self._interfaces if one[0] in changed):
            self._update_interface(interface)

    def update_owners(self, changes: Mapping[bytes, Owner | None]) -> None:
        changed = set()
        for address, owner in changes.items():
            if previous := self.owners.pop(address, None):
                del self._interfaces[previous.host, previous.mac][address]
                changed.add((previous.host, previous.mac))
            if owner:
                self.owners[address] = self._interfaces.setdefault((owner.host, owner.mac), {})[address] = owner
                changed.add((owner.host, owner.mac))
        for interface in changed:
            self._update_interface(interface)

    def _update_interface(self, interface: _Interface) -> None:
        (host, mac), owners = interface, self._interfaces.get(interface, {})
        if not owners:
            self._interfaces.pop(interface, None)
        if not mac and host in self.hosts:
            self.model.put_node(Node(str(host), _make_labels(self.hosts[host]), frozenset(), frozenset(owners)))
        elif not mac:
            self.model.delete_node(str(host))
        elif owners and host in self.hosts:
            names = (name for owner in owners.values() for name in owner.names)
            self.model.put_pod(self.make_pod(Owner(host, mac, tuple(names)), sorted(owners)))
        else:
            self.model.delete_pod((_CONTAINERS, f"{host}-{mac}"))

    def make_pod(self, container: Owner, addresses: Iterable[bytes] = ()) -> Pod:
        labels = _make_labels((*self.hosts[container.host], *(CONTAINER + name for name in container.names)))
        name = f"{container.host}-{container.mac}"
        return Pod((_CONTAINERS, name), name, "", labels, tuple(addresses), str(container.host), False, False, ())

    def set_rules(self, lines: Iterable[Line], routed: Iterable[str]) -> None:
        """Replace the policies. `routed` has the networks of the gateways, which are no part of the Internet."""
        others = tuple(map(ip_network, (*NOT_INTERNET, *routed)))
        internet = tuple(
            IpBlockPeer(network, tuple(other for other in others if other.version == version))
            for version, network in DEFAULT_ROUTES.items()
        )
        policies = [Policy(namespace, "0", EVERYTHING, {Direction.INGRESS: ()}) for namespace in (HOSTS, _CONTAINERS)]
        policies += (policy for line in lines if line.expects is None for policy in _translate_line(line, internet))
        for key in self.model.policies.keys() - {policy.key for policy in policies}:
            self.model.delete_policy(key)
        for policy in policies:
            self.model.put_policy(policy)

    def describe_owner(self, owner: Owner) -> str:
        """Name a host or a container as a line would."""
        host = next(iter(self.hosts.get(owner.host, ())), "?")
        return f"{CONTAINER}{min(owner.names, key=len, default=ANY)}@{host}" if owner.mac else host


def get_line_number(policy: Policy) -> int:
    return int(policy.name.partition(".")[0])


def _translate_line(line: Line, internet: tuple[IpBlockPeer, ...]) -> Iterator[Policy]:
    peers = (
        NodePeer(selector) if namespace == HOSTS else PodPeer(namespace, None, selector)
        for source in line.sources
        for namespace, selector in _select_party(source)
    )
    rules = {Direction.INGRESS: (PolicyRule(tuple(peers), merge_ports(line.ports), (), allows_ping=bool(line.ports)),)}
    for index, destination in enumerate(line.destinations):
        # Policies are tried in the order of their names.
        name = f"{line.number:06}.{index}"
        if isinstance(destination, Routed):
            blocks = (IpBlockPeer(destination.network, ()),) if destination.network else internet
            yield Policy(HOSTS, name, EVERYTHING, rules, routed=blocks)
        for namespace, selector in _select_party(destination):
            yield Policy(namespace, name, selector, rules)


def _select_party(party: Party) -> Iterator[tuple[str, Selector]]:
    """Yield the namespace and the selector of its hosts, and of its containers."""
    if isinstance(party, Hosts):
        yield HOSTS, _require_labels(party.name)
    if isinstance(party, Containers):
        yield _CONTAINERS, _require_labels(ANY if party.name == ANY else CONTAINER + party.name, party.host)
    elif party == Hosts(ANY):
        yield _CONTAINERS, EVERYTHING


def _require_labels(*keys: str) -> Selector:
    return Selector(tuple(Requirement(key, "In", ("",)) for key in sorted(keys) if key != ANY))


def _make_labels(keys: Iterable[str]) -> Labels:
    return dict.fromkeys(keys, "")
