"""The state machine that decides how a node publishes which of its pods has which address. Sans-IO.

Other nodes then know a pod from CNI ADD until CNI DEL, without waiting for its status. There are two carriers. The
router gossips the pods through the mesh (`weave_py.router.cni.owner_relay`), which is cheap but acknowledges nothing.
An annotation of the Node is reliable, but every node receives each write of it.

The annotation always states on which carrier this node receives:

    state            event                                     next state        carrier
    awaiting router  `on_router_connected`                     connected         mesh
    awaiting router  `TIMING.router_absent_after` has passed   without router    annotation
    without router   `on_router_connected`                     connected         mesh
    connected        `on_router_lost`                          awaiting router   mesh

On another plugin's network no router is awaited. The annotation also lists the pods, but only while a policy exists and
some node may miss the mesh's copy:

    cause        begins when                                   ends when
    no receiver  a ready node states the carrier `annotation`  no ready node does
    undelivered  the pods change, or our router comes or goes  our router has the pods, and the mesh is settled

The mesh is *unsettled* for `TIMING.mesh_settles_after` from each of these events:

    event                                reason
    we start, or our router comes        the router may not have its connections yet
    our router or another node's leaves  that node still forwards packets, and states its new carrier only later
    an address passes to another pod     a stalled router would leave the address with the previous pod

A large cluster describes its pods too (`weave_py.policy.model.descriptions`), in the mesh alone. Once all its nodes do,
another node's lack of a router is no cause: every node would write, and that node reads the pods from the API server.

A starting pod does not wait for a write, unless other nodes would take it for its address's previous owner.
`weave_py.policy.publisher` does the I/O. Source: docs/protocol/extensions.md, "Owners".
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import NamedTuple, Protocol

from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Carrier, Describer, Node, PodKey, make_lingering_key
from weave_py.policy.model.publications import Descriptions, Pods, Publication, Sign
from weave_py.policy.timing import TIMING

# An address, and a key of its pod that stays the same when the pod begins to linger.
_Holding = tuple[bytes, PodKey]


class RouterState(Enum):
    AWAITING = auto()
    CONNECTED = auto()
    WITHOUT = auto()


class Annotation(NamedTuple):
    """The content of the Node's annotation."""

    carrier: Carrier
    pods: Pods | None  # None if it lists none
    describer: Describer | None = None


class ClusterView(Protocol):
    """The controller, as the state machine reads it."""

    model: Model
    own_node: Node | None

    @property
    def has_policies(self) -> bool: ...

    @property
    def expects_router(self) -> bool: ...


class PublicationState:
    """This node's pods, and what each carrier has of them. Times are monotonic, in seconds."""

    def __init__(self, cluster: ClusterView, now: float) -> None:
        self._cluster = cluster
        self.own = Publication()
        # When each pod lost an address, for as long as a node that has missed this may keep the pod.
        self._released: dict[_Holding, float] = {}
        # Our router's name in the mesh; 0 until it has told us.
        self.peer = 0
        # The public key of this process in hex, while it describes its pods.
        self.public_key = ""
        self._is_connected = False
        self._router_due_at = now + TIMING.router_absent_after
        self._mesh_settles_at = now + TIMING.mesh_settles_after
        # What the router has got on this connection, and what it last had while the mesh was settled.
        self._sent = self._delivered = Publication()
        # The annotation according to our last write or the Node's last event, whichever came later.
        self._annotation = Annotation(Carrier.NONE, None)
        self._observed: Node | None = None

    def get_router_state(self, now: float) -> RouterState:
        if self._is_connected:
            return RouterState.CONNECTED
        is_awaited = self._cluster.expects_router and now < self._router_due_at
        return RouterState.AWAITING if is_awaited else RouterState.WITHOUT

    def find_deadline(self, after: float) -> float | None:
        """Return the next time at which the state changes without an event."""
        return min((at for at in (self._router_due_at, self._mesh_settles_at) if at > after), default=None)

    # --- events ---

    def on_commit(
        self, pods: Pods, now: float, described: Descriptions | None = None, sign: Sign | None = None
    ) -> None:
        """Take the pods whose rules are now in force, their descriptions, and `sign` if those are current."""
        node, own = self._cluster.own_node, self.own
        if node is None:
            return
        new = Publication(node.name, node.boot_id, own.version, pods, described or {})
        if new == own._replace(signature="") and bool(sign) == bool(own.signature):
            return
        before, after = _list_holdings(own.pods), _list_holdings(pods)
        self._released = {holding: at for holding, at in self._released.items() if now - at < TIMING.linger_limit}
        self._released |= dict.fromkeys(before - after, now)
        gained = dict(after - before)
        if any(gained.get(address, pod) != pod for address, pod in self._released):
            self._unsettle_mesh(now)
        # A version is the time since the boot in nanoseconds, so the next process continues our versions.
        self.own = new._replace(version=max(int(now * 1e9), own.version + 1))
        if sign:
            self.own = self.own.add_signature(sign)

    def on_router_connected(self, now: float) -> None:
        self._is_connected = True
        self._restart_delivery(now)

    def on_router_lost(self, now: float) -> None:
        self._is_connected, self._router_due_at = False, now + TIMING.router_absent_after
        self._restart_delivery(now)

    def on_peer_left(self, now: float) -> None:
        """Note that another node's router has left the mesh."""
        if not self._do_all_describe():
            self._unsettle_mesh(now)

    def on_written(self, annotation: Annotation) -> None:
        """Note that the API server has accepted a result of `plan_write`."""
        self._annotation = annotation

    def _do_all_describe(self) -> bool:
        return bool(self.public_key) and not self._cluster.model.publications.undescribing_nodes

    def _restart_delivery(self, now: float) -> None:
        self._sent = self._delivered = Publication()
        self._unsettle_mesh(now)

    def _unsettle_mesh(self, now: float) -> None:
        self._mesh_settles_at = now + TIMING.mesh_settles_after

    # --- actions ---

    def take_changes(self, now: float) -> dict[str, str] | None:
        """Return the rows that the caller must send to the router, if there are any."""
        if not self._is_connected:
            return None
        previous, self._sent = self._sent, self.own
        if now >= self._mesh_settles_at:
            self._delivered = self.own
        return None if previous.version == self.own.version else self.own.encode_changes(previous)

    def plan_write(self, now: float) -> Annotation | None:
        """Return the annotation that the caller must write, or None if the Node's is good enough."""
        node = self._cluster.own_node
        if node is None or node.name not in self._cluster.model.nodes or not self.own.version:
            return None
        if node is not self._observed:
            self._observed, self._annotation = node, Annotation(node.carrier, node.pod_addresses, node.describer)
        carrier = Carrier.ANNOTATION if self.get_router_state(now) is RouterState.WITHOUT else Carrier.MESH
        peer = self.peer or (node.describer.peer if node.describer else 0)
        describer = Describer(peer, self.public_key) if self.public_key else None
        planned = Annotation(carrier, self.own.pods if self._must_list_pods() else None, describer)
        return None if _covers(self._annotation, planned) else planned

    def _must_list_pods(self) -> bool:
        has_no_receiver = self._cluster.model.publications.has_ready_node(Carrier.ANNOTATION)
        is_undelivered = self._delivered.version != self.own.version
        return (is_undelivered or (has_no_receiver and not self._do_all_describe())) and self._cluster.has_policies

    # --- starting pods ---

    def is_published(self, now: float) -> bool:
        """Whether other nodes learn of all our pods without a further write."""
        return self.plan_write(now) is None or not self._must_list_pods()

    def may_be_mistaken(self, key: PodKey, addresses: Collection[bytes]) -> bool:
        """Whether other nodes may still know another pod by one of this pod's addresses."""
        node = self._cluster.own_node
        # What other nodes may know: our last write, the last that we have seen, the mesh's copy, and the statuses.
        sources = (self._annotation.pods, node.pod_addresses if node else None, self._delivered.pods, self.own.pods)
        others = (entry for pods in sources if pods for other, entry in pods.items() if other != key)
        is_listed = any(address in entry.addresses + entry.outdated for entry in others for address in addresses)
        # We do not know what the mesh had before our start, or before the router's.
        is_unknown = self._annotation[:2] == (Carrier.MESH, None) and not self._delivered.version
        is_reused = any(address in addresses for address, _ in self._released)
        return is_listed or is_unknown or is_reused or any(map(self._cluster.model.is_contested, addresses))


def _covers(written: Annotation, planned: Annotation) -> bool:
    """Whether a write is needless. The entry of a pod that has ended can wait for the next one."""
    if planned.pods is None or written.pods is None or planned._replace(pods=None) != written._replace(pods=None):
        return planned == written
    ended = (entry for key, entry in written.pods.items() if key not in planned.pods)
    return planned.pods.items() <= written.pods.items() and not any(entry.addresses for entry in ended)


def _list_holdings(pods: Pods) -> set[_Holding]:
    return {(address, make_lingering_key(key, pod.uid)) for key, pod in pods.items() for address in pod.addresses}
