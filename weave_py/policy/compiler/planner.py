"""Computes a node's plan from the model, and updates it incrementally.

`update` gets the keys of changed objects and reads their current state from the model, so it is level-triggered and
events may be merged. It
1. moves the changed pods, and the pods of relabelled namespaces, between the shared sets;
2. moves local pods between classes (`pod_classes`), including all in the namespace of a changed policy;
3. compiles the policies that changed or are used for the first time;
4. updates the tiers of cluster policies (`tiers`), the sets of DNS names (`NameSets`), `remote_ingress`,
   `group_egress`, `hidden_clients` and `hosts`;
5. garbage-collects classes, policy chains and sets, in this order.

Steps 1 and 2 remove all old entries before they add new ones, since an address can pass from one pod to another within
an update. `PlanEditor` reduces the edits to their net effect. The cost depends on the size of the change, and the
result always equals the plan that a new planner would compute.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable

from weave_py.policy.compiler import base_chains as base
from weave_py.policy.compiler import groups, plan
from weave_py.policy.compiler.base_chains import KNOWN
from weave_py.policy.compiler.closed_ports import update_closed_ports
from weave_py.policy.compiler.group_egress import GroupEgress
from weave_py.policy.compiler.hidden_clients import HiddenClients
from weave_py.policy.compiler.hosts import HostRules
from weave_py.policy.compiler.ipvs_replies import update_ipvs_replies
from weave_py.policy.compiler.plan import Chain, Change, ElementSet, FramePlan, Plan
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_classes import LocalPod, PodClasses
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS, PodSets
from weave_py.policy.compiler.remote_ingress import RemoteIngress
from weave_py.policy.compiler.tiers import Tiers
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.link_local import NO_FILTER, LinkLocalFilter
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.policy import PolicyKey
from weave_py.policy.model.traffic import Direction
from weave_py.policy.names.patterns import make_set_name


class NameSets:
    """The sets of the addresses that DNS has given for the name patterns in the policies of local pods.

    The plan has these sets without their elements, which another process adds. An audited policy has its sets too, so
    that they are already filled when it is enforced. `clients` maps the local pods that have name patterns to them, and
    `patterns` is their union.
    """

    def __init__(self, model: Model, editor: PlanEditor) -> None:
        self._model = model
        self._editor = editor
        self.clients: dict[PodKey, set[str]] = {}
        self.patterns: Collection[str] = frozenset()

    def update(self, changed: Iterable[PodKey], local: Container[PodKey]) -> None:
        """Apply the changes of pods that are or were local, and of their policies."""
        has_changed = False
        for key in changed:
            patterns = self._model.name_patterns_of(self._model.pods[key]) if key in local else set()
            has_changed |= patterns != self.clients.pop(key, set())
            if patterns:
                self.clients[key] = patterns
        if has_changed:
            self._replace_sets(frozenset().union(*self.clients.values()))

    def _replace_sets(self, patterns: frozenset[str]) -> None:
        for size, key in ADDRESS_KEYS.items():
            for pattern in patterns.difference(self.patterns):
                self._editor.add_set(ElementSet(make_set_name(pattern, size), key, comment=pattern, external=True))
            for pattern in set(self.patterns) - patterns:
                self._editor.drop_set(make_set_name(pattern, size))
        self.patterns = patterns


class KnownAddresses:
    def __init__(self, model: Model, editor: PlanEditor) -> None:
        self._model = model
        self._editor = editor
        self._by_owner: dict[PodKey | str, tuple[bytes, ...]] = {}
        # Addresses are reference-counted, since a new pod may have the address of a terminating one.
        self._references: Counter[bytes] = Counter()

    def update(self, dirty: DirtyKeys) -> None:
        """Apply the changes of pods and nodes."""
        for key in dirty.pods:
            self._replace_addresses(key, self._model.addresses(key))
        for name in dirty.nodes:
            self._replace_addresses(name, self._model.node_addresses(name))

    def _replace_addresses(self, owner: PodKey | str, addresses: Iterable[bytes]) -> None:
        after = tuple(addresses)
        before = self._by_owner.pop(owner, ())
        if after:
            self._by_owner[owner] = after
        for address in after:
            self._references[address] += 1
            if self._references[address] == 1:
                self._editor.add_element(self._set_for(address), address)
        for address in before:
            self._references[address] -= 1
            if not self._references[address]:
                del self._references[address]
                self._editor.remove_element(self._set_for(address), address)

    def _set_for(self, address: bytes) -> ElementSet:
        known = self._editor.plan.sets[KNOWN[len(address)]]
        assert isinstance(known, ElementSet)
        return known


class Planner:
    """Computes the plan of a node. The first update must contain all keys of the model."""

    def __init__(self, model: Model, node: str, options: base.Options = base.Options()) -> None:  # noqa: B008
        self._model = model
        self._node = node
        self._editor = PlanEditor()
        self._editor.plan.counts_flows = options.counts_flows
        self._editor.plan.audits = options.audits
        self._editor.plan.bridge = options.bridge
        self._sets = PodSets(model, node, self._editor)
        self._known_addresses = KnownAddresses(model, self._editor) if options.closed else None
        self._classes = PodClasses(model, node, self._editor, self._sets)
        self._locals = self._classes.local_pods
        self._options = options
        self._uses_ipvs = options.hook is plan.Hook.POSTROUTING
        self._tiers = Tiers(model, self._editor, self._sets)
        self._name_sets = NameSets(model, self._editor)
        self.remote_ingress = RemoteIngress(model, node, self._editor, self._sets)
        self.group_egress = GroupEgress(model, self._editor, self._sets, options)
        self.hidden_clients = HiddenClients(model, node, self._editor, self._sets)
        self.hosts = HostRules(model, model.guard, self._editor, self._sets, options) if model.guard else None
        self._local_addresses: dict[PodKey, tuple[bytes, ...]] = {}
        self._base_layout: object = None
        self._node_state: object = None
        self._port_inputs: object = None
        self._ingress_filtered: dict[PodKey, tuple[bytes, ...]] = {}
        self.link_local = NO_FILTER
        for verdict_map in base.make_maps():
            self._editor.add_map(verdict_map)
        for base_set in base.make_sets(options):
            self._editor.add_set(base_set)
        for counter in base.counter_names(options):
            self._editor.add_counter(counter)
        for chain in base.make_chains(options):
            self._editor.put_chain(chain)

    @property
    def plan(self) -> Plan:
        """The current plan. Only updates may change it."""
        return self._editor.plan

    @property
    def name_patterns(self) -> Collection[str]:
        """The DNS name patterns that have sets."""
        return self._name_sets.patterns

    @property
    def name_clients(self) -> set[bytes]:
        """The addresses of the local pods whose policies have DNS names."""
        return {address for key in self._name_sets.clients for address in self._locals[key].addresses}

    def update(self, dirty: DirtyKeys) -> Change:
        """Apply changes of the model. Every result of `Model.take_dirty` must be passed here once, in order."""
        pods = set(dirty.pods)
        for namespace in dirty.namespaces:
            pods |= self._model.pods_in.get(namespace, set())
        assigned, released = self._sets.update_pods(pods)
        if dirty.nodes:
            self._sets.update_nodes(dirty.nodes)
        if self._known_addresses is not None:
            self._known_addresses.update(dirty)
        changed_locals = self._classes.update(pods | self._classes.list_affected_pods(dirty.policies), dirty.policies)
        affected = changed_locals | self._locals.keys() if dirty.cluster_policies else changed_locals
        for pod in affected:
            local = self._locals.get(pod) or LocalPod()
            only = () if pod in changed_locals else dirty.cluster_policies
            self._tiers.place_pod(pod, local.addresses, local.classes, only)
        self._tiers.update(dirty.cluster_policies)
        self._name_sets.update(affected, self._locals)
        if affected:
            self._update_ingress_filtered(affected)
            self._local_addresses = {key: local.addresses for key, local in self._locals.items()}
            self._classes.remove_unused()
        # In a joined mesh only the receiver filters, since the sender's host may have other rules.
        self.remote_ingress.update(dirty, pods, {} if self._model.is_joined else self._ingress_filtered)
        # Without a port, no copy has a tag.
        self.group_egress.update(dirty, pods, self._local_addresses if self._model.ports else {})
        self.hidden_clients.follow(dirty, pods)
        if self.hosts:
            self.hosts.update(dirty, self._locals)
        self._sets.remove_unused()
        earlier_frames, of_groups = self.plan.frames, (self.group_egress.is_active, self.group_egress.receivers)
        # Most updates are about the pods of other nodes.
        node_state = dict(self._model.ports), self._model.pod_networks, self._model.closed_ports, of_groups
        if affected or node_state != self._node_state:
            self._node_state = node_state
            self._update_closed_ports()
            if not self._options.audits:
                self._update_ports()
        self._update_base_chains()
        change = self._editor.take_change()
        change.assigned, change.released = assigned, released - dirty.expired
        change.has_new_frames = self.plan.frames != earlier_frames
        self._classes.record_review(change)
        self._tiers.record_review(change)
        self.remote_ingress.record_review(change)
        self.hidden_clients.record_review(change)
        if self.hosts:
            self.hosts.record_review(change)
        return change

    def _update_ingress_filtered(self, affected: set[PodKey]) -> None:
        deniable = self._tiers.list_deniable_receivers()
        # `RemoteIngress` compares the new mapping with the previous one.
        filtered = self._ingress_filtered = self._ingress_filtered.copy()
        for key in affected:
            local = self._locals.get(key)
            if local and (Direction.INGRESS in local.classes or local.addresses[0] in deniable):
                filtered[key] = local.addresses
            else:
                filtered.pop(key, None)

    def _update_closed_ports(self) -> None:
        update_closed_ports(self._editor, self._model.closed_ports)
        if self._uses_ipvs:
            closed = {one.address for one in self._model.closed_ports}
            update_ipvs_replies(self._editor, closed.union(*self._ingress_filtered.values()))

    def _update_ports(self) -> None:
        """Plan what depends on the ports of filtered pods: the bridge's table, and the chain for group traffic."""
        model, options = self._model, self._options
        filtered = frozenset(self.list_filtered_addresses()).union(one.address for one in model.closed_ports)
        isolated = {key for name in base.ISOLATED[Direction.INGRESS].values() for key in self.plan.maps[name].chains}
        deniable = self._tiers.list_deniable_receivers()
        pods, tagged = list(self._local_addresses.values()), self.group_egress.receivers
        is_active = self.group_egress.is_active
        # Most changes of labels and policies leave the same pods filtered.
        inputs = dict(model.ports), model.pod_networks, pods, filtered, isolated, deniable, tagged, is_active
        if inputs == self._port_inputs:
            return
        self._port_inputs = inputs
        ports = list(groups.plan_ports(model.ports, pods, filtered, isolated, deniable, tagged))
        known = groups.plan_unknown_ports(model.ports, isolated | deniable | tagged)
        known = frozenset(model.ports) if self._model.is_joined else known
        networks = model.pod_networks if filtered or options.closed or tagged else ()
        self.plan.frames = FramePlan(filtered, frozenset(ports), networks, options.closed, known, self._model.is_joined)
        with_tag = [port for port in ports if port.tag]
        groups.update_receiver_maps(self._editor, with_tag, is_needed=bool(with_tag) or is_active)
        for chain, is_needed in (
            (groups.make_receivers_chain(base.LINK_LOCAL_DROPS), any(map(groups.is_receiver, ports))),
            (groups.make_restore_chain(base.make_base(Direction.INGRESS, options)), bool(with_tag)),
        ):
            self._keep_chain(chain, is_needed)

    def _keep_chain(self, chain: Chain, is_needed: bool) -> None:
        if is_needed:
            self._editor.put_chain(chain)
        elif chain.name in self.plan.chains:
            self._editor.drop_chain(chain.name)

    def _update_base_chains(self) -> None:
        """Keep base chains and jumps to tiers only while they can drop a packet, since each slows all traffic."""
        ingress_tiers, egress_tiers = (self._tiers.list_tiers(way) for way in (Direction.INGRESS, Direction.EGRESS))
        filters_ingress = bool(ingress_tiers) or self._isolates_any(Direction.INGRESS)
        filters_egress = bool(egress_tiers) or self._isolates_any(Direction.EGRESS)
        has_receivers = groups.RECEIVERS in self.plan.chains
        link_local = self.link_local = LinkLocalFilter(
            unicast=(filters_ingress or filters_egress) and not self._options.audits,
            multicast=filters_egress,
            to_node=self._tiers.can_deny_node(),
        )
        has_remote = self.remote_ingress.is_active
        layout = (ingress_tiers, egress_tiers, filters_egress, link_local, has_receivers, has_remote)
        if layout == self._base_layout:
            return
        self._base_layout = layout
        ingress = base.make_policy_chain(
            Direction.INGRESS,
            self._options,
            ingress_tiers,
            has_receivers=has_receivers,
            has_remote_pods=has_remote,
            is_joined=self._model.is_joined,
        )
        for chain, is_needed in (
            (ingress, True),
            (base.make_ipv6_chain(self._options, link_local), True),
            (base.make_policy_chain(Direction.EGRESS, self._options, egress_tiers), filters_egress),
            (base.make_forwarded_egress_chain(self._options, egress_tiers), filters_egress and self._uses_ipvs),
            (base.make_node_chain(self._options, egress_tiers), link_local.to_node),
            (base.make_link_local_chain(), link_local.unicast),
        ):
            self._keep_chain(chain, is_needed)
        if link_local.unicast != (base.LINK_LOCAL_DROPS in self.plan.counters):
            (self._editor.add_counter if link_local.unicast else self._editor.drop_counter)(base.LINK_LOCAL_DROPS)

    def _isolates_any(self, direction: Direction) -> bool:
        return any(self.plan.maps[name].chains for name in base.ISOLATED[direction].values())

    # --- look-ups ---

    def list_filtered_addresses(self) -> set[bytes]:
        """The addresses of the local pods that a policy of either kind applies to."""
        return base.list_isolated(self.plan) | self._tiers.list_subject_addresses()

    def cluster_policy_of(self, counter: str) -> str:
        """The name of the cluster policy whose denials a counter counts; empty if there is none."""
        return self._tiers.policy_of(counter)

    def policies_of(self, chain: str) -> tuple[PolicyKey, ...]:
        """The policies of the class with this chain or counter name; empty if there is no such class."""
        return self._classes.policies_of(chain) or (self.hosts.policies_of(chain) if self.hosts else ())
