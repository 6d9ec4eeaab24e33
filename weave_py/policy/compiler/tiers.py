"""Plans the rules of cluster policies: an ordered list for each tier and direction, which `port_index` makes a tree.

A rule matches ports, its policy's subject and a peer. It accepts, jumps to "count, log, drop", or for Pass returns,
which ends the tier. A long run of a policy's rules with the same ports is a chain of its own, so that a pod which is no
subject skips it at once. So is a run with the same subject, in a chain that the tree leaves long. No rule depends on
the pods that it applies to, so a pod that starts only joins sets.

A subject set holds local pods only. For the Baseline tier it lacks the pods that a NetworkPolicy isolates in that
direction. Policies with equal subjects share it, since the kernel searches all sets for each rule that it adds.
A policy without local subjects has no objects, so its first subject costs as much as creating the policy.
"""

from collections.abc import Collection, Container, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import OWN_ADDRESS, make_accept, name_tier_chain
from weave_py.policy.compiler.naming import NameAllocator
from weave_py.policy.compiler.plan import Chain, Change, ElementSet, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS, PodSets, SetIdentity, SetUser
from weave_py.policy.compiler.policy_rules import (
    combine_cluster_conditions,
    combine_unknown_conditions,
    list_allowed_traffic,
)
from weave_py.policy.compiler.port_index import build_index, get_ports
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy, ClusterRule, Tier
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.policy import PodPeer
from weave_py.policy.model.traffic import Direction

_SUBJECT_PREFIXES = {4: "s4", 16: "s6"}
# The kernel's limit, without the final NUL.
_MAX_LOG_PREFIX = 127
_MAX_INLINE_RULES = 4
_MAX_UNFOLDED_RULES = 100
_PASS = (plan.Return(),)

# A cluster policy's name, and a direction.
_Section = tuple[str, Direction]
# A selector and, in the Baseline tier, the direction in which its pods are not isolated.
_Subjects = tuple[PodPeer | None, Direction | None]
# A rule that lacks its subject, and the size of the addresses that it matches; None for both families.
_SizedRule = tuple[Rule, int | None]


@dataclass(slots=True)
class _ActiveSection:
    """One direction of a cluster policy that has local subjects."""

    direction: Direction
    stem: str
    subject_sets: dict[int, ElementSet] = field(default_factory=dict)
    # The subjects' addresses in the plan.
    addresses: set[bytes] = field(default_factory=set)
    pods: dict[PodKey, tuple[bytes, ...]] = field(default_factory=dict)
    tier_rules: tuple[Rule, ...] | None = None  # its part of the tier's list
    runs: tuple[Chain, ...] = ()
    can_deny: bool = False
    can_deny_node: bool = False

    @property
    def denied(self) -> str:
        """The name of the chain and the counter for denied packets."""
        return f"{plan.DENIED}{self.direction.value}-{self.stem}"

    def add_subject(self, rule: Rule, size: int | None) -> Iterator[Rule]:
        """Restrict a rule to the subjects."""
        at = locate_subject(rule)
        for each in self.subject_sets if size is None else (size,):
            subject = InSet((OWN_ADDRESS[self.direction][each],), self.subject_sets[each].name)
            yield Rule((*rule.matches[:at], subject, *rule.matches[at:]), rule.actions, rule.comment)


class Tiers:
    """The chains of the cluster policies.

    Call `place_pod` for each changed local pod, then `update`, and `record_review` with the resulting change.
    """

    def __init__(self, model: Model, editor: PlanEditor, sets: PodSets) -> None:
        self._model = model
        self._editor = editor
        self._sets = sets
        self._names = NameAllocator()
        self._active: dict[_Section, _ActiveSection] = {}
        self._sections_of: dict[PodKey, set[_Section]] = {}
        # The list and the chains of each tier and direction, by the name of the first chain.
        self._indexes: dict[str, tuple[tuple[Rule, ...], tuple[Chain, ...]]] = {}
        # The stem of the names, and the sets by address size.
        self._subjects: dict[_Subjects, tuple[str, dict[int, ElementSet]]] = {}
        self._new_subjects: set[_Section] = set()
        self._review: set[bytes] = set()

    def place_pod(
        self, key: PodKey, addresses: tuple[bytes, ...], isolated: Container[Direction], only: Collection[str] = ()
    ) -> None:
        """Record a local pod's addresses and the directions in which it is isolated. Without addresses it is gone.

        If the pod itself is unchanged, `only` names the cluster policies that have changed.
        """
        existing = self._model.cluster_policies
        among = [existing[name] for name in only if name in existing] if only else None
        policies = self._model.cluster_policies_selecting(self._model.pods[key], among=among) if addresses else ()
        sections = {
            (policy.name, direction)
            for policy in policies
            for direction in policy.rules
            if policy.tier is Tier.ADMIN or direction not in isolated
        }
        before = self._sections_of.pop(key, set())
        kept = {section for section in before if section[0] not in only} if only else set()
        for section in before - kept - sections:
            del self._active[section].pods[key]
            self._new_subjects.add(section)
        for section in sections:
            active = self._active.get(section) or self._activate_section(section)
            if active.pods.get(key) != addresses:
                active.pods[key] = addresses
                self._new_subjects.add(section)
        if sections or kept:
            self._sections_of[key] = sections | kept

    def update(self, changed_policies: Collection[str]) -> None:
        """Bring the plan up to date with the placed pods and the changed policies."""
        changed = {(name, direction) for name in changed_policies for direction in Direction} & self._active.keys()
        is_reordered = False
        for section in changed | self._new_subjects:
            active = self._active[section]
            before = active.addresses
            if not active.pods:
                self._review |= before
                self._remove_section(section)
                is_reordered = True
                continue
            if section in changed or not active.subject_sets:
                active.subject_sets = self._ensure_subject_sets(self._model.cluster_policies[section[0]], section[1])
            after = active.addresses = {address for addresses in active.pods.values() for address in addresses}
            for size, subjects in active.subject_sets.items():
                self._editor.replace_elements(subjects, {address for address in after if len(address) == size})
            self._review |= before ^ after
            if section in changed or active.tier_rules is None:
                self._compile_section(self._model.cluster_policies[section[0]], active)
                self._review |= after
                is_reordered = True
        self._new_subjects.clear()
        if is_reordered:
            self._update_tier_chains()
            self._drop_unused_subject_sets()

    # --- objects ---

    def _activate_section(self, section: _Section) -> _ActiveSection:
        name, direction = section
        active = self._active[section] = _ActiveSection(direction, self._names.allocate([name, direction.value]))
        return active

    def _ensure_subject_sets(self, policy: ClusterPolicy, direction: Direction) -> dict[int, ElementSet]:
        key = _identify_subjects(policy, direction)
        if key not in self._subjects:
            comment = f"local {policy.subject}" + (f", not isolated for {direction.name.lower()}" if key[1] else "")
            stem = self._names.allocate([repr(key)])
            sets = {
                size: ElementSet(f"{prefix}-{stem}", ADDRESS_KEYS[size], comment=comment)
                for size, prefix in _SUBJECT_PREFIXES.items()
            }
            for subjects in sets.values():
                self._editor.add_set(subjects)
            self._subjects[key] = stem, sets
        return self._subjects[key][1]

    def _drop_unused_subject_sets(self) -> None:
        used = {_identify_subjects(self._model.cluster_policies[name], direction) for name, direction in self._active}
        for stem, sets in map(self._subjects.pop, self._subjects.keys() - used):
            self._names.free(stem)
            for subjects in sets.values():
                self._editor.drop_set(subjects.name)

    def _remove_section(self, section: _Section) -> None:
        active = self._active.pop(section)
        self._names.free(active.stem)
        self._editor.replace_chains(active.runs, ())
        self._drop_denied_chain(active)
        self._sets.hold(_as_set_user(section), set())

    def _compile_section(self, policy: ClusterPolicy, active: _ActiveSection) -> None:
        direction = active.direction
        held: set[SetIdentity] = set()

        def set_name(identity: SetIdentity, size: int) -> str:
            held.add(identity)
            return self._sets.ensure_set(identity, size)

        verdicts: dict[Action, tuple[plan.Action, ...]] = {
            Action.ACCEPT: (make_accept(direction),),
            Action.DENY: (plan.Jump(active.denied),),
            Action.PASS: _PASS,
        }
        rules: list[_SizedRule] = []
        for number, rule in enumerate(policy.rules[direction]):
            matched = [rule.traffic] if rule.traffic else []
            if rule.traffic and rule.action is not Action.DENY:
                matched = list(list_allowed_traffic(rule.traffic, direction))
            conditions = [one for part in matched for one in combine_cluster_conditions(part, direction, set_name)]
            if (traffic := rule.select_unknown_traffic(direction)) is not None:
                conditions += combine_unknown_conditions(traffic, direction, self._model.pod_networks, set_name)
            comment = f"{policy}#{number}"
            rules += [(Rule(matches, verdicts[rule.action], comment), size) for matches, size in conditions]
        self._sets.hold(_as_set_user((policy.name, direction)), held)
        self._arrange_rules(policy, active, rules)
        denying = [rule for rule in policy.rules[direction] if rule.action is Action.DENY]
        active.can_deny = bool(denying)
        active.can_deny_node = direction is Direction.EGRESS and any(map(_can_match_node, denying))
        if denying:
            self._put_denied_chain(policy, active)
        else:
            self._drop_denied_chain(active)

    def _arrange_rules(self, policy: ClusterPolicy, active: _ActiveSection, rules: list[_SizedRule]) -> None:
        """Move long runs into chains. Pass rules stay, since `return` would end only such a chain."""
        inline: list[_SizedRule] = []
        runs: list[Chain] = []
        for (ports, passes), group in groupby(rules, lambda pair: (get_ports(pair[0]), pair[0].actions == _PASS)):
            run = list(group)
            if not passes and len(run) > _MAX_INLINE_RULES:
                name = f"{plan.CLUSTER_POLICY}{active.direction.value}-{active.stem}-{len(runs)}"
                shared = () if ports is None else (ports,)
                runs.append(Chain(name, tuple(replace(rule, matches=rule.matches[len(shared) :]) for rule, _ in run)))
                run = [(Rule(shared, (plan.Jump(name),), str(policy)), None)]
            inline += run
        self._editor.replace_chains(active.runs, runs)
        active.runs = tuple(runs)
        active.tier_rules = tuple(rule for pair in inline for rule in active.add_subject(*pair))

    def _put_denied_chain(self, policy: ClusterPolicy, active: _ActiveSection) -> None:
        if active.denied not in self._editor.plan.counters:
            self._editor.add_counter(active.denied)
        log = make_denial_log(policy, active.direction)
        count_and_log = Rule((), (plan.Count(active.denied), log), f"denied by {policy}")
        self._editor.put_chain(Chain(active.denied, (count_and_log, Rule((), (plan.Drop(counted=True),)))))

    def _drop_denied_chain(self, active: _ActiveSection) -> None:
        if active.denied in self._editor.plan.chains:
            self._editor.drop_chain(active.denied)
            self._editor.drop_counter(active.denied)

    def _update_tier_chains(self) -> None:
        for tier in Tier:
            for direction in Direction:
                name = name_tier_chain(tier, direction)
                sections = list(self._list_sections(tier, direction))
                rules = tuple(rule for active in sections for rule in active.tier_rules or ())
                before, chains = self._indexes.get(name, ((), ()))
                if rules != before or bool(sections) != bool(chains):
                    tree = build_index(name, rules) if sections else ()
                    new = tuple(part for chain in tree for part in fold_subjects(chain, direction, _SUBJECT_PREFIXES))
                    self._editor.replace_chains(chains, new)
                    self._indexes[name] = rules, new

    def _list_sections(self, tier: Tier, direction: Direction) -> Iterator[_ActiveSection]:
        for policy in self._model.rank_cluster_policies():
            if policy.tier is tier and (active := self._active.get((policy.name, direction))) is not None:
                yield active

    # --- look-ups ---

    def record_review(self, change: Change) -> None:
        """Record the addresses whose connections may now be denied: changed subjects, and changed peers.

        A peer can lose a permission by joining a set as well as by leaving one.
        """
        change.review |= self._review
        self._review = set()
        for edits in (change.added, change.removed) if self._active else ():
            for name, elements in edits.items():
                if name not in change.new_sets and any(not key[0] for key, _ in self._sets.users(name)):
                    change.review.update(self._sets.list_addresses(name, elements))

    def list_tiers(self, direction: Direction) -> tuple[Tier, ...]:
        """The tiers that have a chain for this direction."""
        return tuple(tier for tier in Tier if name_tier_chain(tier, direction) in self._editor.plan.chains)

    def can_deny_node(self) -> bool:
        """Whether a rule might deny a connection from a local pod to its node."""
        return any(active.can_deny_node for active in self._active.values())

    def list_subject_addresses(self) -> set[bytes]:
        return {address for active in self._active.values() for address in active.addresses}

    def list_deniable_receivers(self) -> set[bytes]:
        """The addresses of the subjects of ingress Deny rules."""
        denying = (one for one in self._active.values() if one.can_deny and one.direction is Direction.INGRESS)
        return {address for active in denying for address in active.addresses}

    def policy_of(self, counter: str) -> str:
        return next((name for (name, _), active in self._active.items() if active.denied == counter), "")


def make_denial_log(policy: ClusterPolicy, direction: Direction) -> plan.Log:
    return plan.Log(f"wnpc:{direction.value}:{policy}"[:_MAX_LOG_PREFIX])


def fold_subjects(chain: Chain, direction: Direction, prefixes: Mapping[int, str]) -> Iterator[Chain]:
    """Move a long chain's runs with one subject into chains of their own. Yields those, and then what remains.

    `prefixes` begin the names of the subjects' sets, by address size.
    """
    if len(chain.rules) <= _MAX_UNFOLDED_RULES:
        yield chain
        return
    rules: list[Rule] = []
    names = NameAllocator()
    for stem, group in groupby(chain.rules, _get_subject_stem):
        run = list(group)
        passes = [rule for rule in run if rule.actions == _PASS]
        if stem and len(run) - len(passes) > _MAX_INLINE_RULES:
            # The chain is named after its first rule, so that a policy which is inserted before it leaves it as it is.
            name = f"{chain.name}-run-{names.allocate(run[0].comment)}"
            # Without their subjects, the two families' copies of a rule are equal.
            yield Chain(name, tuple(rule for rule, _ in groupby(map(_remove_subject, run))))
            for size, prefix in prefixes.items():
                rules.append(Rule((InSet((OWN_ADDRESS[direction][size],), f"{prefix}-{stem}"),), (plan.Jump(name),)))
            # `return` ends only the run's chain, so the Pass rules are repeated to end the tier.
            run = passes
        rules += run
    yield Chain(chain.name, tuple(rules))


def locate_subject(rule: Rule) -> int:
    """Return the position of the subject's match, which follows the port match if there is one."""
    return int(get_ports(rule) is not None)


def _get_subject_stem(rule: Rule) -> str:
    """Return the stem of the names of a rule's subject sets; empty for a branch of the tree."""
    match rule.matches[locate_subject(rule) :]:
        case (InSet(name=name), *_):
            return name.partition("-")[2]
    return ""


def _remove_subject(rule: Rule) -> Rule:
    at = locate_subject(rule)
    return Rule(rule.matches[:at] + rule.matches[at + 1 :], rule.actions, rule.comment)


def _identify_subjects(policy: ClusterPolicy, direction: Direction) -> _Subjects:
    return policy.subject, direction if policy.tier is Tier.BASELINE else None


def _as_set_user(section: _Section) -> SetUser:
    return ("", section[0]), section[1]


def _can_match_node(rule: ClusterRule) -> bool:
    peers = rule.traffic.peers if rule.traffic else ()
    return not peers or not all(isinstance(peer, PodPeer) for peer in peers)
