"""Plans the chain that closes the model's `closed_ports`. It exists only while there are some.

It is at POSTROUTING, which the node's own packets pass too. It drops the packets of established connections as well,
and sends no reset: TCP repeats them, so a port that is closed for a moment fails no request.
"""

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import ACCEPT_OWN_NODE, OWN_ADDRESS
from weave_py.policy.compiler.plan import Base, Chain, ElementSet, Field, Hook, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import PORT_KEYS
from weave_py.policy.model.cluster import ClosedPort
from weave_py.policy.model.link_local import LINK_LOCAL
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.traffic import Direction, PortRange, Protocol

# The name of the chain, and of the policy in the log of drops.
CLOSED_PORTS = "no-http-proxy"
# The sets' names, by the size of the address and by `spares_node`.
_SETS = {(4, False): "closed4", (16, False): "closed6", (4, True): "node-only4", (16, True): "node-only6"}
# The chain runs after the policies under IPVS, and before masquerading.
_PRIORITY = 98


def update_closed_ports(editor: PlanEditor, closed: frozenset[ClosedPort]) -> None:
    if bool(closed) != (CLOSED_PORTS in editor.plan.chains):
        _add_sets(editor) if closed else _drop_objects(editor)
    if not closed:
        return
    editor.put_chain(_make_chain(closed, editor.plan.bridge))
    for kind, name in _SETS.items():
        members = editor.plan.sets[name]
        assert isinstance(members, ElementSet)
        ports = (one for one in closed if (len(one.address), one.spares_node) == kind)
        editor.replace_elements(members, set(map(_encode_port, ports)))


def _encode_port(closed: ClosedPort) -> bytes:
    return plan.element(closed.address, bytes((Protocol.TCP,)), closed.port.to_bytes(2, "big"))


def _add_sets(editor: PlanEditor) -> None:
    for (size, _), name in _SETS.items():
        editor.add_set(ElementSet(name, PORT_KEYS[size], comment="ports that wait for their proxy"))


def _make_chain(closed: frozenset[ClosedPort], bridge: str) -> Chain:
    drops: dict[bool, list[Rule]] = {False: [], True: []}
    for (size, spares_node), name in _SETS.items():
        is_closed = InSet((OWN_ADDRESS[Direction.INGRESS][size], Field.PROTOCOL, Field.PORT), name)
        log = plan.Log(f"wnpc:{Direction.INGRESS.value}:{CLOSED_PORTS}")
        drops[spares_node] += (Rule((is_closed,), (log,)), Rule((is_closed,), (plan.Drop(),)))
    # A pod also has a link-local address, which the model does not know.
    link_local = plan.ToNetwork(LINK_LOCAL), plan.OutInterface(bridge)
    for ports in merge_ports(PortRange(Protocol.TCP, one.port, one.port) for one in closed):
        drops[False].append(Rule((*link_local, plan.PortsIn((ports,))), (plan.Drop(),)))
    return Chain(CLOSED_PORTS, (*drops[False], ACCEPT_OWN_NODE, *drops[True]), Base(Hook.POSTROUTING, _PRIORITY))


def _drop_objects(editor: PlanEditor) -> None:
    editor.drop_chain(CLOSED_PORTS)
    for name in _SETS.values():
        editor.drop_set(name)
