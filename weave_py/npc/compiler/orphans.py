"""Plans the chains that close orphaned addresses (`weave_py.npc.admitted`). They exist only while there are some.

They precede all other rules, and also drop the packets of established connections. Only those with the node itself
pass, so that the kubelet can still end the pod.
"""

from weave_py.npc.compiler import plan
from weave_py.npc.compiler.base_chains import ACCEPT_OWN_NODE, OWN_ADDRESS, Options
from weave_py.npc.compiler.plan import Base, Chain, ElementSet, Hook, InSet, Rule
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.compiler.pod_sets import ADDRESS_KEYS
from weave_py.npc.model.traffic import Direction
from weave_py.npc.model.verdict import ND_HOP_LIMIT, ND_TYPES

# The name of the counter, of the base chain for forwarded packets, and of the policy in the log of drops.
ORPHANED = "orphaned"
_TO_NODE, _BEFORE_IPVS = "orphaned-to-node", "orphaned-forwarded"
_SETS = {4: "orphaned4", 16: "orphaned6"}
_PRIORITIES = {Hook.FORWARD: -7, Hook.POSTROUTING: 93, Hook.INPUT: 100}


def update_orphans(editor: PlanEditor, options: Options, orphaned: frozenset[bytes]) -> None:
    """Make the plan close exactly these addresses."""
    if bool(orphaned) != (ORPHANED in editor.plan.chains):
        _add_objects(editor, options) if orphaned else _drop_objects(editor, options)
    for size, name in _SETS.items() if orphaned else ():
        addresses = editor.plan.sets[name]
        assert isinstance(addresses, ElementSet)
        editor.replace_elements(addresses, {address for address in orphaned if len(address) == size})


def _add_objects(editor: PlanEditor, options: Options) -> None:
    for size, name in _SETS.items():
        editor.add_set(ElementSet(name, ADDRESS_KEYS[size], comment="sandboxes without a running Pod"))
    editor.add_counter(ORPHANED)
    accept = (plan.Accept(),)
    is_discovery = plan.Icmp6Types(ND_TYPES, ND_HOP_LIMIT)
    # The kernel's own neighbour discovery has an input interface. Its hop limit shows that it was not routed.
    own_discovery = Rule((is_discovery, plan.FromOwnNode()), accept)
    own_node = [ACCEPT_OWN_NODE, own_discovery] if options.hook is Hook.POSTROUTING else []
    drops = (*_make_drops(Direction.EGRESS), *_make_drops(Direction.INGRESS))
    editor.put_chain(Chain(ORPHANED, (*own_node, *drops), Base(options.hook, _PRIORITIES[options.hook])))
    if options.hook is Hook.POSTROUTING:
        # After IPVS, an endpoint's replies have an address of the node as their source.
        editor.put_chain(Chain(_BEFORE_IPVS, drops, Base(Hook.FORWARD, _PRIORITIES[Hook.FORWARD])))
    to_node = (Rule((plan.Established(),), accept), Rule((is_discovery,), accept), *_make_drops(Direction.EGRESS))
    editor.put_chain(Chain(_TO_NODE, to_node, Base(Hook.INPUT, _PRIORITIES[Hook.INPUT])))


def _make_drops(direction: Direction) -> list[Rule]:
    count_and_log = (plan.Count(ORPHANED), plan.Log(f"wnpc:{direction.value}:{ORPHANED}"))
    return [
        Rule((InSet((OWN_ADDRESS[direction][size],), name),), actions)
        for size, name in _SETS.items()
        for actions in (count_and_log, (plan.Drop(),))
    ]


def _drop_objects(editor: PlanEditor, options: Options) -> None:
    if options.hook is Hook.POSTROUTING:
        editor.drop_chain(_BEFORE_IPVS)
    editor.drop_chain(ORPHANED)
    editor.drop_chain(_TO_NODE)
    editor.drop_counter(ORPHANED)
    for name in _SETS.values():
        editor.drop_set(name)
