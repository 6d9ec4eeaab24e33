"""Plans the chain that drops what only IPVS takes for a reply. It exists while the rules are at POSTROUTING.

IPVS keeps a connection whose first packet a policy has dropped, and at FORWARD gives the endpoint's packets the
Service's address. That is an address of the node, so they would pass as the node's own. The egress rules therefore run
at FORWARD too. The ingress rules cannot, since they count what they allow: this chain stands in for them.
"""

from collections.abc import Iterator, Set

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import ACCEPT_RUNNING, OWN_ADDRESS
from weave_py.policy.compiler.plan import Base, Chain, ElementSet, Hook, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS
from weave_py.policy.model.traffic import Direction

# The name of the chain, and of the policy in the log of drops.
IPVS_REPLIES = "ipvs-replies"
_SETS = {4: "ipvs-clients4", 16: "ipvs-clients6"}
_AFTER_IPVS = 101


def update_ipvs_replies(editor: PlanEditor, clients: Set[bytes]) -> None:
    """Make the plan protect exactly these addresses."""
    if bool(clients) != (IPVS_REPLIES in editor.plan.chains):
        _add_objects(editor) if clients else _drop_objects(editor)
    for size, name in _SETS.items() if clients else ():
        addresses = editor.plan.sets[name]
        assert isinstance(addresses, ElementSet)
        editor.replace_elements(addresses, {address for address in clients if len(address) == size})


def _add_objects(editor: PlanEditor) -> None:
    for size, name in _SETS.items():
        editor.add_set(ElementSet(name, ADDRESS_KEYS[size], comment="local pods with ingress rules"))
    established = Rule((plan.Established(),), (plan.Accept(),))
    rules = (*ACCEPT_RUNNING, *_make_drops(plan.SimultaneousOpen()), established, *_make_drops())
    editor.put_chain(Chain(IPVS_REPLIES, rules, Base(Hook.FORWARD, _AFTER_IPVS)))


def _make_drops(*matches: plan.Match) -> Iterator[Rule]:
    for size, name in _SETS.items():
        to_client = InSet((OWN_ADDRESS[Direction.INGRESS][size],), name)
        for action in (plan.Log(f"wnpc:{Direction.INGRESS.value}:{IPVS_REPLIES}"), plan.Drop()):
            yield Rule((*matches, to_client, plan.FromOwnNode()), (action,))


def _drop_objects(editor: PlanEditor) -> None:
    editor.drop_chain(IPVS_REPLIES)
    for name in _SETS.values():
        editor.drop_set(name)
