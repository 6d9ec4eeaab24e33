"""Plans the chains that guard hosts (`weave_py.policy.model.hosts`).

The hosts that the same policies select form a class. Its chain returns what a rule allows, and drops the rest.

    hosts           prerouting, before DNAT   any local address, and so node ports, host ports and published ports
    hosts-input     input, after IPVS         broadcast and multicast; on a node also what a Service has led there
    hosts-routed    forward                   what a joined host forwards from the bridge
    hosts-forward   the pods' hook            what a node forwards to another node
    hosts-output    postrouting, after SNAT   what a node's own processes send to another node

A node masquerades its pods, so only the sender's node can tell them from each other and from itself. That node
therefore applies the receiver's class. The receiver admits another node to every port that any of its rules opens.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import ip_address

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import ACCEPT_DISCOVERY, OWN_ADDRESS, Options, make_group_base
from weave_py.policy.compiler.naming import NameAllocator
from weave_py.policy.compiler.plan import Accept, Base, Chain, Goto, Hook, InSet, Jump, Match, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS, PodSets, SetIdentity
from weave_py.policy.compiler.policy_rules import combine_conditions
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import ESP, HOSTS, ICMP_ERRORS, VRRP, Clients, HostGuard
from weave_py.policy.model.multicast import MULTICAST
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.policy import NodePeer, Policy, PolicyKey, PolicyRule
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.selector import EVERYTHING
from weave_py.policy.model.traffic import Direction, PortRange, Protocol

# The names of all base chains begin with this.
BASE = "hosts"
_TO_THIS, _TO_OTHER, _DIALLED, _SENT = "to-this-host", "to-other-host", "host-dialled", "host-sent"
_FROM_NODES, _BY_CLIENT, _FROM_PODS, _ROUTED = "host-from-nodes", "host-by-client", "host-from-pods", f"{BASE}-routed"
_CLASSES = {4: "hosts4", 16: "hosts6"}
# These sets have a node's own addresses, or the addresses of a joined host's containers.
_LOCAL = {4: "host-local4", 16: "host-local6"}
_BEFORE_DNAT, _AFTER_IPVS, _AFTER_SNAT = -110, 101, 102
_SOURCE, _DESTINATION = OWN_ADDRESS[Direction.EGRESS], OWN_ADDRESS[Direction.INGRESS]
_NODE_PORTS = tuple(PortRange(protocol, 30000, 32767) for protocol in Protocol)
_ALL_NODES = NodePeer(EVERYTHING, with_others=True)
# No policy has this key.
_USER = ((HOSTS, ""), Direction.INGRESS)
_ACCEPT, _COUNT = Accept(), Accept(counted=True)


class HostRules:
    """The chains for hosts. They exist whatever the policies are, since `learn` needs the flows that they count.

    Call `update`, and then `record_review` with the resulting change.
    """

    def __init__(self, model: Model, guard: HostGuard, editor: PlanEditor, sets: PodSets, options: Options) -> None:
        self._model = model
        self._guard = guard
        self._editor = editor
        self._sets = sets
        self._options = options
        self._from_bridge = plan.InInterface(options.bridge)
        # The policies of each guarded host, and the name of each class's chain and counter.
        self._policies: dict[str, tuple[PolicyKey, ...]] = {}
        self._classes: dict[tuple[PolicyKey, ...], str] = {}
        # The addresses of each node as of the last update.
        self._addresses: dict[str, frozenset[bytes]] = {}
        self._inputs: object = None
        self._chains: list[Chain] = []
        self._counters: set[str] = set()
        self._held: set[SetIdentity] = set()
        # Whether the last update has changed a chain.
        self.has_changed = False
        for size, key in ADDRESS_KEYS.items():
            editor.add_set(plan.ElementSet(_LOCAL[size], key))
            if not guard.is_joined:
                editor.add_map(plan.VerdictMap(_CLASSES[size], key))

    def update(self, dirty: DirtyKeys, local_pods: Iterable[PodKey]) -> None:
        model, is_joined = self._model, self._guard.is_joined
        has_new_policies = any(namespace == HOSTS for namespace, _ in dirty.policies)
        if changed := dirty.nodes.union(model.nodes if has_new_policies else ()):
            self._classify_hosts(changed & {model.node} if is_joined else changed)
        pods = [model.pods[key] for key in local_pods]
        host_ports = {PortRange(one.protocol, one.port, one.port) for pod in pods for one in pod.host_ports}
        api = model.api_servers, model.api_balancers, model.list_control_plane()
        inputs = self._classes, self._policies.get(model.node), model.pod_networks, host_ports, api
        self.has_changed = False
        if has_new_policies or inputs != self._inputs:
            self._inputs = inputs
            self._write_chains(merge_ports((*_NODE_PORTS, *host_ports)))
        local = [one for pod in pods for one in model.addresses(pod.key)] if is_joined else model.list_own_addresses()
        for size, name in _LOCAL.items():
            target = self._editor.plan.sets[name]
            assert isinstance(target, plan.ElementSet)
            self._editor.replace_elements(target, {address for address in local if len(address) == size})
        if not is_joined:
            self._map_nodes(changed)

    def record_review(self, change: plan.Change) -> None:
        """Record the past peers of a joined host. No policy ends a node's connections."""
        for name, elements in change.removed.items() if self._guard.is_joined else ():
            if _USER in self._sets.users(name):
                change.review.update(self._sets.list_addresses(name, elements))

    def find_class(self, host: str) -> str:
        """The name of the chain that judges a host's packets; empty if no policy selects it."""
        return self._classes.get(self._policies.get(host, ()), "")

    def policies_of(self, chain: str) -> tuple[PolicyKey, ...]:
        return next((policies for policies, name in self._classes.items() if name == chain), ())

    # --- classes ---

    def _classify_hosts(self, names: Iterable[str]) -> None:
        model, allocator = self._model, NameAllocator()
        for name in names:
            self._policies.pop(name, None)
            if policies := model.policies_guarding(model.find_host(name)):
                self._policies[name] = tuple(policy.key for policy in policies)
        self._classes = {
            keys: f"hi-{allocator.allocate([[*key] for key in keys])}" for keys in sorted(set(self._policies.values()))
        }

    def _map_nodes(self, names: Iterable[str]) -> None:
        for name in names:
            addresses = self._model.host_addresses(name)
            for address in addresses.union(self._addresses.pop(name, ())):
                chain = self.find_class(self._model.host_of(address))
                self._editor.map_key(_CLASSES[len(address)], address, chain or None)
            if addresses:
                self._addresses[name] = addresses

    def _write_chains(self, forwarded_ports: tuple[PortRange, ...]) -> None:
        editor, counters = self._editor, set(self._classes.values())
        self._held = set()
        chains = [self._make_class_chain(name, keys) for keys, name in self._classes.items()]
        chains += self._make_joined_chains() if self._guard.is_joined else self._make_node_chains(forwarded_ports)
        self._sets.hold(_USER, self._held)
        editor.replace_chains(self._chains, chains)
        for name in counters - self._counters:
            editor.add_counter(name)
        for name in self._counters - counters:
            editor.drop_counter(name)
        self.has_changed, self._chains, self._counters = chains != self._chains, chains, counters

    def _make_class_chain(self, name: str, keys: tuple[PolicyKey, ...]) -> Chain:
        policies = (policy for key in keys if not (policy := self._model.policies[key]).routed)
        return Chain(name, (*(rule for one in policies for rule in self._compile_policy(one)), *_make_denial(name)))

    def _compile_policy(self, policy: Policy, *destination: Match) -> Iterator[Rule]:
        for number, rule in enumerate(policy.rules[Direction.INGRESS]):
            yield from self._compile_rule(rule, plan.Return(), f"{policy}#{number}", *destination)

    def _compile_rule(self, rule: PolicyRule, action: plan.Action, comment: str, *first: Match) -> Iterator[Rule]:
        # A host has no named ports.
        if rule.ports or not rule.named:
            for matches in combine_conditions(replace(rule, named=()), Direction.INGRESS, self._name_set):
                yield Rule((*first, *matches), (action,), comment)

    def _name_set(self, identity: SetIdentity, size: int) -> str:
        self._held.add(identity)
        return self._sets.ensure_set(identity, size)

    def _list_own_policies(self) -> list[Policy]:
        return [self._model.policies[key] for key in self._policies.get(self._model.node, ())]

    # --- what no policy closes ---

    def _accept_ports(self, *clients: Clients) -> Iterator[Rule]:
        for one in self._guard.open_ports:
            if one.ports and one.clients in clients:
                yield from self._compile_rule(PolicyRule((), one.ports, ()), _ACCEPT, f"open to {one.clients.value}")
        if Clients.UNDERLAY in clients:
            yield Rule((plan.IpProtocol(VRRP),), (_ACCEPT,), "VRRP")

    def _accept_control_packets(self) -> Iterator[Rule]:
        yield from ACCEPT_DISCOVERY
        for version, kinds in ICMP_ERRORS.items():
            yield from (_when(plan.IcmpType(version, kind), then=_ACCEPT) for kind in kinds)

    def _jump_to_own_class(self) -> Iterator[Rule]:
        if name := self.find_class(self._model.node):
            yield _when(then=Jump(name))

    # --- joined hosts ---

    def _make_joined_chains(self) -> Iterator[Chain]:
        established, judge = _when(plan.Established(), then=_ACCEPT), partial(_when, then=Goto(_TO_THIS))
        exempt = *self._accept_ports(Clients.ALL), *self._accept_control_packets()
        yield Chain(_TO_THIS, (*exempt, *self._jump_to_own_class()))
        local = judge(self._from_bridge, plan.ToOwnNode())
        yield Chain(BASE, (established, local), Base(Hook.PREROUTING, _BEFORE_DNAT))
        # At prerouting, a drop would also hit the containers' copies of a group's packet.
        groups = judge(self._from_bridge, plan.ToOwnNode(negate=True))
        yield Chain(f"{BASE}-input", (established, groups), Base(Hook.INPUT, _AFTER_IPVS))
        routed = _when(self._from_bridge, then=Goto("host-routes"))
        yield Chain(_ROUTED, (established, routed), make_group_base(self._options))
        yield Chain("host-routes", tuple(self._make_routed_rules()))

    def _make_routed_rules(self) -> Iterator[Rule]:
        """The rules for what is forwarded from the bridge, among it the packets for a container that is not known."""
        if not (own_class := self.find_class(self._model.node)):
            return
        for size, name in _LOCAL.items():
            yield from (_when(InSet((end[size],), name), then=_ACCEPT) for end in (_SOURCE, _DESTINATION))
        yield Rule((plan.Redirected(),), (_ACCEPT,), "published ports")
        broadcasts = (str(one.broadcast_address) for one in self._model.pod_networks if one.version == 4)
        for group in (*MULTICAST, "255.255.255.255", *broadcasts):
            yield _when(plan.ToNetwork(group), plan.OutInterface(self._options.bridge), then=_ACCEPT)
        yield from self._accept_control_packets()
        yield from _make_denial(own_class, plan.OutInterface(self._options.bridge))
        yield Rule((plan.NotFromTunnel(),), (_ACCEPT,), "from a container that is not known yet")
        for policy in self._list_own_policies():
            to_blocks = PolicyRule(policy.routed, (), ())
            for matches in combine_conditions(to_blocks, Direction.EGRESS, self._name_set) if policy.routed else ():
                # nft could not load a saved ruleset with a rule that compares addresses of both families.
                yield from filter(_has_one_family, self._compile_policy(policy, *matches))
        yield from _make_denial(own_class)

    # --- nodes ---

    def _make_node_chains(self, forwarded_ports: tuple[PortRange, ...]) -> Iterator[Chain]:
        # The tunnel's packets are untracked, so each of them meets the rules up to that for its port.
        exempt = _when(plan.Established(), then=_ACCEPT), *self._accept_ports(Clients.ALL)
        control = *self._accept_control_packets(), _when(plan.IpProtocol(ESP), then=_ACCEPT), *self._accept_api()
        yield from self._make_receiver_chains(exempt, control, forwarded_ports)
        yield from self._make_sender_chains(exempt, control)
        pods: list[Match] = [self._from_bridge, *(plan.FromNetwork(str(one)) for one in self._model.pod_networks)]
        from_pods = (_when(match, then=Goto(_FROM_PODS)) for match in pods)
        yield Chain(_BY_CLIENT, (*from_pods, *self._accept_ports(Clients.UNDERLAY)))
        yield Chain(_FROM_PODS, tuple(self._accept_ports(Clients.PODS)))

    def _accept_api(self) -> Iterator[Rule]:
        for address, port in sorted(self._model.api_servers | self._model.api_balancers):
            to_server = plan.ToNetwork(str(ip_address(address))), plan.PortsIn((PortRange(Protocol.TCP, port, port),))
            yield Rule(to_server, (_ACCEPT,), "API server")
        for address in self._model.list_control_plane():
            from_server = plan.FromNetwork(str(ip_address(address)))
            yield from (replace(one, matches=(from_server, *one.matches)) for one in self._accept_ports(*Clients))

    def _make_receiver_chains(
        self, exempt: tuple[Rule, ...], control: tuple[Rule, ...], forwarded_ports: tuple[PortRange, ...]
    ) -> Iterator[Chain]:
        exempt = *exempt, _when(plan.InInterface("lo"), then=_ACCEPT)
        # The sender's node judges only the addresses that it knows.
        ends = zip(self._match_nodes(_SOURCE), self._match_nodes(_DESTINATION), strict=True)
        from_nodes = (_when(*both, then=Goto(_FROM_NODES)) for both in ends)
        yield Chain(_TO_THIS, (*control, *from_nodes, _when(then=Jump(_BY_CLIENT)), *self._jump_to_own_class()))
        yield Chain(_FROM_NODES, tuple(self._admit_nodes()))
        # With IPVS, the addresses of Services are local too.
        uses_ipvs = self._options.hook is Hook.POSTROUTING
        listed: list[Match] = [InSet((_DESTINATION[size],), name) for size, name in _LOCAL.items()]
        dialled = (_when(match, then=Goto(_DIALLED)) for match in (listed if uses_ipvs else [plan.ToOwnNode()]))
        yield Chain(BASE, (*exempt, *dialled), Base(Hook.PREROUTING, _BEFORE_DNAT))
        # `flow_counters` counts what pods send to the node itself.
        judge, skip_pods = _when(then=Jump(_TO_THIS)), _when(self._from_bridge, then=_ACCEPT)
        count_forwarded = self._compile_rule(PolicyRule((), forwarded_ports, ()), _COUNT, "node ports and host ports")
        yield Chain(_DIALLED, (judge, *count_forwarded, skip_pods, _when(then=_COUNT)))
        skip_counted = (_when(plan.DialledInSet(size, name), then=_ACCEPT) for size, name in _LOCAL.items())
        count = skip_pods, _when(plan.Redirected(), then=_COUNT), *skip_counted, _when(then=_COUNT)
        yield Chain(f"{BASE}-input", (*exempt, judge, *count), Base(Hook.INPUT, _AFTER_IPVS))

    def _admit_nodes(self) -> Iterator[Rule]:
        if own_class := self.find_class(self._model.node):
            yield from self._accept_ports(Clients.UNDERLAY, Clients.PODS, Clients.NODES)
            rules = (rule for policy in self._list_own_policies() for rule in policy.rules[Direction.INGRESS])
            for rule in dict.fromkeys(replace(rule, peers=()) for rule in rules):
                yield from self._compile_rule(rule, _ACCEPT, "judged by the sender's node")
            yield from _make_denial(own_class)
        else:
            yield _when(then=_ACCEPT)

    def _make_sender_chains(self, exempt: tuple[Rule, ...], control: tuple[Rule, ...]) -> Iterator[Chain]:
        classes = (_when(then=plan.Vmap(_DESTINATION[size], name)) for size, name in _CLASSES.items())
        yield Chain(_TO_OTHER, (*exempt[1:], *control, _when(then=Jump(_BY_CLIENT)), *classes))
        rules = [exempt[0], _when(plan.HasSocket(), then=_ACCEPT)]
        # Another node has judged its packet, but not for the endpoint to which a port of this node leads.
        for (size, own), to_node in zip(_LOCAL.items(), self._match_nodes(_DESTINATION), strict=True):
            rules.append(_when(to_node, plan.DialledInSet(size, own), then=Goto(_TO_OTHER)))
        rules += (_when(match, then=_ACCEPT) for match in self._match_nodes(_SOURCE))
        rules += (_when(match, then=Goto(_TO_OTHER)) for match in self._match_nodes(_DESTINATION))
        yield Chain(f"{BASE}-forward", tuple(rules), make_group_base(self._options))
        rules = [exempt[0], _when(plan.OutInterface("lo"), then=_ACCEPT)]
        rules += (_when(plan.HasSocket(), match, then=Goto(_SENT)) for match in self._match_nodes(_DESTINATION))
        yield Chain(f"{BASE}-output", tuple(rules), Base(Hook.POSTROUTING, _AFTER_SNAT))
        yield Chain(_SENT, (*self._accept_ports(*Clients), _when(then=Jump(_TO_OTHER)), _when(then=_COUNT)))

    def _match_nodes(self, end: dict[int, plan.Field]) -> list[Match]:
        return [InSet((field,), self._name_set(_ALL_NODES, size)) for size, field in end.items()]


def _when(*matches: Match, then: plan.Action) -> Rule:
    return Rule(matches, (then,))


def _has_one_family(rule: Rule) -> bool:
    return len({match.fields[0].size for match in rule.matches if isinstance(match, InSet)}) <= 1


def _make_denial(counter: str, *matches: Match) -> tuple[Rule, Rule]:
    log = plan.Log(f"wnpc:{Direction.INGRESS.value}:{counter}")
    return Rule(matches, (plan.Count(counter), log)), _when(*matches, then=plan.Drop(counted=True))
